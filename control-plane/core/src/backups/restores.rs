//! Decisions about a restore before it changes anything: what it goes ahead of, and whether it fetches its data first.

use std::sync::Arc;

use optimus_common::backup::{EXACT_RESTORES_ATTRIBUTE, Finding, WalReplayEnd};
use optimus_common::spec::ContinuousDatabase;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::destinations::{held_repositories, locked_repositories, select_node};
use super::overlaps::check_rollouts;
use super::{NodeError, point_of, policy, replaces_data, requires_stop};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, Feature, RecoveryPoint, RunFailure,
    State, Trigger,
};

/// A replication that has run for this long is cancelled if a restore waits.
const REPLICATION_GRACE_PERIOD: Span = Span::secs(60);

fn has_exact_restores(state: &State, node: NodeId) -> bool {
    state.has_attribute(node, EXACT_RESTORES_ATTRIBUTE)
}

/// Returns whether the agent will compare a backup's version with the running database before it stops that database.
pub(super) fn agent_checks_version(state: &State, key: &WorkloadKey) -> bool {
    crate::databases::ready_replica(state, key)
        .is_some_and(|replica| has_exact_restores(state, replica.node))
}

/// Returns whether a task on `node` fetches and verifies its data before it stops the workload.
pub(super) fn fetches_first(
    state: &State,
    key: &WorkloadKey,
    task: &BackupTask,
    node: NodeId,
) -> bool {
    replaces_data(task) && requires_stop(state, key, task) && has_exact_restores(state, node)
}

/// Returns the step that follows a successful fetch, or `None` if the run is no longer fetching.
pub fn step_after_fetch(state: &State, key: &WorkloadKey, number: u64) -> Option<BackupStep> {
    let row = state.backups.get(key)?;
    let run = (row.run(number)).filter(|run| run.phase == BackupPhase::Fetching)?;
    Some(match recheck(state, key, row, run) {
        Ok(node) => run.enter(BackupPhase::Stopping, node),
        Err(failure) => run.end(Err(failure), None),
    })
}

/// Checks the conditions of a restore again, because its fetch can take hours. Returns its node.
fn recheck(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Result<NodeId, RunFailure> {
    if run.cancelled {
        return Err("cancelled".into());
    }
    if let Some(replaced) = run.replaced_database() {
        super::new_database::check_replaceable(state, replaced)
            .map_err(|error| format!("{replaced} is unchanged: {error}"))?;
    }
    let node = select_node(state, key, row, &run.task)?;
    check_rollouts(state, key, row, run)
        .map_err(|overlap| format!("the workload's data is unchanged: {overlap}"))?;
    match run.node == Some(node) {
        true => Ok(node),
        false => Err(NodeError::MovedDuringFetch(state.volume_node_name(node)).into()),
    }
}

/// Returns whether a run is a restore test, a scheduled check or a replication, and a restore is waiting. The workloads
/// of an environment share their repositories, so this applies to all of them. The first backup of a new primary yields
/// to a restore of its own database.
pub(crate) fn yields_to_restore(state: &State, key: &WorkloadKey, run: &BackupRun) -> bool {
    if run.task == BackupTask::Backup {
        return delays_restore_after_failover(state, key);
    }
    let can_wait = match run.task {
        BackupTask::Drill { .. } | BackupTask::Copy { .. } => true,
        BackupTask::Check { .. } => run.trigger == Trigger::Schedule,
        _ => false,
    };
    can_wait
        && state.had(Feature::FetchFirst)
        && environment_runs(state, key).any(|(_, _, run)| is_waiting_restore(run))
}

/// Returns the time from which a running task is cancelled for a restore. A short replication may finish first.
pub(super) fn cancellable_from(run: &BackupRun, now: Timestamp) -> Timestamp {
    match run.task {
        BackupTask::Copy { .. } => zero_if_future(run.since, now) + REPLICATION_GRACE_PERIOD,
        _ => now,
    }
}

/// Returns the unfinished runs of all workloads in the environment of `key`.
fn environment_runs<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
) -> impl Iterator<Item = (&'a WorkloadKey, &'a BackupRow, &'a Arc<BackupRun>)> {
    let rows = state.backups_in(&key.project, &key.environment);
    rows.flat_map(|(key, row)| row.live().map(move |run| (key, &**row, run)))
}

/// Returns whether a restore is waiting while the primary has no backup. That backup is due again afterwards.
fn delays_restore_after_failover(state: &State, key: &WorkloadKey) -> bool {
    let Some((row, (_, policy))) = state.backups.get(key).zip(policy(state, key)) else {
        return false;
    };
    state.had(Feature::WalHandover)
        && row.change_without_backup(policy.to.as_deref()).is_some()
        && row.live().any(|run| is_waiting_restore(run))
}

