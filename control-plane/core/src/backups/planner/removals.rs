//! Keeps a restore from selecting the wrong data after a volume was removed and created again.
//!
//! Backups belong to workloads, but a volume can be shared, and it outlives a rename. The backups of the whole
//! environment therefore count.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::text::counted;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};

use super::Backup;
use crate::backups::{drift, uses_dump_command, versions, volumes_of};
use crate::databases;
use crate::state::{BackupRow, BackupRun, FormerServer, RecoveryPoint, State, Trigger, VolumeKey};

/// A first backup within this time after a deploy has only what the workload wrote when it started.
const STARTUP_PERIOD: Span = Span::secs(5 * 60);

/// A new volume that has been backed up for this long is taken to be in use.
const IN_USE_AFTER: Span = Span::secs(3 * 24 * 3600);

/// The user could mean the newest backup, the latest state, or the data from before a removal or a failed restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AmbiguousRestore {
    #[error("a volume was removed, so the restore needs `--backup` or `--at`")]
    Unspecified,
    #[error(
        "a removed volume was recovered, and the newest backup is from before that; choose a time before the removal"
    )]
    Replaced,
    #[error(
        "the newest backup was taken after a restore that loaded only part of its data, so the restore needs `--backup` or `--at`"
    )]
    PartlyLoaded,
    #[error(
        "a stack restore did not reach this workload, and had selected another backup or time; `optimus status` has the command that continues it, and `--at 0s` selects the newest backup"
    )]
    StackIncomplete,
    #[error(
        "the newest backup was taken while a restore was incomplete, so the restore needs `--backup` or `--at`"
    )]
    Suspect,
    #[error(
        "the changes that were archived since the newest backup would be dropped, so a restore in place needs `--at`, `--before` or `--backup`"
    )]
    ArchivedChanges,
}

/// The removal of a volume, and its last backup.
#[derive(Debug)]
struct Removal<'a> {
    volume: Name,
    at: Timestamp,
    /// The workload that took `last`.
    owner: &'a WorkloadKey,
    last: &'a Arc<RecoveryPoint>,
    /// When an in-place restore brought the removed data back.
    recovered_at: Option<Timestamp>,
}

/// The recent removals whose data a workload's backup may hide.
pub struct Removals<'a> {
    backup: Backup<'a>,
    removals: Vec<Removal<'a>>,
}

impl<'a> Removals<'a> {
    pub fn new(backup: Backup<'a>, now: Timestamp) -> Self {
        let Backup { state, key, .. } = backup;
        let mut volumes = match state.target_spec_of(key) {
            Some(spec) if uses_dump_command(state, key) => spec.placement.volumes.clone(),
            _ => volumes_of(state, key),
        };
        volumes.extend(backup.point.volumes.iter().cloned());
        let volumes = BTreeSet::from_iter(volumes);
        let removals = Vec::from_iter(
            volumes
                .iter()
                .filter_map(|name| Self::find(backup, name, now)),
        );
        Removals { backup, removals }
    }

    fn was_removed(&self, volume: &Name) -> bool {
        self.removals.iter().any(|found| found.volume == *volume)
    }

