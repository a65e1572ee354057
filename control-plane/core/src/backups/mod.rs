//! Backup scheduling: decides which scheduled times get a backup, which run goes next and which old backups expire.
//!
//! Decisions are computed from the whole state, and the leader's loop sends the requests to the agents. A run keeps one
//! ID for its lifetime. An agent that receives the same request again only reports progress, so a new leader can simply
//! resend it.

pub mod alternatives;
mod attached;
mod catalog;
pub mod corruption;
mod defaults;
mod deletion;
mod destinations;
pub mod drift;
mod due;
mod failures;
pub mod host_paths;
pub mod new_database;
mod node_error;
mod overlaps;
mod pairs;
mod partial_data;
mod pass;
pub mod planner;
mod recovery_key;
mod replication;
pub mod rescan;
mod restore_check;
mod restores;
mod retention;
mod runs;
mod schedule;
mod shared_volumes;
mod verification;
pub mod versions;
mod wal;
mod wal_retention;
mod wal_status;

use std::sync::Arc;

use optimus_common::spec::{BackupPolicy, Consistency};
use optimus_common::{Name, Span, WorkloadKey};

use crate::standby;
use crate::state::{BackupPhase, BackupRow, BackupTask, RecoveryPoint, Release, State};

pub use attached::{
    BackupPause, attach_command, attached_repositories, is_read_only_point, pause, read_only_pause,
};
pub use catalog::catalog_imports;
pub use defaults::{awaits_volumes, freeze_limit};
pub use deletion::{Deletion, PRUNE_GRACE_PERIOD, deletion_warnings};
pub use destinations::{
    authorize_repository_access, is_lost, node_for_replay_preview, node_for_repository, node_named,
    repository_host,
};
pub use due::{backup_after_gap, retry_due};
pub(crate) use failures::open_run_numbers;
pub use failures::{destination_of, open_failure, open_failures};
pub use node_error::NodeError;
pub use overlaps::Overlap;
pub(crate) use overlaps::{is_held_by_backup, restore_of_volume};
pub use pairs::{PrimaryChangeError, check_restore, replaces_data};
pub(crate) use pairs::{is_outdated_node, is_paired};
pub(crate) use partial_data::{follow_found_backup, mark_suspect, record_complete_data};
pub use partial_data::{
    found_incomplete_restore, has_incomplete_restore, has_partial_data, last_sound_backup,
};
pub use pass::{BackupDecision, decide};
pub use recovery_key::{RepositoryId, UsedRepository, used_repositories};
pub use replication::{ReplicationStatus, replication_status, snapshots_to_copy};
pub use restore_check::{StartFailure, restore_start_result, was_started_during_backup};
pub(crate) use restores::yields_to_restore;
pub use restores::{
    incomplete_load, incomplete_load_before, outdated_agent_warning, restore_status,
    restores_before_hold, step_after_fetch,
};
pub(crate) use retention::densest_snapshots;
pub use schedule::next_start;
pub(crate) use shared_volumes::{other_users, replaces_volumes};
pub use verification::{CHECK_PARTS, backup_problem, describe_missed_rpo};
pub use wal::{
    DEFAULT_RPO, WalArchiveConfig, has_wal_gap, is_sqlite_elsewhere, wal_archive_config,
};
pub use wal_retention::oldest_wal_base;
pub use wal_status::{
    WalTarget, expected_wal, record_broken_wal, record_wal_verification, unknown_backlog,
    update_wal_status, wal_complete_until, wal_status_of_new_primary, wal_status_of_silent_node,
    wal_targets, wal_to_read_since,
};

/// A run fails after this long if its node is unreachable or its workload does not stop.
pub const START_TIMEOUT: Span = Span::secs(3600);

/// Returns the workload's current release and the backup policy in force, which includes the defaults.
pub fn policy<'a>(
    state: &'a State,
    key: &WorkloadKey,
) -> Option<(&'a Arc<Release>, &'a BackupPolicy)> {
    let workload = state.workload(key).filter(|w| !w.removing)?;
    let release = state.release(key, workload.release)?;
    let own = release.spec.backup.as_deref();
    Some((release, state.completed_policy(key).or(own)?))
}

