//! Decides which scheduled times of a cron job get a run.

use optimus_common::spec::job::MISSED_MAX;
use optimus_common::spec::{
    CronOccurrence, CronSchedule, MissedRunPolicy, OverlapPolicy, Schedule,
};
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};

use super::JobDecision;
use crate::future_timestamps::is_far_future;
use crate::state::{
    JobRow, Release, RunPhase, RunStep, ScheduledTime, SkipReason, State, Workload,
    scheduled_run_id,
};

/// A run that is later than this counts as missed. The limit is longer than a leader election.
const MAX_LATENESS: Span = Span::secs(60);

/// Returns the first scheduled time after `after`.
pub fn next_due(key: &WorkloadKey, schedule: &Schedule, after: Timestamp) -> Option<ScheduledTime> {
    let cron = CronSchedule::parse(schedule).ok()?;
    cron.after(after).map(|next| due(key, schedule, next))
}

fn due(key: &WorkloadKey, schedule: &Schedule, occurrence: CronOccurrence) -> ScheduledTime {
    let CronOccurrence { at, local } = occurrence;
    // The jitter is derived from the run's ID, so it is the same on every server and differs between runs.
    let id = scheduled_run_id(key, at).0.as_u128();
    let jitter = if schedule.jitter.0 == 0 {
        0
    } else {
        (id % u128::from(schedule.jitter.0 + 1)) as u64
    };
    ScheduledTime {
        at,
        local,
        start_at: at + Span(jitter),
    }
}

/// Returns the time up to which all scheduled times have been decided.
///
/// A leader whose clock was far ahead may have decided future times. In that case [`JobRow::next`] is used instead.
/// [`JobRow::decided`] is not reset, because the current clock may be the wrong one.
pub(crate) fn decided_until(row: &JobRow, now: Timestamp) -> Timestamp {
    match &row.next {
        _ if !is_far_future(row.decided, now) => row.decided,
        Some(next) => now.min(next.at - Span(1)),
        None => now,
    }
}

pub(super) fn decide(
    state: &State,
    workload: &Workload,
    release: &Release,
    row: &JobRow,
    now: Timestamp,
    decision: &mut JobDecision,
) {
    let key = &workload.key;
    let schedule = release.spec.schedule.as_ref();
    let decided = decided_until(row, now);
    // After a clock error, the stored `next` may not be the next scheduled time.
    let in_doubt =
        decided != row.decided || row.next.as_ref().is_some_and(|next| next.at <= decided);
    let next_is_stale = || {
        in_doubt && schedule.is_some_and(|schedule| next_due(key, schedule, decided) != row.next)
    };
    if row.armed_release != release.number || next_is_stale() {
        decision.steps.push(arm(state, key, release, row, now));
        return;
    }
    let (Some(schedule), Some(next)) = (schedule, &row.next) else {
        return;
    };
    if now < next.start_at {
        return decision.wake(next.start_at);
    }
    // The state holds only schedules that have already been validated.
    let Ok(cron_schedule) = CronSchedule::parse(schedule) else {
        return;
    };
    let (instants, _) = cron_schedule.between(decided, now, MISSED_MAX);
    let dues: Vec<ScheduledTime> = instants
        .into_iter()
        .map(|i| due(key, schedule, i))
        .take_while(|d| d.start_at <= now)
        .collect();
    let starts = apply_missed_policy(schedule.missed, &dues, now);
    let mut live = state.live_runs(key).next_back().map(|run| run.number);
    let mut newest = row.newest;
    let mut steps = Vec::new();
    for (due, start) in dues.iter().zip(starts) {
        let late = is_late(due, now);
        let start = match (start, schedule.overlap, live) {
            (Err(why), ..) => Err(why),
            // Catch-up runs queue behind each other, so they do not overlap when only one may be active.
            (Ok(()), OverlapPolicy::Forbid, Some(run))
                if !(late && schedule.missed == MissedRunPolicy::RunAll) =>
            {
                Err(SkipReason::Overlap { run })
            }
            (Ok(()), OverlapPolicy::Replace, Some(_)) => {
                for run in state.live_runs(key) {
                    let number = run.number;
                    let reason = Some(Reason::Superseded { by: release.number });
                    steps.push(RunStep::End {
                        key: key.clone(),
                        number,
                        phase: RunPhase::Cancelled,
                        reason,
                    });
                }
                Ok(())
            }
            (Ok(()), ..) => Ok(()),
        };
        if start.is_ok() {
            newest += 1;
            live = Some(newest);
        }
        let start = start.map(|()| scheduled_run_id(key, due.at));
        let next = cron_schedule
            .after(due.at)
            .map(|next| self::due(key, schedule, next));
        // Of consecutive skipped times, only the last is recorded.
        if let (Err(_), Some(RunStep::Due { start: Err(_), .. })) = (&start, steps.last()) {
            steps.pop();
        }
        steps.push(RunStep::Due {
            key: key.clone(),
            due: due.clone(),
            start,
            next,
        });
    }
    decision.steps.extend(steps);
}

/// Activates a new release's schedule from now on. An unchanged schedule continues where it left off.
fn arm(
    state: &State,
    key: &WorkloadKey,
    release: &Release,
    row: &JobRow,
    now: Timestamp,
) -> RunStep {
    let schedule = release.spec.schedule.as_ref();
    let previous = state
        .release(key, row.armed_release)
        .and_then(|r| r.spec.schedule.as_ref());
    let decided = decided_until(row, now);
    let (decided, next) = match schedule {
        Some(schedule)
            if previous
                .is_some_and(|b| b.cron == schedule.cron && b.timezone == schedule.timezone) =>
        {
            (decided, next_due(key, schedule, decided))
        }
        Some(schedule) => (now.max(decided), next_due(key, schedule, now.max(decided))),
        None => (decided, None),
    };
    RunStep::Arm {
        key: key.clone(),
        release: release.number,
        decided,
        next,
    }
}

fn is_late(due: &ScheduledTime, now: Timestamp) -> bool {
    now.since(due.start_at) > MAX_LATENESS
}

/// Applies the missed-run policy to the due times, ignoring overlap with other runs.
fn apply_missed_policy(
    missed: MissedRunPolicy,
    dues: &[ScheduledTime],
    now: Timestamp,
) -> Vec<Result<(), SkipReason>> {
    let last = dues.len().saturating_sub(1);
    let choice = |(n, due): (usize, &ScheduledTime)| match missed {
        _ if !is_late(due, now) => Ok(()),
        MissedRunPolicy::Skip => Err(SkipReason::Missed),
        MissedRunPolicy::RunAll => Ok(()),
        MissedRunPolicy::RunOnce if n == last => Ok(()),
        MissedRunPolicy::RunOnce => Err(SkipReason::CaughtUp),
    };
    dues.iter().enumerate().map(choice).collect()
}
