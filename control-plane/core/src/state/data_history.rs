//! The history of a workload's data, which tells the backups that it descends from.
//!
//! ```text
//!   ──A────B────C──┤                  the first epoch
//!     │    │        ┌──D──┤           a restore of A begins the second
//!     └────│────────┘      ┌──E──►    a restore of B begins the third
//!          └───────────────┘
//! ```
//!
//! The data now descends from E, B and A. C and D are abandoned. The runs of a workload never overlap, so the leader's
//! time of a backup identifies its epoch, whatever the clock of its node says.

use std::borrow::Cow;
use std::sync::Arc;

use optimus_common::injected_bugs::is_injected;
use optimus_common::{Name, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{BackupRow, BackupRun, RecoveryPoint, Rewind, State, VolumeKey, inferred_history};

/// Number of epochs kept per workload. The backups from before the oldest one then count as abandoned.
const EPOCHS_MAX: usize = 500;

/// A period in which only the workload changed some volumes. It lasts until their next epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    pub began: Timestamp,
    /// Empty for all of the workload's data.
    pub volumes: Vec<Name>,
    pub cause: EpochCause,
    /// The epoch was derived from a record that names neither the backup nor the volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inferred: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpochCause {
    /// A restore or a move continued the backup that was reported at `backup`, with its WAL up to `until`. Both are zero
    /// for an adopted database, which continues no backup.
    Restored { backup: Timestamp, until: Timestamp },
    /// A restore that was requested at `until` was undone, so the earlier data continues.
    Undone { until: Timestamp },
    /// A move took the files that were on its target. They may or may not continue the earlier data.
    Adopted,
    /// The volume was removed. A new one of the same name has other data.
    Removed,
}

/// How a backup relates to the data at some time. For several volumes, the last variant that applies to any counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lineage {
    Ancestor,
    /// The backup is of a removed volume that had the same name.
    Removed,
    /// A restore has returned to data that does not descend from the backup.
    Abandoned,
}

/// The epochs that concern the backups of one workload, oldest first.
#[derive(Debug)]
pub struct History<'a> {
    row: &'a BackupRow,
    epochs: Cow<'a, [Epoch]>,
    /// If set, only the backups of this volume count, and not their other volumes.
    volume: Option<Name>,
}

impl Epoch {
    pub fn new(began: Timestamp, volumes: Vec<Name>, cause: EpochCause) -> Epoch {
        Epoch {
            began,
            volumes,
            cause,
            is_inferred: false,
        }
    }

    /// Returns the restore that began the epoch, if one did.
    pub(crate) fn restore(&self) -> Option<Rewind> {
        match self.cause {
            EpochCause::Restored { until: to, .. } => Some(Rewind { to, at: self.began }),
            _ => None,
        }
    }

    /// `None` stands for data that is in no volume, such as a dump.
    fn affects(&self, volume: Option<&Name>) -> bool {
        let Some(volume) = volume else {
            return self.cause != EpochCause::Removed;
        };
        self.volumes.is_empty() || self.volumes.contains(volume)
    }

    /// The time of a removal itself selects the removed data.
    fn has_begun(&self, at: Timestamp) -> bool {
        self.began < at || (self.began == at && self.cause != EpochCause::Removed)
    }

    fn precedes(&self, point: &RecoveryPoint) -> bool {
        match self.cause {
            // A removal does not wait for a running backup.
            EpochCause::Removed => self.began < point.taken_at(),
            _ => self.began < point.reported_at,
        }
    }
}

impl<'a> History<'a> {
    /// Returns the history of one volume, including the restores of the other workloads that back it up.
    pub fn of_volume(state: &State, row: &'a BackupRow, volume: &VolumeKey) -> Self {
        let mut history = row.history();
        history.volume = Some(volume.name.clone());
        history.with_epochs_of(state.backups_beside(volume), [&volume.name])
    }

    /// Returns the same for all volumes of a workload. A WAL has one writer, whose own epochs describe it.
    pub fn of_workload(state: &State, key: &WorkloadKey, row: &'a BackupRow) -> Self {
        let newest = row.points.last().filter(|point| !point.continuous);
        let rows = state.backups_in(&key.project, &key.environment);
        (row.history()).with_epochs_of(rows, newest.into_iter().flat_map(|point| &point.volumes))
    }

