//! Detects failed and waiting deployments, and secrets that were rolled back.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_api_types::v1::ReasonView;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Reason, Span};
use optimus_core::deployments::preflight;
use optimus_core::deployments::rollback::{not_returned_with, returned_with, rolled_back_with};
use optimus_core::state::{Deployment, DeploymentTrigger, Release, State, Verdict, Workload};

use super::readiness::why_never_started;
use super::{Health, WorkloadFacts, codes, symptom};

/// A failed deployment that left the previous release running becomes a notice after this time.
const FAILURE_RECENT: Span = Span::secs(1800);

pub(super) fn deployment_failed(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let row = facts.row;
    let last = last_change(health.state, row)?;
    let outcome = match last.phase {
        DeploymentPhase::Failed => "failed to deploy",
        DeploymentPhase::RollingBack => "is being rolled back",
        DeploymentPhase::RolledBack => "was rolled back",
        _ => return None,
    };
    let never_started = why_never_started(health.state, row).is_some();
    let has_recovered = last.release == row.release
        && facts.ready >= facts.wanted
        && facts.replicas().all(|alloc| alloc.release == last.release);
    if !never_started && (last.aborted || row.stopped || has_recovered) {
        return None;
    }
    // A branch whose last commit is not live stays a problem.
    let is_pushed = (health.state.change_of(last))
        .and_then(|(number, _)| health.state.change(&row.key, number))
        .is_some_and(|change| change.run.is_some());
    let is_past = last.release != row.release
        && !is_pushed
        && last
            .ended_at
            .is_some_and(|at| health.now.since(at) >= FAILURE_RECENT);
    let mut summary = format!("release {} {outcome}", last.release);
    if last.release_of_reason() != last.release {
        summary += &format!(
            ", and the rollback to release {} failed too",
            last.release_of_reason()
        );
    }
    let failed_run = health.state.failed_deploy_run(&row.key, last.release);
    let mut problem = symptom(
        codes::DEPLOYMENT_FAILED,
        &row.key,
        summary,
        // The pipeline that rolls back a failed migration knows no cause.
        failed_run
            .and_then(|run| run.reason.as_ref())
            .or(last.reason.as_ref()),
    );
    problem.since = last.ended_at;
    let others = returned_with(health.state, last);
    if !others.is_empty() && needs_alert(health.state, last) {
        problem.summary += &format!("; also rolled back: {}", others.join(", "));
    }
    for stayed in not_returned_with(health.state, last) {
        problem.summary += &format!("; {stayed}");
    }
    if never_started {
        problem.severity = ProblemSeverity::Critical;
    } else if matches!(last.reason, Some(Reason::Aborted { .. }))
        && !needs_alert(health.state, last)
    {
        // The release was left on request or with its unit, and is not at fault.
        problem.severity = ProblemSeverity::Notice;
        problem.next_step = "none; `optimus deploy` deploys it again".to_owned();
    } else if is_past {
        problem.severity = ProblemSeverity::Notice;
        problem.next_step = "fix the cause, then run `optimus deploy`".to_owned();
    }
    Some(problem)
}

/// Returns a workload's last deployment, or an earlier failed one if only scales and restarts have followed it. These do
/// not deliver the change that failed.
pub(crate) fn last_change<'s>(state: &'s State, row: &'s Workload) -> Option<&'s Deployment> {
    let last = state.last_deployment(&row.key)?;
    // A request that has not started must not hide a later failure of the running release.
    let started = row.deployment.and_then(|id| state.deployments.get(&id));
    let failed_at = last
        .ended_at
        .filter(|_| last.phase == DeploymentPhase::Failed);
    if let Some(started) = started.filter(|started| {
        use DeploymentPhase::{Failed, RolledBack, RollingBack};
        started.created_at < last.created_at
            && matches!(started.phase, Failed | RollingBack | RolledBack)
            && started.since > failed_at.or(Some(last.created_at))
    }) {
        return Some(started);
    }
    let keeps_program = |deployment: &Deployment| {
        matches!(
            deployment.trigger,
            DeploymentTrigger::Scale | DeploymentTrigger::Restart
        ) && deployment.phase != DeploymentPhase::Failed
            && state.are_equivalent(&row.key, deployment.release, row.release)
    };
    if !keeps_program(last) {
        return Some(last);
    }
    let earlier = state
        .deployments_of(&row.key)
        .rfind(|deployment| !keeps_program(deployment));
    let undone = earlier.filter(|deployment| {
        matches!(
            deployment.phase,
            DeploymentPhase::Failed | DeploymentPhase::RolledBack
        ) && !state.are_equivalent(&row.key, deployment.release, row.release)
    });
    Some(undone.unwrap_or(last))
}

