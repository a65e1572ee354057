//! Detects a service with `backup.failover_after` that cannot fail over, before and after its node is lost.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Timestamp, WorkloadKey};

use super::codes;
use crate::state::{BackupTask, State};
use crate::volume_moves::FailoverCandidate;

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

/// Describes the failover that will follow the loss of a workload's node, if one is possible.
pub(super) fn upcoming(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<String> {
    let candidate = FailoverCandidate::new(state, key)?;
    let target = state.volume_node_name(candidate.plan(now).ok()?.to);
    Some(match candidate.failed_attempt() {
        Some((row, _)) => format!("the failover to {target} will be retried: {}", row.result),
        None => format!(
            "it will fail over to {target} automatically when {} has been down for {}",
            candidate.node.facts.name, candidate.delay
        ),
    })
}
