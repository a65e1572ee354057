//! Shows a failed change as one problem, although each of its workloads and its pipeline run detect the failure.

use std::sync::Arc;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_common::alert::Condition;
use optimus_common::model::alerts::{Alert, AlertedChange};
use optimus_core::state::{AlertSubject, EnvironmentKey, Member, PipelineRun, State};

use super::{codes, last_change, repositories};

/// A change, and the workload whose failure stands for it.
struct FailedChange {
    number: u64,
    lead: WorkloadKey,
}

/// Returns the failure of a change, unless a later change has taken its place in each workload that failed.
fn failure(state: &State, environment: &EnvironmentKey, number: u64) -> Option<FailedChange> {
    let mut failed = state.members(environment, number).filter(|(key, member)| {
        let last = (state
            .workload(key)
            .filter(|row| !row.stopped || row.stable.is_none()))
        .and_then(|row| last_change(state, row));
        state.is_at_fault(key, member)
            && last.is_some_and(|last| Some(last.id) == member.deployment)
    });
    // The services that wait for a migration fail with it.
    let first = failed.next()?;
    let is_migration = |(key, member): &(WorkloadKey, &Arc<Member>)| {
        state.failed_deploy_run(key, member.after).is_some()
    };
    let (lead, _) = match is_migration(&first) {
        true => first,
        false => failed.find(is_migration).unwrap_or(first),
    };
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

/// Describes the failed change or push that an alert on `condition` would report.
pub(crate) fn alerted_change(
    state: &State,
    subject: &AlertSubject,
    condition: Condition,
) -> Option<AlertedChange> {
    use Condition::{DeploymentFailed, JobFailed, PipelineFailed};
    if !matches!(condition, DeploymentFailed | JobFailed | PipelineFailed) {
        return None;
    }
    let Some(FailedChange { number, lead }) = failure_of(state, subject) else {
        let AlertSubject::Repository(project) = subject else {
            return None;
        };
        let run = repositories::failed_run(state, state.repository(project)?)?;
        return run.alerted_failure(of_run(state, run).next().is_some());
    };
    // A job's run can also fail for reasons of its own.
    if condition == JobFailed && !is_migration_of(state, subject, &lead, number) {
        return None;
    }
    let text = state.describe_failure(&lead, number)?;
    Some(EnvironmentKey::for_workload(&lead).alerted_change(number, &text))
}

fn is_migration_of(state: &State, subject: &AlertSubject, lead: &WorkloadKey, number: u64) -> bool {
    *subject == AlertSubject::Workload(lead.clone())
        && (state.member(lead, number))
            .is_some_and(|it| state.failed_deploy_run(lead, it.after).is_some())
}

/// Returns whether an alert about a change has ended although its workload or its branch is still broken, as when the
/// next push fails too.
pub(crate) fn has_ended_unrepaired(state: &State, alert: &Alert) -> bool {
    let Some(project) = alert.project.clone().filter(|_| alert.change.is_some()) else {
        return false;
    };
    let repository = state.repository(&project).filter(|_| !alert.preview);
    let workload =
        (alert.environment.clone().zip(alert.workload.clone())).map(|(environment, workload)| {
            AlertSubject::Workload(WorkloadKey {
                project,
                environment,
                workload,
            })
        });
    repository.is_some_and(|row| repositories::failed_run(state, row).is_some())
        || workload.is_some_and(|subject| failure_of(state, &subject).is_some())
}

/// Removes a subject's report of a failed change if another stands for it, or else adds the commit and what is live.
pub(super) fn fold(
    state: &State,
    subject: &AlertSubject,
    problems: &mut Vec<Problem>,
) -> Option<()> {
    let find = |problems: &[Problem], code: &str| problems.iter().position(|it| it.code == code);
    let report =
        find(problems, codes::DEPLOYMENT_FAILED).or(find(problems, codes::PIPELINE_FAILED));
    let job = find(problems, codes::JOB_FAILED);
    report.or(job)?;
    let FailedChange { number, lead } = failure_of(state, subject)?;
    let position = job
        .filter(|_| is_migration_of(state, subject, &lead, number))
        .or(report)?;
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
