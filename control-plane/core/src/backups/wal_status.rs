//! Tracks the recovery point of each destination of a continuous backup.

use optimus_common::backup::{
    ArchivedWal, BackupOperation, Finding, Findings, UnarchivedChanges, WalBacklog,
};
use optimus_common::injected_bugs::is_injected;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::planner::Backup;
use super::wal::{base_backup, unbroken_since};
use super::{point_of, policy};
use crate::state::{
    BACKUP_MESSAGE_MAX, BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, RecoveryPoint,
    State, WalLag, WalStatus,
};

/// A change reaches a healthy destination within this time.
const SHIPPING_DELAY: Span = Span::secs(10);

/// The changes that a destination may lack when it is recorded as up to date and the node is marked down. They are those
/// of the 30 seconds between checks, the shipping delay, and the 5 seconds until a silent node is down.
const UNCONFIRMED_MAX: Span = Span::secs(45);
const NODE_SILENT: &str = "the database's node is not responding";
const NEW_PRIMARY: &str =
    "the destination has no backup of the new primary yet, and not all of its WAL";
const BROKEN: &str = "the WAL after the newest backup cannot be restored; take a new backup";

/// A destination of a continuous backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalTarget {
    /// The destination, as written in the policy. `None` is the agent's default directory.
    pub to: Option<String>,
    /// The time of the newest base backup there that leads to the present.
    pub base_backup: Option<Timestamp>,
}

