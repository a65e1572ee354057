//! Replication of backups to secondary destinations: which backups are missing, and when to copy them.
//!
//! Each destination receives the backups that are newer than its newest copy, oldest first. Backups that expired there
//! are therefore not copied again, and a destination that was offline catches up.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::backup::Finding;
use optimus_common::spec::BackupPolicy;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::destinations::repository_host;
use super::retries::has_new_credentials;
use super::zero_if_future;
use crate::state::{BackupPhase, BackupRow, BackupRun, BackupTask, RecoveryPoint, State, Trigger};

/// Maximum number of backups copied by one run.
const MAX_COPIES_PER_RUN: usize = 20;
/// Delay after an attempt that failed or was cancelled, unless a user has taken a backup or set credentials since.
const RETRY_DELAY: Span = Span::secs(1800);

/// Replication status of one destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// Point in time captured by the newest copy.
    pub newest: Option<Timestamp>,
    /// Number of backups not yet copied.
    pub missing: usize,
    /// Error of the last attempt, if it failed.
    pub failed: Option<String>,
}

pub(super) enum ReplicationDue {
    Now(String),
    At(Timestamp),
    Never,
}

fn newest<'a>(row: &'a BackupRow, to: &str) -> Option<&'a Arc<RecoveryPoint>> {
    row.points
        .iter()
        .rev()
        .find(|point| point.copy_of.is_some() && point.to.as_deref() == Some(to))
}

fn missing<'a>(row: &'a BackupRow, to: &str) -> impl Iterator<Item = &'a Arc<RecoveryPoint>> {
    let copied: BTreeSet<_> = row
        .points
        .iter()
        .filter(|point| point.copy_destination() == Some(to))
        .map(|point| point.copy_of.as_ref())
        .collect();
    // Compare by position, because a timestamp may come from a clock that was ahead.
    let last = row
        .points
        .iter()
        .rposition(|point| copied.contains(&Some(&point.snapshot)));
    let from = newest(row, to)
        .filter(|_| last.is_none())
        .map(|copy| copy.reported_at); // The originals have been removed.
    let later = row
        .points
        .iter()
        .skip(last.map_or(0, |last| last + 1))
        .filter(|point| point.copy_of.is_none() && !row.is_left_behind(point))
        .filter(move |point| !(row.is_attached(point) && point.is_in(to)));
    later.filter(move |point| from.is_none_or(|from| point.reported_at > from))
}

/// Returns the last attempt that succeeded or failed, if it failed.
fn failed_attempt<'a>(row: &'a BackupRow, to: &str) -> Option<&'a Arc<BackupRun>> {
    let is_copy_task = |task: &BackupTask| matches!(task, BackupTask::Copy { to: destination } if destination == to);
    let last = row.runs.iter().rev().find(|run| {
        is_copy_task(&run.task) && matches!(run.phase, BackupPhase::Succeeded | BackupPhase::Failed)
    });
    last.filter(|run| run.phase == BackupPhase::Failed)
}

pub fn replication_status(row: &BackupRow, to: &str) -> ReplicationStatus {
    ReplicationStatus {
        newest: newest(row, to).map(|copy| copy.at),
        missing: missing(row, to).count(),
        failed: failed_attempt(row, to).map(|run| run.message.clone()),
    }
}

/// Returns the snapshots to copy next, all from the same repository.
pub fn snapshots_to_copy(row: &BackupRow, to: &str) -> Vec<String> {
    // A former repository may be damaged or gone. After a failed attempt, it no longer holds up the backups in the
    // current one.
    let current = row.newest_in(None);
    let is_current =
        |point: &RecoveryPoint| current.is_some_and(|newest| newest.same_repository(point));
    let skips_former = failed_attempt(row, to).is_some_and(|run| {
        missing(row, to).any(|point| is_current(point) && point.reported_at <= run.created_at)
    });
    let mut missing = missing(row, to)
        .filter(|point| !skips_former || is_current(point))
        .peekable();
    let Some(first) = missing.peek().copied() else {
        return vec![];
    };
    missing
        .take_while(|point| point.same_repository(first))
        .take(MAX_COPIES_PER_RUN)
        .map(|point| point.snapshot.clone())
        .collect()
}

/// Returns whether a run ended before the volumes left their lost node, so that its failure says nothing about the new one.
fn ended_on_lost_node(row: &BackupRow, run: &BackupRun) -> bool {
    let was_moved = row.lost_node.is_some()
        && row
            .last_restore()
            .is_some_and(|restore| run.since <= restore.at);
    was_moved
        || row
            .primary_changes
            .last()
            .is_some_and(|change| run.created_at <= change.at)
}

fn has_manual_backup_after(row: &BackupRow, attempt: &BackupRun) -> bool {
    row.runs.iter().any(|run| {
        run.number > attempt.number
            && (&run.task, run.trigger) == (&BackupTask::Backup, Trigger::Request)
            && run.phase == BackupPhase::Succeeded
    })
}

/// Returns the storage node, if the last attempt to copy its backups did not find the directory `to` on another node,
/// and that node has no copies.
pub(super) fn fallback_node(state: &State, row: &BackupRow, to: &str) -> Option<NodeId> {
    let tried = failed_attempt(row, to)
        .filter(|run| run.has_found(Finding::NotMounted))?
        .node?;
    let host = repository_host(state, missing(row, to).next()?.to.as_deref())?.ok()?;
    let has_copies_elsewhere = newest(row, to).is_some_and(|copy| copy.node != host);
    (tried != host && !has_copies_elsewhere).then_some(host)
}

pub(super) fn due(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    policy: &BackupPolicy,
    now: Timestamp,
) -> ReplicationDue {
    let mut earliest = ReplicationDue::Never;
    for to in &policy.secondary_destinations {
        if missing(row, to).next().is_none() {
            continue;
        }
        let is_copy_task = |task: &BackupTask| matches!(task, BackupTask::Copy { to: destination } if destination == to);
        let failed = row
            .runs
            .iter()
            .rev()
            .find(|run| is_copy_task(&run.task))
            .filter(|run| run.phase != BackupPhase::Succeeded && !ended_on_lost_node(row, run))
            .filter(|run| !has_manual_backup_after(row, run))
            .filter(|run| !has_new_credentials(state, key, Some(to), run, now))
            .filter(|run| {
                run.phase != BackupPhase::Failed || fallback_node(state, row, to).is_none()
            });
        match failed
            .map(|run| zero_if_future(run.since, now) + RETRY_DELAY)
            .filter(|retry_at| now < *retry_at)
        {
            None => return ReplicationDue::Now(to.clone()),
            Some(retry_at) => {
                if !matches!(earliest, ReplicationDue::At(at) if at <= retry_at) {
                    earliest = ReplicationDue::At(retry_at);
                }
            }
        }
    }
    earliest
}
