//! Distinguishes the backups of a volume from those of a removed volume that had the same name.

use std::sync::Arc;

use optimus_common::{Name, Span, Timestamp};

use super::{BackupRow, RecoveryPoint};

/// Retention keeps the last backup of a removed volume for at least this long after the removal.
const LAST_BACKUP_KEPT: Span = Span::secs(30 * 24 * 3600);

/// A backup cannot be newer than the time it was reported, regardless of its node's clock.
fn taken_at(point: &RecoveryPoint) -> Timestamp {
    point.at.min(point.reported_at)
}

impl BackupRow {
    /// Returns the row after the removal of a volume, or `None` if no backup can have that volume.
    pub(crate) fn with_removed_volume(&self, volume: &Name, at: Timestamp) -> Option<BackupRow> {
        let has_backup = |name: &Name| self.points.iter().any(|point| point.volumes.contains(name));
        let is_first_running = self.points.is_empty() && self.live().next().is_some();
        if !has_backup(volume) && !is_first_running {
            return None;
        }
        let mut row = self.clone();
        row.removed_volumes
            .retain(|name, _| is_first_running || has_backup(name));
        row.removed_volumes.insert(volume.clone(), at);
        Some(row)
    }

    /// Returns whether the point is attached and awaits its restore. A volume that is removed meanwhile never had its data.
    fn is_unrestored(&self, point: &RecoveryPoint) -> bool {
        self.awaits_restore() && self.is_attached(point)
    }

    /// Returns whether a point belongs to the data that a volume had at `at`, as far as its last removal decides that.
    pub fn covers_volume(&self, point: &RecoveryPoint, volume: &Name, at: Timestamp) -> bool {
        let Some(mut since) = self
            .removed_volumes
            .get(volume)
            .copied()
            .filter(|removed| *removed < at && !self.is_unrestored(point))
        else {
            return true;
        };
        // A restore from before the removal replaces the data again, and so does a restore from before that restore.
        let mut restored = None;
        for rewind in &self.rewinds {
            if rewind.to <= since && (since..=at).contains(&rewind.at) {
                since = rewind.at;
                restored = Some(rewind.to);
            }
        }
        taken_at(point) > since || (restored == Some(point.at) && !point.continuous)
    }

    /// Like [`Self::covers_volume`], for all volumes of the point.
    pub fn covers(&self, point: &RecoveryPoint, at: Timestamp) -> bool {
        point
            .volumes
            .iter()
            .all(|volume| self.covers_volume(point, volume, at))
    }

    /// Returns the backups of the current volumes, oldest first.
    pub fn current_points(&self) -> impl DoubleEndedIterator<Item = &Arc<RecoveryPoint>> {
        self.points
            .iter()
            .filter(|point| self.is_selectable(point) && self.covers(point, Timestamp(u64::MAX)))
    }

    fn last_before_removal(&self, volume: &Name, at: Timestamp) -> Option<&Arc<RecoveryPoint>> {
        self.points.iter().rfind(|point| {
            point.volumes.contains(volume) && taken_at(point) <= at && !self.is_rewound(point, at)
        })
    }

    /// Returns the IDs of the originals that the backups of a new, empty volume must not displace yet.
    pub fn last_backups_of_removed_volumes(&self, now: Timestamp) -> Vec<&str> {
        self.removed_volumes
            .iter()
            .filter(|(_, at)| now.since(**at) < LAST_BACKUP_KEPT)
            .filter_map(|(volume, at)| Some(self.last_before_removal(volume, *at)?.original()))
            .collect()
    }

    /// Returns the latest removal of one of the point's volumes: its name, the time and its last backup.
    fn last_removal(
        &self,
        point: &RecoveryPoint,
    ) -> Option<(&Name, Timestamp, &Arc<RecoveryPoint>)> {
        let (volume, &at) = self
            .removed_volumes
            .iter()
            .filter(|(volume, _)| point.volumes.contains(volume) && !self.is_unrestored(point))
            .max_by_key(|(_, at)| **at)?;
        Some((volume, at, self.last_before_removal(volume, at)?))
    }

    /// Returns the time and the last backup of a recent removal of one of the point's volumes, unless an in-place
    /// restore has followed it.
    pub(crate) fn unrestored_removal(
        &self,
        point: &RecoveryPoint,
        now: Timestamp,
    ) -> Option<(Timestamp, &Arc<RecoveryPoint>)> {
        let (_, at, last) = self.last_removal(point)?;
        let was_restored = self.rewinds.iter().any(|rewind| rewind.at > at);
        (!was_restored && now.since(at) < LAST_BACKUP_KEPT).then_some((at, last))
    }

    /// Explains whether a backup is from before or after the removal of its volume, and how to select the other data.
    pub fn describe_removal(&self, point: &RecoveryPoint) -> Option<String> {
        let (volume, at, last) = self.last_removal(point)?;
        let removed = match last.continuous {
            true => format!("`--at {at}`"),
            false => format!("`--backup {:.8}`", last.snapshot),
        };
        let current = self.current_points().next_back().map_or_else(
            || "the current data has no backup yet".to_owned(),
            |newest| {
                format!(
                    "`--backup {:.8}` selects the latest backup of the current data",
                    newest.snapshot
                )
            },
        );
        let origin = match taken_at(point) > at {
            true => format!("the new volume {volume}, not of the one that was removed at {at}"),
            false => format!("an earlier volume {volume}, which was removed at {at}"),
        };
        Some(format!(
            "backup {:.8} is of {origin}; {removed} selects the last data of the removed volume, and {current}",
            point.snapshot
        ))
    }
}
