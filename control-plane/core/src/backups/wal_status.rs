//! Tracks the recovery point of each destination of a continuous backup.

use optimus_common::backup::WalBacklog;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::policy;
use crate::state::{BACKUP_MESSAGE_MAX, BackupRow, BackupStep, Feature, State, WalLag, WalStatus};

/// A change reaches a healthy destination within this time.
const SHIPPING_DELAY: Span = Span::secs(10);

/// A destination of a continuous backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalTarget {
    /// The destination, as written in the policy. `None` is the agent's default directory.
    pub to: Option<String>,
    /// The time of the newest base backup there. Without one, the destination gets no WAL.
    pub base_backup: Option<Timestamp>,
}

/// Returns the primary and secondary destinations of a workload's WAL. Empty if its backups are not continuous, or if
/// the cluster is too old to record their status.
pub fn wal_targets(state: &State, key: &WorkloadKey, row: &BackupRow) -> Vec<WalTarget> {
    let is_recorded = state.cluster.is_none() || state.supports(Feature::WalStatus);
    let Some((_, policy)) =
        policy(state, key).filter(|(_, policy)| is_recorded && policy.continuous.is_some())
    else {
        return vec![];
    };
    let target = |to: Option<String>| {
        let base_backup = row
            .points
            .iter()
            .filter(|point| point.continuous && point.to == to)
            .map(|point| point.at)
            .max();
        WalTarget { to, base_backup }
    };
    std::iter::once(policy.to.clone())
        .chain(policy.secondary_destinations.iter().cloned().map(Some))
        .map(target)
        .collect()
}

/// Returns the step that records an agent's report on `targets`, if the report changes anything. `previous_report` is
/// the time of the report before it, if known: an agent that has restarted does not know what it shipped earlier.
pub fn update_wal_status(
    row: &BackupRow,
    targets: &[WalTarget],
    backlog: &WalBacklog,
    previous_report: Option<Timestamp>,
) -> Option<BackupStep> {
    let status = |target: &WalTarget| {
        let unshipped = target.to.as_ref().and_then(|to| backlog.unshipped.get(to));
        let oldest = backlog
            .unarchived
            .iter()
            .chain(unshipped)
            .min_by_key(|changes| changes.since);
        let lag = oldest.map(|changes| {
            let complete_until = match row.wal.iter().find(|status| status.to == target.to) {
                None => Timestamp(0),
                Some(WalStatus { lag: Some(lag), .. }) => lag.complete_until,
                Some(_) => {
                    previous_report.map_or(changes.since, |at| at.min(changes.since))
                        - SHIPPING_DELAY
                }
            };
            WalLag {
                complete_until,
                why: changes.why.chars().take(BACKUP_MESSAGE_MAX).collect(),
            }
        });
        WalStatus {
            to: target.to.clone(),
            lag,
        }
    };
    let statuses: Vec<WalStatus> = targets
        .iter()
        .filter(|target| target.base_backup.is_some())
        .map(status)
        .collect();
    (statuses != row.wal).then_some(BackupStep::WalStatus { statuses })
}
