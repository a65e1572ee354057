//! Converts workload rows to API types.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::v1::{self as api, ReasonView, WorkloadPhase};
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Bytes, Millicores, Reason, Timestamp};
use optimus_core::crash_loops::crash_loop;
use optimus_core::reconciler;
use optimus_core::state::{Alloc, State, Workload, is_node_reachable};

use super::allocations::endpoint;
use super::autoscaling::autoscale_status;
use super::deployments::deployment_at;
use super::fleet;
use super::jobs::job_problem;
use crate::problems::readiness::{allocation_reason, live_allocs, why_never_started};

/// Number of endpoints listed with a workload.
const ENDPOINTS_SHOWN: usize = 20;

pub fn workload(state: &State, row: &Workload, now: Timestamp) -> api::Workload {
    let Workload {
        key,
        release,
        newest: _,
        stable: _,
        last_open_release: _,
        replicas: _,
        stopped: _,
        stop_cause: _,
        removing: _,
        created_at,
        updated_at,
        revision,
        deployment: _,
        held: _,
        file: _,
        autoscaling: _,
        maintenance: _,
    } = row;
    let allocs = live_allocs(state, row);
    let current = state.release(key, *release);
    let (phase, wanted, ready) = fleet::phase(state, row, current, &allocs);
    // If every slot of a service has a ready replica, none is unplaced.
    let all_placed = ready >= wanted && current.is_some_and(|r| r.spec.kind == Kind::Service);
    // Also report restarts, and problems of replicas that are still ready, such as a full log disk.
    let reason = why_not_ready(state, row, &allocs, all_placed, now)
        .or_else(|| allocs.iter().find_map(|a| crash_loop(state, a, now)))
        .or_else(|| {
            allocs
                .iter()
                .filter(|a| !a.is_completed())
                .find_map(|a| a.status.as_ref()?.reason.clone())
                .filter(|r| !r.is_benign())
        })
        .or_else(|| optimus_core::backups::backup_problem(state, key));
    let reason = if phase == WorkloadPhase::Stopped {
        why_never_started(state, row).cloned()
    } else {
        reason
    };
    let urls = optimus_core::ingress::urls_of(state, key);
    api::Workload {
        id: Some(row.id()),
        key: key.clone(),
        release: *release,
        phase,
        replicas_desired: wanted,
        replicas_ready: ready,
        replicas_running: allocs
            .iter()
            .filter(|a| a.phase() == Phase::Running && !a.is_completed())
            .count() as u32,
        completed: !allocs.is_empty() && allocs.iter().all(|a| a.is_completed()),
        restarts: allocs
            .iter()
            .filter_map(|a| a.status.as_ref())
            .map(|s| s.restarts)
            .sum(),
        created_at: *created_at,
        updated_at: *updated_at,
        revision: *revision,
        // A workload always has its release, because one command writes both.
        spec: current.map_or_else(|| Arc::new(missing_spec()), |r| r.spec.clone()),
        deployment: state
            .newest_deployment(row)
            .map(|d| deployment_at(state, d, now)),
        reason: reason.as_ref().map(ReasonView::from),
        endpoints: allocs
            .iter()
            .filter(|a| a.run && a.is_ready() && !a.is_completed())
            .filter_map(|a| endpoint(state, a))
            .take(ENDPOINTS_SHOWN)
            .collect(),
        endpoints_closed: current.is_some_and(|release| {
            let first = release.spec.ports.first();
            first.is_some_and(|port| {
                optimus_core::ingress::host_ports::is_closed(state, release, port)
            })
        }),
        url_warning: super::url_warning::url_warning(state, row, &urls),
        urls,
        autoscaling: autoscale_status(state, row),
        usage: None,
    }
}

/// Returns a placeholder spec for a missing release.
pub(super) fn missing_spec() -> optimus_common::spec::WorkloadSpec {
    use optimus_common::Span;
    use optimus_common::spec::*;
    WorkloadSpec {
        kind: Kind::Service,
        driver: Driver::Process,
        run: CommandLine::Argv(vec![]),
        artifact: None,
        dir: None,
        env: BTreeMap::new(),
        user: None,
        replicas: None,
        ports: vec![],
        resources: Resources {
            cpu: Millicores(0),
            cpu_request: None,
            memory_request: Bytes(0),
            memory_limit: Bytes(0),
            pids: 0,
            io: Default::default(),
        },
        health: Health {
            readiness: None,
            liveness: None,
        },
        restart: Restart {
            delay: Span(0),
            delay_max: Span(0),
            reset_after: Span(0),
            when: Default::default(),
        },
        stop: Stop {
            signal: "TERM".into(),
            grace: Span(0),
        },
        update: UpdatePolicy::default(),
        logs: Logs {
            size: Bytes(0),
            age: None,
            mask: true,
        },
        secrets: vec![],
        secret_values: BTreeMap::new(),
        database: None,
        generated_secrets: Default::default(),
        bindings: Default::default(),
        runtime: RuntimeSpec::default(),
        labels: BTreeMap::new(),
        placement: Default::default(),
        schedule: None,
        timeout: None,
        disconnect: None,
        runs: None,
        build: None,
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        network: Default::default(),
    }
}

/// Returns the most relevant reason why not all replicas are ready. `all_placed` means that no replica is missing.
fn why_not_ready(
    state: &State,
    row: &Workload,
    live: &[&Arc<Alloc>],
    all_placed: bool,
    now: Timestamp,
) -> Option<Reason> {
    if row.stopped {
        return None;
    }
    let mut benign_reason = None;
    for alloc in live
        .iter()
        .filter(|a| a.run && !(a.is_ready() && is_node_reachable(state, a)))
    {
        match allocation_reason(state, alloc) {
            Some(reason) if !reason.is_benign() => return Some(reason),
            reason => benign_reason = benign_reason.or(reason),
        }
    }
    if all_placed {
        return benign_reason;
    }
    let unplaced = reconciler::unplaced_slots(state, row, now, 1)
        .pop()
        .map(|(_, reason)| reason);
    unplaced
        .or_else(|| job_problem(state, row, state.release(&row.key, row.release)))
        .or(benign_reason)
}
