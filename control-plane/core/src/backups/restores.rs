//! Decisions about a restore before it changes anything: what it goes ahead of, whether it fetches its data first, and
//! what it will lose.

use std::sync::Arc;

use optimus_common::backup::{EXACT_RESTORES_ATTRIBUTE, Finding, WalReplayEnd};
use optimus_common::spec::ContinuousDatabase;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::destinations::{held_repositories, locked_repositories, select_node, volume_node};
use super::overlaps::check_rollouts;
use super::{point_of, policy, replaces_data, requires_stop};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, Feature, RecoveryPoint, State,
    Trigger,
};

/// A replication that has run for this long is cancelled if a restore waits.
const REPLICATION_GRACE_PERIOD: Span = Span::secs(60);

fn has_exact_restores(state: &State, node: NodeId) -> bool {
    state
        .nodes
        .get(&node)
        .is_some_and(|node| node.facts.attributes.contains_key(EXACT_RESTORES_ATTRIBUTE))
}

/// Returns whether the agent will compare a backup's version with the running database before it stops that database.
pub(super) fn agent_checks_version(state: &State, key: &WorkloadKey) -> bool {
    state.supports(Feature::FetchFirst)
        && crate::databases::ready_replica(state, key)
            .is_some_and(|replica| has_exact_restores(state, replica.node))
}

/// Returns whether a task on `node` fetches and verifies its data before it stops the workload.
pub(super) fn fetches_first(
    state: &State,
    key: &WorkloadKey,
    task: &BackupTask,
    node: NodeId,
) -> bool {
    state.supports(Feature::FetchFirst)
        && replaces_data(task)
        && requires_stop(state, key, task)
        && has_exact_restores(state, node)
}

/// Returns the step that follows a successful fetch, or `None` if the run is no longer fetching.
pub fn step_after_fetch(state: &State, key: &WorkloadKey, number: u64) -> Option<BackupStep> {
    let row = state.backups.get(key)?;
    let run = row
        .run(number)
        .filter(|run| run.phase == BackupPhase::Fetching)?;
    // A fetch can take hours, so the conditions of the restore are checked again.
    let selected = select_node(state, key, row, &run.task)
        .map_err(String::from)
        .and_then(|node| {
            check_rollouts(state, key, row, run)
                .map(|()| node)
                .map_err(|overlap| format!("the workload's data is unchanged: {overlap}"))
        });
    let error = match selected {
        _ if run.cancelled => "cancelled".to_owned(),
        Ok(node) if run.node == Some(node) => {
            return Some(BackupStep::EnterPhase {
                number,
                phase: BackupPhase::Stopping,
                node,
            });
        }
        Ok(node) => format!(
            "the data moved to node {} while the backup was being fetched; run the restore again",
            state.volume_node_name(node)
        ),
        Err(error) => error,
    };
    Some(BackupStep::End {
        number,
        outcome: Err(error.into()),
        start: None,
    })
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
        && state.supports(Feature::FetchFirst)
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
    let is_neighbour = |(other, _): &(&WorkloadKey, &Arc<BackupRow>)| {
        other.project == key.project && other.environment == key.environment
    };
    let earlier = state.backups.range(..key.clone()).rev();
    let later = state.backups.range(key.clone()..);
    (earlier.take_while(is_neighbour))
        .chain(later.take_while(is_neighbour))
        .flat_map(|(key, row)| row.live().map(move |run| (key, &**row, run)))
}

/// Returns whether a restore is waiting while the primary has no backup. That backup is due again afterwards.
fn delays_restore_after_failover(state: &State, key: &WorkloadKey) -> bool {
    let Some((row, (_, policy))) = state.backups.get(key).zip(policy(state, key)) else {
        return false;
    };
    state.supports(Feature::WalHandover)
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
    if let Some(status) = run
        .node
        .filter(|_| !run.phase.is_final())
        .and_then(wait_for_node)
    {
        return Some(status);
    }
    if run.phase == BackupPhase::Fetching {
        return Some("fetching and verifying the backup; nothing is stopped yet".to_owned());
    }
    let row = state
        .backups
        .get(key)
        .filter(|_| run.phase == BackupPhase::Waiting)?;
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
    let Some(hold) = hold.filter(|_| state.supports(Feature::FetchFirst)) else {
        return vec![];
    };
    let is_outdated = |run: &&Arc<BackupRun>| {
        run.created_at < hold.since
            && run.is_cancellable()
            && replaces_data(&run.task)
            && !run.task.is_restore_for_move()
    };
    (state.backups.iter())
        .flat_map(|(key, row)| {
            row.live()
                .filter(is_outdated)
                .map(|run| (key.clone(), run.number))
        })
        .collect()
}