    /// Returns the last removal of a volume, unless the user has since shown which data they want.
    fn find(backup: Backup<'a>, volume: &Name, now: Timestamp) -> Option<Removal<'a>> {
        let (state, key, row, point) = backup.parts();
        let rows = || state.backups_in(&key.project, &key.environment);
        let (owner, (at, last)) = rows()
            .filter_map(|(owner, row)| Some((owner, row.recent_removal(volume, now)?)))
            // A dump does not record its volumes, so another workload's may be unrelated.
            .filter(|(owner, (_, last))| {
                !last.is_dump()
                    || *owner == key
                    || (point.is_dump() && state.workload(owner).is_none())
            })
            .max_by_key(|(owner, (at, last))| (*at, last.taken_at(), *owner == key))?;

        // A change of a database's version is recorded as a removal, but it carries the data over.
        let is_upgrade = (state.databases.upgrades.get(key))
            .and_then(|upgrade| upgrade.former.last())
            .is_some_and(|former| former.until >= at);
        let is_requested = point.taken_at() > at
            && run_of(row, point)
                .is_some_and(|run| run.trigger == Trigger::Request && !row.is_automatic(key, run));
        let is_in_use = row.points.iter().any(|earlier| {
            earlier.taken_at() > at
                && earlier.may_contain(volume)
                && point.taken_at().since(earlier.taken_at()) >= IN_USE_AFTER
        });
        let restore = rows()
            .filter(|(other, row)| [key, owner].contains(other) || row.has_backup_of(volume))
            .filter_map(|(_, row)| row.last_restore())
            .filter(|rewind| rewind.at > at)
            .max_by_key(|rewind| rewind.at);
        let is_decided = match restore {
            Some(rewind) => rewind.to > at || rewind.to == point.at || point.taken_at() > rewind.at,
            None => is_requested || is_in_use,
        };
        (!is_upgrade && !is_decided && !row.awaits_restore()).then(|| Removal {
            volume: volume.clone(),
            at,
            owner,
            last,
            recovered_at: restore.map(|rewind| rewind.at),
        })
    }

    /// Refuses the backup for a restore to `time`, if a recovery had already replaced its data.
    pub fn check_time(&self, time: Timestamp) -> Result<(), AmbiguousRestore> {
        let is_replaced = self.removals.iter().any(|removal| {
            self.backup.point.taken_at() > removal.at
                && removal.recovered_at.is_some_and(|at| at <= time)
        });
        (!is_replaced).ok_or(AmbiguousRestore::Replaced)
    }

    /// Given the newest backup, returns the one for a restore that names neither a backup nor a time.
    pub fn default_point(&self) -> Result<&'a Arc<RecoveryPoint>, AmbiguousRestore> {
        let (state, key, row, point) = self.backup.parts();
        let Some(&Removal { last, .. }) = self.removals.first() else {
            return Ok(point);
        };
        let has_all = (self.removals.iter())
            .all(|removal| removal.owner == key && removal.last.original() == last.original());
        // After two removals, the last removed volume may itself have had none of the data.
        let mut related = (state
            .backups_in(&key.project, &key.environment)
            .flat_map(|(_, row)| &row.points))
        .filter(|point| point.volumes.iter().any(|volume| self.was_removed(volume)))
        .chain(&row.points);
        let hides_older = self.is_first_backup(last) && related.any(|point| point.at < last.at);
        if !has_all || hides_older {
            return Err(AmbiguousRestore::Unspecified);
        }
        let is_of_removed = self
            .removals
            .iter()
            .all(|removal| point.taken_at() <= removal.at && point.may_contain(&removal.volume));
        if is_of_removed {
            return Ok(point);
        }
        // A database is replaced only on an explicit request, and a continuous backup needs a time.
        let is_plain = databases::release(state, key).is_none() && !last.continuous;
        let is_meant = is_plain && self.has_only_startup_data() && row.is_selectable(last);
        (is_meant.then_some(last)).ok_or(AmbiguousRestore::Unspecified)
    }

    fn is_first_backup(&self, point: &RecoveryPoint) -> bool {
        let Backup { key, row, .. } = self.backup;
        run_of(row, point).is_some_and(|run| row.is_automatic(key, run))
    }

