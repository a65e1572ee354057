//! Decides from the state and the latest observation whether a workload shows symptoms.

use std::sync::Arc;

use optimus_api_types::v1::WorkloadPhase;
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};
use optimus_core::deployments::readiness::time_to_verdict;
use optimus_core::deployments::watch;
use optimus_core::observation::Observation;
use optimus_core::state::{Alloc, Deployment, State, Workload, is_node_reachable};

use super::traffic::Traffic;
use crate::view;

/// How long a kill by a health check, or of a child process, counts as a current problem.
pub const RECENT: Span = Span::secs(300);
/// How long an out-of-memory kill counts as a current problem, unless the limit is raised.
pub(super) const OOM_RECENT: Span = Span::secs(3600);
/// How long a deployment is a suspect after it has ended.
pub(super) const DEPLOYMENT_RECENT: Span = Span::secs(1800);
/// After several exits, an attempt that has not responded within this time is still expected to end like them.
const RETRY_MIN: Span = Span::secs(60);

pub(super) const MEMORY_HIGH_PERCENT: u64 = 75;
pub(super) const THROTTLED_PERCENT: u64 = 25;
pub(super) const PIDS_HIGH_PERCENT: u64 = 95;
/// The share of time spent waiting for a CPU or a disk that counts as contention.
pub(super) const PRESSURE_PERCENT: u64 = 25;
/// Close to the common soft limit of 1024.
const FILES_MANY: u64 = 1000;

/// How urgently a workload needs a diagnosis.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspicion {
    /// The workload works, but is close to a limit or was restarted.
    Strained,
    Failing,
}

/// Returns whether a workload is worth a diagnosis. It reads no logs or history, so it can run for every workload.
pub fn is_suspect(
    state: &State,
    observation: Option<&Observation>,
    key: &WorkloadKey,
    now: Timestamp,
) -> bool {
    suspicion(state, observation, key, now).is_some()
}

/// Like [`is_suspect`], with the urgency.
pub fn suspicion(
    state: &State,
    observation: Option<&Observation>,
    key: &WorkloadKey,
    now: Timestamp,
) -> Option<Suspicion> {
    let workload = state.workload(key).filter(|workload| !workload.removing)?;
    let gauges = observation.and_then(|observation| observation.workloads.get(key));
    let mut strained = late_start(state, workload, now).is_some();
    for (alloc, spec) in running(state, key) {
        if failure(state, alloc, spec, None, now).is_some() {
            return Some(Suspicion::Failing);
        }
        let was_killed = |status: &Arc<AllocStatus>| {
            status.child_oom_kills.is_some_and(|kills| kills > 0)
                || status
                    .last_exit
                    .as_ref()
                    .is_some_and(|exit| now.since(exit.at) < RECENT)
        };
        strained |= alloc.status.as_ref().is_some_and(was_killed)
            || gauges.is_some_and(|gauges| is_strained(gauges, spec));
    }
    if Traffic::of(state, observation, workload).is_failing()
        || workload_problem(state, workload, now).is_some()
    {
        return Some(Suspicion::Failing);
    }
    strained.then_some(Suspicion::Strained)
}

/// Returns the allocations that should run, with their specs. One that was lost with its node and replaced is left out.
pub(super) fn running<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
) -> impl Iterator<Item = (&'s Alloc, &'s WorkloadSpec)> {
    let is_live = move |alloc: &Alloc| alloc.run && is_node_reachable(state, alloc);
    let counts = move |alloc: &Alloc| {
        is_live(alloc)
            || (alloc.run
                && !state
                    .allocs_in_slot(key, alloc.index)
                    .any(|other| is_live(other)))
    };
    state
        .allocs_of(key)
        .filter(move |alloc| counts(alloc))
        .filter_map(move |alloc| Some((&**alloc, &*state.release(key, alloc.release)?.spec)))
}

