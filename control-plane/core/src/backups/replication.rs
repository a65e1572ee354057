//! Replication of backups to secondary destinations: which backups are missing, and when to copy them.
//!
//! Each destination receives the backups that are newer than its newest copy, oldest first. Backups that expired there
//! are therefore not copied again, and a destination that was offline catches up.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::backup::Finding;
use optimus_common::spec::BackupPolicy;
use optimus_common::{NodeId, Span, Timestamp};

use super::destinations::repository_host;
use super::due::has_new_credentials;
use super::pass::Pass;
use crate::future_timestamps::zero_if_future;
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

fn missing<'a>(row: &'a BackupRow, to: &str) -> impl Iterator<Item = &'a Arc<RecoveryPoint>> {
    let copies = (row.points.iter()).filter(|point| point.copy_destination() == Some(to));
    let copied: BTreeSet<&str> = copies.map(|copy| copy.original()).collect();
    // Compare by position, because a timestamp may come from a clock that was ahead.
    let last = (row.points.iter()).rposition(|point| copied.contains(point.snapshot.as_str()));
    // Without a position, the originals of all copies have been removed.
    let newest_copy = row.newest_in(Some(to)).filter(|_| last.is_none());
    (row.points.iter().skip(last.map_or(0, |last| last + 1)))
        .filter(|point| point.copy_of.is_none() && !row.is_left_behind(point))
        .filter(move |point| !(row.is_attached(point) && point.is_in(to)))
        .filter(move |point| newest_copy.is_none_or(|copy| point.reported_at > copy.reported_at))
}

/// Returns the runs that copy to `to`, newest first.
fn attempts<'a>(row: &'a BackupRow, to: &str) -> impl Iterator<Item = &'a Arc<BackupRun>> {
    let runs = row.runs.iter().rev();
    runs.filter(move |run| matches!(&run.task, BackupTask::Copy { to: other } if other == to))
}

/// Returns the last attempt that succeeded or failed, if it failed.
fn failed_attempt<'a>(row: &'a BackupRow, to: &str) -> Option<&'a Arc<BackupRun>> {
    attempts(row, to)
        .find(|run| matches!(run.phase, BackupPhase::Succeeded | BackupPhase::Failed))
        .filter(|run| run.phase == BackupPhase::Failed)
}

pub fn replication_status(row: &BackupRow, to: &str) -> ReplicationStatus {
    ReplicationStatus {
        newest: row.newest_in(Some(to)).map(|copy| copy.at),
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

/// Returns the storage node, if the last attempt to copy its backups did not find the directory `to` on another node,
/// and that node has no copies.
pub(super) fn fallback_node(state: &State, row: &BackupRow, to: &str) -> Option<NodeId> {
    let tried = failed_attempt(row, to)
        .filter(|run| run.has_found(Finding::NotMounted))?
        .node?;
    let host = repository_host(state, missing(row, to).next()?.to.as_deref())?.ok()?;
    let has_copies_elsewhere = row
        .newest_in(Some(to))
        .is_some_and(|copy| copy.node != host);
    (tried != host && !has_copies_elsewhere).then_some(host)
}

impl Pass<'_> {
    /// Returns the replication to the first destination that lacks a backup, and is not waiting for a retry.
    pub(super) fn due_replication(self, policy: &BackupPolicy) -> Option<BackupTask> {
        let is_due = |to: &&String| {
            let last = attempts(self.row, to).next();
            let failed = last.filter(|run| !self.is_outdated(run, to));
            missing(self.row, to).next().is_some()
                && failed.is_none_or(|run| {
                    self.has_come(zero_if_future(run.since, self.now) + RETRY_DELAY)
                })
        };
        let to = policy.secondary_destinations.iter().find(is_due)?.clone();
        Some(BackupTask::Copy { to })
    }

    /// Returns whether an attempt says nothing against the next: it has succeeded, or the node, the credentials or the
    /// backups have changed since.
    fn is_outdated(self, attempt: &BackupRun, to: &str) -> bool {
        let row = self.row;
        let moved = row.last_restore().filter(|_| row.lost_node.is_some());
        let is_manual_backup = |run: &Arc<BackupRun>| {
            run.number > attempt.number
                && run.trigger == Trigger::Request
                && run.phase == BackupPhase::Succeeded
        };
        attempt.phase == BackupPhase::Succeeded
            || moved.is_some_and(|restore| attempt.since <= restore.at)
            || (row.primary_changes.last()).is_some_and(|change| attempt.created_at <= change.at)
            || row.backup_runs().any(is_manual_backup)
            || has_new_credentials(self.state, self.key, Some(to), attempt, self.now)
            || (attempt.phase == BackupPhase::Failed
                && fallback_node(self.state, row, to).is_some())
    }
}
