//! Rules for causes outside the workload: its node, its neighbors and its dependencies.

use std::collections::BTreeSet;

use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::Confidence::{High, Low, Medium};
use optimus_common::model::diagnosis::EvidenceSource::{Metrics, Node, Status};
use optimus_common::model::diagnosis::{Cause, Confidence, Remedy};
use optimus_common::spec::Kind;
use optimus_common::{Bytes, Name, Reason, WorkloadKey};
use optimus_core::state::{Alloc, is_node_reachable};

use crate::diagnosis::case::{Case, Outage, Replica, Series};
use crate::diagnosis::logs::LogError;
use crate::diagnosis::proof::Proof;
use crate::diagnosis::symptoms::{self, PRESSURE_PERCENT, THROTTLED_PERCENT};

/// Disk throughput of other processes, in bytes per second, that can explain a replica's stalls.
const IO_HEAVY: u64 = 10 << 20;

pub(super) fn cordon(replica: &Replica<'_>) -> Option<Remedy> {
    (replica.node.up && !replica.node.cordoned).then_some(Remedy::CordonNode {
        node: replica.node.id,
    })
}

fn unhealthy_node(replica: &Replica<'_>, confidence: Confidence, problem: &str) -> Proof {
    let node = &replica.node.facts.name;
    let fix = format!(
        "run `optimus doctor` on {node}, and move its replicas: `optimus nodes drain {node}`"
    );
    Proof::new(
        Cause::UnhealthyNode,
        confidence,
        format!("node {node} {problem}"),
        fix,
    )
    .remedy(cordon(replica))
}

pub(super) fn node_down(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    match replica.failure.as_ref()? {
        Reason::NodeDown { node, .. } => {
            let fix = format!(
                "check the host, agent and network of {node}, or add a node that the workload can run on"
            );
            Some(Proof::new(
                Cause::UnhealthyNode,
                High,
                format!("node {node} is not responding"),
                fix,
            ))
        }
        Reason::EngineDown { .. } => Some(unhealthy_node(
            replica,
            High,
            "has no working container engine",
        )),
        Reason::LimitNotEnforceable { .. } => Some(unhealthy_node(
            replica,
            High,
            "cannot enforce the workload's limits",
        )),
        _ => None,
    }
}

/// Blames the node if several workloads fail only there. A workload that fails everywhere, or alone, proves nothing.
pub(super) fn fails_on_one_node(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let state = case.state;
    let fails = |alloc: &Alloc| {
        let release = state.release(&alloc.key, alloc.release);
        release.is_some_and(|release| {
            symptoms::failure(state, alloc, &release.spec, None, case.now).is_some()
        })
    };
    let works_elsewhere = |alloc: &Alloc| {
        let live = state
            .allocs_of(&alloc.key)
            .filter(|other| other.run && is_node_reachable(state, other));
        let others: Vec<&Alloc> = live
            .filter(|other| other.release == alloc.release && other.node != alloc.node)
            .map(|other| &**other)
            .collect();
        others.iter().any(|other| other.is_ready()) && !others.into_iter().any(fails)
    };
    if replica.failure.is_none() || !works_elsewhere(replica.alloc) {
        return None;
    }
    let others = state
        .replicas_on(replica.node.id)
        .filter(|other| other.run && other.key != replica.alloc.key);
    let affected: BTreeSet<&WorkloadKey> = others
        .filter(|other| fails(other) && works_elsewhere(other))
        .map(|other| &other.key)
        .collect();
    let evidence = format!(
        "{} workloads fail on {} and are healthy on their other nodes",
        affected.len() + 1,
        replica.node.facts.name
    );
    (!affected.is_empty()).then(|| {
        unhealthy_node(replica, Medium, "cannot run workloads that work elsewhere")
            .evidence(Node, evidence)
    })
}

pub(super) fn dependency_down(
    case: &Case<'_>,
    (name, outage): (Name, Outage),
    confidence: Confidence,
) -> Proof {
    let key = WorkloadKey {
        workload: name.clone(),
        ..case.workload.key.clone()
    };
    let condition = match outage {
        Outage::Stopped => "is stopped",
        Outage::ScaledToZero => "is scaled to 0",
        Outage::FailedRun => "failed in its last run",
        Outage::NoPrimary => "has no working primary",
        Outage::NotReady => "has no ready replica",
    };
    let fix = match outage {
        Outage::Stopped => format!("start {name}: `optimus restart {key}`"),
        Outage::ScaledToZero => format!("start {name}: `optimus scale {key} 1`"),
        _ => format!(
            "fix {name} first: `optimus diagnose {key}`; restarting this workload will not help"
        ),
    };
    Proof::new(
        Cause::DependencyDown,
        confidence,
        format!("the workload depends on {name}, which {condition}"),
        fix,
    )
    .evidence(Status, format!("{name} {condition}"))
}

