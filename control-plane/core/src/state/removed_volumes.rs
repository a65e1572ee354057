//! Distinguishes the backups of a volume from those of a removed volume that had the same name.

use std::sync::Arc;

use optimus_common::{Name, Span, Timestamp};

use super::{BackupRow, Epoch, EpochCause, RecoveryPoint};

/// Retention keeps the last backup of a removed volume for at least this long after the removal.
const LAST_BACKUP_KEPT: Span = Span::secs(30 * 24 * 3600);

impl RecoveryPoint {
    /// A backup cannot be newer than the time it was reported, regardless of its node's clock.
    pub(crate) fn taken_at(&self) -> Timestamp {
        self.at.min(self.reported_at)
    }

    /// Returns whether this is the output of a `dump` command.
    pub(crate) fn is_dump(&self) -> bool {
        self.volumes.is_empty() && self.directories.is_empty() && !self.continuous
    }

    /// A dump can have the data of any volume.
    pub(crate) fn may_contain(&self, volume: &Name) -> bool {
        self.is_dump() || self.volumes.contains(volume)
    }

    /// Returns the option of `backup restore` that selects this backup, with its WAL up to `until`.
    pub(crate) fn restore_option(&self, until: Timestamp) -> String {
        match self.continuous {
            true => format!("--at {until}"),
            false => format!("--backup {:.8}", self.snapshot),
        }
    }
}

impl BackupRow {
    /// Returns the row after the removal of a volume, or `None` if no backup can have that volume. `was_mounted` decides
    /// that for dumps.
    pub fn with_removed_volume(
        &self,
        volume: &Name,
        at: Timestamp,
        was_mounted: bool,
    ) -> Option<BackupRow> {
        let is_first_running = self.points.is_empty() && !self.is_idle();
        let has_dump = was_mounted && self.points.iter().any(|point| point.is_dump());
        if !(self.has_backup_of(volume) || is_first_running || has_dump) {
            return None;
        }
        let mut row = self.clone();
        row.removed_volumes.retain(|name, removed| {
            is_first_running
                || self.has_backup_of(name)
                || (has_dump && at.since(*removed) < LAST_BACKUP_KEPT)
        });
        row.removed_volumes.insert(volume.clone(), at);
        row.begin_epoch(Epoch::new(at, vec![volume.clone()], EpochCause::Removed));
        row.kept_files
            .retain(|(name, _)| row.removed_volumes.contains_key(name));
        Some(row)
    }

    /// Returns whether the point is attached and awaits its restore. A volume that is removed meanwhile never had its data.
    pub(crate) fn is_unrestored(&self, point: &RecoveryPoint) -> bool {
        self.awaits_restore() && self.is_attached(point)
    }

    /// Returns the backups of the data as it was at `at`, newest first.
    fn history_at(&self, at: Timestamp) -> impl Iterator<Item = &Arc<RecoveryPoint>> {
        let history = self.history();
        (self.points.iter().rev())
            .filter(move |point| point.taken_at() <= at && !history.is_abandoned(point, at))
    }

    pub(crate) fn last_before_removal(
        &self,
        volume: &Name,
        at: Timestamp,
    ) -> Option<&Arc<RecoveryPoint>> {
        self.history_at(at).find(|point| point.may_contain(volume))
    }

    /// Returns the IDs of the originals that the backups of a new, empty volume must not displace yet.
    pub fn last_backups_of_removed_volumes(&self, now: Timestamp) -> Vec<&str> {
        let mut kept = vec![];
        for volume in self.removed_volumes.keys() {
            if let Some((at, last)) = self.recent_removal(volume, now) {
                // A later dump may lack the volume's data, so the last backup of its files stays too.
                kept.extend((self.history_at(at)).find(|point| point.volumes.contains(volume)));
                kept.extend(last.is_dump().then_some(last));
            }
        }
        kept.iter().map(|point| point.original()).collect()
    }

    /// Returns when a volume was removed, and its last backup, for as long as retention protects that backup.
    pub(crate) fn recent_removal(
        &self,
        volume: &Name,
        now: Timestamp,
    ) -> Option<(Timestamp, &Arc<RecoveryPoint>)> {
        let at = *self.removed_volumes.get(volume)?;
        let last = self.last_before_removal(volume, at)?;
        (now.since(at) < LAST_BACKUP_KEPT).then_some((at, last))
    }

    /// Returns the option of `backup restore` that selects the last data of a removed volume.
    pub(crate) fn option_for_removed(&self, volume: &Name) -> Option<String> {
        let at = *self.removed_volumes.get(volume)?;
        Some(self.history().point_before(at)?.restore_option(at))
    }
}
