//! Decides what happens when a backup or a restore overlaps with a deployment or with the removal of a volume.

use std::iter;

use optimus_common::WorkloadKey;

use super::drift::replaced_volumes;
use super::{other_users, point_of, replaces_data, requires_stop};
use crate::state::{BackupPhase, BackupRow, BackupRun, BackupTask, Feature, State, VolumeKey};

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

/// Returns whether a backup has stopped a workload, or a restore is replacing or testing its data.
pub(crate) fn is_held_by_backup(state: &State, key: &WorkloadKey) -> bool {
    let is_restoring = |row: &BackupRow| {
        row.live().any(|run| {
            replaces_data(&run.task)
                && matches!(run.phase, BackupPhase::Working | BackupPhase::Starting)
        })
    };
    state.supports(Feature::Suspensions)
        && (state
            .workload(key)
            .is_some_and(|row| row.stopped && row.is_meant_to_run())
            || state.backups.get(key).is_some_and(|row| is_restoring(row)))
}

/// Returns the workloads that a run stops.
fn stopped_by(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Vec<WorkloadKey> {
    if !state.supports(Feature::Suspensions) || !requires_stop(state, key, &run.task) {
        return vec![];
    }
    iter::once(key.clone())
        .chain(other_users(state, key, row, &run.task))
        .collect()
}

/// Refuses to stop a workload in the middle of a rollout, because that would cancel it.
pub(super) fn check_rollouts(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Result<(), Overlap> {
    let mut stopped = stopped_by(state, key, row, run).into_iter();
    match stopped.find(|user| state.rollout_of(user).is_some()) {
        Some(user) => Err(Overlap::Rollout(user)),
        None => Ok(()),
    }
}

/// Fails a run in the phase `Stopping` if one of its workloads has been started again.
pub(super) fn check_stopped(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Result<(), Overlap> {
    if !state.supports(Feature::Suspensions) || run.undo.is_some() {
        return Ok(());
    }
    // The deployment may also have changed the policy, so that it no longer requires a stop.
    let mut users = iter::once(key.clone()).chain(other_users(state, key, row, &run.task));
    match users.find(|user| {
        state
            .workload(user)
            .is_some_and(|workload| !workload.stopped)
    }) {
        Some(user) => Err(Overlap::Started(user)),
        None => Ok(()),
    }
}

/// Names the restore that is about to replace a volume's files. It would create them again after their deletion.
pub(crate) fn restore_of_volume(state: &State, volume: &VolumeKey) -> Option<String> {
    let replaces = |row: &BackupRow, run: &BackupRun| {
        let BackupTask::Restore {
            in_place: true,
            paths,
            ..
        } = &run.task
        else {
            return false;
        };
        matches!(run.phase, BackupPhase::Stopping | BackupPhase::Working)
            && point_of(row, &run.task)
                .is_some_and(|point| replaced_volumes(point, paths).contains(&volume.name))
    };
    let (owner, _) = state.backups.iter().find(|(key, row)| {
        key.project == volume.project
            && key.environment == volume.environment
            && row.live().any(|run| replaces(row, run))
    })?;
    state
        .supports(Feature::Suspensions)
        .then(|| format!("a restore of {owner} until that ends"))
}
