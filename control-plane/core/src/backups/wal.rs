//! Continuous backups: which workloads archive a write-ahead log (WAL), and to which destinations.

use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, ContinuousDatabase};
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::{destinations, policy};
use crate::state::{BackupRow, State};

/// Maximum age of the oldest unarchived change if the policy sets no `rpo`.
pub const DEFAULT_RPO: Span = Span::secs(15 * 60);

/// WAL archiving settings of one workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalArchiveConfig {
    /// The node that hosts the database.
    pub node: NodeId,
    /// Destinations other than the node's own directory, each with the time of its oldest base backup.
    pub destinations: Vec<(String, Timestamp)>,
    /// The destinations, in the same form, whose backups a new primary continues until they have one of its own.
    pub handover: Vec<(String, Timestamp)>,
    /// Maximum acceptable data loss.
    pub rpo: Span,
}

impl WalArchiveConfig {
    /// Returns whether the node ships WAL to the destination `to`.
    pub fn ships_to(&self, to: &str) -> bool {
        (self.destinations.iter().chain(&self.handover)).any(|(other, _)| other == to)
    }
}

/// Returns the WAL archiving settings of a workload. They exist even before the first base backup, but no WAL is kept
/// until then.
pub fn wal_archive_config(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
) -> Option<WalArchiveConfig> {
    let (_, policy) = policy(state, key).filter(|(_, policy)| policy.continuous.is_some())?;
    let is_local = |to: &String| BackupDestination::is_local(Some(to));
    let remote =
        (policy.to.iter().filter(|to| !is_local(to))).chain(&policy.secondary_destinations);
    let from = |to: &String| {
        let bases =
            (row.points.iter()).filter(|point| point.continuous && point.to.as_ref() == Some(to));
        bases.map(|point| point.at).min()
    };
    // Each node's own repository has its own WAL key, which reaches a secondary destination with a backup.
    let has_key = |to: &str| {
        !BackupDestination::is_local(policy.to.as_deref())
            || row.change_without_backup(Some(to)).is_none()
    };
    // A forced promotion may have discarded changes that the earlier backups have.
    let is_handover = |to: &str| {
        let mut changes = row.primary_changes.iter();
        row.change_without_backup(Some(to)).is_some()
            && changes.all(|change| !change.forced || row.has_backup_after(change, Some(to)))
    };
    let with_backups = remote
        .filter(|_| super::pause(state, key).is_none())
        .filter_map(|to| Some((to.clone(), from(to)?)));
    Some(WalArchiveConfig {
        node: destinations::volume_node(state, key)?,
        destinations: with_backups.clone().filter(|(to, _)| has_key(to)).collect(),
        handover: with_backups.filter(|(to, _)| is_handover(to)).collect(),
        rpo: policy.rpo.unwrap_or(DEFAULT_RPO),
    })
}

/// Returns whether the workload archives SQLite databases on another node than `node`.
pub fn is_sqlite_elsewhere(state: &State, key: &WorkloadKey, node: NodeId) -> bool {
    policy(state, key)
        .is_some_and(|(_, policy)| policy.continuous == Some(ContinuousDatabase::Sqlite))
        && destinations::volume_node(state, key).is_some_and(|host| host != node)
}

/// Returns whether the WAL has a gap before `begins` and no base backup has been made since, so that no backup can be
/// replayed to the present.
pub fn has_wal_gap(row: &BackupRow, begins: Timestamp) -> bool {
    let history = row.history();
    let bases = || row.points.iter().filter(|point| point.continuous);
    let current = bases().filter(|point| !history.is_abandoned(point, Timestamp::MAX));
    let newest =
        (current.map(|point| point.at).max()).or_else(|| bases().map(|point| point.at).max());
    newest.is_some_and(|newest| newest < begins)
}

/// Returns the time of the newest backup since `since` in the destination `to` that leads to the present data.
pub(super) fn base_backup(
    row: &BackupRow,
    policy: &BackupPolicy,
    to: &Option<String>,
    since: Timestamp,
) -> Option<Timestamp> {
    row.current_points()
        .filter(|point| point.reported_at >= since && point.to == *to)
        .filter(|point| point.continuous || policy.continuous.is_none())
        .map(|point| point.at)
        .max()
}

/// Returns the earliest time of a backup in the primary destination whose WAL can reach the present.
///
/// A pause of archiving leaves a gap. The WAL is also encrypted for the destination of the last backup or restore, so
/// the older backups of a destination that a workload returns to cannot read it.
pub(super) fn unbroken_since(row: &BackupRow, policy: &BackupPolicy) -> Timestamp {
    let resumed_at = row.wal_pauses.last().and_then(|pause| pause.until);
    let elsewhere = row.originals().rfind(|point| point.to != policy.to);
    let restored_at = elsewhere
        .filter(|point| point.continuous)
        .and(row.last_restore().map(|rewind| rewind.at));
    let moved_at = elsewhere.map(|point| point.reported_at);
    resumed_at
        .max(moved_at)
        .max(restored_at)
        .unwrap_or_default()
}
