//! Keeps a restore from selecting the wrong data after a volume was removed and created again.
//!
//! Backups belong to workloads, but a volume can be shared, and it outlives a rename. The backups of the whole
//! environment therefore count.

use std::sync::Arc;

use optimus_common::text::counted;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};

use super::{policy, volumes_of};
use crate::databases;
use crate::state::{BackupRow, BackupRun, BackupTask, RecoveryPoint, State, Trigger, VolumeKey};

/// A first backup within this time after a deploy has only what the workload wrote when it started.
const STARTUP_PERIOD: Span = Span::secs(5 * 60);

/// A new volume that has been backed up for this long is taken to be in use.
const IN_USE_AFTER: Span = Span::secs(3 * 24 * 3600);

/// The user could mean the newest backup, or the data from before a removal or a failed restore.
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
#[derive(Debug)]
pub struct Removals<'a> {
    state: &'a State,
    key: &'a WorkloadKey,
    row: &'a BackupRow,
    point: &'a Arc<RecoveryPoint>,
    removals: Vec<Removal<'a>>,
}

impl<'a> Removals<'a> {
    /// Finds the removals for `point`, a backup in the `row` of `key`.
    pub fn new(
        state: &'a State,
        key: &'a WorkloadKey,
        row: &'a BackupRow,
        point: &'a Arc<RecoveryPoint>,
        now: Timestamp,
    ) -> Self {
        let mut volumes = match policy(state, key) {
            Some((release, policy)) if policy.dump.is_some() => {
                release.spec.placement.volumes.clone()
            }
            _ => volumes_of(state, key),
        };
        volumes.extend(point.volumes.iter().cloned());
        volumes.sort();
        volumes.dedup();
        let mut this = Self {
            state,
            key,
            row,
            point,
            removals: vec![],
        };
        this.removals = volumes
            .iter()
            .filter_map(|volume| this.find(volume, now))
            .collect();
        this
    }

    /// Returns the backups of all workloads in the environment.
    fn rows(&self) -> impl Iterator<Item = (&'a WorkloadKey, &'a Arc<BackupRow>)> {
        self.state.backups.iter().filter(|(other, _)| {
            other.project == self.key.project && other.environment == self.key.environment
        })
    }

    fn was_removed(&self, volume: &Name) -> bool {
        self.removals
            .iter()
            .any(|removal| removal.volume == *volume)
    }

