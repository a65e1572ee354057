//! Backup verification: restore drills, incremental repository checks and recovery point objectives (RPO).

use std::sync::Arc;

use optimus_common::backup::UnarchivedChanges;
use optimus_common::reason::Reason;
use optimus_common::text::counted;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::{
    BackupDecision, BackupSchedule, corruption, destination_of, open_failure, planner, policy,
    zero_if_future,
};
use crate::state::{
    BackupRow, BackupStep, BackupTask, RecoveryPoint, State, Trigger, VerificationRecord,
};

/// A repository's data is checked in this many parts, one per day.
pub const CHECK_PARTS: u32 = 28;
const CHECK_INTERVAL: Span = Span::secs(24 * 3600);
/// A failed restore drill is repeated sooner than a successful one.
const DRILL_RETRY_DELAY: Span = Span::secs(6 * 3600);

/// Updates the RPO status and, if the workload has no active run, schedules a due drill or check. `is_first` returns
/// whether this workload is responsible for a point's repository.
pub(super) fn schedule_verification(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    schedule: &BackupSchedule<'_>,
    now: Timestamp,
    is_first: &mut dyn FnMut(&RecoveryPoint) -> bool,
    decision: &mut BackupDecision,
) {
    let policy = schedule.policy;
    // With WAL archiving, the WAL determines how much data would be lost.
    let has_wal = policy.continuous.is_some() && row.points.iter().any(|point| point.continuous);
    let overdue = policy.rpo.filter(|_| !has_wal).is_some_and(|max_age| {
        // A backup cannot be newer than the time it was reported, regardless of its node's clock.
        let point = planner::protection(state, key, now).point;
        let newest = point.map(|point| point.at.min(zero_if_future(point.reported_at, now)));
        // Before the first backup, use the age of the workload.
        let since = newest
            .or_else(|| state.workload(key).map(|workload| workload.created_at))
            .unwrap_or(now);
        if now <= since + max_age {
            decision.wake(since + max_age + Span(1));
        }
        now > since + max_age
    });
    if overdue != row.overdue {
        decision
            .steps
            .push((key.clone(), BackupStep::SetOverdue { overdue }));
    }
    // Destinations that have backups, each with its newest one. The primary destination comes first.
    let destinations = std::iter::once(None).chain(
        policy
            .secondary_destinations
            .iter()
            .map(|to| Some(to.as_str())),
    );
    let destinations: Vec<_> = destinations
        .filter_map(|destination| Some((destination, row.newest_in(destination)?)))
        .filter(|(_, newest)| !row.is_left_behind(newest))
        .collect();
    let checked: Vec<_> = destinations
        .iter()
        .filter(|(_, newest)| is_first(newest))
        .collect();
    if row.live().next().is_some() || destinations.is_empty() || schedule.window_opens_at.is_some()
    {
        return;
    }
    // The ID is deterministic, so a leader that has not seen this request makes an identical one.
    let id = row.next_id(key);
    let request_step = |task| {
        (
            key.clone(),
            BackupStep::Request {
                id,
                task,
                trigger: Trigger::Schedule,
            },
        )
    };
    if let Some(drill) = &policy.restore_test {
        let last = row
            .drilled
            .iter()
            .max_by_key(|record| zero_if_future(record.at, now));
        let is_drill = |task: &BackupTask| matches!(task, BackupTask::Drill { .. });
        let failed = open_failure(state, key, row, is_drill).map(|run| destination_of(row, run));
        let every = if failed.is_some() {
            drill.every.min(DRILL_RETRY_DELAY)
        } else {
            drill.every
        };
        let due = last.map_or(now, |last| zero_if_future(last.at, now) + every);
        if now >= due {
            // Rotate through the destinations, but repeat one whose drill failed.
            let last_drilled_at =
                |destination: Option<&str>| match last_verification(&row.drilled, destination) {
                    _ if failed == Some(destination) => None,
                    record => {
                        Some(record.map_or(Timestamp(0), |record| zero_if_future(record.at, now)))
                    }
                };
            let next = destinations
                .iter()
                .min_by_key(|(destination, _)| last_drilled_at(*destination));
            let chosen = next.map(|(destination, newest)| {
                sample_older_point(row, *destination, id.0.as_u128())
                    .filter(|point| !super::drift::has_drifted(state, key, point))
                    .unwrap_or(row.current_in_repository(newest))
            });
            decision.steps.extend(chosen.map(|point| {
                request_step(BackupTask::Drill {
                    snapshot: point.snapshot.clone(),
                })
            }));
            return;
        }
        decision.wake(due);
    }
    for (destination, _) in checked {
        // The first check runs a day after the first backup, because until then all data is freshly written.
        let first = || {
            row.points
                .iter()
                .find(|point| point.copy_destination() == *destination)
                .map_or(now, |point| zero_if_future(point.reported_at, now))
        };
        let (last, part) = last_verification(&row.checked, *destination).map_or_else(
            || (first(), 0),
            |record| {
                (
                    zero_if_future(record.at, now),
                    (record.part + 1) % CHECK_PARTS,
                )
            },
        );
        if now >= last + CHECK_INTERVAL {
            let secondary_destination = destination.map(str::to_owned);
            return decision.steps.push(request_step(BackupTask::Check {
                part: Some((part, CHECK_PARTS)),
                secondary_destination,
            }));
        }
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
    let failed = |what: &str, is_match: fn(&BackupTask) -> bool| {
        let run = open_failure(state, key, row, is_match)?;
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
        let drill = row.last_successful_drill.as_ref()?;
        let max_duration = policy.rto?;
        (drill.took > max_duration).then(|| {
            format!(
                "a restore takes {}, which exceeds the RTO of {max_duration}",
                drill.took.human()
            )
        })
    };
    let partial = || {
        let newest = row
            .newest_in(None)
            .filter(|point| point.skipped_files > 0)?;
        Some(format!(
            "the latest backup is partial: {} could not be read, which the backup policy allows",
            counted(newest.skipped_files, "file")
        ))
    };
    let what = failed("backup", |task| *task == BackupTask::Backup)
        .or_else(|| {
            failed("backup verification", |task| {
                matches!(task, BackupTask::Check { .. })
            })
        })
        .or_else(|| {
            failed("restore test", |task| {
                matches!(task, BackupTask::Drill { .. })
            })
        })
        .or_else(|| corruption::in_use(state, key, row).map(|_| corruption::SUMMARY.to_owned()))
        .or_else(unsaved)
        .or_else(late)
        .or_else(slow)
        .or_else(partial)?;
    Some(Reason::Backups { what })
}
