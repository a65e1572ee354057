//! Converts jobs and their runs to API types.

use std::sync::Arc;

use optimus_api_types::pipelines::is_pipeline_job;
use optimus_api_types::v1::{self as api, ReasonView};
use optimus_common::Timestamp;
use optimus_common::spec::Kind;
use optimus_core::jobs;
use optimus_core::state::{
    JobRow, JobRun, Release, RunPhase, SkipReason, State, Trigger, Workload,
};

use super::REPLICAS_SHOWN;
use crate::problems::readiness::failed_runs;

fn run_phase(phase: RunPhase) -> api::RunPhase {
    match phase {
        RunPhase::Waiting => api::RunPhase::Waiting,
        RunPhase::Active => api::RunPhase::Active,
        RunPhase::Succeeded => api::RunPhase::Succeeded,
        RunPhase::Failed => api::RunPhase::Failed,
        RunPhase::Cancelled => api::RunPhase::Cancelled,
    }
}

pub fn job_run(state: &State, row: &JobRun, now: Timestamp) -> api::JobRun {
    let JobRun {
        id,
        job,
        number,
        trigger,
        scheduled_for,
        local,
        release,
        phase,
        first_index: _,
        replicas,
        done,
        failures,
        attempts,
        retry_at,
        created_at,
        started_at,
        ended_at,
        reason,
        exit,
        params,
        payload: _,
    } = row;
    let reason = if phase.is_final() {
        reason.clone()
    } else {
        jobs::pending_reason(state, row, now).or_else(|| reason.clone())
    };
    let named = row
        .slots()
        .take(REPLICAS_SHOWN)
        .flat_map(|slot| state.allocs_in_slot(job, slot))
        .map(|a| a.name());
    let mut names: Vec<String> = named.collect();
    names.dedup();
    api::JobRun {
        id: *id,
        key: job.clone(),
        number: *number,
        trigger: match trigger {
            Trigger::Schedule => api::RunTrigger::Schedule,
            Trigger::Deploy => api::RunTrigger::Deploy,
            Trigger::Request => api::RunTrigger::Request,
        },
        phase: run_phase(*phase),
        release: *release,
        scheduled_for: *scheduled_for,
        scheduled_local: local.clone(),
        replicas: names,
        replicas_desired: *replicas,
        replicas_done: done.len() as u32,
        attempts: *attempts,
        failures: *failures,
        created_at: *created_at,
        started_at: *started_at,
        ended_at: *ended_at,
        retry_at: *retry_at,
        exit: *exit,
        reason: reason.as_ref().map(ReasonView::from),
        params: params
            .iter()
            .map(|(name, value)| (name.clone(), value.as_str().into()))
            .collect(),
    }
}

/// Converts a job. Returns `None` if the workload is not a job.
pub fn job(state: &State, row: &Workload, now: Timestamp) -> Option<api::Job> {
    let release = state
        .release(&row.key, row.release)
        .filter(|r| r.spec.kind == Kind::Job)?;
    let unknown = JobRow::default();
    let job = state.job(&row.key).map_or(&unknown, |j| &**j);
    let count = |phase| {
        state
            .live_runs(&row.key)
            .filter(|r| r.phase == phase)
            .count() as u32
    };
    let skip = |why: &SkipReason| match why {
        SkipReason::Overlap { run } => format!("run {run} was still active"),
        SkipReason::Missed => "it was missed".to_owned(),
        SkipReason::CaughtUp => "it was missed; a later run replaced it".to_owned(),
        SkipReason::Full => "the run queue was full".to_owned(),
    };
    Some(api::Job {
        key: row.key.clone(),
        release: row.release,
        stopped: row.stopped,
        schedule: release.spec.schedule.clone(),
        next_at: job.next.as_ref().map(|d| d.start_at),
        next_local: job.next.as_ref().map(|d| d.local.clone()),
        waiting: count(RunPhase::Waiting),
        active: count(RunPhase::Active),
        skipped: job.skipped,
        last_skip: job
            .last_skip
            .as_ref()
            .map(|s| format!("{}: {}", s.at, skip(&s.why))),
        last_run: state
            .runs_of(&row.key)
            .next_back()
            .map(|run| job_run(state, run, now)),
    })
}

/// Returns what blocks a job, or why its last run failed, until a run succeeds. `release` is the target release.
pub(super) fn job_problem(
    state: &State,
    row: &Workload,
    release: Option<&Arc<Release>>,
) -> Option<optimus_common::Reason> {
    let release = release.filter(|r| r.spec.kind == Kind::Job)?;
    if let Some(unmet) = jobs::unmet_precondition(state, row, release, row.updated_at) {
        return Some(unmet);
    }
    let last = failed_runs(state, row).next()?;
    last.reason
        .clone()
        .filter(|_| !is_pipeline_job(&release.spec))
}
