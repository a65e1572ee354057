//! Job run scheduling: decides which scheduled times get a run, which run starts next, and what an allocation's exit
//! means for its run. The reconciler places and stops the allocations.
//!
//! The proposer evaluates cron expressions and time zones; `apply` only compares timestamps. Each scheduled time is
//! decided once: [`JobRow::decided`] only increases, so no later leader can start it again.

mod schedule;

use std::sync::Arc;

use optimus_common::backoff::Backoff;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::{RunOn, RunPolicy};
use optimus_common::{Reason, RunId, Span, Timestamp, WorkloadKey};

use crate::deployments::preflight;
use crate::future_timestamps::zero_if_future;
use crate::scheduler;
use crate::state::{
    Alloc, JobRow, JobRun, Release, RunPhase, RunStep, State, Workload, scheduled_run_id,
};

pub(crate) use schedule::decided_until;
pub use schedule::next_due;

/// Maximum number of steps in one batch.
pub const STEPS_MAX: usize = 1000;

/// The steps to propose for one job, and when to check it again.
#[derive(Debug, Default)]
pub(crate) struct JobDecision {
    pub steps: Vec<RunStep>,
    pub wake_at: Option<Timestamp>,
    /// See [`unmet_precondition`].
    pub blocked_by: Option<Reason>,
}

impl JobDecision {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |current| current.min(at)));
    }
}

/// Computes the next steps of a job.
pub(crate) fn decide(
    state: &State,
    workload: &Workload,
    release: &Release,
    now: Timestamp,
) -> JobDecision {
    let mut decision = JobDecision::default();
    let key = &workload.key;
    if workload.stopped {
        for run in state.live_runs(key) {
            let number = run.number;
            let reason = Some(Reason::StopRequested);
            decision.steps.push(RunStep::End {
                key: key.clone(),
                number,
                phase: RunPhase::Cancelled,
                reason,
            });
        }
        return decision;
    }
    let unknown = JobRow::default();
    let row = state.job(key).map_or(&unknown, |row| &**row);
    let rules = release.spec.job_runs();
    decision.blocked_by = unmet_precondition(state, workload, release, now);
    let may_begin = decision.blocked_by.is_none();
    if may_begin {
        schedule::decide(state, workload, release, row, now, &mut decision);
    }
    if may_begin && rules.on == RunOn::Deploy && row.ran_release < release.number {
        decision.steps.push(RunStep::Deploy {
            key: key.clone(),
            release: release.number,
            id: deploy_run_id(workload, release.number),
        });
    }
    for run in state.live_runs(key).filter(|r| r.phase == RunPhase::Active) {
        advance_active_run(state, run, &rules, release, now, &mut decision);
    }
    if may_begin {
        start_waiting_runs(state, workload, &rules, &mut decision);
    }
    decision
}

/// Returns why a job cannot start runs: its deployment has not started, or failed before starting, and a precondition
/// of the release is not met.
pub fn unmet_precondition(
    state: &State,
    workload: &Workload,
    release: &Release,
    now: Timestamp,
) -> Option<Reason> {
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id))?;
    if newest.prepared || !(newest.phase.is_forward() || newest.phase == DeploymentPhase::Failed) {
        return None;
    }
    let paused = newest.paused.as_ref().map(|pause| Reason::Paused {
        since: pause.since,
        why: pause.why.clone(),
    });
    paused.or_else(|| preflight(state, workload, release, now))
}

/// Returns the deterministic ID of the run that a release triggers.
fn deploy_run_id(workload: &Workload, release: u64) -> RunId {
    // This timestamp is far from any scheduled time, so the IDs cannot collide.
    scheduled_run_id(&workload.key, Timestamp(u64::MAX - release))
}

