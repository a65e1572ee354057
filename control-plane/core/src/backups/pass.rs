//! One pass of the backup scheduler over all workloads.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::{DeploymentId, Span, Timestamp, WorkloadKey};

use super::runs::Queue;
use super::schedule::{BackupSchedule, policy_of};
use super::verification::CheckedRepositories;
use super::{awaits_volumes, deletion, pause, policy};
use crate::future_timestamps::is_far_future;
use crate::state::{
    BackupRow, BackupRun, BackupStep, BackupTask, State, Trigger, scheduled_run_id,
};

const DAY: Span = Span::secs(24 * 3600);

/// Result of one backup scheduling pass.
#[derive(Debug, Default, PartialEq)]
pub struct BackupDecision {
    pub steps: Vec<(WorkloadKey, BackupStep)>,
    /// Runs that an agent should be working on.
    pub work: Vec<(WorkloadKey, Arc<BackupRun>)>,
    pub wake_at: Option<Timestamp>,
}

/// The part of a pass that concerns one workload.
#[derive(Clone, Copy)]
pub(super) struct Pass<'a> {
    pub state: &'a State,
    pub key: &'a WorkloadKey,
    pub row: &'a BackupRow,
    pub now: Timestamp,
    wake_at: &'a Cell<Option<Timestamp>>,
}

/// Computes the next steps for all backups. `new_id` must return deployment IDs that sort by creation time.
pub fn decide(
    state: &State,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> DeploymentId,
) -> BackupDecision {
    let mut decision = BackupDecision::default();
    let wake_at = Cell::new(None);
    let mut queue = Queue::new(state, new_id);
    let mut checked = BTreeSet::new();
    for (key, row) in &state.backups {
        let pass = Pass {
            state,
            key,
            row,
            now,
            wake_at: &wake_at,
        };
        let schedule = policy(state, key).map(|(_, policy)| BackupSchedule::new(policy, now));
        let outside_window = schedule.iter().any(|own| own.window_opens_at.is_some());
        let mut steps = pass.policy_steps(schedule.as_ref(), &mut checked);
        if steps.is_empty() {
            let removal = deletion::due(state, row, now, outside_window);
            steps.extend(removal.map(|task| row.request(key, task, Trigger::Request)));
        }
        steps.extend(pass.end_started_databases());
        if let Some(run) = pass.next_run(outside_window) {
            match pass.advance(run, &mut queue) {
                Some(step) => steps.push(step),
                None if run.phase.is_on_agent() => decision.work.push((key.clone(), run.clone())),
                None => {}
            }
        }
        (decision.steps).extend(steps.into_iter().map(|step| (key.clone(), step)));
    }
    decision.wake_at = wake_at.get();
    decision
}

impl Pass<'_> {
    /// Returns whether the time `at` has come. If not, the leader makes another pass then.
    pub fn has_come(self, at: Timestamp) -> bool {
        if self.now < at {
            (self.wake_at).set(Some(self.wake_at.get().map_or(at, |other| other.min(at))));
        }
        self.now >= at
    }

    /// Returns the steps that the policy makes due: backups, replication, retention and verification.
    fn policy_steps(
        self,
        schedule: Option<&BackupSchedule<'_>>,
        checked: &mut CheckedRepositories,
    ) -> Vec<BackupStep> {
        if let Some(step) = self.arm(schedule).or_else(|| self.update_default_copy()) {
            return vec![step];
        }
        let is_paused = pause(self.state, self.key).is_some()
            || crate::databases::upgrade::in_progress(self.state, self.key).is_some();
        let Some(schedule) = schedule.filter(|_| !is_paused) else {
            return vec![];
        };
        let is_open = schedule.window_opens_at.is_none_or(|at| self.has_come(at));
        let may_start = is_open && self.row.is_idle();
        let is_due = |due: Option<Timestamp>| due.is_some_and(|at| self.has_come(at));
        let request = |task, trigger| self.row.request(self.key, task, trigger);
        if let Some(step) = self.scheduled_backup(schedule) {
            return vec![step];
        }
        // Earlier backups may not lead to the WAL of a new primary, so its first one does not wait for the backup window.
        if is_due(self.new_primary_backup_due(schedule.policy)) {
            return vec![request(BackupTask::Backup, Trigger::Request)];
        }
        if may_start && let Some(step) = self.due_wal_expiry(schedule.policy) {
            return vec![step];
        }
        let upkeep = || {
            (is_due(self.extra_backup_due()).then_some(BackupTask::Backup))
                .or_else(|| self.due_replication(schedule.policy))
                .or_else(|| self.due_retention(schedule.policy))
        };
        if let Some(task) = may_start.then(upkeep).flatten() {
            return vec![request(task, Trigger::Schedule)];
        }
        let verification = self.due_verification(schedule.policy, may_start, checked);
        let verification = verification.map(|task| request(task, Trigger::Schedule));
        let overdue = self.update_overdue(schedule.policy);
        overdue.into_iter().chain(verification).collect()
    }

    /// Returns the step that makes the stored schedule follow the current release, if it does not.
    fn arm(self, schedule: Option<&BackupSchedule<'_>>) -> Option<BackupStep> {
        let (state, row) = (self.state, self.row);
        let (mut release, mut decided, mut next) = (0, row.decided, None);
        if let Some(schedule) = schedule {
            release = state.workload(self.key)?.release;
            if release == row.armed_release {
                return None;
            }
            let armed = state.release(self.key, row.armed_release);
            let previous =
                armed.and_then(|armed| policy_of(state, self.key, &armed.spec)?.schedule.clone());
            if previous.is_none() || previous != schedule.policy.schedule {
                decided = decided.max(self.now);
            }
            next = schedule.next(decided);
        }
        (schedule.is_some() || row.next.is_some()).then_some(BackupStep::Arm {
            release,
            decided,
            next,
        })
    }

    /// Decides a scheduled time that has come. If several were missed, at most the newest is caught up.
    fn scheduled_backup(self, schedule: &BackupSchedule<'_>) -> Option<BackupStep> {
        let (key, row, now) = (self.key, self.row, self.now);
        // A decision by a leader whose clock was far ahead cannot be undone. Until that time has passed, the run history
        // shows which scheduled times had a backup.
        let is_ahead = is_far_future(row.decided, now);
        let (decided, next) = if is_ahead {
            let times = row.backup_runs().map(|run| run.created_at);
            let last = times.filter(|at| !is_far_future(*at, now)).max();
            let last = last.unwrap_or(now - DAY);
            (last, schedule.next(last)?)
        } else {
            (row.decided, row.next?)
        };
        if !self.has_come(schedule.start_time(key, next)) || schedule.window_opens_at.is_some() {
            return None;
        }
        let (at, is_missed) = schedule.due(key, decided, next, now);
        let id = scheduled_run_id(key, at);
        let start = !is_missed
            && !awaits_volumes(self.state, key)
            && row.backup_runs().all(|run| run.phase.is_final());
        if is_ahead {
            let (task, trigger) = (BackupTask::Backup, Trigger::Schedule);
            return start.then_some(BackupStep::Request { id, task, trigger });
        }
        let next = schedule.next(at);
        Some(BackupStep::Due {
            at,
            id,
            start,
            next,
        })
    }
}
