//! Describes the progress and the result of a move.

use std::collections::BTreeSet;

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::{Timestamp, WorkloadKey};

use super::{MoveContext, users};
use crate::backups::point_of;
use crate::state::{BackupPhase, State, VolumeKey, VolumeMove};

/// Returns what a move is doing or waiting for, or its result if it has ended.
pub fn status(state: &State, key: &VolumeKey, row: &VolumeMove) -> String {
    let context = MoveContext { state, key, row };
    let from = state.volume_node_name(row.from);
    let to = state.volume_node_name(row.to);
    match row.phase {
        VolumeMovePhase::Succeeded | VolumeMovePhase::Failed => row.result.clone(),
        _ if !state.is_node_up(row.to) => format!("waiting for {to}, which is down"),
        VolumeMovePhase::Stopping => {
            let holders = context.holders();
            match (
                holders.iter().find(|alloc| context.waits_for_job(alloc)),
                holders.first(),
            ) {
                (Some(job), _) => format!("waiting for {} to finish", job.subject()),
                (None, Some(replica)) => format!("stopping {} on {from}", replica.subject()),
                (None, None) => "starting the move".into(),
            }
        }
        VolumeMovePhase::Copying if !state.is_node_up(row.from) => {
            format!("waiting for {from}, which is down")
        }
        VolumeMovePhase::Starting => context.unready_service().map_or_else(
            || "finishing".into(),
            |key| format!("starting {key} on {to}"),
        ),
        _ if context
            .run()
            .is_some_and(|run| run.phase == BackupPhase::Waiting) =>
        {
            "waiting for the backup repository".into()
        }
        VolumeMovePhase::Copying => format!("copying the data from {from} to {to}"),
        VolumeMovePhase::Restoring if row.source == VolumeSource::Target => {
            format!("adopting the files on {to}")
        }
        VolumeMovePhase::Restoring => format!("restoring the data on {to}"),
    }
}

/// The data that a move has restored from one workload's backups.
struct RestoredData {
    owner: WorkloadKey,
    /// The time of the last replayed change, or else of the backup.
    last_change: Timestamp,
    has_gap: bool,
}

fn restored_data(state: &State, key: &VolumeKey, row: &VolumeMove) -> Vec<RestoredData> {
    // Before cluster version 8, a move records only its last run.
    let users = users(state, row.keys(key));
    let owners: BTreeSet<&WorkloadKey> = (row.runs().map(|(owner, _)| owner))
        .chain(users.iter().map(|user| &user.key))
        .filter(|_| row.source == VolumeSource::Backup)
        .collect();
    let restored = |owner: &WorkloadKey| {
        let backups = state.backups.get(owner)?;
        let run = backups.runs.iter().rfind(|run| {
            let is_recorded = row.runs().any(|(_, id)| *id == run.id);
            is_recorded || (run.task.is_restore_for_move() && run.created_at >= row.started_at)
        })?;
        let backup_at = point_of(backups, &run.task)?.at;
        let reached = run.reached().unwrap_or_default();
        Some(RestoredData {
            owner: owner.clone(),
            last_change: reached.last.unwrap_or(backup_at),
            has_gap: reached.has_gap_before(row.started_at),
        })
    };
    owners.into_iter().filter_map(restored).collect()
}

/// Describes a move whose volumes are on the target, and how recent their data is.
pub(super) fn describe_result(state: &State, key: &VolumeKey, row: &VolumeMove) -> String {
    let to = state.volume_node_name(row.to);
    let restored = restored_data(state, key, row);
    let mut result = match row.failover {
        None => format!("moved to {to}"),
        Some(failover) => {
            let loss = (restored.iter().filter(|data| data.has_gap))
                .map(|data| failover.lost_at.since(data.last_change))
                .fold(failover.loss, Ord::max);
            format!(
                "failed over to {to} and lost up to {} of changes before {} (the old data stays on {})",
                loss.human(),
                failover.lost_at,
                state.volume_node_name(row.from)
            )
        }
    };
    for data in restored {
        result += &format!(
            "; the data of {} is from {}",
            data.owner.workload, data.last_change
        );
        if data.has_gap {
            result += " because a gap in its WAL lost all later changes";
        }
    }
    result
}
