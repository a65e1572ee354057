//! Answers "which backup?" for every caller, from the [`History`] of the data and the [`Condition`] of each backup.
//!
//! | Caller | Function |
//! |---|---|
//! | Restore and its preview | [`plan_requested_restore`], [`plan_restore`] |
//! | Stack restore | [`plan_stack_restore`] |
//! | Move, failover, impact of a lost node | [`plan_recovery`] |
//! | Status, lists, RPO, impact of a lost node | [`protection()`], [`volume_protection`] |
//! | Check, drill | [`backup_to_verify`], [`Backup::replay_until`] |
//! | Timeline of a database | [`plan_timeline_read`] |
//! | Retention | `backups_to_keep` |

mod backup;
mod preview;
mod protection;
mod recovery;
mod removals;
mod request;
mod restore;
mod stack;
mod timeline;

use std::sync::Arc;

pub use backup::{Backup, Condition};
use optimus_common::injected_bugs::is_injected;
use optimus_common::{Timestamp, WorkloadKey};
pub use preview::restore_losses;
pub use protection::{
    Assessment, host_path_protection, protection, survives_host, volume_protection,
};
pub use recovery::{Candidate, Outage, plan_recovery};
pub use removals::{AmbiguousRestore, Removals, describe_removal};
pub use request::plan_requested_restore;
pub use restore::{Refusal, RestorePlan, find_backup, plan_restore, replays_wal};
pub use stack::plan_stack_restore;
pub use timeline::{TimelineRead, plan_timeline_read};

use crate::state::{BackupRow, EpochCause, History, RecoveryPoint, State, VolumeKey};

/// A fact about a selected backup that the user must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// No backup is an ancestor, so an abandoned one was selected.
    Abandoned,
    /// A newer backup is not used. `is_inferred` is set if that rests on an incomplete record of a restore.
    Skipped {
        snapshot: String,
        at: Timestamp,
        is_inferred: bool,
    },
    Adopted(Timestamp),
    Suspect,
    Damaged,
}

impl Warning {
    pub fn describe(&self, point: &RecoveryPoint) -> String {
        let backup = format!("backup {:.8}", point.snapshot);
        match self {
            Warning::Abandoned => {
                format!("the current data does not descend from {backup}, or from any other backup")
            }
            Warning::Skipped {
                snapshot,
                at,
                is_inferred,
            } => {
                let doubt = match is_inferred {
                    true => {
                        "; the record of that restore is incomplete, so check which backup has your data"
                    }
                    false => "",
                };
                format!(
                    "the newer backup {snapshot:.8} of {at} is not used, because a restore has abandoned it{doubt}"
                )
            }
            Warning::Adopted(at) => format!(
                "the data may not descend from {backup}, because a move adopted other files at {at}"
            ),
            Warning::Suspect => {
                format!(
                    "{backup} was taken while a restore was incomplete, so it may have partial or mixed data"
                )
            }
            Warning::Damaged => format!(
                "{backup} may not restore, because an earlier read found its destination damaged"
            ),
        }
    }
}

/// Returns the doubts about `point` as the backup of the data at `at`. `newest` is the backup that a user would expect.
fn history_warnings(
    history: &History<'_>,
    point: &RecoveryPoint,
    newest: Option<&RecoveryPoint>,
    at: Timestamp,
) -> Vec<Warning> {
    if history.is_abandoned(point, at) {
        return vec![Warning::Abandoned];
    }
    let path = history.epochs_since(point, at);
    let adoption = path.iter().find(|epoch| epoch.cause == EpochCause::Adopted);
    let mut warnings = Vec::from_iter(adoption.map(|epoch| Warning::Adopted(epoch.began)));
    let skipped = newest.filter(|newest| newest.at > point.at && history.is_abandoned(newest, at));
    warnings.extend(skipped.map(|newest| Warning::Skipped {
        snapshot: newest.original().to_owned(),
        at: newest.at,
        is_inferred: path.iter().any(|epoch| epoch.is_inferred),
    }));
    warnings
}

/// Returns the backup that a check or a drill reads in the primary destination, or in the secondary one `copies_in`.
pub fn backup_to_verify<'a>(
    row: &'a BackupRow,
    copies_in: Option<&str>,
) -> Option<&'a Arc<RecoveryPoint>> {
    Some(row.current_in_repository(row.newest_in(copies_in)?))
}

/// Returns the snapshots that a restore or a move would select among the originals, or among the copies in `copies_in`.
pub(super) fn backups_to_keep<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    copies_in: Option<&str>,
) -> Vec<&'a str> {
    let is_there = |point: &&Arc<RecoveryPoint>| {
        point.copy_destination() == copies_in && !is_injected("retention-ignores-history")
    };
    let mut kept = Vec::from_iter(row.current_points().rfind(is_there));
    let newest = row.newest_in(copies_in).into_iter();
    for name in newest.flat_map(|point| &point.volumes) {
        let volume = VolumeKey::of(key, name);
        let history = History::of_volume(state, row, &volume);
        kept.extend(history.current_points().rfind(is_there));
    }
    kept.iter().map(|point| point.snapshot.as_str()).collect()
}