pub(super) fn is_strained(gauges: &Gauges, spec: &WorkloadSpec) -> bool {
    let thresholds = [
        (Gauge::MemoryPercent, MEMORY_HIGH_PERCENT),
        (Gauge::ThrottledPercent, THROTTLED_PERCENT),
        (Gauge::CpuPressure, PRESSURE_PERCENT),
        (
            Gauge::Pids,
            u64::from(spec.resources.pids) * PIDS_HIGH_PERCENT / 100,
        ),
        (Gauge::Fds, FILES_MANY),
    ];
    thresholds.into_iter().any(|(gauge, threshold)| {
        gauges
            .get(gauge)
            .is_some_and(|value| value >= threshold as f64)
    })
}

/// Returns the time on the clock of an allocation's node, which stamps its statuses, logs and metrics.
pub(super) fn node_time(state: &State, alloc: &Alloc, now: Timestamp) -> Timestamp {
    Timestamp(
        now.0.saturating_add_signed(
            state
                .nodes
                .get(&alloc.node)
                .and_then(|node| node.clock_skew_ms)
                .unwrap_or(0),
        ),
    )
}

/// Returns the root cause of an allocation's current or recent failure. `killed_for` is the reason why the agent ended
/// the previous run, which the status no longer shows after the restart.
pub(super) fn failure(
    state: &State,
    alloc: &Alloc,
    spec: &WorkloadSpec,
    killed_for: Option<&Reason>,
    now: Timestamp,
) -> Option<Reason> {
    if let Some(node) = state.nodes.get(&alloc.node).filter(|node| !node.up) {
        return Some(Reason::NodeDown {
            node: node.facts.name.clone(),
            since: node.changed_at,
        });
    }
    let status = alloc.status.as_ref()?;
    let now = node_time(state, alloc, now);
    let is_starting = || {
        spec.health
            .readiness
            .as_ref()
            .zip(status.started_at)
            .is_some_and(|(probe, at)| now.since(at) < time_to_verdict(probe))
    };
    let may_finish = spec.kind == Kind::Job || alloc.is_release_step();
    let current = status
        .reason
        .as_ref()
        .map(Reason::root_cause)
        .filter(|reason| match reason {
            // A standby is not ready while it copies the data. The problem list has its errors.
            Reason::NotReady { .. } if optimus_core::standby::is_standby(state, alloc) => false,
            Reason::NotReady { .. } => !is_starting(),
            Reason::Exited { exit } => !(may_finish && exit.code == Some(0)),
            Reason::FilesChanged { .. } => false,
            other => !other.is_benign(),
        });
    let early_exit = || {
        let exit = status.last_exit.clone()?;
        let is_early = exit.code == Some(0) && exit.ran_for < spec.restart.reset_after;
        let is_restarting = !status.ready && status.restarts > 1 && !may_finish;
        (is_early && is_restarting).then_some(Reason::Exited { exit })
    };
    let previous = || {
        let age = now.since(status.last_exit.as_ref()?.at);
        killed_for.filter(|_| age < RECENT).cloned().or_else(|| {
            let crash = watch::new_crash(None, status);
            crash.or_else(early_exit).filter(|crash| match crash {
                Reason::OutOfMemory { oom, .. } => {
                    age < OOM_RECENT && spec.resources.memory_limit <= oom.limit
                }
                _ => {
                    !status.ready
                        || (status.restarts > 1
                            && status
                                .started_at
                                .is_some_and(|at| now.since(at) < spec.restart.reset_after))
                }
            })
        })
    };
    match current {
        // Until a restarted program responds, the end of its previous run says more than its readiness check.
        Some(Reason::NotReady { last, .. })
            if !last.starts_with("HTTP ") && is_retrying(status, now) =>
        {
            previous().or_else(|| current.cloned())
        }
        _ => current.cloned().or_else(previous),
    }
}

/// Returns whether the current run may still end like the previous one.
fn is_retrying(status: &AllocStatus, now: Timestamp) -> bool {
    let runs = status.last_exit.as_ref().zip(status.started_at);
    let shortest = if status.restarts > 1 {
        RETRY_MIN
    } else {
        Span(0)
    };
    runs.is_some_and(|(exit, started_at)| {
        now.since(started_at) < Span(exit.ran_for.0.saturating_mul(2)).clamp(shortest, RECENT)
    })
}