/// Returns the primary and secondary destinations of a workload's WAL. Empty if its backups are not continuous.
pub fn wal_targets(state: &State, key: &WorkloadKey, row: &BackupRow) -> Vec<WalTarget> {
    let Some((_, policy)) = policy(state, key).filter(|(_, policy)| policy.continuous.is_some())
    else {
        return vec![];
    };
    let target = |to: Option<String>| {
        let since = match to == policy.to {
            true => unbroken_since(row, policy),
            false => Timestamp(0),
        };
        let base_backup = base_backup(row, policy, &to, since);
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
    let statuses = wal_statuses(row, targets, backlog, previous_report);
    (statuses != row.wal).then_some(BackupStep::WalStatus { statuses })
}

fn wal_statuses(
    row: &BackupRow,
    targets: &[WalTarget],
    backlog: &WalBacklog,
    previous_report: Option<Timestamp>,
) -> Vec<WalStatus> {
    let status = |target: &WalTarget| {
        let to = target.to.as_deref();
        if let Some(status) = status_if_broken(row, to) {
            return status;
        }
        if let Some(change) = row.change_without_backup(to)
            && !to.is_some_and(|to| backlog.handed_over.contains(to))
            && !has_wal_after(row, to, change.at)
        {
            return wal_status_of_new_primary(row, target.to.clone(), change.at);
        }
        let unshipped = target.to.as_ref().and_then(|to| backlog.unshipped.get(to));
        let oldest =
            (backlog.unarchived.iter().chain(unshipped)).min_by_key(|changes| changes.since);
        let lag = oldest.map(|changes| {
            let complete_until = match row.wal_status(to) {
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
                silent_since: None,
            }
        });
        let has_arrived = unshipped.is_none() && !BackupDestination::is_local(to);
        let arrived = backlog.shipped_file.as_ref().filter(|_| has_arrived);
        WalStatus {
            to: target.to.clone(),
            lag,
            shipped: arrived.or(last_shipped_file(row, to)).cloned(),
        }
    };
    let with_backups = targets.iter().filter(|target| target.base_backup.is_some());
    with_backups.map(status).collect()
}

/// Records whether a task could read the WAL after its backup. Shipping more WAL does not close a gap.
pub fn record_wal_verification(
    state: &State,
    key: &WorkloadKey,
    row: &mut BackupRow,
    run: &BackupRun,
    phase: BackupPhase,
    findings: &Findings,
) {
    let task = &run.task;
    let points = &row.points;
    row.broken_wal
        .retain(|id| points.iter().any(|point| point.snapshot == *id));
    let is_verification = matches!(task, BackupTask::Check { .. } | BackupTask::Drill { .. });
    let Some(point) = point_of(row, task).cloned() else {
        return;
    };
    // A user's restore may end before the newest WAL, and names its gaps differently.
    let causes = match is_verification || task.is_restore_for_move() {
        true => &[Finding::WalGap, Finding::NoWalKey, Finding::CorruptWal][..],
        false => &[Finding::CorruptWal],
    };
    if is_verification && (phase == BackupPhase::Succeeded || is_injected("failed-check-passes")) {
        let has_skipped_wal = row.epochs.is_some()
            && matches!(task, BackupTask::Check { .. })
            && Backup::new(state, key, row, &point).replay_until(run.created_at) != run.created_at;
        if !has_skipped_wal {
            row.broken_wal.remove(&point.snapshot);
        }
    } else if phase != BackupPhase::Succeeded && causes.iter().any(|cause| findings.contains(cause))
    {
        record_broken_wal(row, &point);
    }
}

/// Returns the time from which a check of `point` and of the `part` of its repository reads the content of the WAL.
pub fn wal_to_read_since(
    row: &BackupRow,
    point: &RecoveryPoint,
    part: Option<(u32, u32)>,
) -> Option<Timestamp> {
    if part == super::corruption::ALL_DATA {
        let points = row.points.iter();
        let bases = points.filter(|other| other.continuous && other.same_repository(point));
        return bases.map(|base| base.at).min();
    }
    // Every check that passes declares the WAL usable.
    (part.is_some() || row.broken_wal.contains(&point.snapshot)).then_some(point.at)
}

/// Records that the WAL after `point` cannot be replayed.
pub fn record_broken_wal(row: &mut BackupRow, point: &RecoveryPoint) {
    row.broken_wal.insert(point.snapshot.clone());
    if let Some(broken) = status_if_broken(row, point.to.as_deref())
        && let Some(status) = row.wal.iter_mut().find(|status| status.to == point.to)
    {
        *status = broken;
    }
}

fn status_if_broken(row: &BackupRow, to: Option<&str>) -> Option<WalStatus> {
    let newest =
        (row.points.iter()).rfind(|point| point.continuous && point.to.as_deref() == to)?;
    let base = row.current_in_repository(newest);
    (row.broken_wal.contains(&base.snapshot))
        .then(|| lagging(row, base.to.clone(), base.at, BROKEN))
}

fn lagging(row: &BackupRow, to: Option<String>, complete_until: Timestamp, why: &str) -> WalStatus {
    let lag = WalLag {
        complete_until,
        why: why.to_owned(),
        silent_since: None,
    };
    WalStatus {
        shipped: last_shipped_file(row, to.as_deref()).cloned(),
        to,
        lag: Some(lag),
    }
}

/// Returns whether the destination `to` is recorded as having all WAL until after `time`.
pub(super) fn has_wal_after(row: &BackupRow, to: Option<&str>, time: Timestamp) -> bool {
    (row.wal_status(to))
        .is_some_and(|status| status.lag.iter().all(|lag| lag.complete_until > time))
}

/// Returns the status of a destination from a change of the primary until it has that primary's WAL or backup.
pub fn wal_status_of_new_primary(
    row: &BackupRow,
    to: Option<String>,
    changed_at: Timestamp,
) -> WalStatus {
    let complete_until = wal_complete_until(row, to.as_deref(), changed_at);
    lagging(row, to, complete_until, NEW_PRIMARY)
}

/// Returns the backlog to assume without a report: no change since the previous report has arrived anywhere.
pub fn unknown_backlog(previous_report: Option<Timestamp>, why: &str) -> WalBacklog {
    let unarchived = UnarchivedChanges {
        since: previous_report.unwrap_or_default(),
        why: why.to_owned(),
    };
    WalBacklog {
        unarchived: Some(unarchived),
        ..WalBacklog::default()
    }
}

/// Like [`update_wal_status`], for an agent that did not respond.
///
/// A leader that was elected because it shared the lost node has no previous report, and so knows only the last
/// shipped file. A failover can also rely on the recorded status: an exclusive replica runs only while some leader checks its WAL.
pub fn wal_status_of_silent_node(
    state: &State,
    key: &WorkloadKey,
    targets: &[WalTarget],
    previous_report: Option<Timestamp>,
    now: Timestamp,
) -> Option<BackupStep> {
    let row = state.backups.get(key)?;
    let backlog = unknown_backlog(previous_report, NODE_SILENT);
    let mut statuses = wal_statuses(row, targets, &backlog, previous_report);
    let has_failover =
        policy(state, key).is_some_and(|(_, policy)| policy.failover_after.is_some());
    for status in &mut statuses {
        let (Some(lag), Some(old)) = (&mut status.lag, row.wal_status(status.to.as_deref())) else {
            continue;
        };
        match &old.lag {
            // A gap or a new primary has its own `complete_until`, and ends the silence.
            Some(old) if old.complete_until == lag.complete_until => {
                lag.silent_since = old.silent_since
            }
            None if previous_report.is_none() => {
                lag.silent_since = has_failover.then_some(now);
                lag.complete_until =
                    (status.shipped.as_ref()).map_or(Timestamp(0), |file| file.at.min(now));
            }
            _ => {}
        }
    }
    (statuses != row.wal).then_some(BackupStep::WalStatus { statuses })
}

/// Returns the newest WAL file that is recorded as shipped to `to`.
fn last_shipped_file<'a>(row: &'a BackupRow, to: Option<&str>) -> Option<&'a ArchivedWal> {
    row.wal_status(to)?.shipped.as_ref()
}

/// Returns the WAL file that an operation's replay must find in the destination `to`.
pub fn expected_wal(
    state: &State,
    key: &WorkloadKey,
    to: Option<&String>,
    operation: &BackupOperation,
) -> Option<ArchivedWal> {
    let until = match operation {
        BackupOperation::Restore { until, .. } => (*until)?,
        BackupOperation::Drill(drill) => drill.until?,
        BackupOperation::Rehearse(rehearsal) => rehearsal.until?,
        BackupOperation::Check { wal, .. } => wal.as_ref()?.1,
        _ => return None,
    };
    let file = last_shipped_file(state.backups.get(key)?, to.map(String::as_str))?;
    (file.at <= until).then(|| file.clone())
}

/// Returns the time up to which the destination `to` has the WAL of a database whose node was lost at `lost_at`. Zero if
/// nothing is known.
pub fn wal_complete_until(row: &BackupRow, to: Option<&str>, lost_at: Timestamp) -> Timestamp {
    match row.wal_status(to).map(|status| &status.lag) {
        None => Timestamp(0),
        Some(None) => lost_at - UNCONFIRMED_MAX,
        Some(Some(lag)) => (lag.silent_since).map_or(lag.complete_until, |since| {
            lost_at.min(since) - UNCONFIRMED_MAX
        }),
    }
}
