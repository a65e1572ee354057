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
        let has_backup = |name: &Name| self.points.iter().any(|point| point.volumes.contains(name));
        let is_first_running = self.points.is_empty() && self.live().next().is_some();
        let has_dump = was_mounted && self.points.iter().any(|point| point.is_dump());
        if !(has_backup(volume) || is_first_running || has_dump) {
            return None;
        }
        let mut row = self.clone();
        row.removed_volumes.retain(|name, removed| {
            is_first_running
                || has_backup(name)
                || (has_dump && at.since(*removed) < LAST_BACKUP_KEPT)
        });
        row.removed_volumes.insert(volume.clone(), at);
        row.begin_epoch(Epoch::new(at, vec![volume.clone()], EpochCause::Removed));
        row.kept_files
            .retain(|(name, _)| row.removed_volumes.contains_key(name));
        Some(row)
    }

    /// Returns whether the point is attached and awaits its restore. A volume that is removed meanwhile never had its data.
    pub(super) fn is_unrestored(&self, point: &RecoveryPoint) -> bool {
        self.awaits_restore() && self.is_attached(point)
    }

    /// Returns the backups of the data as it was at `at`, newest first.
    fn history_at(&self, at: Timestamp) -> impl Iterator<Item = &Arc<RecoveryPoint>> {
        let history = self.history();
        (self.points.iter().rev())
            .filter(move |point| point.taken_at() <= at && !history.is_abandoned(point, at))
    }

    fn last_before_removal(&self, volume: &Name, at: Timestamp) -> Option<&Arc<RecoveryPoint>> {
        self.history_at(at).find(|point| point.may_contain(volume))
    }

    /// Returns the IDs of the originals that the backups of a new, empty volume must not displace yet.
    pub fn last_backups_of_removed_volumes(&self, now: Timestamp) -> Vec<&str> {
        self.removed_volumes
            .iter()
            .filter(|(_, at)| now.since(**at) < LAST_BACKUP_KEPT)
            .flat_map(|(volume, &at)| {
                // A later dump may lack the volume's data, so the last backup of its files stays too.
                let files = self
                    .history_at(at)
                    .find(|point| point.volumes.contains(volume));
                let dump = self
                    .last_before_removal(volume, at)
                    .filter(|point| point.is_dump());
                files.into_iter().chain(dump)
            })
            .map(|point| point.original())
            .collect()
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

    /// Explains whether a backup is from before or after the removal of its volume, and how to select the other data.
    pub fn describe_removal(&self, point: &RecoveryPoint) -> Option<String> {
        let (volume, &at) = self
            .removed_volumes
            .iter()
            .filter(|(volume, _)| point.volumes.contains(volume) && !self.is_unrestored(point))
            .max_by_key(|(_, at)| **at)?;
        // With a restore, the user has already chosen the data of the new volume.
        if (self.restores()).any(|restore| (at..point.taken_at()).contains(&restore.at)) {
            return None;
        }
        let removed = self.last_before_removal(volume, at)?.restore_option(at);
        let current = self.current_points().next_back().map_or_else(
            || "the current data has no backup yet".to_owned(),
            |newest| {
                format!(
                    "`--backup {:.8}` selects the latest backup of the current data",
                    newest.snapshot
                )
            },
        );
        let origin = match point.taken_at() > at {
            true => format!("the new volume {volume}, not of the one that was removed at {at}"),
            false => format!("an earlier volume {volume}, which was removed at {at}"),
        };
        Some(format!(
            "backup {:.8} is of {origin}; `{removed}` selects the last backup of the removed volume, and {current}",
            point.snapshot
        ))
    }
}