fn is_waiting_restore(run: &BackupRun) -> bool {
    run.phase == BackupPhase::Waiting && matches!(run.task, BackupTask::Restore { .. })
}

/// Returns the backup whose load broke off, if `point` was taken after that and may have only part of the data.
pub fn incomplete_load_before<'a>(
    row: &'a BackupRow,
    point: &RecoveryPoint,
) -> Option<&'a Arc<RecoveryPoint>> {
    let run = incomplete_load(row, |ended_at| ended_at < point.reported_at)?;
    point_of(row, &run.task)
}

/// Returns the last restore that changed data, among those whose end `counts`, if its load broke off.
pub fn incomplete_load(
    row: &BackupRow,
    counts: impl Fn(Timestamp) -> bool,
) -> Option<&Arc<BackupRun>> {
    let restores = row.runs.iter().filter(|run| replaces_data(&run.task));
    restores
        .filter(|run| run.ended_at.is_some_and(&counts) && run.ended_at > row.complete_at)
        .rfind(|run| run.phase == BackupPhase::Succeeded || run.has_found(Finding::PartlyLoaded))
        .filter(|run| run.phase != BackupPhase::Succeeded)
}

/// Describes what a run waits for, or what a restore is doing before it changes anything.
pub fn restore_status(state: &State, key: &WorkloadKey, run: &BackupRun) -> Option<String> {
    let wait_for_node = |node: NodeId| {
        let node = state.nodes.get(&node).filter(|node| !node.up)?;
        Some(format!("node {} is down", node.facts.name))
    };
    let node = run.node.filter(|_| !run.phase.is_final());
    if let Some(status) = node.and_then(wait_for_node) {
        return Some(status);
    }
    if run.phase == BackupPhase::Fetching {
        return Some("fetching and verifying the backup; nothing is stopped yet".to_owned());
    }
    let row = (state.backups.get(key)).filter(|_| run.phase == BackupPhase::Waiting)?;
    if let Err(overlap) = check_rollouts(state, key, row, run) {
        return Some(overlap.to_string());
    }
    if let Some(ahead) = row.live().find(|other| other.phase != BackupPhase::Waiting) {
        let number = ahead.number;
        return is_waiting_restore(run).then(|| {
            format!("operation {number} must end first; `optimus backup cancel {key}` cancels it")
        });
    }
    let node = select_node(state, key, row, &run.task).ok()?;
    if let Some(status) = wait_for_node(node) {
        return Some(status);
    }
    let needed = locked_repositories(state, key, row, &run.task, node);
    let (owner, _, ahead) = environment_runs(state, key).find(|(owner, row, other)| {
        let held = held_repositories(state, owner, row, other);
        held.iter().any(|repository| needed.contains(repository))
    })?;
    Some(format!(
        "operation {} of {owner} is using the repository; `optimus backup cancel {owner}` cancels it",
        ahead.number
    ))
}

/// Returns a warning if `node` recovers a PostgreSQL database to a time instead of a WAL position.
pub fn outdated_agent_warning(
    state: &State,
    key: &WorkloadKey,
    node: NodeId,
    reached: &WalReplayEnd,
) -> Option<String> {
    let (_, policy) = policy(state, key)?;
    let is_affected = policy.continuous == Some(ContinuousDatabase::Postgres)
        && reached.next.is_some()
        && !has_exact_restores(state, node);
    is_affected.then(|| {
        format!(
            "the agent of {} cannot undo a DROP DATABASE that directly follows the requested time; upgrade it",
            state.volume_node_name(node)
        )
    })
}

/// Returns the unfinished in-place restores in a restored cluster state, each with its run's number. They may have
/// been cancelled or completed since, so running them now could replace newer data.
pub fn restores_before_hold(state: &State) -> Vec<(WorkloadKey, u64)> {
    let hold = (state.cluster.as_ref()).and_then(|row| row.recovery_hold.as_ref());
    let Some(hold) = hold.filter(|_| state.had(Feature::FetchFirst)) else {
        return vec![];
    };
    let is_outdated = |run: &&Arc<BackupRun>| {
        run.created_at < hold.since && run.is_cancellable() && replaces_data(&run.task)
    };
    let runs = (state.backups.iter())
        .flat_map(|(key, row)| row.live().filter(is_outdated).map(move |run| (key, run)));
    runs.map(|(key, run)| (key.clone(), run.number)).collect()
}