/// Warns that the WAL follows a restore by the other cluster, which this cluster's user may not know of.
fn describe_rewind(row: &BackupRow, point: &RecoveryPoint, at: Timestamp) -> Option<String> {
    let rewind = row
        .restores()
        .rfind(|rewind| point.at < rewind.at && rewind.at <= at)?;
    let history = row.history();
    let is_skipped = |later: &&Arc<RecoveryPoint>| {
        later.at > point.at && row.is_selectable(later) && history.is_abandoned(later, at)
    };
    let newer = row.points.iter().rfind(is_skipped).map(|later| {
        format!(
            "; `--backup {:.8}` restores the later backup of {}",
            later.snapshot, later.at
        )
    });
    Some(format!(
        "at {}, the other cluster restored this database to {}, so the changes in between will be missing; if that was part of a stack restore \
         that broke off, the other workloads' backups do not match{}",
        rewind.at,
        rewind.to,
        newer.unwrap_or_default()
    ))
}

/// Returns whether the node that had the database at `at` may have been lost with changes from before that time.
fn was_node_lost(state: &State, key: &WorkloadKey, at: Timestamp) -> bool {
    let node = volume_node(state, key).and_then(|node| state.nodes.get(&node));
    // A move from a backup replays as far as it can.
    let mut restores = state
        .backups
        .get(key)
        .into_iter()
        .flat_map(|row| row.restores());
    node.is_none_or(|node| !node.up) || restores.any(|restore| restore.to > at)
}

/// Describes what the data will lack after a restore of `point` to `at`. `reached` is the preview of the WAL replay.
pub fn restore_losses(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Option<Timestamp>,
    reached: Option<&WalReplayEnd>,
    in_place: bool,
) -> Vec<String> {
    let fate = if in_place {
        "will be lost"
    } else {
        "will be missing from the restored data"
    };
    let since_backup = format!("all changes since the backup of {} {fate}", point.at);
    let Some((at, reached)) = at.zip(reached) else {
        return match at {
            Some(_) if !point.continuous => vec![format!(
                "{key} has no point-in-time recovery, so {since_backup}, including those before the requested time"
            )],
            _ if in_place => vec![since_backup],
            _ => vec![],
        };
    };
    let mut losses = vec![];
    let row = state.backups.get(key).filter(|row| row.awaits_restore());
    let is_restore =
        |run: &Arc<BackupRun>| replaces_data(&run.task) && run.phase == BackupPhase::Succeeded;
    if in_place && row.is_some_and(|row| row.runs.iter().any(is_restore)) {
        losses.push(format!(
            "all changes in this cluster since its last restore {fate}"
        ));
    }
    losses.extend(row.and_then(|row| describe_rewind(row, point, at)));
    if reached.next.is_none() {
        losses.extend(super::drift::archiving_warning(state, key, point, at));
        // Only PostgreSQL's primary destination is known to have all changes, because a restore collects the rest.
        let may_lack_changes = was_node_lost(state, key, at)
            || policy(state, key).is_some_and(|(_, policy)| {
                policy.to != point.to || policy.continuous == Some(ContinuousDatabase::Sqlite)
            });
        let end = reached.last.unwrap_or(point.at);
        if may_lack_changes && reached.pending.is_none() && reached.missing.is_none() && end < at {
            losses.push(format!(
                "this destination may lack the newest WAL, so any changes after {end} {fate}"
            ));
        }
    }
    if reached.omitted > 0 {
        losses.push(format!(
            "{} before the requested time {fate}, because a database or tablespace was already being dropped; to keep them instead, \
             choose a time after the drop",
            optimus_common::text::counted(reached.omitted, "commit")
        ));
    }
    if reached.partial_drop {
        losses.push(format!(
            "a database or tablespace that was being dropped during the backup {fate}; to keep it, choose a time before {}",
            point.at
        ));
    }
    if in_place {
        losses.push(format!("all changes after {at} {fate}"));
    }
    let node = volume_node(state, key).unwrap_or(point.node);
    losses.extend(outdated_agent_warning(state, key, node, reached));
    losses
}
