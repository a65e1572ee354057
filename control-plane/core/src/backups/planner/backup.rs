//! What is known about one backup: its condition, and how far its WAL leads.

use std::sync::Arc;

use optimus_common::backup::Finding;
use optimus_common::injected_bugs::is_injected;
use optimus_common::spec::ContinuousDatabase;
use optimus_common::{Timestamp, WorkloadKey};

use super::Outage;
use crate::backups::{corruption, policy, wal_complete_until};
use crate::state::{BackupRow, EpochCause, RecoveryPoint, Rewind, State};

/// A backup in one destination, and the workload that took it.
#[derive(Clone, Copy)]
pub struct Backup<'a> {
    pub(super) state: &'a State,
    pub key: &'a WorkloadKey,
    pub row: &'a BackupRow,
    pub point: &'a Arc<RecoveryPoint>,
}

type Parts<'a> = (
    &'a State,
    &'a WorkloadKey,
    &'a BackupRow,
    &'a Arc<RecoveryPoint>,
);

/// The result of all reads of a backup in one destination, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Nothing is known against it.
    Sound,
    /// Its repository has corrupt data, which it may share.
    InCorruptRepository,
    /// It can be restored only without its WAL.
    CorruptWal,
    /// Its last read failed because of its destination.
    Unreadable,
}

impl<'a> Backup<'a> {
    pub fn new(
        state: &'a State,
        key: &'a WorkloadKey,
        row: &'a BackupRow,
        point: &'a Arc<RecoveryPoint>,
    ) -> Self {
        Backup {
            state,
            key,
            row,
            point,
        }
    }

    pub(super) fn parts(self) -> Parts<'a> {
        (self.state, self.key, self.row, self.point)
    }

    pub fn condition(self) -> Condition {
        use Finding::{CorruptData, CorruptWal, NoRepository, Unreadable};
        let found = (self.row.failed_read(self.point)).map_or_default(|read| read.findings);
        let corruption = corruption::find(self.state, self.key, self.point);
        if !found.is_disjoint(&[CorruptData, Unreadable, NoRepository].into()) {
            Condition::Unreadable
        } else if found.contains(&CorruptWal) {
            Condition::CorruptWal
        } else if corruption.is_some() && !is_injected("corruption-ignored") {
            Condition::InCorruptRepository
        } else {
            Condition::Sound
        }
    }

    /// Returns the database whose WAL continues the backup, and is still being archived.
    pub(super) fn archived_database(self) -> Option<ContinuousDatabase> {
        let (_, policy) = policy(self.state, self.key)?;
        policy.continuous.filter(|_| self.point.continuous)
    }

    /// Returns the first later restore that the WAL cannot be replayed past. The archive of SQLite does not record a
    /// restore, so a replay to its `to` gives the most recent data: that which the workload had at its `at`.
    fn replay_limit(self) -> Option<Rewind> {
        if self.archived_database() != Some(ContinuousDatabase::Sqlite) {
            return None;
        }
        let history = self.row.history();
        let epochs = history.epochs_since(self.point, Timestamp::MAX).into_iter();
        let limits = epochs.filter_map(|epoch| match epoch.cause {
            EpochCause::Undone { until: at } => Some(Rewind { to: at, at }),
            _ => epoch.restore(),
        });
        limits.min_by_key(|limit| limit.at)
    }

    /// Returns the time up to which the WAL continues the backup. That is `now` if it leads to the present.
    pub fn replay_until(self, now: Timestamp) -> Timestamp {
        match self.row.history().is_abandoned(self.point, now) {
            true => self.point.at,
            false => self.end_of_wal(now),
        }
    }

    /// Returns the time that gives the most recent data which the backup leads to, even if it is abandoned.
    pub(super) fn end_of_wal(self, now: Timestamp) -> Timestamp {
        self.replay_limit().map_or(now, |limit| limit.to)
    }

    /// Returns the time up to which the backup and its WAL are known to have all changes.
    pub fn complete_until(self, outage: Outage) -> Timestamp {
        let Backup { row, point, .. } = self;
        // The status of a directory describes the lost node's own.
        let is_other_directory = point.is_local() && point.node != outage.node;
        let is_broken = row.broken_wal.contains(&point.snapshot);
        if self.archived_database().is_none() || is_other_directory || is_broken {
            return point.taken_at();
        }
        let archived_until = wal_complete_until(row, point.to.as_deref(), outage.at);
        let limit = self.replay_limit().map_or(Timestamp::MAX, |limit| limit.at);
        archived_until.min(limit).max(point.taken_at())
    }
}