    /// Returns the last removal of a volume, unless the user has since shown which data they want.
    fn find(&self, volume: &Name, now: Timestamp) -> Option<Removal<'a>> {
        let Self {
            state,
            key,
            row,
            point,
            ..
        } = *self;
        let (owner, (at, last)) = self
            .rows()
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
        let restore = self
            .rows()
            .filter(|(other, row)| {
                [key, owner].contains(other)
                    || row
                        .points
                        .iter()
                        .any(|point| point.volumes.contains(volume))
            })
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
            self.point.taken_at() > removal.at && removal.recovered_at.is_some_and(|at| at <= time)
        });
        if is_replaced {
            return Err(AmbiguousRestore::Replaced);
        }
        Ok(())
    }

    /// Given the newest backup, returns the one for a restore that names neither a backup nor a time.
    pub fn default_point(&self) -> Result<&'a Arc<RecoveryPoint>, AmbiguousRestore> {
        let Some(&Removal { last, .. }) = self.removals.first() else {
            return Ok(self.point);
        };
        let has_all = (self.removals.iter())
            .all(|removal| removal.owner == self.key && removal.last.original() == last.original());
        // After two removals, the last removed volume may itself have had none of the data.
        let shared = (self.rows().flat_map(|(_, row)| &row.points))
            .filter(|point| point.volumes.iter().any(|volume| self.was_removed(volume)));
        let hides_older = self.is_first_backup(last)
            && shared
                .chain(&self.row.points)
                .any(|point| point.at < last.at);
        if !has_all || hides_older {
            return Err(AmbiguousRestore::Unspecified);
        }
        let is_of_removed = self.removals.iter().all(|removal| {
            self.point.taken_at() <= removal.at && self.point.may_contain(&removal.volume)
        });
        if is_of_removed {
            return Ok(self.point);
        }
        // A database is replaced only on an explicit request, and a continuous backup needs a time.
        let is_plain = databases::release(self.state, self.key).is_none() && !last.continuous;
        if is_plain && self.has_only_startup_data() && self.row.is_selectable(last) {
            return Ok(last);
        }
        Err(AmbiguousRestore::Unspecified)
    }

    fn is_first_backup(&self, point: &RecoveryPoint) -> bool {
        run_of(self.row, point).is_some_and(|run| self.row.is_automatic(self.key, run))
    }

    /// Returns whether the backup is the only one of new, empty volumes, and directly followed their deploy.
    fn has_only_startup_data(&self) -> bool {
        let Self {
            state,
            key,
            row,
            point,
            ..
        } = *self;
        let is_new = |removal: &Removal<'_>| {
            let follows_deploy = state
                .releases_of(key)
                .find(|release| release.created_at >= removal.at)
                .is_some_and(|release| {
                    point.reported_at.since(release.created_at) < STARTUP_PERIOD
                });
            let is_only = (row.points.iter()).all(|other| {
                (other.taken_at() > removal.at) == (other.original() == point.original())
            });
            let volume = state.volumes.get(&VolumeKey {
                project: key.project.clone(),
                environment: key.environment.clone(),
                name: removal.volume.clone(),
            });
            let has_old_files = point.bytes > 0
                && volume.is_some_and(|volume| {
                    row.kept_files
                        .contains(&(removal.volume.clone(), volume.node))
                });
            follows_deploy && is_only && !has_old_files
        };
        self.is_first_backup(point)
            && point.directories.is_empty()
            && point.volumes.iter().all(|volume| self.was_removed(volume))
            && self.removals.iter().all(is_new)
    }

    /// Returns [`Self::choices`] if [`BackupRow::describe_removal`] would omit a removal or a later backup.
    pub fn warning(&self) -> Option<String> {
        let first = self.removals.first()?;
        let is_omitted = |removal: &Removal<'_>| {
            removal.owner != self.key
                || removal.last != first.last
                || !self.point.volumes.contains(&removal.volume)
        };
        self.removals.iter().any(is_omitted).then(|| self.choices())
    }

    /// Lists each removal, and the commands that restore the data from before and after it.
    pub fn choices(&self) -> String {
        let size = |point: &RecoveryPoint| counted(point.files, "file");
        let mut parts = Vec::new();
        for Removal {
            volume,
            at,
            owner,
            last,
            ..
        } in &self.removals
        {
            let option = last.restore_option(*at);
            parts.push(format!(
                "volume {volume} was removed at {at}; `optimus backup restore {owner} {option}` restores its last backup ({})",
                size(last)
            ));
            let intact = last.volumes.iter().filter(|other| !self.was_removed(other));
            parts.extend(intact.map(|other| {
                format!("that also replaces volume {other}, unless you add `--to-new-volume`")
            }));
        }
        let Self { key, point, .. } = self;
        if self
            .removals
            .iter()
            .all(|removal| removal.last.original() != point.original())
        {
            parts.push(format!(
                "`optimus backup restore {key} --backup {:.8}` restores the backup of {} ({})",
                point.snapshot,
                point.at,
                size(point)
            ));
        }
        parts.push(format!("`optimus backup ls {key}` lists earlier ones"));
        parts.join("; ")
    }
}

/// Returns the run that took a backup or its original, if it is still recorded.
fn run_of<'a>(row: &'a BackupRow, point: &RecoveryPoint) -> Option<&'a Arc<BackupRun>> {
    let original = row
        .originals()
        .find(|original| original.snapshot == point.original())?;
    row.runs
        .iter()
        .find(|run| run.task == BackupTask::Backup && run.ended_at == Some(original.reported_at))
}
