//! Backup verification: restore drills, incremental repository checks and recovery point objectives (RPO).

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::backup::UnarchivedChanges;
use optimus_common::model::backups::BackupTask as TaskKind;
use optimus_common::reason::Reason;
use optimus_common::spec::BackupPolicy;
use optimus_common::text::counted;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::pass::Pass;
use super::{corruption, destination_of, drift, open_failure, planner, policy};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupRow, BackupStep, BackupTask, RecoveryPoint, SecretScope, State, VerificationRecord,
};

/// A repository's data is checked in this many parts, one per day.
pub const CHECK_PARTS: u32 = 28;
const CHECK_INTERVAL: Span = Span::secs(24 * 3600);
/// A failed restore drill is repeated sooner than a successful one.
const DRILL_RETRY_DELAY: Span = Span::secs(6 * 3600);

/// The repositories that a workload has claimed in this pass. The first workload of each is responsible for its checks.
pub(super) type CheckedRepositories = BTreeSet<(SecretScope, (Option<NodeId>, Option<String>))>;

impl Pass<'_> {
    /// Records whether the newest backup is older than the RPO, if that has changed.
    pub(super) fn update_overdue(self, policy: &BackupPolicy) -> Option<BackupStep> {
        let (state, key, row, now) = (self.state, self.key, self.row, self.now);
        // With WAL archiving, the WAL determines how much data would be lost.
        let has_wal =
            policy.continuous.is_some() && row.points.iter().any(|point| point.continuous);
        let overdue = policy.rpo.filter(|_| !has_wal).is_some_and(|rpo| {
            // A backup cannot be newer than the time it was reported, regardless of its node's clock.
            let point = planner::protection(state, key, now).point;
            let newest = point.map(|point| point.at.min(zero_if_future(point.reported_at, now)));
            let since = newest.or(state.workload(key).map(|workload| workload.created_at));
            self.has_come(since.unwrap_or(now) + rpo + Span(1))
        });
        (overdue != row.overdue).then_some(BackupStep::SetOverdue { overdue })
    }

    /// Claims the workload's repositories, and returns the drill or the check that is due, if one `may_start`.
    pub(super) fn due_verification(
        self,
        policy: &BackupPolicy,
        may_start: bool,
        claimed: &mut CheckedRepositories,
    ) -> Option<BackupTask> {
        let secondary = (policy.secondary_destinations.iter()).map(|to| Some(to.as_str()));
        let mut newest: Vec<_> = (std::iter::once(None).chain(secondary))
            .filter_map(|copies_in| self.row.newest_in(copies_in))
            .collect();
        newest.retain(|point| !self.row.is_left_behind(point));
        let mut own = newest.clone();
        own.retain(|point| {
            claimed.insert((SecretScope::for_workload(self.key), point.repository()))
        });
        let drill = || self.due_drill(policy.restore_test.as_ref()?.every, &newest);
        let check = || {
            own.iter()
                .find_map(|point| self.due_check(point.copy_destination()))
        };
        may_start.then(|| drill().or_else(check)).flatten()
    }

    /// Rotates through the destinations of the `newest` backups, but repeats one whose drill has failed.
    fn due_drill(self, every: Span, newest: &[&Arc<RecoveryPoint>]) -> Option<BackupTask> {
        let (state, key, row) = (self.state, self.key, self.row);
        let time_of = |record: &VerificationRecord| zero_if_future(record.at, self.now);
        let failed =
            open_failure(state, key, row, TaskKind::Drill).map(|run| destination_of(row, run));
        let every = failed.map_or(every, |_| every.min(DRILL_RETRY_DELAY));
        let last = row.drilled.iter().map(time_of).max();
        if last.is_some_and(|at| !self.has_come(at + every)) {
            return None;
        }
        let next = newest.iter().min_by_key(|point| {
            let copies_in = point.copy_destination();
            let drilled_at = last_verification(&row.drilled, copies_in).map(time_of);
            (failed != Some(copies_in), drilled_at.unwrap_or_default())
        })?;
        let older = sample_older_point(row, next.copy_destination(), row.next_id(key).0.as_u128())
            .filter(|point| !drift::has_drifted(state, key, point));
        let snapshot = older
            .unwrap_or(row.current_in_repository(next))
            .snapshot
            .clone();
        Some(BackupTask::Drill { snapshot })
    }

    /// The first check runs a day after the first backup, because until then all data is freshly written.
    fn due_check(self, copies_in: Option<&str>) -> Option<BackupTask> {
        let first = (self.row.points.iter()).find(|point| point.copy_destination() == copies_in)?;
        let (last, part) = last_verification(&self.row.checked, copies_in)
            .map_or((first.reported_at, 0), |last| (last.at, last.part + 1));
        (self.now >= zero_if_future(last, self.now) + CHECK_INTERVAL).then(|| BackupTask::Check {
            part: Some((part % CHECK_PARTS, CHECK_PARTS)),
            secondary_destination: copies_in.map(str::to_owned),
        })
    }
}

