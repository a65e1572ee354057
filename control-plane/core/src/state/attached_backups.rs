//! Stored state of the backups that were attached from another cluster.

use std::collections::BTreeSet;

use optimus_common::Timestamp;
use serde::{Deserialize, Serialize};

use super::{BackupRow, RecoveryPoint, Rewind};

/// A repository of an environment that another cluster created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedRepository {
    /// The destination, as the user wrote it.
    pub to: String,
    /// The encrypted key that was derived from the other cluster's recovery key.
    pub sealed_key: Vec<u8>,
    /// The repository is never written to, not even after a restore.
    pub read_only: bool,
}

/// Identifies the recovery points of a workload that another cluster created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedBackups {
    pub destinations: BTreeSet<String>,
    /// The time of the newest of these backups.
    pub newest: Timestamp,
    /// When they were attached.
    pub at: Timestamp,
    /// When the workload's data was restored, or a user chose to keep it. Until then, it is not backed up.
    pub resumed_at: Option<Timestamp>,
}

/// Backups of one workload that were found in a destination.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupImport {
    pub to: String,
    pub points: Vec<RecoveryPoint>,
    pub rewinds: Vec<Rewind>,
    /// The highest run number that names a file in the WAL archive. New runs get higher ones.
    pub last_number: u64,
    /// The time of the newest WAL in the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_until: Option<Timestamp>,
    /// The IDs of the originals that were taken while a restore was incomplete.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub suspect: BTreeSet<String>,
}

impl BackupRow {
    /// Returns whether another cluster created the point.
    pub fn is_attached(&self, point: &RecoveryPoint) -> bool {
        let found = self.attached.as_ref().zip(point.to.as_ref());
        found.is_some_and(|(attached, to)| {
            point.at <= attached.newest && attached.destinations.contains(to)
        })
    }

    /// Returns whether the workload has attached backups that have not been restored.
    pub fn awaits_restore(&self) -> bool {
        self.attached
            .as_ref()
            .is_some_and(|attached| attached.resumed_at.is_none())
    }

    /// Returns whether a restore that names no backup may select the point. Backups of the empty data that a new cluster
    /// starts with must not hide the attached ones.
    pub fn is_selectable(&self, point: &RecoveryPoint) -> bool {
        !self.unusable.contains(point.original())
            && (!self.awaits_restore() || self.is_attached(point))
    }
}
