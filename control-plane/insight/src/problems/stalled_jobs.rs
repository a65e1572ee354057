//! Detects scheduled jobs whose runs never fail, because they never finish.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Reason, Timestamp};
use optimus_core::jobs::next_due;
use optimus_core::state::{RunPhase, SkipReason, State};

use super::{WorkloadFacts, codes};

/// The number of consecutive scheduled times without a finished run that make a problem.
const LOST_RUNS: usize = 3;

pub(super) fn problem(state: &State, facts: &WorkloadFacts<'_>, now: Timestamp) -> Option<Problem> {
    let summary = blocking_run(state, facts, now).or_else(|| replaced_runs(state, facts))?;
    let next_step = format!(
        "read `optimus logs {}`; set the job's `timeout`, or schedule it less often",
        facts.row.key
    );
    Some(Problem::new(
        codes::JOB_FAILED,
        ProblemSeverity::Warning,
        summary,
        next_step,
    ))
}

/// Describes a run that holds up the schedule, and has taken twice as long as any successful run. A run with a
/// `timeout` is left to that limit.
fn blocking_run(state: &State, facts: &WorkloadFacts<'_>, now: Timestamp) -> Option<String> {
    let key = &facts.row.key;
    let spec = &facts.release.spec;
    let schedule = spec.schedule.as_ref().filter(|_| spec.timeout.is_none())?;
    let skip = state.jobs.get(key)?.last_skip.as_ref()?;
    let run = state
        .live_runs(key)
        .find(|run| skip.why == SkipReason::Overlap { run: run.number })?;
    let started_at = run.started_at?;
    let limit =
        (0..LOST_RUNS).try_fold(started_at, |at, _| Some(next_due(key, schedule, at)?.at))?;
    let is_unusual = state
        .runs_of(key)
        .filter(|run| run.phase == RunPhase::Succeeded)
        .filter_map(|run| Some(run.ended_at?.since(run.started_at?)))
        .all(|took| now > started_at + took + took);
    (skip.at >= limit && is_unusual).then(|| {
        format!(
            "run {} has been active since {started_at}, so later runs are skipped",
            run.number
        )
    })
}

fn replaced_runs(state: &State, facts: &WorkloadFacts<'_>) -> Option<String> {
    let replaced = state
        .runs_of(&facts.row.key)
        .rev()
        .filter(|run| run.phase.is_final())
        .take_while(|run| run.reason == Some(Reason::Superseded { by: run.release }))
        .count();
    (replaced >= LOST_RUNS).then(|| {
        format!("the last {replaced} runs were each replaced by the next before they finished")
    })
}
