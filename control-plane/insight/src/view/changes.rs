//! Converts stored changes to API types.

use std::sync::Arc;

use optimus_api_types::v1::{self as api, ChangeStatus, ReasonView};
use optimus_common::WorkloadKey;
use optimus_core::state::{
    Change, ChangeKind, DeploymentTrigger, EnvironmentKey, Member, MemberOutcome, State,
};

use super::history;

/// Maximum number of workloads that are listed for one change.
const WORKLOADS_LISTED_MAX: usize = 100;

/// Describes a change with those of its workloads that `is_shown` accepts. Returns `None` if there is none.
pub fn change(
    state: &State,
    environment: &EnvironmentKey,
    number: u64,
    is_shown: impl Fn(&WorkloadKey) -> bool,
) -> Option<api::Change> {
    let row = state.changes.get(&(environment.clone(), number))?;
    let Change {
        kind,
        at,
        by,
        commit: _,
        run,
        secrets: _,
        members: _,
    } = &**row;
    let mut members: Vec<_> = (state.members(environment, number))
        .filter(|(key, _)| is_shown(key))
        .map(|(key, member)| (status(state, &key, member), key, member))
        .collect();
    members.sort_by_key(|(_, key, member)| {
        let has_ports =
            (state.release(key, member.after)).is_some_and(|row| !row.spec.ports.is_empty());
        let is_migration = state.failed_deploy_run(key, member.after).is_some();
        (!is_migration, !state.is_at_fault(key, member), !has_ports)
    });
    let statuses = || members.iter().map(|(status, ..)| *status);
    let is_live = |status| matches!(status, ChangeStatus::Live | ChangeStatus::Failing);
    let status = match statuses().min()? {
        ChangeStatus::RolledBack if statuses().any(is_live) => ChangeStatus::PartlyRolledBack,
        status => status,
    };
    let workloads: Vec<_> = (members.iter().take(WORKLOADS_LISTED_MAX))
        .map(|(status, key, member)| workload(state, key, member, *status))
        .collect();
    Some(api::Change {
        project: environment.project.clone(),
        environment: environment.environment.clone(),
        number,
        kind: *kind,
        created_at: *at,
        requested_by: by.clone(),
        author: row.author().map(str::to_owned),
        commit: row.delivered_commit().cloned(),
        pipeline_run: *run,
        summary: summary(row, &workloads),
        status,
        workloads_more: (members.len() - workloads.len()) as u32,
        workloads,
    })
}

fn summary(change: &Change, workloads: &[api::ChangedWorkload]) -> String {
    // A workload that the deploy adds says least about it.
    let lead = (workloads.iter())
        .min_by_key(|row| (row.from_release.is_none(), !row.details.code_changed));
    let lead = lead
        .map(|row| row.details.summary.clone())
        .unwrap_or_default();
    match (change.kind, change.delivered_commit()) {
        (ChangeKind::Rollback, Some(commit)) => {
            format!("Rollback to {} {}", commit.label(), commit.message)
        }
        (ChangeKind::Rollback, None) if workloads.len() > 1 => "Rollback".to_owned(),
        (ChangeKind::Deploy, Some(commit)) if change.run.is_some() => {
            format!("{} {}", commit.label(), commit.message)
        }
        _ => lead,
    }
}

fn workload(
    state: &State,
    key: &WorkloadKey,
    member: &Member,
    status: ChangeStatus,
) -> api::ChangedWorkload {
    let Member {
        kind,
        before,
        after,
        unit: _,
        source: _,
        deployment,
        outcome: _,
        reason,
        followers: _,
    } = member;
    let deployment = deployment.and_then(|id| state.deployments.get(&id));
    let trigger = match kind {
        ChangeKind::Deploy | ChangeKind::Edit => DeploymentTrigger::Deploy,
        ChangeKind::Rotate => DeploymentTrigger::Secrets,
        ChangeKind::Rollback => DeploymentTrigger::Rollback,
        ChangeKind::Retry => DeploymentTrigger::Retry,
        ChangeKind::Restart => DeploymentTrigger::Restart,
        ChangeKind::Scale => DeploymentTrigger::Scale,
    };
    // Only its deployment knows what an edit that has not started will apply to.
    let details = match deployment.filter(|row| history::unstarted_edit(state, row).is_some()) {
        Some(row) => history::deployment_change(state, row),
        None => {
            let release = |number: u64| state.release(key, number);
            history::describe(
                state,
                key,
                *after,
                trigger,
                before.and_then(release),
                release(*after).map(Arc::as_ref),
            )
        }
    };
    let awaited = || {
        super::deployments::deployment_reason(
            state,
            deployment.filter(|row| !row.phase.is_final())?,
        )
    };
    let failed_run = state
        .failed_deploy_run(key, *after)
        .filter(|_| *kind == ChangeKind::Deploy);
    api::ChangedWorkload {
        workload: key.workload.clone(),
        from_release: *before,
        release: *after,
        status,
        failed: state.is_at_fault(key, member),
        reason: failed_run
            .and_then(|run| run.reason.clone())
            .or_else(|| reason.clone())
            .or_else(awaited)
            .as_ref()
            .map(ReasonView::from),
        deployment: deployment.map(|row| row.id),
        rehearsal: deployment.and_then(|row| super::deployments::rehearsal(row)),
        details: api::DeploymentChange {
            current: matches!(status, ChangeStatus::Live | ChangeStatus::Failing),
            ..details
        },
    }
}

fn status(state: &State, key: &WorkloadKey, member: &Member) -> ChangeStatus {
    let current = state.workload(key).map_or(member.after, |row| row.release);
    let is_live = state.is_in_effect(key, member, current);
    let is_failing = (state.release_record(key, current)).is_some_and(|record| record.is_failing);
    match member.outcome {
        MemberOutcome::Held => ChangeStatus::Waiting,
        MemberOutcome::Running => ChangeStatus::Deploying,
        MemberOutcome::Failed => ChangeStatus::Failed,
        MemberOutcome::Cancelled => ChangeStatus::Cancelled,
        MemberOutcome::RollingBack => ChangeStatus::RollingBack,
        MemberOutcome::RolledBack => ChangeStatus::RolledBack,
        MemberOutcome::Superseded => ChangeStatus::Replaced,
        _ if state.is_at_fault(key, member) => ChangeStatus::Failed,
        _ if member.kind.is_routine() => ChangeStatus::Done,
        _ if !is_live => ChangeStatus::Replaced,
        _ if is_failing => ChangeStatus::Failing,
        MemberOutcome::Done | MemberOutcome::Continued => ChangeStatus::Live,
    }
}
