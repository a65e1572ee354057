//! Decides what happens when a backup or a restore overlaps with a deployment or with the removal of a volume.

use std::iter;
use std::sync::Arc;

use optimus_common::WorkloadKey;

use super::drift::volumes_replaced_by;
use super::{other_users, replaces_data, requires_stop};
use crate::state::{BackupPhase, BackupRow, BackupRun, Feature, RunFailure, State, VolumeKey};

/// The reason why a run cannot have its workloads stopped.
#[derive(Debug, thiserror::Error)]
pub enum Overlap {
    #[error(
        "a deployment of {0} is in progress; let it end, or run `optimus abort {0}`; if it crashes on its data, run `optimus stop {0}` instead"
    )]
    Rollout(WorkloadKey),
    #[error(
        "{0} was deployed or started in the meantime, so no data was read or replaced; try again"
    )]
    Started(WorkloadKey),
}

impl From<Overlap> for RunFailure {
    fn from(overlap: Overlap) -> RunFailure {
        overlap.to_string().into()
    }
}

/// Returns whether a backup has stopped a workload, or a restore is replacing or testing its data.
pub(crate) fn is_held_by_backup(state: &State, key: &WorkloadKey) -> bool {
    let is_restoring = |run: &Arc<BackupRun>| {
        replaces_data(&run.task)
            && matches!(run.phase, BackupPhase::Working | BackupPhase::Starting)
    };
    let is_suspended =
        (state.workload(key)).is_some_and(|row| row.stopped && row.is_meant_to_run());
    state.had(Feature::Suspensions)
        && (is_suspended || state.live_backup_runs(key).any(is_restoring))
}

/// Refuses to stop a workload in the middle of a rollout, because that would cancel it.
pub(super) fn check_rollouts(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Result<(), Overlap> {
    if !requires_stop(state, key, &run.task) {
        return Ok(());
    }
    let mut users = iter::once(key.clone()).chain(other_users(state, key, row, &run.task));
    let deployed = users.find(|user| state.rollout_of(user).is_some());
    deployed.map_or(Ok(()), |user| Err(Overlap::Rollout(user)))
}

/// Fails a run in the phase `Stopping` if one of its workloads has been started again.
pub(super) fn check_stopped(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Result<(), Overlap> {
    if run.undo.is_some() {
        return Ok(());
    }
    // The deployment may also have changed the policy, so that it no longer requires a stop.
    let mut users = iter::once(key.clone()).chain(other_users(state, key, row, &run.task));
    let started = users.find(|user| state.workload(user).is_some_and(|row| !row.stopped));
    started.map_or(Ok(()), |user| Err(Overlap::Started(user)))
}

/// Names the restore that is about to replace a volume's files. It would create them again after their deletion.
pub(crate) fn restore_of_volume(state: &State, volume: &VolumeKey) -> Option<String> {
    let replaces = |row: &BackupRow, run: &BackupRun| {
        matches!(run.phase, BackupPhase::Stopping | BackupPhase::Working)
            && volumes_replaced_by(row, &run.task).contains(&volume.name)
    };
    let mut rows = state.backups_beside(volume);
    let (owner, _) = rows.find(|(_, row)| row.live().any(|run| replaces(row, run)))?;
    (state.had(Feature::Suspensions)).then(|| format!("a restore of {owner} until that ends"))
}