/// Many healthy programs log connection errors, so these count only with a dependency that is down.
pub(super) fn cannot_connect(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let errors = [
        LogError::CannotConnect,
        LogError::ConnectionLost,
        LogError::UnknownHost,
    ];
    let logged = case.log_error(replica, &errors)?;
    let dependency = case.down_dependency(replica.spec)?;
    let is_named = logged
        .1
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .any(|word| word == dependency.0.as_str());
    Some(
        dependency_down(case, dependency, if is_named { High } else { Medium })
            .logged(Some(logged)),
    )
}

/// Blames a dependency or node that has a problem of its own for a failure that nothing else explains.
pub(super) fn surroundings_fail(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    if !case.is_failing(replica) {
        return None;
    }
    let is_starved = replica.failure.is_some() && replica.has_condition("memory_pressure");
    let starved = || {
        unhealthy_node(replica, Medium, "is short of memory")
            .evidence(Node, "the node reports high memory pressure")
    };
    case.down_dependency(replica.spec)
        .map(|dependency| dependency_down(case, dependency, Medium))
        .or_else(|| is_starved.then(starved))
}

pub(super) fn pressure_percent(series: &Series, metric: Metric) -> Option<u64> {
    series
        .typical(metric)
        .map(|permille| (permille / 10).min(100))
}

/// A replica that waits for its own limit is throttled, and one that uses no CPU is stuck rather than starved.
pub(super) fn noisy_neighbor(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let times_out = replica.times_out();
    if !times_out && (replica.failure.is_some() || replica.spec.kind == Kind::Job) {
        return None;
    }
    // Without a failing check, only severe contention is a problem.
    let threshold = if times_out {
        PRESSURE_PERCENT
    } else {
        2 * PRESSURE_PERCENT
    };
    let name = replica.alloc.name();
    let node = &replica.node.facts.name;
    let fix = "move one of the workloads with `anti_affinity` or `constraints`, or lower the neighbor's limit";
    let throughput = |series: &Series| {
        series.typical(Metric::IoRead).unwrap_or(0) + series.typical(Metric::IoWrite).unwrap_or(0)
    };
    let own_io = throughput(&replica.usage);
    let host_io = throughput(&replica.host);
    let stalled = pressure_percent(&replica.usage, Metric::PressureIo)
        .filter(|percent| *percent >= threshold);
    if let Some(percent) = stalled
        .filter(|_| replica.spec.resources.io.is_unlimited() && host_io >= IO_HEAVY.max(4 * own_io))
    {
        let own = Bytes(own_io).human();
        let host = Bytes(host_io).human();
        let evidence = format!(
            "{name} waits for I/O {percent}% of the time, and causes {own}/s of the node's {host}/s"
        );
        let proof = Proof::new(
            Cause::NoisyNeighbor,
            Medium,
            format!("other processes saturate the disk of {node}"),
            fix,
        );
        return Some(proof.evidence(Metrics, evidence));
    }
    let fix = match replica.spec.resources.cpu_request {
        Some(_) => {
            "raise the request in `cpu`, which sets the replica's share of a busy node, or move one of the workloads"
        }
        None => fix,
    };
    let used = replica.usage.typical(Metric::Cpu)?;
    let host_used = replica.host.typical(Metric::Cpu)?;
    let is_throttled = pressure_percent(&replica.usage, Metric::CpuThrottled)
        .is_some_and(|percent| percent >= THROTTLED_PERCENT);
    if is_throttled || !replica.is_computing() || host_used < 3 * used {
        return None;
    }
    let host_percent = host_used * 100 / u64::from(replica.node.facts.cpu.0.max(1));
    let waiting = match (
        pressure_percent(&replica.usage, Metric::PressureCpu),
        pressure_percent(&replica.host, Metric::PressureCpu),
    ) {
        (Some(own), _) => (own >= threshold)
            .then(|| format!("{name} waits for a CPU {own}% of the time without being throttled")),
        // With cgroup v1 only the host reports pressure, which proves nothing about a replica that works.
        (None, _) if !times_out => None,
        (None, Some(host)) => (host >= PRESSURE_PERCENT)
            .then(|| format!("processes on {node} wait for a CPU {host}% of the time")),
        (None, None) => {
            (host_percent >= 90).then(|| format!("{node} uses {host_percent}% of its CPU"))
        }
    }?;
    let proof = match replica
        .neighbor
        .filter(|(_, cpu)| *cpu >= (2 * used).max(host_used / 5))
    {
        Some((key, cpu)) => {
            let neighbor =
                key.map_or_else(|| "another workload".to_owned(), WorkloadKey::to_string);
            Proof::new(
                Cause::NoisyNeighbor,
                Medium,
                format!("{neighbor} takes the CPU time that the replica needs"),
                fix,
            )
            .evidence(
                Metrics,
                format!("{neighbor} uses {cpu} millicores on {node}, and {name} gets {used}"),
            )
        }
        // A busy host slows a program down, but does not explain why it completes no request at all.
        None if times_out && !case.traffic.is_served => return None,
        None => {
            let fix = format!(
                "look for busy processes on {node}, including those that Optimus does not manage"
            );
            Proof::new(
                Cause::NoisyNeighbor,
                Low,
                format!("other processes on {node} take the CPU time that the replica needs"),
                fix,
            )
        }
    };
    Some(proof.evidence(Metrics, waiting))
}
