//! Builds the table of failed scheduling checks for an unschedulable workload.

use optimus_api_types::v1::{PlacementFailure, PlacementFailures};
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::Kind;
use optimus_common::{Bytes, Millicores, Timestamp};
use optimus_core::scheduler::{self, FailedCheck};
use optimus_core::state::{Node, State, Workload};

/// Maximum number of nodes listed.
const NODES_SHOWN: usize = 10;
/// Maximum number of failed checks listed.
const CHECKS_SHOWN: usize = 100;

/// Returns the checks that one more replica of the workload fails, or `None` if it can be placed.
pub(super) fn placement_failures(
    state: &State,
    row: &Workload,
    now: Timestamp,
) -> Option<PlacementFailures> {
    let release = state.release(&row.key, row.release)?;
    let is_daemon = release.spec.kind == Kind::Daemon;
    let candidates: Vec<&Node> = if is_daemon {
        let lacks_replica = |node: &&Node| {
            !state
                .replicas_on(node.id)
                .any(|alloc| alloc.key == row.key && !alloc.has_ended())
        };
        scheduler::daemon_nodes(state, row, release)
            .map(|node| &**node)
            .filter(lacks_replica)
            .collect()
    } else {
        state.nodes.values().map(|node| &**node).collect()
    };
    let check = |node| scheduler::failed_node_checks(state, node, &row.key, &release.spec, now);
    let mut nodes: Vec<(&String, Vec<FailedCheck>)> = candidates
        .into_iter()
        .map(|node| (&node.facts.name, check(node)))
        .collect();
    // A daemon needs each of its nodes. Other workloads need only one, so the other nodes' failures are not the cause.
    if !is_daemon && nodes.iter().any(|(_, failed)| failed.is_empty()) {
        nodes.clear();
    }
    nodes.retain(|(_, failed)| !failed.is_empty());
    nodes.sort_by_cached_key(|(name, failed)| {
        (
            failed.iter().filter(|check| check.permanent).count(),
            failed.len(),
            *name,
        )
    });

    let quotas = scheduler::failed_quota_checks(state, &row.key, &release.spec);
    let total = quotas.len() + nodes.iter().map(|(_, failed)| failed.len()).sum::<usize>();
    let mut checks: Vec<PlacementFailure> = quotas
        .into_iter()
        .map(|failed| failure(None, failed))
        .collect();
    for (name, failed) in nodes.into_iter().take(NODES_SHOWN) {
        checks.extend(
            failed
                .into_iter()
                .map(|failed| failure(Some(name.clone()), failed)),
        );
    }
    checks.sort_by_key(|check| !check.permanent);
    checks.truncate(CHECKS_SHOWN);
    let omitted = u32::try_from(total - checks.len()).unwrap_or(u32::MAX);
    (total > 0).then_some(PlacementFailures { checks, omitted })
}

fn failure(
    node: Option<String>,
    FailedCheck { reason, permanent }: FailedCheck,
) -> PlacementFailure {
    use InfeasibleReason::*;
    let text = |check: &str, needed: &str, free: &str| {
        (check.to_owned(), needed.to_owned(), free.to_owned(), None)
    };
    let amount = |check: &str, needed: u64, free: u64, unit: fn(u64) -> String| {
        (
            check.to_owned(),
            unit(needed),
            unit(free),
            Some(unit(needed.saturating_sub(free))),
        )
    };
    let (check, needed, free, shortfall) = match &reason {
        NodeDown => text("status", "up", "down"),
        Cordoned => text("status", "schedulable", "cordoned"),
        DiskFull => text("disk", "free space", "full"),
        EngineDown => text("container engine", "responding", "down"),
        Cpu { requested, free } => amount("cpu", requested.0.into(), free.0.into(), cores),
        Memory { requested, free } => amount("memory", requested.0, free.0, size),
        Disk { requested, free } => amount("disk", requested.0, free.0, size),
        Devices {
            kind,
            requested,
            free,
        } => amount(
            &format!("device {kind}"),
            (*requested).into(),
            (*free).into(),
            count,
        ),
        PortReserved { port } => text("port", &port.to_string(), "reserved"),
        NoFreePort => text("port", "dynamic", "too few"),
        DriverMissing { driver } => text("driver", driver, "missing"),
        Constraint { rule, found } => {
            text("constraint", rule, found.as_deref().unwrap_or("not set"))
        }
        Architecture { wanted, found } => text("architecture", wanted, found),
        Pool { wanted, found } => text("pool", wanted, found),
        VolumeMissing { volume } => text("volume", volume, "missing"),
        VolumeElsewhere { volume, node } => text("volume", volume, &format!("on {node}")),
        VolumeInUse { volume, by } => text("volume", volume, &format!("in use by {by}")),
        DistinctHosts => text("distinct_hosts", "no replica", "has a replica"),
        Quota {
            scope,
            resource: what,
            requested,
            remaining,
        } => {
            let (what, unit): (&str, fn(u64) -> String) = match what.as_str() {
                "cpu" => (what, cores),
                "memory" | "disk" => (what, size),
                "copies" => ("replicas", count),
                _ => (what, count),
            };
            amount(
                &format!("{what} quota of {scope}"),
                *requested,
                *remaining,
                unit,
            )
        }
    };
    PlacementFailure {
        node,
        check,
        needed,
        free,
        shortfall,
        permanent,
        detail: reason,
    }
}

fn cores(millicores: u64) -> String {
    Millicores(u32::try_from(millicores).unwrap_or(u32::MAX)).human()
}

fn size(bytes: u64) -> String {
    Bytes(bytes).human()
}

fn count(n: u64) -> String {
    n.to_string()
}