/// Returns the workload's newest deployment, if it is in progress, has ended recently, or has failed and left its
/// release in place.
pub(super) fn recent_deployment<'s>(
    state: &'s State,
    workload: &'s Workload,
    now: Timestamp,
) -> Option<&'s Deployment> {
    let deployment: &Deployment = state.last_deployment(&workload.key)?;
    let is_stuck =
        deployment.phase == DeploymentPhase::Failed && deployment.release == workload.release;
    let is_recent = deployment
        .ended_at
        .is_none_or(|at| now.since(at) < DEPLOYMENT_RECENT);
    // A workload whose first build has failed is stopped too, but not on request.
    let was_stopped = workload.stopped && workload.deployment.is_some();
    ((is_stuck || is_recent) && !deployment.aborted && !was_stopped).then_some(deployment)
}

fn is_blocker(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::NoNodes
            | Reason::NoNodeFits { .. }
            | Reason::OverQuota { .. }
            | Reason::Missing { .. }
            | Reason::WaitsFor { .. }
    )
}

/// Returns a problem that no running replica shows, and the release that has it: a replica that cannot be placed, a
/// failed job run, or a failed deployment.
pub(super) fn workload_problem(
    state: &State,
    workload: &Workload,
    now: Timestamp,
) -> Option<(Reason, u64)> {
    problem_of_release(state, workload, None, now)
}

/// Like [`workload_problem`], but ignores the problems of other releases than `release`, if that is set.
pub(super) fn problem_of_release(
    state: &State,
    workload: &Workload,
    release: Option<u64>,
    now: Timestamp,
) -> Option<(Reason, u64)> {
    let is_wanted = |number: u64| release.is_none_or(|release| release == number);
    let view = view::workload(state, workload, now);
    let is_short = matches!(
        view.phase,
        WorkloadPhase::Degraded | WorkloadPhase::Deploying
    );
    let is_idle = running(state, &workload.key).next().is_none();
    let current = view
        .reason
        .as_ref()
        .map(|reason| reason.detail.root_cause())
        .filter(|reason| {
            is_short
                && (is_blocker(reason)
                    || (is_idle
                        && !reason.is_benign()
                        && !matches!(reason, Reason::Backups { .. })))
        });
    if let Some(reason) = current.filter(|_| is_wanted(workload.release)) {
        return Some((reason.clone(), workload.release));
    }
    let deployment = recent_deployment(state, workload, now)?;
    let reason = deployment.reason.as_ref()?.root_cause();
    let is_problem = match deployment.phase {
        DeploymentPhase::Failed => {
            let has_recovered = view.phase == WorkloadPhase::Ready
                && workload.release == deployment.release
                && running(state, &workload.key)
                    .all(|(alloc, _)| alloc.release == deployment.release);
            !has_recovered
        }
        DeploymentPhase::RollingBack | DeploymentPhase::RolledBack => {
            !matches!(reason, Reason::Aborted { .. })
        }
        phase => !phase.is_final() && is_blocker(reason),
    };
    let number = deployment.release_of_reason();
    (is_problem && is_wanted(number)).then(|| (reason.clone(), number))
}

/// Returns the start time of a replica that became ready only after its deployment had failed, and the missed deadline.
pub(super) fn late_start(
    state: &State,
    workload: &Workload,
    now: Timestamp,
) -> Option<(Span, Span)> {
    let deployment = recent_deployment(state, workload, now)
        .filter(|d| matches!(d.reason, Some(Reason::DeadlinePassed { .. })))?;
    let ended_at = deployment
        .ended_at
        .filter(|at| now.since(*at) < DEPLOYMENT_RECENT)?;
    let replicas = running(state, &workload.key).filter(|(alloc, _)| {
        alloc.release == deployment.release && alloc.phase() == Phase::Running
    });
    let start_times = replicas.filter_map(|(alloc, _)| {
        let status = alloc.status.as_ref()?;
        let ready_at = status.ready_since.filter(|at| *at >= ended_at)?;
        Some(node_time(state, alloc, ready_at).since(status.started_at?))
    });
    start_times
        .max()
        .filter(|took| *took > deployment.deadline)
        .map(|took| (took, deployment.deadline))
}
