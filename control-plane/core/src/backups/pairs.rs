//! Backups of a database with a standby, whose primary moves between nodes.

use std::sync::Arc;

use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::destinations::{node_for_repository, select_node};
use super::wal_status::has_wal_after;
use crate::standby::{self, Role};
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupTask, Feature, PrimaryChange, RecoveryPoint, State,
};

/// The changes of this period before a failover may be archived only by the new primary.
const HANDOVER_MARGIN: Span = Span::secs(60);

/// Why a backup cannot be restored across a change of the primary.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrimaryChangeError {
    #[error("{0}")]
    UnknownHost(Box<super::NodeError>),
    #[error(
        "the backup for that time is on node {0}, which is down; start that node, or restore a later backup"
    )]
    HostDown(String),
    #[error(
        "{primary} became the primary at {at}, and {why}; choose a time up to {limit}, or {later}"
    )]
    WalEnds {
        primary: String,
        at: Timestamp,
        why: String,
        limit: Timestamp,
        later: String,
    },
}

/// Returns whether a database has a standby, or will get one when it starts on restored data.
pub fn is_paired(state: &State, key: &WorkloadKey) -> bool {
    standby::has_pair(state, key)
        || crate::databases::release(state, key).is_some_and(|release| release.spec.has_standby())
}

/// Returns whether `node` was selected for a waiting run before the primary changed.
pub fn is_outdated_node(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
    node: NodeId,
) -> bool {
    run.phase == BackupPhase::Waiting
        && standby::has_pair(state, key)
        && select_node(state, key, row, &run.task) != Ok(node)
}

/// Returns the node of a run if that node is down, and the database could continue without the run.
pub(super) fn lost_node_of(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Option<NodeId> {
    let primary = standby::node_of(state, key, Role::Primary)?;
    let node = (run.node).or_else(|| select_node(state, key, row, &run.task).ok())?;
    // A stopped database does not fail over.
    let prevents_failover =
        run.stopped && (run.phase == BackupPhase::Stopping || standby::can_take_over(state, key));
    let is_abandoned = node != primary || prevents_failover;
    (is_abandoned
        && !state.is_node_up(node)
        && run.is_cancellable()
        && !run.task.is_restore_for_move())
    .then_some(node)
}

/// Returns whether a task replaces a workload's data at a user's request.
pub fn replaces_data(task: &BackupTask) -> bool {
    matches!(task, BackupTask::Restore { in_place, on, .. } if *in_place && on.is_none())
}

/// Returns the points that may expire. A primary's first backup stays as long as an older one, if no older one leads to
/// its WAL.
pub(super) fn retention_candidates(
    row: &BackupRow,
    points: &[Arc<RecoveryPoint>],
) -> Vec<Arc<RecoveryPoint>> {
    let starts_archive = |before: &RecoveryPoint, point: &RecoveryPoint| {
        row.primary_changes.iter().any(|change| {
            point.continuous
                && (before.reported_at..point.reported_at).contains(&change.at)
                && (change.forced || point.is_local())
        })
    };
    let later = (points.array_windows())
        .filter_map(|[before, point]| (!starts_archive(before, point)).then_some(point));
    points.first().into_iter().chain(later).cloned().collect()
}

/// Refuses a restore that a change of the primary would make wait for a lost node, or end before `until`.
pub fn check_restore(
    state: &State,
    row: &BackupRow,
    point: &RecoveryPoint,
    until: Option<Timestamp>,
) -> Result<(), PrimaryChangeError> {
    let is_undone = |change: &PrimaryChange| {
        row.restores().any(|rewind| {
            Some(rewind.at) <= until && rewind.to < change.at && change.at <= rewind.at
        })
    };

    let is_handed_over = |change: &PrimaryChange| {
        state.had(Feature::WalHandover) && has_wal_after(row, point.to.as_deref(), change.at)
    };
    let changes = row.primary_changes.iter();
    for change in changes.filter(|change| change.at >= point.reported_at && !is_undone(change)) {
        let host = node_for_repository(state, point)
            .map_err(|error| PrimaryChangeError::UnknownHost(error.into()))?;
        let name = state.volume_node_name(host);
        if !state.is_node_up(host) {
            return Err(PrimaryChangeError::HostDown(name));
        }
        let Some(until) = until.filter(|until| point.continuous && *until > point.at) else {
            break;
        };
        let mut limit = change.at;
        let why = if change.forced {
            "the promotion was forced, so earlier backups do not lead to its data".to_owned()
        } else if point.is_local() {
            format!("the backups on {name} do not have its WAL")
        } else if !row.has_backup_after(change, point.to.as_deref()) && !is_handed_over(change) {
            limit = change.at - HANDOVER_MARGIN;
            "its WAL may not be archived yet".to_owned()
        } else {
            continue;
        };
        if until > limit {
            let next = row.points.iter().find(|next| next.at > until);
            let later = next.map_or_else(
                || "wait until `optimus db` shows a later recovery point".to_owned(),
                |next| format!("from {} on", next.at),
            );
            return Err(PrimaryChangeError::WalEnds {
                primary: state.volume_node_name(change.to),
                at: change.at,
                why,
                limit,
                later,
            });
        }
    }
    Ok(())
}