/// Occasionally picks a random backup in the destination to drill instead of the newest, because any of them may be
/// needed one day. Base backups of a WAL are excluded, since the newest is always the shortest path to the present.
fn sample_older_point<'a>(
    row: &'a BackupRow,
    destination: Option<&str>,
    seed: u128,
) -> Option<&'a Arc<RecoveryPoint>> {
    let candidates: Vec<_> = row
        .points
        .iter()
        .filter(|point| point.copy_destination() == destination && !point.continuous)
        .filter(|point| !row.is_left_behind(point) && !row.unusable.contains(point.original()))
        .collect();
    let index = (seed / 4).checked_rem(candidates.len() as u128)?;
    seed.is_multiple_of(4).then(|| candidates[index as usize])
}

fn last_verification<'a>(
    all: &'a [VerificationRecord],
    destination: Option<&str>,
) -> Option<&'a VerificationRecord> {
    all.iter()
        .find(|record| record.secondary_destination.as_deref() == destination)
}

pub fn describe_missed_rpo(state: &State, key: &WorkloadKey, rpo: Span) -> String {
    // Only the WAL makes the selection depend on the time, and its RPO is reported separately.
    match planner::protection(state, key, Timestamp(0)).point {
        Some(point) => format!("the latest backup is from {}; the RPO is {rpo}", point.at),
        None => format!("there is no backup; the RPO is {rpo}"),
    }
}

/// Returns the most serious problem with a workload's backups, if any.
pub fn backup_problem(state: &State, key: &WorkloadKey) -> Option<Reason> {
    let row = state.backups.get(key)?;
    let (_, policy) = policy(state, key)?;
    if let Some(pause) = super::pause(state, key) {
        let what = pause.to_string();
        return Some(Reason::Backups { what });
    }
    let failed = |what: &str, kind| {
        let run = open_failure(state, key, row, kind)?;
        Some(format!("the last {what} failed: {}", run.message))
    };
    let late = || {
        let rpo = policy.rpo.filter(|_| row.overdue)?;
        Some(describe_missed_rpo(state, key, rpo))
    };
    let unsaved = || {
        let UnarchivedChanges { since, why } = row.unarchived.as_ref()?;
        Some(format!("changes since {since} may be lost: {why}"))
    };
    let slow = || {
        let (took, rto) = (row.last_successful_drill.as_ref()?.took, policy.rto?);
        (took > rto).then(|| {
            format!(
                "a restore takes {}, which exceeds the RTO of {rto}",
                took.human()
            )
        })
    };
    let partial = || {
        let skipped = row.newest_in(None)?.skipped_files;
        let files = counted(skipped, "file");
        (skipped > 0).then(|| format!("the latest backup is partial: {files} could not be read, which the backup policy allows"))
    };
    let what = failed("backup", TaskKind::Backup)
        .or_else(|| failed("backup verification", TaskKind::Check))
        .or_else(|| failed("restore test", TaskKind::Drill))
        .or_else(|| corruption::in_use(state, key, row).map(|_| corruption::SUMMARY.to_owned()))
        .or_else(unsaved)
        .or_else(late)
        .or_else(slow)
        .or_else(partial)?;
    Some(Reason::Backups { what })
}