    /// Returns whether the backup is the only one of new, empty volumes, and directly followed their deploy.
    fn has_only_startup_data(&self) -> bool {
        let (state, key, row, point) = self.backup.parts();
        let is_new = |removal: &Removal<'_>| {
            let deploy = (state.releases_of(key)).find(|release| release.created_at >= removal.at);
            let follows_deploy = deploy
                .is_some_and(|first| point.reported_at.since(first.created_at) < STARTUP_PERIOD);
            let is_only = (row.points.iter()).all(|other| {
                (other.taken_at() > removal.at) == (other.original() == point.original())
            });
            let volume = state.volumes.get(&VolumeKey::of(key, &removal.volume));
            let place = volume.map(|volume| (removal.volume.clone(), volume.node));
            let has_old_files =
                point.bytes > 0 && place.is_some_and(|place| row.kept_files.contains(&place));
            follows_deploy && is_only && !has_old_files
        };
        self.is_first_backup(point)
            && point.directories.is_empty()
            && point.volumes.iter().all(|volume| self.was_removed(volume))
            && self.removals.iter().all(is_new)
    }

    /// Explains the removals that concern the backup: all of them if [`describe_removal`] would omit one, or a later backup.
    pub fn warning(&self) -> Option<String> {
        let (state, key, _, point) = self.backup.parts();
        let is_omitted = |removal: &Removal<'_>| {
            removal.owner != key
                || removal.last != self.removals[0].last
                || !point.volumes.contains(&removal.volume)
        };
        (self.removals.iter().any(is_omitted).then(|| self.choices()))
            .or_else(|| describe_removal(state, key, point))
    }

    /// Lists each removal, and the commands that restore the data from before and after it.
    pub fn choices(&self) -> String {
        let size = |point: &RecoveryPoint| counted(point.files, "file");
        let mut parts = Vec::new();
        for removal in &self.removals {
            let (volume, at, owner, last) =
                (&removal.volume, removal.at, removal.owner, removal.last);
            let (option, size) = (last.restore_option(at), size(last));
            parts.push(format!(
                "volume {volume} was removed at {at}; `optimus backup restore {owner} {option}` restores its last backup ({size})"
            ));
            let intact = last.volumes.iter().filter(|other| !self.was_removed(other));
            parts.extend(intact.map(|other| {
                format!("that also replaces volume {other}, unless you add `--to-new-volume`")
            }));
        }
        let Backup { key, point, .. } = self.backup;
        if (self.removals.iter()).all(|removal| removal.last.original() != point.original()) {
            let (id, at, size) = (&point.snapshot, point.at, size(point));
            parts.push(format!("`optimus backup restore {key} --backup {id:.8}` restores the backup of {at} ({size})"));
        }
        parts.push(format!("`optimus backup ls {key}` lists earlier ones"));
        parts.join("; ")
    }
}

/// Returns the run that took a backup or its original, if it is still recorded.
fn run_of<'a>(row: &'a BackupRow, point: &RecoveryPoint) -> Option<&'a Arc<BackupRun>> {
    let original = (row.originals()).find(|found| found.snapshot == point.original())?;
    (row.backup_runs()).find(|run| run.ended_at == Some(original.reported_at))
}

/// Explains whether a backup is from before or after the removal of its volume, or a change of its database's version,
/// and how to select the other data.
pub fn describe_removal(state: &State, key: &WorkloadKey, point: &RecoveryPoint) -> Option<String> {
    let backup = format!("backup {:.8}", point.snapshot);
    if let Some(last) = (state.databases.upgrades.get(key)).and_then(|row| row.former.last()) {
        let Some(FormerServer { server, until }) = versions::former_server(state, key, point)
        else {
            let origin = "is of a removed database of the same name; `--backup` selects it";
            return (point.reported_at <= last.until).then(|| format!("{backup} {origin}"));
        };
        let age = format!("from before the change of the version at {until}");
        let origin = match drift::origin(state, key, point) {
            Some(_) => format!("has the data of PostgreSQL {} {age}", server.version),
            None => format!("is {age}, and its version was not recorded"),
        };
        return Some(format!("{backup} {origin}; `--backup` selects it"));
    }
    let row = state.backups.get(key)?;
    let (volume, &at) = (row.removed_volumes.iter())
        .filter(|(volume, _)| point.volumes.contains(volume) && !row.is_unrestored(point))
        .max_by_key(|(_, at)| **at)?;
    // With a restore, the user has already chosen the data of the new volume.
    if (row.restores()).any(|restore| (at..point.taken_at()).contains(&restore.at)) {
        return None;
    }
    let removed = row.last_before_removal(volume, at)?.restore_option(at);
    let newest = row.current_points().next_back();
    let current = match newest.map(|found| &found.snapshot) {
        Some(id) => format!("`--backup {id:.8}` selects the latest backup of the current data"),
        None => "the current data has no backup yet".to_owned(),
    };
    let origin = match point.taken_at() > at {
        true => format!("the new volume {volume}, not of the one that was removed at {at}"),
        false => format!("an earlier volume {volume}, which was removed at {at}"),
    };
    Some(format!(
        "{backup} is of {origin}; `{removed}` selects the last backup of the removed volume, and {current}"
    ))
}
