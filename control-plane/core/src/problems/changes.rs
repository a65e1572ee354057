//! Shows a failed change as one problem, although each of its workloads and its pipeline run detect the failure.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_common::model::alerts::AlertedChange;

use super::{codes, last_change, repositories};
use crate::state::{AlertSubject, EnvironmentKey, PipelineRun, State};

/// A change, and the workload whose failure stands for it.
struct FailedChange {
    number: u64,
    lead: WorkloadKey,
}

/// Returns the failure of a change, unless a later change has taken its place in each workload that failed.
fn failure(state: &State, environment: &EnvironmentKey, number: u64) -> Option<FailedChange> {
    let (lead, _) = state.members(environment, number).find(|(key, member)| {
        let last = (state
            .workload(key)
            .filter(|row| !row.stopped || row.stable.is_none()))
        .and_then(|row| last_change(state, row));
        state.is_at_fault(key, member)
            && last.is_some_and(|last| Some(last.id) == member.deployment)
    })?;
    Some(FailedChange { number, lead })
}

/// Returns the changes that a pipeline run has made.
fn of_run<'a>(
    state: &'a State,
    run: &'a PipelineRun,
) -> impl Iterator<Item = (EnvironmentKey, u64)> + 'a {
    let names = run
        .stages
        .iter()
        .filter_map(|stage| stage.spec.environment.as_ref());
    names.flat_map(move |name| {
        let environment = EnvironmentKey {
            project: run.project.clone(),
            environment: name.clone(),
        };
        (state.changes_in(&environment))
            .filter(move |(_, change)| change.run == Some(run.number))
            .map(move |(number, _)| (environment.clone(), number))
    })
}

fn failure_of(state: &State, subject: &AlertSubject) -> Option<FailedChange> {
    match subject {
        AlertSubject::Workload(key) => {
            let (number, _) = state.change_of(last_change(state, state.workload(key)?)?)?;
            failure(state, &EnvironmentKey::for_workload(key), number)
        }
        AlertSubject::Repository(project) => {
            let run = repositories::failed_run(state, state.repository(project)?)?;
            of_run(state, run)
                .find_map(|(environment, number)| failure(state, &environment, number))
        }
        AlertSubject::Node(_) | AlertSubject::Cluster => None,
    }
}

/// Returns whether a run failed in its workloads, and a later change has succeeded in each of those.
pub(super) fn is_made_up_for(state: &State, run: &PipelineRun) -> bool {
    let failed = of_run(state, run).flat_map(|(environment, number)| {
        (state.members(&environment, number))
            .filter(|(key, member)| state.is_at_fault(key, member))
            .map(move |(key, _)| (key, number))
    });
    let mut failed = failed.peekable();
    failed.peek().is_some()
        && failed.all(|(key, number)| {
            (state.revisions_of(&key))
                .any(|(later, member)| later > number && member.outcome.has_succeeded())
        })
}

/// Describes the change that a subject's failed deployment or pipeline run belongs to.
pub(crate) fn alerted_change(state: &State, subject: &AlertSubject) -> Option<AlertedChange> {
    let FailedChange { number, lead } = failure_of(state, subject)?;
    let text = state.describe_failure(&lead, number)?;
    Some(EnvironmentKey::for_workload(&lead).alerted_change(number, &text))
}

/// Removes a subject's report of a failed change if another stands for it, or else adds the commit and what is live.
pub(super) fn fold(
    state: &State,
    subject: &AlertSubject,
    problems: &mut Vec<Problem>,
) -> Option<()> {
    let position = (problems.iter()).position(|it| {
        [codes::DEPLOYMENT_FAILED, codes::PIPELINE_FAILED].contains(&it.code.as_str())
    })?;
    let FailedChange { number, lead } = failure_of(state, subject)?;
    if *subject == AlertSubject::Workload(lead.clone()) {
        let text = state.describe_failure(&lead, number)?;
        let problem = &mut problems[position];
        match state.change(&lead, number)?.delivered_commit() {
            // The cause stays last, because the API hides everything after the start of a workload's text.
            Some(_) => problem.summary = format!("{text}: {}", problem.summary),
            None => problem.evidence.insert(0, text),
        }
    } else if problems[position].severity != ProblemSeverity::Critical {
        problems.remove(position);
    }
    Some(())
}
