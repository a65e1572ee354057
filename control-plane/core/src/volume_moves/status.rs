//! Describes the progress of a move.

use optimus_common::model::volumes::VolumeMovePhase;

use super::{MoveContext, is_up};
use crate::state::{BackupPhase, State, VolumeKey, VolumeMove};

/// Returns what a move is doing or waiting for, or its result if it has ended.
pub fn status(state: &State, key: &VolumeKey, row: &VolumeMove) -> String {
    let context = MoveContext { state, key, row };
    let from = state.volume_node_name(row.from);
    let to = state.volume_node_name(row.to);
    match row.phase {
        VolumeMovePhase::Succeeded | VolumeMovePhase::Failed => row.result.clone(),
        _ if !is_up(state, row.to) => format!("waiting for {to}, which is down"),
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
        VolumeMovePhase::Copying if !is_up(state, row.from) => {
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
        VolumeMovePhase::Restoring => format!("restoring the data on {to}"),
    }
}
