//! Detects a service with `backup.failover_after` that cannot fail over, or that has just failed over.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::model::volumes::VolumeMovePhase;
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::state::{BackupTask, State, VolumeKey};
use optimus_core::volume_moves::FailoverCandidate;

use super::standbys::FAILOVER_WINDOW;
use super::{WorkloadFacts, codes};

pub(super) fn blocked(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<Problem> {
    let candidate = FailoverCandidate::new(state, key)?;
    let node = &candidate.node.facts.name;
    if !candidate.node.up {
        let refusal = candidate.plan(now).err()?;
        return Some(Problem::new(
            codes::FAILOVER_BLOCKED,
            ProblemSeverity::Critical,
            format!("cannot fail over from {node}: {}", refusal.detail),
            refusal.hint,
        ));
    }
    let refusal = candidate.check_readiness(now).err()?;
    let is_backing_up = state.backups.get(key).is_none_or(|row| {
        row.runs.is_empty()
            || row
                .live()
                .any(|run| matches!(run.task, BackupTask::Backup | BackupTask::Copy { .. }))
    });
    let severity = if refusal.awaits_backup && is_backing_up {
        ProblemSeverity::Notice
    } else {
        ProblemSeverity::Warning
    };
    Some(Problem::new(
        codes::FAILOVER_BLOCKED,
        severity,
        format!(
            "would not fail over if {node} were lost: {}",
            refusal.detail
        ),
        refusal.hint,
    ))
}

/// Reports the data that a failover has lost, from the moment at which it can no longer be cancelled.
pub(super) fn recent(facts: &WorkloadFacts<'_>, now: Timestamp) -> Option<Problem> {
    let state = facts.state;
    let (row, failover) =
        VolumeKey::all_of(&facts.row.key, &facts.release.spec).find_map(|volume| {
            let row = state.volume_moves.get(&volume)?;
            Some((row, row.failover?))
        })?;
    let is_recent = row.phase == VolumeMovePhase::Starting
        || (row.phase == VolumeMovePhase::Succeeded
            && row.since <= now
            && now.since(row.since) < FAILOVER_WINDOW);
    if !is_recent {
        return None;
    }
    let from = state.volume_node_name(row.from);
    let summary = format!(
        "failed over from {from} to {} by restoring a backup, and lost up to {} of changes before {}",
        state.volume_node_name(row.to),
        failover.loss.human(),
        failover.lost_at
    );
    let next_step = if state.nodes.contains_key(&row.from) {
        format!(
            "check for missing data; the old files stay on {from}, so copy them before you remove that node"
        )
    } else {
        "check for missing data; the old files are only on the disk of the removed node".to_owned()
    };
    Some(Problem {
        since: Some(row.started_at),
        evidence: row.data_loss.iter().cloned().collect(),
        ..Problem::new(
            codes::VOLUME_FAILOVER,
            ProblemSeverity::Notice,
            summary,
            next_step,
        )
    })
}

/// Describes the failover that will follow the loss of a workload's node, if one is possible.
pub(super) fn upcoming(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<String> {
    let candidate = FailoverCandidate::new(state, key)?;
    let target = state.volume_node_name(candidate.plan(now).ok()?.to);
    Some(match candidate.failed_attempt() {
        Some((row, _)) => format!("the failover to {target} will be retried: {}", row.result),
        None if candidate.node.is_in_maintenance(now) => {
            format!("it will fail over to {target} only after the planned maintenance")
        }
        None => format!(
            "it will fail over to {target} automatically when {} has been down for {}",
            candidate.node.facts.name, candidate.delay
        ),
    })
}