/// Returns whether a failed deployment deserves an alert. A rollback on request, or for another member of the unit, is
/// no failure of its own.
pub(crate) fn needs_alert(state: &State, deployment: &Deployment) -> bool {
    let record = state.release_record(&deployment.key, deployment.release);
    let is_rejected = record.is_some_and(|record| record.is_rejected());
    match &deployment.reason {
        // A failed build, rehearsal or backup changes nothing that runs, unless it takes other workloads along.
        Some(
            Reason::BuildFailed { .. }
            | Reason::RehearsalStopped { .. }
            | Reason::NotBackedUp { .. },
        ) => !rolled_back_with(state, deployment).is_empty(),
        Some(Reason::Aborted { .. }) => is_rejected,
        // A failed scale has the alert of its missing replicas, but the watch period can also roll back in its row.
        _ => deployment.trigger != DeploymentTrigger::Scale || is_rejected,
    }
}

/// Reports the secrets whose newest value was rolled back, because the older value may be one that had to be replaced.
pub(super) fn secrets_rolled_back(state: &State, row: &Workload) -> Option<Problem> {
    let release = state.release(&row.key, row.release)?;
    let names: Vec<&str> = state
        .withheld_secrets(release)
        .map(String::as_str)
        .collect();
    let next_step = format!(
        "set it again with `optimus secret rotate {}/{}/{}`; a deploy would use the rolled-back value",
        row.key.project,
        row.key.environment,
        names.first()?
    );
    let summary = format!(
        "it runs with an older value of {}, because the newest was rolled back",
        names.join(", ")
    );
    Some(Problem::new(
        codes::SECRET_ROLLED_BACK,
        ProblemSeverity::Notice,
        summary,
        next_step,
    ))
}

/// Reports a deployment that continues only after a user's action.
pub(super) fn deployment_waiting(state: &State, row: &Workload) -> Option<Problem> {
    let newest = [row.held, row.deployment]
        .into_iter()
        .flatten()
        .filter_map(|id| state.deployments.get(&id));
    let reason = newest
        .filter(|d| !d.phase.is_final())
        .find_map(|d| awaited_action(state, row, d))?;
    let severity = match reason {
        Reason::Missing { .. } => ProblemSeverity::Warning,
        _ => ProblemSeverity::Notice,
    };
    let view = ReasonView::from(&reason);
    Some(Problem::new(
        codes::DEPLOYMENT_WAITING,
        severity,
        view.message,
        view.hint,
    ))
}

fn awaited_action(state: &State, row: &Workload, deployment: &Deployment) -> Option<Reason> {
    let reason = match (&deployment.paused, deployment.phase) {
        (_, DeploymentPhase::Held | DeploymentPhase::Building) => deployment
            .reason
            .clone()
            .or_else(|| state.build_reason(state.awaited_build(deployment)?)),
        (Some(pause), _) => {
            return Some(Reason::Paused {
                since: pause.since,
                why: pause.why.clone(),
            });
        }
        (_, DeploymentPhase::Promoting) if deployment.keeps_old() => {
            return Some(Reason::AwaitingPromotion);
        }
        (_, DeploymentPhase::Preparing) => {
            let release = state.release(&row.key, deployment.release)?;
            preflight(state, row, release, deployment.progress_at)
        }
        _ => None,
    };
    reason.filter(|reason| {
        matches!(
            reason,
            Reason::AwaitingApproval { .. } | Reason::Missing { .. }
        )
    })
}

/// Describes the evidence against promoting a release, if there is any.
pub fn release_failure(state: &State, release: &Release) -> Option<String> {
    let record = state.release_record(&release.key, release.number)?;
    if let Verdict::Rejected { reason, .. } = &record.verdict {
        return Some(format!("was rejected: {reason}"));
    }
    if record.is_failing {
        return Some("is failing: its last requests got a 5xx response".to_owned());
    }
    if record.finds_nothing {
        return Some("is failing: every request got status 404".to_owned());
    }
    let replicas = state
        .allocs_of(&release.key)
        .filter(|alloc| alloc.run && alloc.release == release.number);
    let mut reasons = replicas.filter_map(|alloc| alloc.status.as_ref()?.reason.as_ref());
    let crash_loop = reasons.find(|reason| matches!(reason, Reason::CrashLoop { .. }))?;
    Some(format!("is failing: {crash_loop}"))
}
