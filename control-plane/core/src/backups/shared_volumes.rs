//! Finds the other workloads that must stop while a restore replaces a volume that they share.

use std::collections::BTreeSet;

use optimus_common::spec::Kind;
use optimus_common::{Name, WorkloadKey};

use super::drift::volumes_replaced_by;
use super::requires_stop;
use crate::state::{Alloc, BackupRow, BackupTask, Feature, State, VolumeKey};

/// Returns whether a task swaps the volumes of a workload, and stops their other users for that.
pub(crate) fn replaces_volumes(state: &State, key: &WorkloadKey, task: &BackupTask) -> bool {
    state.had(Feature::StackBackups)
        && matches!(task, BackupTask::Restore { .. })
        && requires_stop(state, key, task)
}

/// A job cannot be resumed after a restore.
fn is_sharing_service(state: &State, key: &WorkloadKey, release: u64, volume: &Name) -> bool {
    state.release(key, release).is_some_and(|release| {
        release.spec.kind != Kind::Job && release.spec.placement.shared.contains(volume)
    })
}

/// Returns whether a restore stops and restarts this user of a volume.
pub(super) fn is_stopped_by_restore(state: &State, alloc: &Alloc, volume: &Name) -> bool {
    state.had(Feature::StackBackups)
        && is_sharing_service(state, &alloc.key, alloc.release, volume)
        && !alloc.is_one_off()
        && !alloc.is_release_step()
}

/// Returns the other workloads that use a volume which the task replaces, or that could start to.
pub(crate) fn other_users(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    task: &BackupTask,
) -> BTreeSet<WorkloadKey> {
    let mut users = BTreeSet::new();
    if !replaces_volumes(state, key, task) {
        return users;
    }
    for name in &volumes_replaced_by(row, task) {
        let volume = VolumeKey::of(key, name);
        let holders = state.volume_holders(&volume).filter(|alloc| {
            is_stopped_by_restore(state, alloc, name) && !state.is_abandoned(alloc)
        });
        users.extend(holders.map(|alloc| alloc.key.clone()));
        let wanted = (state.volume_workloads(&volume))
            .filter(|row| !row.stopped && is_sharing_service(state, &row.key, row.release, name));
        users.extend(wanted.map(|workload| workload.key.clone()));
    }
    users.remove(key);
    users
}
