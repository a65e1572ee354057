//! Backups that were attached from another cluster: when this cluster may write to them, and what it must keep.
//!
//! ```text
//! attach ──► awaiting a restore: no backup, no pruning, no WAL shipping ──► restore in place ──► first own backup
//! ```

use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::policy;
use crate::state::{AttachedRepository, BackupRow, BucketMode, RecoveryPoint, SecretScope, State};

/// Retention keeps all attached backups for this long, so that a recovery can be repeated from an earlier point.
const ATTACHED_KEPT: Span = Span::secs(30 * 24 * 3600);

/// The reason why a workload is not backed up.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupPause {
    #[error("backups are paused because the data has not been restored from the attached backups")]
    AwaitingRestore { has_wal: bool },
    #[error("backups are paused because {} is attached read-only", BackupDestination::short(.to))]
    ReadOnly { to: String },
    #[error(
        "backups are paused because the cluster is a restore that has not taken over its bucket"
    )]
    ClusterRestore,
    #[error("backups are paused because another cluster has taken over this cluster's bucket")]
    Superseded,
}

impl BackupPause {
    pub fn next_step(&self, key: &WorkloadKey) -> String {
        match self {
            BackupPause::AwaitingRestore { has_wal } => format!(
                "run `optimus backup restore {key}{}`, or keep the current data with `optimus backup run {key} --force`",
                if *has_wal { " --at 0s" } else { "" }
            ),
            BackupPause::ReadOnly { to } => format!(
                "change the destination, or run `{}` once the other cluster is gone",
                attach_command(to)
            ),
            BackupPause::ClusterRestore => {
                "run `optimus setup --restore BUCKET` again, or end a test with `optimus teardown --purge`".to_owned()
            }
            BackupPause::Superseded => {
                "shut this cluster down, or give it another bucket with `optimus backup setup`".to_owned()
            }
        }
    }
}

/// Returns the command that attaches a destination, quoted for a shell.
pub fn attach_command(to: &str) -> String {
    format!("optimus backup attach '{to}'")
}

pub fn attached_repositories<'a>(
    state: &'a State,
    environment: &SecretScope,
) -> &'a [AttachedRepository] {
    let key = state.backup_keys.get(environment);
    key.map(|key| key.attached.as_slice()).unwrap_or_default()
}

pub(super) fn is_read_only(state: &State, key: &WorkloadKey, to: &str) -> bool {
    attached_repositories(state, &SecretScope::for_workload(key))
        .iter()
        .any(|attached| {
            attached.read_only && BackupDestination::is_same_repository(&attached.to, to)
        })
}

/// Returns why a workload is not backed up, if another cluster's destination is the reason.
pub fn pause(state: &State, key: &WorkloadKey) -> Option<BackupPause> {
    if let Some(pause) = cluster_pause(state) {
        return Some(pause);
    }
    let awaiting = state.backups.get(key).filter(|row| row.awaits_restore());
    let awaiting = awaiting.map(|row| BackupPause::AwaitingRestore {
        has_wal: row.current_points().any(|point| point.continuous),
    });
    awaiting.or_else(|| read_only_pause(state, key))
}

/// Returns why no workload is backed up, if the cluster does not own its bucket.
fn cluster_pause(state: &State) -> Option<BackupPause> {
    match state.bucket.as_ref()?.mode {
        BucketMode::Active => None,
        BucketMode::Restoring { .. } | BucketMode::Testing => Some(BackupPause::ClusterRestore),
        BucketMode::Superseded => Some(BackupPause::Superseded),
    }
}

/// Returns the pause that a restore does not end, if the workload's policy names a read-only destination.
pub fn read_only_pause(state: &State, key: &WorkloadKey) -> Option<BackupPause> {
    let (_, policy) = policy(state, key)?;
    let to = policy
        .destinations()
        .find(|to| is_read_only(state, key, to))?;
    Some(BackupPause::ReadOnly { to: to.clone() })
}

/// Returns whether the point is in a repository that is attached read-only.
pub fn is_read_only_point(state: &State, key: &WorkloadKey, point: &RecoveryPoint) -> bool {
    let to = point.to.as_deref();
    to.is_some_and(|to| is_read_only(state, key, to) || state.is_foreign_bucket(to))
}

/// Returns whether retention must keep a point, whatever the policy says.
pub(super) fn is_protected(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    point: &RecoveryPoint,
    now: Timestamp,
) -> bool {
    let resumed_at = row.attached.as_ref().and_then(|found| found.resumed_at);
    let is_recent = resumed_at.is_none_or(|at| now.since(at) < ATTACHED_KEPT);
    (is_recent && row.is_attached(point)) || is_read_only_point(state, key, point)
}
