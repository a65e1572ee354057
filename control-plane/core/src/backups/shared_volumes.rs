//! Finds the other workloads that must stop while a restore replaces a volume that they share.

use std::collections::BTreeSet;

use optimus_common::spec::Kind;
use optimus_common::{Name, WorkloadKey};

use super::{point_of, requires_stop};
use crate::state::{Alloc, BackupRow, BackupTask, Feature, State, VolumeKey};

/// Returns whether a task swaps the volumes of a workload, and stops their other users for that.
pub(crate) fn replaces_volumes(state: &State, key: &WorkloadKey, task: &BackupTask) -> bool {
    state.supports(Feature::StackBackups)
        && matches!(task, BackupTask::Restore { .. })
        && requires_stop(state, key, task)
}

/// Returns whether a restore stops and restarts this user of a volume. A job or a one-off cannot be resumed.
pub(super) fn is_stopped_by_restore(state: &State, alloc: &Alloc, volume: &Name) -> bool {
    let shares = state
        .release(&alloc.key, alloc.release)
        .is_some_and(|release| {
            release.spec.kind != Kind::Job && release.spec.placement.shared.contains(volume)
        });
    state.supports(Feature::StackBackups)
        && shares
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
    let point = point_of(row, task).filter(|_| replaces_volumes(state, key, task));
    let mut users = BTreeSet::new();
    let (Some(point), BackupTask::Restore { paths, .. }) = (point, task) else {
        return users;
    };
    for name in &super::drift::replaced_volumes(point, paths) {
        let volume = VolumeKey {
            project: key.project.clone(),
            environment: key.environment.clone(),
            name: name.clone(),
        };
        let holders = state.volume_holders(&volume).filter(|alloc| {
            is_stopped_by_restore(state, alloc, name) && !state.is_abandoned(alloc)
        });
        users.extend(holders.map(|alloc| alloc.key.clone()));
        let wanted = state.volume_workloads(&volume).filter(|workload| {
            let spec = state
                .release(&workload.key, workload.release)
                .map(|release| &release.spec);
            !workload.stopped
                && spec.is_some_and(|spec| {
                    spec.kind != Kind::Job && spec.placement.shared.contains(name)
                })
        });
        users.extend(wanted.map(|workload| workload.key.clone()));
    }
    users.remove(key);
    users
}
