//! Evaluates a backup policy's schedule and backup window.

use std::borrow::Cow;

use optimus_common::spec::{BackupPolicy, CronSchedule, MissedRunPolicy, WorkloadSpec};
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::future_timestamps::{is_far_future, zero_if_future};
use crate::state::{BackupRow, Release, State, scheduled_run_id};

/// A backup that is later than this counts as missed. The limit is longer than a leader election.
const MAX_LATENESS: Span = Span::secs(60);

/// A policy's schedule and window, evaluated at the current time.
pub(super) struct BackupSchedule<'a> {
    pub policy: &'a BackupPolicy,
    cron: Option<CronSchedule>,
    /// Time at which the backup window opens; no scheduled task starts earlier. `None` if tasks may start now.
    pub window_opens_at: Option<Timestamp>,
}

impl<'a> BackupSchedule<'a> {
    pub fn new(policy: &'a BackupPolicy, now: Timestamp) -> Self {
        // The state holds only schedules that have already been validated.
        let cron =
            (policy.schedule.as_ref()).and_then(|schedule| CronSchedule::parse(schedule).ok());
        let window = cron.as_ref().zip(policy.window);
        let window_opens_at = window.and_then(|(cron, window)| cron.opens(window, now));
        BackupSchedule {
            policy,
            cron,
            window_opens_at,
        }
    }

    /// Returns the first due time after `after`. A time outside the backup window is deferred until the window opens.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let cron = self.cron.as_ref()?;
        let next = cron.after(after)?.at;
        let opens_at = (self.policy.window).and_then(|window| cron.opens(window, next));
        Some(opens_at.unwrap_or(next))
    }

    /// Returns the start time of the backup due at `next`. Jitter spreads the starts, but never past the end of the
    /// window.
    pub fn start_time(&self, key: &WorkloadKey, next: Timestamp) -> Timestamp {
        let schedule = self.policy.schedule.as_ref();
        let mut jitter = schedule.map_or(Span(0), |found| found.jitter.min(self.jitter_max(next)));
        if let Some((cron, window)) = self.cron.as_ref().zip(self.policy.window) {
            let remaining = cron.closes(window, next).since(next);
            jitter = jitter.min(Span(remaining.0.saturating_sub(1)));
        }
        next + Span((scheduled_run_id(key, next).0.as_u128() % (u128::from(jitter.0) + 1)) as u64)
    }

    /// Returns the longest delay of the backup due at `next` that neither skips the following one nor uses up the RPO.
    fn jitter_max(&self, next: Timestamp) -> Span {
        let Some(following) = self.cron.as_ref().and_then(|table| table.after(next)) else {
            return Span(0);
        };
        let interval = following.at.since(next).0;
        // The RPO of a continuous backup applies to its WAL.
        let rpo = self.policy.rpo.filter(|_| self.policy.continuous.is_none());
        let slack = rpo.map_or(interval, |rpo| rpo.0.saturating_sub(interval));
        Span(interval.min(slack) / 2)
    }

    /// Returns the newest scheduled time since `decided`, and whether it is skipped as missed. `next` is the first such
    /// time.
    pub fn due(
        &self,
        key: &WorkloadKey,
        decided: Timestamp,
        next: Timestamp,
        now: Timestamp,
    ) -> (Timestamp, bool) {
        let newest = (self.cron.as_ref()).and_then(|cron| cron.between(decided, now, 1).0.pop());
        let at = newest.map_or(next, |newest| newest.at);
        let missed = self.policy.schedule.as_ref().map(|found| found.missed);
        let is_late = now.since(self.start_time(key, at.max(next))) > MAX_LATENESS;
        (at, missed == Some(MissedRunPolicy::Skip) && is_late)
    }
}

/// Returns when the next scheduled backup starts, including its jitter.
pub fn next_start(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Timestamp> {
    let mut next = row.next?;
    let Some((_, policy)) = super::policy(state, key) else {
        return Some(next);
    };
    // The schedule does not wait for a time that a leader with a wrong clock has stored.
    if is_far_future(row.decided, now) {
        next = BackupSchedule::new(policy, now).next(now)?;
    }
    let start = BackupSchedule::new(policy, next).start_time(key, next);
    let first = super::defaults::first_daily_backup(state, key, now).filter(|at| *at > now);
    Some(first.map_or(start, |first| first.min(start)))
}

/// Returns since when a workload has had a schedule that backs up the data of `release` to its destination.
pub(super) fn scheduled_since(
    state: &State,
    release: &Release,
    now: Timestamp,
) -> Option<Timestamp> {
    let key = &release.key;
    let bucket = (state.bucket.as_ref()).filter(|_| state.is_covered_by_bucket(&release.spec));
    let covered_since = bucket.map_or(Timestamp(0), |bucket| zero_if_future(bucket.since, now));
    let first = (1..=release.number)
        .rev()
        .map_while(|number| state.release(key, number))
        .take_while(|older| is_scheduled_alike(state, key, &older.spec, &release.spec))
        .last()?;
    Some(zero_if_future(first.created_at, now).max(covered_since))
}

/// Returns the policy that a workload has while `spec` is its target.
pub(super) fn policy_of<'a>(
    state: &State,
    key: &WorkloadKey,
    spec: &'a WorkloadSpec,
) -> Option<Cow<'a, BackupPolicy>> {
    let own = spec.backup.as_deref().map(Cow::Borrowed);
    state
        .completed_policy_for(key, spec)
        .map(Cow::Owned)
        .or(own)
}

/// Returns whether `older` has a schedule whose backups also protect the data of `current`, at the same destination.
fn is_scheduled_alike(
    state: &State,
    key: &WorkloadKey,
    older: &WorkloadSpec,
    current: &WorkloadSpec,
) -> bool {
    let Some((before, now)) = policy_of(state, key, older).zip(policy_of(state, key, current))
    else {
        return false;
    };
    let volumes = |spec: &WorkloadSpec, policy: &BackupPolicy| match policy.volumes.is_empty() {
        true => spec.placement.volumes.clone(),
        false => policy.volumes.clone(),
    };
    let (covered, needed) = (volumes(older, &before), volumes(current, &now));
    before.schedule.is_some()
        && before.to == now.to
        && before.dump.is_some() == now.dump.is_some()
        && (now.directories.iter()).all(|path| before.directories.contains(path))
        && needed.iter().all(|name| covered.contains(name))
}