/// Returns whether a replica may be using the workload's data. One on the lost node that the volumes have left cannot, and
/// that node may never confirm its stop. Neither can a lost instance of a pair, which has its own copy.
pub fn may_be_running(state: &State, key: &WorkloadKey, row: &BackupRow) -> bool {
    state
        .allocs_of(key)
        .filter(|alloc| state.is_node_up(alloc.node) || !standby::has_had_pair(state, key))
        .filter(|alloc| !state.is_abandoned(alloc))
        .any(|alloc| !alloc.has_ended() && (alloc.run || row.lost_node != Some(alloc.node)))
}

/// Returns whether a restore or a backup is under way that needs the workload's volumes to itself.
pub fn needs_sole_access(state: &State, key: &WorkloadKey) -> bool {
    state.live_backup_runs(key).any(|run| {
        matches!(run.phase, BackupPhase::Stopping | BackupPhase::Working)
            && requires_stop(state, key, &run.task)
    })
}

/// Returns whether the workload must be stopped during the task.
fn requires_stop(state: &State, key: &WorkloadKey, task: &BackupTask) -> bool {
    match task {
        BackupTask::Backup => {
            policy(state, key).is_some_and(|(_, policy)| policy.consistency == Consistency::Stopped)
        }
        // The move keeps the replicas stopped.
        _ if task.is_restore_for_move() => false,
        // A dump is restored by a command inside a running replica.
        BackupTask::Restore { in_place, .. } => *in_place && !uses_dump_command(state, key),
        _ => false,
    }
}

/// Returns whether the workload is backed up by capturing the output of a dump command.
pub fn uses_dump_command(state: &State, key: &WorkloadKey) -> bool {
    policy(state, key).is_some_and(|(_, policy)| policy.dump.is_some())
}

/// Returns the volumes included in the workload's backups.
pub fn volumes_of(state: &State, key: &WorkloadKey) -> Vec<Name> {
    match policy(state, key) {
        Some((_, policy)) if !policy.volumes.is_empty() || policy.dump.is_some() => {
            policy.volumes.clone()
        }
        _ => (state.target_spec_of(key)).map_or(vec![], |spec| spec.placement.volumes.clone()),
    }
}

/// Returns the volumes and host directories that a task backs up.
pub fn backup_sources(
    state: &State,
    key: &WorkloadKey,
    task: &BackupTask,
) -> (Vec<Name>, Vec<String>) {
    match task {
        BackupTask::BackupDirectories { directories, .. } => (vec![], directories.clone()),
        BackupTask::Transfer { volumes, .. } => (volumes.clone(), vec![]),
        _ => {
            let directories = policy(state, key).map(|(_, policy)| policy.directories.clone());
            (volumes_of(state, key), directories.unwrap_or_default())
        }
    }
}

/// Returns the recovery point whose repository the task uses, or `None` for a new backup.
pub fn point_of<'a>(row: &'a BackupRow, task: &BackupTask) -> Option<&'a Arc<RecoveryPoint>> {
    let by_id = |id: &String| row.known_point(id);
    match task {
        BackupTask::Backup | BackupTask::BackupDirectories { .. } | BackupTask::Transfer { .. } => {
            None
        }
        BackupTask::Restore { snapshot, .. } | BackupTask::Drill { snapshot } => by_id(snapshot),
        BackupTask::Forget {
            snapshots,
            secondary_destination,
        } => match snapshots.first() {
            Some(first) => by_id(first),
            None => row.newest_in(secondary_destination.as_deref()),
        },
        BackupTask::Check {
            secondary_destination,
            ..
        } => planner::backup_to_verify(row, secondary_destination.as_deref()),
        BackupTask::Copy { to } => snapshots_to_copy(row, to).first().and_then(by_id),
    }
}