    fn with_epochs_of<'s>(
        mut self,
        rows: impl Iterator<Item = (&'s WorkloadKey, &'s Arc<BackupRow>)>,
        volumes: impl IntoIterator<Item = &'s Name>,
    ) -> Self {
        let volumes = Vec::from_iter(volumes);
        for epoch in rows.flat_map(|(_, other)| other.epochs.iter().flatten()) {
            let is_shared = epoch.volumes.iter().any(|name| volumes.contains(&name));
            if is_shared && !self.epochs.contains(epoch) {
                insert(self.epochs.to_mut(), epoch.clone());
            }
        }
        self
    }

    /// Returns the backups that the current data descends from, and that a restore may select. The oldest comes first.
    pub fn current_points(&self) -> impl DoubleEndedIterator<Item = &'a Arc<RecoveryPoint>> {
        self.row.points.iter().filter(|point| self.is_usable(point))
    }

    fn is_usable(&self, point: &RecoveryPoint) -> bool {
        self.volume.iter().all(|name| point.volumes.contains(name))
            && self.row.is_selectable(point)
            && self.is_current(point)
    }

    /// Returns the newest backup that the data at `at` descends from, or else one of a removed volume. An original is
    /// preferred to its copies.
    pub fn point_before(&self, at: Timestamp) -> Option<&'a Arc<RecoveryPoint>> {
        (self.row.points.iter())
            .filter(|point| point.at <= at && self.row.is_selectable(point))
            .filter(|point| !self.is_abandoned(point, at))
            .max_by_key(|point| (point.at, point.copy_of.is_none()))
    }

    /// Returns the epochs that lead from a backup to a volume's data at `at`, newest first. `None` if none do.
    fn path(
        &self,
        point: &RecoveryPoint,
        volume: Option<&Name>,
        at: Timestamp,
    ) -> Option<Vec<&Epoch>> {
        let mut path = vec![];
        // The data descends from no backup after this one, so the epochs since then are skipped.
        let mut source = Timestamp::MAX;
        for epoch in self.epochs_of(volume, at).rev() {
            let skips = !is_injected("each-restore-abandons");
            if (skips && point.reported_at == source) || epoch.precedes(point) {
                break;
            }
            if skips && epoch.began >= source {
                continue;
            }
            if let EpochCause::Restored { backup, .. } = epoch.cause {
                source = source.min(backup);
            }
            path.push(epoch);
        }
        (point.reported_at <= source).then_some(path)
    }

    fn epochs_of(
        &self,
        volume: Option<&Name>,
        at: Timestamp,
    ) -> impl DoubleEndedIterator<Item = &Epoch> {
        (self.epochs.iter()).filter(move |epoch| epoch.affects(volume) && epoch.has_begun(at))
    }

    fn volumes_of<'s>(&'s self, point: &'s RecoveryPoint) -> Vec<Option<&'s Name>> {
        match self.volume.as_ref() {
            None if !point.volumes.is_empty() => point.volumes.iter().map(Some).collect(),
            volume => vec![volume],
        }
    }

    /// Returns the epochs that lead from a backup to the data at `at`, for any of its volumes.
    pub fn epochs_since(&self, point: &RecoveryPoint, at: Timestamp) -> Vec<&Epoch> {
        let volumes = self.volumes_of(point).into_iter();
        volumes
            .filter_map(|volume| self.path(point, volume, at))
            .flatten()
            .collect()
    }

    pub fn lineage(&self, point: &RecoveryPoint, at: Timestamp) -> Lineage {
        let of_volume = |volume| {
            let Some(path) = self.path(point, volume, at) else {
                return Lineage::Abandoned;
            };
            let is_removed = path.iter().any(|epoch| epoch.cause == EpochCause::Removed)
                || (point.continuous && Some(point.taken_at()) <= self.archive_start(volume, at));
            match is_removed && !self.row.is_unrestored(point) {
                true => Lineage::Removed,
                false => Lineage::Ancestor,
            }
        };
        let volumes = self.volumes_of(point).into_iter();
        volumes.map(of_volume).fold(Lineage::Ancestor, Ord::max)
    }

    pub fn is_current(&self, point: &RecoveryPoint) -> bool {
        self.lineage(point, Timestamp::MAX) == Lineage::Ancestor
    }

    pub fn is_abandoned(&self, point: &RecoveryPoint, at: Timestamp) -> bool {
        self.lineage(point, at) == Lineage::Abandoned
    }

    /// Returns when the WAL archive last changed to another database: at a removal, or at a restore from before such a change.
    fn archive_start(&self, volume: Option<&Name>, at: Timestamp) -> Option<Timestamp> {
        self.epochs_of(volume, at)
            .fold(None, |start, epoch| match epoch.cause {
                EpochCause::Removed => Some(epoch.began),
                EpochCause::Restored { until, .. } if Some(until) <= start => Some(epoch.began),
                _ => start,
            })
    }
}