/// Records the results of an active run's allocations, and enforces its start timeout.
fn advance_active_run(
    state: &State,
    run: &Arc<JobRun>,
    rules: &RunPolicy,
    release: &Release,
    now: Timestamp,
    decision: &mut JobDecision,
) {
    let key = &run.job;
    let number = run.number;
    let mut failures = run.failures;
    for slot in run.open_slots() {
        let ended: Vec<&Arc<Alloc>> = state
            .allocs_in_slot(key, slot)
            .filter(|a| a.phase().is_terminal())
            .collect();
        if let Some(done) = ended.iter().find(|a| a.is_complete()) {
            decision.steps.push(RunStep::Done {
                key: key.clone(),
                number,
                alloc: done.id,
            });
            continue;
        }
        // An allocation that was stopped or migrated is not a failed attempt.
        for failed in ended.iter().filter(|a| a.run && !a.migrate) {
            failures += 1;
            let retry_at =
                (failures <= rules.retries).then(|| now + retry_delay(release, failures));
            decision.steps.push(RunStep::AttemptFailed {
                key: key.clone(),
                number,
                alloc: failed.id,
                retry_at,
            });
        }
    }
    if run.attempts == 0
        && let Some(since) = run.started_at
    {
        let until = zero_if_future(since, now) + rules.start_within;
        if now >= until {
            let reason = scheduler::unschedulable_reason(state, key, &release.spec, now);
            decision.steps.push(RunStep::End {
                key: key.clone(),
                number,
                phase: RunPhase::Failed,
                reason,
            });
        } else {
            decision.wake(until);
        }
    }
    if let Some(at) = retry_at(run, release, now) {
        decision.wake(at);
    }
}

/// Returns the delay after `failures` failed attempts: the restart delay with exponential backoff.
fn retry_delay(release: &Release, failures: u32) -> Span {
    let restart = &release.spec.restart;
    let backoff = Backoff::new(restart.delay.as_duration(), restart.delay_max.as_duration());
    Span::from(backoff.delay(failures.saturating_sub(1).min(20)))
}

/// Returns the time of a run's pending retry, if any. The delay never exceeds the release's maximum.
pub fn retry_at(run: &JobRun, release: &Release, now: Timestamp) -> Option<Timestamp> {
    run.retry_at
        .filter(|at| zero_if_future(*at, now + release.spec.restart.delay_max) > now)
}

/// Starts waiting runs. A cancelled run counts as active until its allocations have ended.
fn start_waiting_runs(
    state: &State,
    workload: &Workload,
    rules: &RunPolicy,
    decision: &mut JobDecision,
) {
    let key = &workload.key;
    let is_still_stopping = |run: &&Arc<JobRun>| {
        run.phase.is_final()
            && run.started_at.is_some()
            && run.slots().any(|slot| {
                state
                    .allocs_in_slot(key, slot)
                    .any(|a| !a.has_ended() && crate::state::is_node_reachable(state, a))
            })
    };
    // Two versions of a migration must not change the data at once.
    let would_overlap = |run: &JobRun| {
        rules.on == RunOn::Deploy
            && state.runs_of(key).any(|other| {
                other.release != run.release
                    && (other.phase == RunPhase::Active || is_still_stopping(&other))
            })
            && is_awaited(state, key)
    };
    let waiting: Vec<u64> = state
        .live_runs(key)
        .filter(|r| r.phase == RunPhase::Waiting && !would_overlap(r))
        .map(|r| r.number)
        .collect();
    if waiting.is_empty() {
        return;
    }
    let active = state
        .live_runs(key)
        .filter(|r| r.phase == RunPhase::Active)
        .count();
    let busy = active + state.runs_of(key).filter(is_still_stopping).count();
    for number in waiting
        .into_iter()
        .take((rules.active as usize).saturating_sub(busy))
    {
        decision.steps.push(RunStep::Begin {
            key: key.clone(),
            number,
        });
    }
}

/// Returns whether another workload lists the job in `after`.
fn is_awaited(state: &State, key: &WorkloadKey) -> bool {
    state
        .workloads_in(&key.project, &key.environment)
        .filter_map(|row| state.release(&row.key, row.release))
        .any(|release| release.spec.update.after.contains(&key.workload))
}

/// Returns why an unfinished run is not running yet.
pub fn pending_reason(state: &State, run: &JobRun, now: Timestamp) -> Option<Reason> {
    let workload = state.workload(&run.job)?;
    let release = state.release(&run.job, workload.release)?;
    match run.phase {
        RunPhase::Waiting => unmet_precondition(state, workload, release, now).or_else(|| {
            let first = state.live_runs(&run.job).find(|r| r.number != run.number)?;
            Some(Reason::RunActive { run: first.number })
        }),
        RunPhase::Active if retry_at(run, release, now).is_some() => run.reason.clone(),
        RunPhase::Active => {
            let placed = |slot| state.allocs_in_slot(&run.job, slot).any(|a| !a.has_ended());
            if run.open_slots().all(placed) {
                None
            } else {
                scheduler::unschedulable_reason(state, &run.job, &release.spec, now)
            }
        }
        _ => None,
    }
}
