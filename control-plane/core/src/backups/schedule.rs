//! Evaluates a backup policy's schedule and backup window.

use std::borrow::Cow;

use optimus_common::spec::{
    BackupPolicy, Consistency, CronSchedule, DailyWindow, MissedRunPolicy, WorkloadSpec,
};
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::future_timestamps::{is_far_future, zero_if_future};
use crate::state::{BackupRow, BackupTask, Feature, State, scheduled_run_id};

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
        let table = policy
            .schedule
            .as_ref()
            .and_then(|schedule| CronSchedule::parse(schedule).ok());
        let opens_at = table
            .as_ref()
            .zip(policy.window)
            .and_then(|(table, window)| table.opens(window, now));
        BackupSchedule {
            policy,
            cron: table,
            window_opens_at: opens_at,
        }
    }

    /// Returns the first due time after `after`. A time outside the backup window is deferred until the window opens.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let table = self.cron.as_ref()?;
        let next = table.after(after)?.at;
        Some(
            self.policy
                .window
                .and_then(|window| table.opens(window, next))
                .unwrap_or(next),
        )
    }

    /// Returns the start time of the backup due at `next`. Jitter spreads the starts, but never past the end of the
    /// window.
    pub fn start_time(&self, key: &WorkloadKey, next: Timestamp) -> Timestamp {
        let jitter = self.policy.schedule.as_ref().map_or(Span(0), |schedule| {
            schedule.jitter.min(self.jitter_max(next))
        });
        let window_remaining = |(table, window): (&CronSchedule, DailyWindow)| {
            Span(table.closes(window, next).since(next).0.saturating_sub(1))
        };
        let jitter = self
            .cron
            .as_ref()
            .zip(self.policy.window)
            .map_or(jitter, |within| jitter.min(window_remaining(within)));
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
        let newest = self
            .cron
            .as_ref()
            .and_then(|table| table.between(decided, now, 1).0.pop());
        let at = newest.map_or(next, |newest| newest.at);
        let skips = self
            .policy
            .schedule
            .as_ref()
            .is_some_and(|schedule| schedule.missed == MissedRunPolicy::Skip);
        (
            at,
            skips && now.since(self.start_time(key, at.max(next))) > MAX_LATENESS,
        )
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
    Some(BackupSchedule::new(policy, next).start_time(key, next))
}

/// Returns whether a new schedule, destination or volume needs its first backup, which does not wait for the scheduled
/// time. A backup that would stop the workload does wait.
pub(super) fn awaits_first_backup(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> bool {
    let Some((release, policy)) = super::policy(state, key) else {
        return false;
    };
    let is_deployed = state
        .workload(key)
        .is_some_and(|workload| !workload.stopped && workload.stable == Some(release.number));
    let is_running = state
        .allocs_of(key)
        .any(|alloc| alloc.run && alloc.is_ready());
    // A job between runs, or a service at zero replicas, can be backed up unless the policy runs commands in it.
    let is_at_rest = || {
        state.allocs_of(key).all(|alloc| alloc.has_ended())
            && policy.pre.is_none()
            && policy.post.is_none()
            && super::destinations::volume_node(state, key).is_some()
    };
    if !state.supports(Feature::StackBackups)
        || policy.consistency == Consistency::Stopped
        || !is_deployed
        || !(is_running || is_at_rest())
    {
        return false;
    }
    let covered_since = (state.bucket.as_ref())
        .filter(|_| state.bucket_policy(key).is_some())
        .map_or(Timestamp(0), |bucket| zero_if_future(bucket.since, now));
    let scheduled = (1..=release.number)
        .rev()
        .map_while(|number| state.release(key, number))
        .take_while(|older| is_scheduled_alike(state, &older.spec, &release.spec));
    let Some(first) = scheduled.last() else {
        return false;
    };
    let since = zero_if_future(first.created_at, now).max(covered_since);
    row.points.iter().all(|point| point.reported_at < since)
        && row
            .runs
            .iter()
            .all(|run| run.task != BackupTask::Backup || run.created_at < since)
}

/// Returns the policy that a workload has while `spec` is its target.
pub(super) fn policy_of<'a>(
    state: &State,
    spec: &'a WorkloadSpec,
) -> Option<Cow<'a, BackupPolicy>> {
    let own = spec.backup.as_deref().map(Cow::Borrowed);
    state.bucket_policy_for(spec).map(Cow::Owned).or(own)
}

/// Returns whether `older` has a schedule whose backups also protect the data of `current`, at the same destination.
fn is_scheduled_alike(state: &State, older: &WorkloadSpec, current: &WorkloadSpec) -> bool {
    let Some((before, now)) = policy_of(state, older).zip(policy_of(state, current)) else {
        return false;
    };
    let volumes = |spec: &WorkloadSpec, policy: &BackupPolicy| match policy.volumes.is_empty() {
        true => spec.placement.volumes.clone(),
        false => policy.volumes.clone(),
    };
    let covered = volumes(older, &before);
    before.schedule.is_some()
        && before.to == now.to
        && before.dump.is_some() == now.dump.is_some()
        && now
            .directories
            .iter()
            .all(|path| before.directories.contains(path))
        && volumes(current, &now)
            .iter()
            .all(|name| covered.contains(name))
}