fn insert(epochs: &mut Vec<Epoch>, epoch: Epoch) {
    let position = epochs.partition_point(|other| other.began <= epoch.began);
    epochs.insert(position, epoch);
}

impl State {
    /// Returns the queued and active backup runs of a workload, oldest first.
    pub(crate) fn live_backup_runs(
        &self,
        key: &WorkloadKey,
    ) -> impl Iterator<Item = &Arc<BackupRun>> {
        self.backups.get(key).into_iter().flat_map(|row| row.live())
    }

    /// Returns the backups of all workloads in the environment of a volume.
    pub(crate) fn backups_beside(
        &self,
        volume: &VolumeKey,
    ) -> impl Iterator<Item = (&WorkloadKey, &Arc<BackupRow>)> {
        self.backups_in(&volume.project, &volume.environment)
    }

    /// Returns the backups of an environment's workloads, without scanning those of others.
    pub(crate) fn backups_in(
        &self,
        project: &Name,
        environment: &Name,
    ) -> impl Iterator<Item = (&WorkloadKey, &Arc<BackupRow>)> {
        // No valid name sorts before this one.
        let first = Name::new("a").ok().map(|workload| WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload,
        });
        let rows = first
            .into_iter()
            .flat_map(|first| self.backups.range(first..));
        rows.take_while(move |(key, _)| key.project == *project && key.environment == *environment)
    }
}

impl BackupRow {
    pub fn history(&self) -> History<'_> {
        let stored = self.epochs.as_deref().map(Cow::Borrowed);
        History {
            row: self,
            epochs: stored.unwrap_or_else(|| inferred_history::epochs(self).into()),
            volume: None,
        }
    }

    /// Returns the restores that have replaced data, oldest first.
    pub fn restores(&self) -> impl DoubleEndedIterator<Item = Rewind> {
        let stored = self.epochs.iter().flatten().filter_map(Epoch::restore);
        self.rewinds.iter().copied().chain(stored)
    }

    pub fn last_restore(&self) -> Option<Rewind> {
        self.restores().next_back()
    }

    /// Like [`History::current_points`], without the restores of other workloads.
    pub fn current_points(&self) -> impl DoubleEndedIterator<Item = &Arc<RecoveryPoint>> {
        let history = self.history();
        self.points
            .iter()
            .filter(move |point| history.is_usable(point))
    }

    /// Returns the newest backup in the repository of `newest` that no restore has abandoned, or else `newest`.
    pub fn current_in_repository<'a>(
        &'a self,
        newest: &'a Arc<RecoveryPoint>,
    ) -> &'a Arc<RecoveryPoint> {
        if self.epochs.is_none() {
            return inferred_history::wal_base(self, newest);
        }
        let history = self.history();
        let is_alike = |point: &RecoveryPoint| {
            point.continuous == newest.continuous && point.same_repository(newest)
        };
        (self.points.iter())
            .rfind(|point| is_alike(point) && !history.is_abandoned(point, Timestamp::MAX))
            .unwrap_or(newest)
    }

    /// Records an epoch, unless the row has it already or does not store its history yet.
    pub fn begin_epoch(&mut self, epoch: Epoch) {
        let Some(epochs) = self.epochs.as_mut().filter(|all| !all.contains(&epoch)) else {
            return;
        };
        insert(epochs, epoch);
        if epochs.len() > EPOCHS_MAX {
            let (backup, until) = Default::default();
            epochs.remove(0);
            let cause = EpochCause::Restored { backup, until };
            epochs[0] = Epoch::new(epochs[0].began, vec![], cause);
        }
    }
}
