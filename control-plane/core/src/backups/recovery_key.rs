//! The repositories that the recovery key must open.

use std::collections::BTreeMap;

use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::attached::is_read_only_point;
use super::destinations::is_lost;
use crate::state::{BackupRow, BackupTask, RecoveryPoint, SecretScope, State};

/// A backup that ended this long after the creation of a key is assumed to have started after it.
const BACKUP_DURATION_MAX: Span = Span::secs(7 * 24 * 3600);

/// A repository's environment, its node if it is on a local disk, and its destination.
pub type RepositoryId = (SecretScope, Option<NodeId>, Option<String>);

/// A repository that has backups.
#[derive(Debug, Clone)]
pub struct UsedRepository<'a> {
    /// A workload with a backup in the repository. It may write there, if any workload may.
    pub workload: &'a WorkloadKey,
    pub point: &'a RecoveryPoint,
    /// The repository is attached, and this cluster does not write to it yet.
    pub is_read_only: bool,
    /// A backup has added the current recovery key.
    pub has_key: bool,
}

/// Returns the repositories with backups, except for those that were removed from the cluster with their node.
pub fn used_repositories(state: &State) -> BTreeMap<RepositoryId, UsedRepository<'_>> {
    let created_at = state.recovery_key.as_ref().map(|key| key.created_at);
    let mut found = BTreeMap::<RepositoryId, UsedRepository<'_>>::new();
    for (workload, row) in &state.backups {
        let newest: BTreeMap<_, &RecoveryPoint> = row
            .points
            .iter()
            .map(|point| (point.repository(), &**point))
            .collect();
        for ((node, to), point) in newest {
            if is_lost(state, point) {
                continue;
            }
            let own = UsedRepository {
                workload,
                point,
                is_read_only: (row.awaits_restore() && row.is_attached(point))
                    || is_read_only_point(state, workload, point),
                has_key: created_at.is_some_and(|at| started_after(row, point, at)),
            };
            let id = (SecretScope::for_workload(workload), node, to);
            let known = found.entry(id).or_insert_with(|| own.clone());
            let has_key = known.has_key || own.has_key;
            if known.is_read_only {
                *known = own;
            }
            known.has_key = has_key;
        }
    }
    found
}

fn started_after(row: &BackupRow, point: &RecoveryPoint, at: Timestamp) -> bool {
    let mut backups = row.runs.iter().filter(|run| run.task == BackupTask::Backup);
    point.reported_at > at + BACKUP_DURATION_MAX
        || backups.any(|run| run.created_at > at && run.ended_at == Some(point.reported_at))
}
