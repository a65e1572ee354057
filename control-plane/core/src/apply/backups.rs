//! Applies backup steps. A workload's runs execute one at a time, and the leader decides the steps in
//! [`crate::backups`].

use std::collections::BTreeSet;

use optimus_common::backup::{Finding, Findings, MAY_NOT_RESTORE, UnarchivedChanges};
use optimus_common::spec::backup::directory;
use optimus_common::{Name, NodeId, RunId};

use super::data_history::{record_read, record_undo};
use super::*;
use crate::backups::{
    CHECK_PARTS, Deletion, corruption, densest_snapshots, is_outdated_node, mark_suspect,
    open_run_numbers, point_of, policy, restore_start_result, snapshots_to_copy,
};
use crate::future_timestamps::zero_if_future;
use crate::standby::is_primary_in_doubt;
use crate::state::{
    BACKUP_MESSAGE_MAX, BACKUP_RUNS_KEPT, BACKUPS_MAX, BackupKey, BackupOutcome, BackupPhase,
    BackupResult, BackupRow, BackupRun, BackupStep, BackupTask, Damage, DeletedBackup, DrillRecord,
    FORMER_KEYS_MAX, POINTS_MAX, REPOSITORIES_MAX, RecoveryPoint, SecretScope, VerificationRecord,
    Volume, VolumeKey, WrappedDataKey,
};

/// Maximum number of queued runs per workload.
const WAITING_MAX: usize = 10;
/// Maximum number of decisions about the host paths of one workload.
const HOST_PATHS_MAX: usize = 200;
/// Maximum size of an encrypted repository key.
const KEY_MAX: usize = 4096;

/// Records the latest verification of a destination, keeping at most [`REPOSITORIES_MAX`] destinations.
fn record_verification(all: &mut Vec<VerificationRecord>, new: VerificationRecord) {
    all.retain(|existing| existing.secondary_destination != new.secondary_destination);
    all.push(new);
    let excess = all.len().saturating_sub(REPOSITORIES_MAX);
    all.drain(..excess);
}

fn check_queue(key: &WorkloadKey, row: &BackupRow) -> Result<(), CommandError> {
    match row.live().next() {
        Some(first) if row.live().count() >= WAITING_MAX => Err(CommandError::BackupInProgress {
            key: key.clone(),
            run: first.number,
        }),
        _ => Ok(()),
    }
}

/// Records whether a run that read a whole backup has found a database in it.
fn record_usability(
    row: &mut BackupRow,
    task: &BackupTask,
    phase: BackupPhase,
    findings: &Findings,
) {
    let points = &row.points;
    row.unusable
        .retain(|id| points.iter().any(|point| point.original() == id));
    let is_drill = matches!(task, BackupTask::Drill { .. });
    if !is_drill && !matches!(task, BackupTask::Restore { paths, .. } if paths.is_empty()) {
        return;
    }
    let Some(id) = point_of(row, task).map(|point| point.original().to_owned()) else {
        return;
    };
    if phase == BackupPhase::Failed && findings.contains(&Finding::NoDatabase) {
        row.unusable.insert(id);
    } else if phase == BackupPhase::Succeeded && is_drill {
        row.unusable.remove(&id);
    }
}

impl Applier<'_> {
    /// Drops the row of a removed workload that has no backups left.
    pub(super) fn forget_backups(&mut self, key: &WorkloadKey) {
        let is_empty = |row: &Arc<BackupRow>| {
            row.points.is_empty() && row.deleted.is_empty() && row.live().next().is_none()
        };
        if self.state.backups.get(key).is_some_and(is_empty) {
            self.state.backups.remove(key);
        }
    }

    pub(super) fn backup_step(&mut self, key: WorkloadKey, step: BackupStep) -> ApplyResult {
        let mut row = match self.state.backups.get(&key) {
            Some(row) => BackupRow::clone(row),
            None if self.state.backups.len() >= BACKUPS_MAX => {
                return too_many("workloads with backups", BACKUPS_MAX as u64);
            }
            None => BackupRow {
                created_index: self.index,
                ..BackupRow::default()
            },
        };
        super::replay::backups::upgrade(self.state, &mut row);
        // Backups from before terms were recorded get the armed policy, which a deploy has not replaced yet.
        if row.retention_terms.is_empty() && self.state.had(Feature::RetentionTerms) {
            let armed = self.state.release(&key, row.armed_release);
            row.record_term(
                armed.and_then(|release| release.spec.backup.as_deref()),
                Timestamp(0),
            );
        }
        let had_deleted_backups = !row.deleted.is_empty();
        let begins_stop = matches!(
            step,
            BackupStep::EnterPhase {
                phase: BackupPhase::Stopping,
                ..
            }
        );
        let done = match step {
            BackupStep::Arm {
                release,
                decided,
                next,
            } => {
                row.armed_release = release;
                row.decided = row.decided.max(decided);
                row.next = next;
                Some(())
            }
            // The step was decided before the backups were attached.
            BackupStep::Due { .. } if crate::backups::pause(self.state, &key).is_some() => None,
            BackupStep::Due {
                at,
                id,
                start,
                next,
            } if at > row.decided => {
                row.decided = at;
                row.next = next;
                if start {
                    self.new_backup_run(&mut row, id, BackupTask::Backup, Trigger::Schedule);
                } else {
                    let another = row.live().any(|run| run.task == BackupTask::Backup);
                    self.event(
                        EventKind::Backup,
                        &key.to_string(),
                        EventDetail::BackupSkipped { another },
                        None,
                    );
                }
                Some(())
            }
            BackupStep::Due { .. } => None, // Each scheduled time is decided only once.
            BackupStep::Request { id, .. } | BackupStep::AcceptData { id }
                if row.runs.iter().any(|run| run.id == id) =>
            {
                None
            }
            BackupStep::Request { .. }
            | BackupStep::RestoreAs { .. }
            | BackupStep::AcceptData { .. }
                if crate::databases::upgrade::in_progress(self.state, &key).is_some() =>
            {
                return ApplyResult::Refused(DatabaseError::Upgrading(key).into());
            }
            BackupStep::RestoreAs { id, task, database } => {
                return self.request_new_database(key, id, task, database);
            }
            BackupStep::Request {
                trigger: Trigger::Schedule,
                ..
            } if crate::backups::pause(self.state, &key).is_some() => None,
            BackupStep::RecordDamage { snapshot, damage } => {
                self.record_damage(&key, &mut row, &snapshot, damage)
            }
            BackupStep::Rescan(step) => self.rescan_step(&mut row, step),
            BackupStep::Import(import) => match self.import_backups(&key, &mut row, import) {
                Ok(done) => done,
                Err(refusal) => return ApplyResult::Refused(refusal),
            },
            BackupStep::Request { id, task, trigger } => {
                // The restored data would stay on the old node.
                if matches!(
                    task,
                    BackupTask::Restore {
                        in_place: true,
                        on: None,
                        ..
                    }
                ) && let Some(volume) = self.moving_volume_of(&key)
                {
                    return ApplyResult::Refused(CommandError::VolumeMoving(volume));
                }
                if let Err(refusal) = check_queue(&key, &row) {
                    return ApplyResult::Refused(refusal);
                }
                self.new_backup_run(&mut row, id, task, trigger);
                Some(())
            }
            BackupStep::AcceptData { id } => {
                if let Err(refusal) = check_queue(&key, &row) {
                    return ApplyResult::Refused(refusal);
                }
                crate::backups::record_complete_data(&mut row, self.at);
                self.new_backup_run(&mut row, id, BackupTask::Backup, Trigger::Request);
                Some(())
            }
            BackupStep::EnterPhase { number, node, .. }
                if row
                    .run(number)
                    .is_some_and(|run| is_outdated_node(self.state, &key, &row, run, node)) =>
            {
                None
            }
            // The step was decided on an older state.
            BackupStep::EnterPhase { number, phase, .. }
                if row.run(number).is_some_and(|run| match run.phase {
                    BackupPhase::Waiting => false,
                    BackupPhase::Fetching => run.cancelled || phase != BackupPhase::Stopping,
                    _ if phase == BackupPhase::Stopping => run.replaced_database().is_some(),
                    _ => phase == BackupPhase::Fetching,
                }) =>
            {
                None
            }
            BackupStep::EnterPhase {
                number,
                phase,
                node,
            } => {
                let started = row
                    .run(number)
                    .filter(|run| run.phase == BackupPhase::Starting)
                    .map(|run| restore_start_result(self.state, &key, run, self.at));
                let undone = row
                    .live()
                    .find(|run| run.number == number && run.undo.is_some());
                if let Some(run) = undone
                    .filter(|run| {
                        run.phase == BackupPhase::Stopping && phase == BackupPhase::Working
                    })
                    .cloned()
                {
                    record_undo(&mut row, &run);
                }
                // A restore may enter this phase only for the other users of its volumes.
                let was_running = !self.state.had(Feature::StackBackups)
                    || self
                        .state
                        .workload(&key)
                        .is_some_and(|workload| !workload.stopped);
                match started {
                    // The step was decided on an older state.
                    Some(None | Some(Ok(()))) => None,
                    started => self.change_run(&mut row, number, |run, at| {
                        run.phase = phase;
                        run.node = Some(node);
                        run.since = at;
                        run.stopped |= phase == BackupPhase::Stopping
                            && was_running
                            && run.replaced_database().is_none();
                        if let Some(Some(Err(why))) = started {
                            run.undo = Some(
                                why.to_string()
                                    .chars()
                                    .take(BACKUP_MESSAGE_MAX / 2)
                                    .collect(),
                            );
                        }
                    }),
                }
            }
            BackupStep::End {
                number,
                outcome: Ok(outcome),
                ..
            } if row
                .run(number)
                .is_some_and(|run| run.new_database.is_some()) =>
            {
                self.advance_new_database(&key, &mut row, number, outcome)
            }
            BackupStep::End {
                number,
                outcome: Err(mut failure),
                ..
            } if let Some(run) = row
                .run(number)
                .filter(|run| run.has_removed_database())
                .cloned()
                && let Some(replaced) = run.replaced_database() =>
            {
                failure.message += &format!(
                    "; {replaced} was removed, but its volume was kept, so deploy it again or repeat the restore"
                );
                self.end_backup_run(&key, &mut row, number, Err(failure), None)
            }
            BackupStep::End {
                number,
                outcome,
                start,
            } => self.end_backup_run(&key, &mut row, number, outcome, start),
            BackupStep::Cancel { number, start } => {
                self.cancel_backup_run(&key, &mut row, number, start)
            }
            BackupStep::SetUnarchived { unarchived }
                if unarchived.is_some() == row.unarchived.is_some() =>
            {
                None
            }
            BackupStep::SetUnarchived { unarchived } => {
                let truncated = |unarchived: &UnarchivedChanges| UnarchivedChanges {
                    why: unarchived.why.chars().take(BACKUP_MESSAGE_MAX).collect(),
                    ..*unarchived
                };
                let detail = EventDetail::WalUnarchived(unarchived.as_ref().map(truncated));
                row.unarchived = unarchived;
                self.event(EventKind::Backup, &key.to_string(), detail, None);
                Some(())
            }
            BackupStep::SetDefaultCopy { to } if to == row.default_copy => None,
            BackupStep::SetDefaultCopy { to } => {
                row.default_copy = to;
                Some(())
            }
            BackupStep::ChooseHostPath { path, choice } => {
                if row.host_paths.len() >= HOST_PATHS_MAX && !row.host_paths.contains_key(&path) {
                    return too_many("included and exempt host paths", HOST_PATHS_MAX as u64);
                }
                (row.host_paths.insert(path, choice) != Some(choice)).then_some(())
            }
            BackupStep::ExpireWal(horizon) => {
                (row.wal_horizons).retain(|other| other.repository != horizon.repository);
                row.wal_horizons.push(horizon);
                let excess = row.wal_horizons.len().saturating_sub(REPOSITORIES_MAX);
                row.wal_horizons.drain(..excess);
                Some(())
            }
            BackupStep::WalStatus { statuses } if statuses == row.wal => None,
            BackupStep::WalStatus { statuses } => {
                row.wal = statuses;
                Some(())
            }
            BackupStep::SetOverdue { overdue } if overdue == row.overdue => None,
            BackupStep::SetOverdue { overdue } => {
                row.overdue = overdue;
                let target = policy(self.state, &key)
                    .and_then(|(_, policy)| policy.rpo)
                    .unwrap_or_default();
                let detail = if overdue {
                    EventDetail::BackupOverdue(target)
                } else {
                    EventDetail::BackupUpToDate
                };
                self.event(EventKind::Backup, &key.to_string(), detail, None);
                Some(())
            }
            BackupStep::Delete { ref snapshots }
            | BackupStep::DeleteSnapshots { ref snapshots } => {
                let deletion = Deletion {
                    ids: snapshots.iter().cloned().collect(),
                    keeps_copies: matches!(step, BackupStep::DeleteSnapshots { .. }),
                };
                match self.delete_backups(&key, &mut row, &deletion) {
                    Ok(done) => done,
                    Err(refusal) => return ApplyResult::Refused(refusal),
                }
            }
        };
        if done.is_none() {
            return self.unchanged();
        }
        self.resume_attached(&mut row);
        // A workload that is started again makes the run fail, unless the run is putting the previous data back.
        let may_stop = begins_stop
            || row.live().any(|run| run.undo.is_some())
            || !self.state.had(Feature::Suspensions);
        let stopping = (row.live().find(|run| run.phase == BackupPhase::Stopping)).cloned();
        let replaced = stopping.as_ref().and_then(|run| run.replaced_database());
        let stops = may_stop && stopping.is_some() && replaced.is_none();
        self.state.backups.insert(key.clone(), Arc::new(row));
        self.state.index_completed_policy(&key);
        if had_deleted_backups && self.state.workload(&key).is_none() {
            self.forget_backups(&key);
        }
        if stops {
            self.suspend(key.clone(), StopCause::Backup); // The workload may already be stopped.
        }
        if let Some(replaced) = replaced.filter(|_| begins_stop) {
            self.remove_workload(replaced.clone()); // Only its volume may be left.
        }
        self.follow_shared_restore(&key, may_stop);
        self.start_pending_rollbacks();
        self.done()
    }

    /// Marks backups for deletion. Returns `None` if no backup matches.
    fn delete_backups(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        deletion: &Deletion,
    ) -> Result<Option<()>, CommandError> {
        // Runs that read these backups must end first. A running replication could otherwise create an untracked copy.
        let before: &BackupRow = row;
        let needs_them = |run: &&Arc<BackupRun>| match &run.task {
            BackupTask::Copy { to } => {
                run.phase != BackupPhase::Waiting
                    && snapshots_to_copy(before, to)
                        .iter()
                        .any(|id| deletion.ids.contains(id))
            }
            BackupTask::Restore { .. } | BackupTask::Drill { .. } => {
                point_of(before, &run.task).is_some_and(|point| deletion.includes(point))
            }
            _ => false,
        };
        if let Some(run) = before.live().find(needs_them) {
            return Err(CommandError::BackupInProgress {
                key: key.clone(),
                run: run.number,
            });
        }
        let (deleted, remaining): (Vec<_>, Vec<_>) = row
            .points
            .drain(..)
            .partition(|point| deletion.includes(point));
        row.points = remaining;
        let Some(newest) = deleted.iter().map(|point| point.at).max() else {
            return Ok(None);
        };
        if row.deleted.len() + deleted.len() > POINTS_MAX {
            return Err(CommandError::TooMany {
                what: "backups that are being removed".into(),
                limit: POINTS_MAX as u64,
            });
        }
        if row
            .last_successful_drill
            .as_ref()
            .is_some_and(|proof| deleted.iter().any(|point| point.snapshot == proof.snapshot))
        {
            row.last_successful_drill = None;
        }
        let backups = deleted
            .iter()
            .map(|point| point.original())
            .collect::<BTreeSet<_>>()
            .len() as u32; // Bounded by `POINTS_MAX`.
        row.deleted
            .extend(deleted.into_iter().map(|point| DeletedBackup {
                point,
                removed_at: None,
            }));
        self.event(
            EventKind::Backup,
            &key.to_string(),
            EventDetail::BackupsDeleted { backups, newest },
            None,
        );
        Ok(Some(()))
    }

    fn new_backup_run(
        &mut self,
        row: &mut BackupRow,
        id: RunId,
        task: BackupTask,
        trigger: Trigger,
    ) {
        row.newest += 1;
        let number = row.newest;
        let phase = BackupPhase::Waiting;
        let run = BackupRun {
            id,
            number,
            task,
            trigger,
            phase,
            node: None,
            stopped: false,
            trial: None,
            undo: None,
            cancelled: false,
            new_database: None,
            created_at: self.at,
            since: self.at,
            ended_at: None,
            message: String::new(),
            findings: Findings::new(),
            replay_end: None,
        };
        row.runs.push(Arc::new(run));
    }

    /// Modifies an unfinished run. Returns `None` if the run has ended or does not exist.
    pub(super) fn change_run(
        &self,
        row: &mut BackupRow,
        number: u64,
        change: impl FnOnce(&mut BackupRun, Timestamp),
    ) -> Option<()> {
        let run = row
            .runs
            .iter_mut()
            .find(|run| run.number == number && !run.phase.is_final())?;
        change(Arc::make_mut(run), self.at);
        Some(())
    }

    /// Cancels a run. Returns `None` if it has ended or can no longer be cancelled.
    fn cancel_backup_run(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        number: u64,
        start: optimus_common::DeploymentId,
    ) -> Option<()> {
        let run = row.run(number).filter(|run| run.is_cancellable())?;
        let phase = run.phase;
        let start = run.stopped.then_some(start);
        self.change_run(row, number, |run, _| run.cancelled = true)?;
        if phase.is_on_agent() {
            return Some(()); // The agent receives the cancellation and reports when the run has ended.
        }
        self.end_backup_run(key, row, number, Err("it had not begun".into()), start)
    }

    pub(super) fn end_backup_run(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        number: u64,
        outcome: BackupResult,
        start: Option<optimus_common::DeploymentId>,
    ) -> Option<()> {
        let run = row.run(number)?.clone();
        let task = run.task.clone();
        let outcome = match outcome {
            Ok(_) if task == BackupTask::Backup && is_primary_in_doubt(self.state, key) => {
                Err("the database's primary was being replaced during the backup".into())
            }
            outcome => outcome,
        };
        let previous_phase = run.phase;
        let since = run.since;
        let cancelled = run.cancelled;
        if outcome.is_ok()
            && (run.undo.is_some() || (previous_phase == BackupPhase::Starting && start.is_some()))
        {
            return None; // A repeated report from a sender that missed the acknowledgement.
        }
        let start = start.filter(|_| self.awaits_resumption(key));
        let pending = self.describe_pending_starts(key, row, &run, start.is_some());
        let outcome = outcome.map(|outcome| BackupOutcome {
            message: outcome.message + &pending,
            ..outcome
        });
        if let (Ok(outcome), Some(deployment), BackupPhase::Working, BackupTask::Restore { .. }) =
            (&outcome, start, previous_phase, &task)
        {
            // The workload must now start successfully on the restored data.
            self.change_run(row, number, |run, at| {
                run.phase = BackupPhase::Starting;
                run.since = at;
                run.message = outcome.message.chars().take(BACKUP_MESSAGE_MAX).collect();
                run.trial = Some(deployment);
                run.cancelled = false; // A pending cancellation came too late.
            })?;
            if row.epochs.is_some() {
                self.record_restore(key, row, &task, self.at);
            }
            self.follow_restore(key, row, &run, true);
            self.resume_workload(key, deployment);
            return Some(());
        }
        let (phase, outcome) = match outcome {
            Ok(outcome) => (BackupPhase::Succeeded, outcome),
            Err(failure) => {
                let phase = if cancelled {
                    BackupPhase::Cancelled
                } else {
                    BackupPhase::Failed
                };
                (
                    phase,
                    BackupOutcome {
                        message: failure.message,
                        findings: failure.findings,
                        ..BackupOutcome::default()
                    },
                )
            }
        };
        let BackupOutcome {
            message,
            point,
            copies,
            repository,
            drill,
            findings,
            replay_end,
        } = outcome;
        let is_typed = self.state.had(Feature::TypedBackupResults);
        let findings = match is_typed {
            true => Finding::of_result(&findings, &message),
            false => super::replay::backups::findings(&message),
        };
        self.record_corruption(key, row, &task, phase, &findings);
        let reuses_corrupt_data = point
            .as_ref()
            .is_some_and(|point| corruption::find(self.state, key, point).is_some());
        let warning = if reuses_corrupt_data {
            MAY_NOT_RESTORE
        } else {
            ""
        };
        let message = warning.chars().chain(message.chars());
        let message: String = message.take(BACKUP_MESSAGE_MAX).collect();
        self.change_run(row, number, |run, at| {
            run.phase = phase;
            run.since = at;
            run.ended_at = Some(at);
            run.message = message.clone();
            if is_typed {
                run.findings = findings.clone();
                run.findings
                    .extend(reuses_corrupt_data.then_some(Finding::MayNotRestore));
                run.replay_end = replay_end;
            }
        })?;
        if let Some(mut point) = point.filter(|point| {
            row.points
                .iter()
                .all(|existing| existing.snapshot != point.snapshot)
        }) {
            point.reported_at = self.at;
            row.points.push(Arc::new(point));
            self.record_backup_origin(key, row);
            if self.state.had(Feature::OpenFailures) {
                mark_suspect(self.state, key, row, self.at);
            }
            if self.state.had(Feature::RetentionTerms) {
                row.record_term(policy(self.state, key).map(|(_, policy)| policy), self.at);
            }
        }
        for copy in copies {
            if row
                .points
                .iter()
                .all(|existing| existing.snapshot != copy.snapshot)
            {
                // Insert the copy just before its original, so that the original is the newest point with that time.
                let at = row
                    .points
                    .partition_point(|point| point.reported_at < copy.reported_at);
                row.points.insert(at, Arc::new(copy));
            }
        }
        let excess = row.points.len().saturating_sub(POINTS_MAX);
        if self.state.had(Feature::RetentionTerms) {
            let dropped = densest_snapshots(&row.points, excess);
            row.points
                .retain(|point| !dropped.contains(&point.snapshot));
            record_usability(row, &task, phase, &findings);
            record_read(row, &run, phase, &findings);
            crate::backups::record_wal_verification(self.state, key, row, &run, phase, &findings);
        } else {
            row.points.drain(..excess);
        }
        if let Some(mut usage) = repository {
            usage.at = self.at;
            if !self.state.had(Feature::WalRetention) {
                usage.usage.wal_bytes = 0;
            }
            row.repositories
                .retain(|existing| existing.to != usage.to || existing.node != usage.node);
            row.repositories.push(Arc::new(usage));
            let excess = row.repositories.len().saturating_sub(REPOSITORIES_MAX);
            row.repositories.drain(..excess);
        }
        let mut rto_exceeded = None;
        match &task {
            // A verification that a restore has preempted stays due.
            BackupTask::Check { .. } | BackupTask::Drill { .. }
                if phase == BackupPhase::Cancelled
                    && crate::backups::yields_to_restore(self.state, key, &run) => {}
            BackupTask::Forget { snapshots, .. } if phase == BackupPhase::Succeeded => {
                row.points
                    .retain(|point| !snapshots.contains(&point.snapshot));
                // The second removal also frees the data.
                row.deleted.retain(|deleted| {
                    deleted.removed_at.is_none() || !snapshots.contains(&deleted.point.snapshot)
                });
                for deleted in row
                    .deleted
                    .iter_mut()
                    .filter(|deleted| snapshots.contains(&deleted.point.snapshot))
                {
                    deleted.removed_at = Some(self.at);
                }
            }
            // The workload gets this data only if its move succeeds.
            task if task.is_restore_for_move() && self.state.had(Feature::RetentionTerms) => {}
            // The data was rewound, whether or not the workload starts on it.
            BackupTask::Restore {
                snapshot,
                in_place: true,
                ..
            } if phase == BackupPhase::Succeeded || previous_phase == BackupPhase::Starting => {
                // The workload may have written data since the start phase began.
                let at = if previous_phase == BackupPhase::Starting {
                    since
                } else {
                    self.at
                };
                self.record_restore(key, row, &task, at);
                if phase == BackupPhase::Succeeded {
                    self.end_planned_restore(key, row, snapshot);
                    row.partial_at
                        .take_if(|_| crate::backups::replaces_data(&task));
                }
            }
            BackupTask::Restore {
                snapshot,
                paths,
                into,
                ..
            } if phase == BackupPhase::Succeeded && run.new_database.is_none() => {
                let node = row.run(number).and_then(|run| run.node);
                let point = row
                    .points
                    .iter()
                    .find(|point| point.snapshot == *snapshot)
                    .cloned();
                if let Some((point, node)) = point.zip(node) {
                    self.register_restored_volumes(key, &point, paths, into.as_ref(), node, number);
                }
            }
            BackupTask::Check {
                part: Some((part, CHECK_PARTS)),
                secondary_destination,
            } => {
                record_verification(
                    &mut row.checked,
                    VerificationRecord {
                        secondary_destination: secondary_destination.clone(),
                        at: self.at,
                        part: *part,
                        failed_run: None,
                    },
                );
            }
            BackupTask::Drill { snapshot } => {
                let point = row.points.iter().find(|point| point.snapshot == *snapshot);
                let secondary_destination = point
                    .and_then(|point| point.copy_destination())
                    .map(str::to_owned);
                let failed_run = match phase {
                    BackupPhase::Failed if self.state.had(Feature::OpenFailures) => Some(number),
                    BackupPhase::Cancelled => (row.drilled.iter())
                        .find(|last| last.secondary_destination == secondary_destination)
                        .and_then(|last| last.failed_run),
                    _ => None,
                };
                record_verification(
                    &mut row.drilled,
                    VerificationRecord {
                        secondary_destination,
                        at: self.at,
                        part: 0,
                        failed_run,
                    },
                );
                if let Some(mut drill) = drill {
                    drill.at = self.at;
                    let target = policy(self.state, key).and_then(|(_, policy)| policy.rto);
                    rto_exceeded = target
                        .filter(|target| drill.took > *target)
                        .map(|target| (drill.took, target));
                    // A backup cannot be newer than its drill, regardless of its node's clock.
                    let of = |drill: &DrillRecord| {
                        drill.backup_at.min(zero_if_future(drill.at, self.at))
                    };
                    if row
                        .last_successful_drill
                        .as_ref()
                        .is_none_or(|before| of(before) <= of(&drill))
                    {
                        row.last_successful_drill = Some(drill);
                    }
                }
            }
            _ => {}
        }
        self.follow_restore(key, row, &run, phase == BackupPhase::Succeeded);
        let open = match self.state.had(Feature::OpenFailures) {
            true => open_run_numbers(self.state, key, row, self.at),
            false => vec![],
        };
        let ended = row.runs.iter().filter(|run| run.phase.is_final()).count();
        let mut excess = ended.saturating_sub(BACKUP_RUNS_KEPT);
        row.runs.retain(|run| {
            let is_old = excess > 0 && run.phase.is_final();
            excess -= usize::from(is_old);
            !is_old || open.contains(&run.number)
        });
        if let Some(deployment) = start {
            self.resume_workload(key, deployment);
        }
        let detail = match phase {
            BackupPhase::Cancelled => EventDetail::BackupCancelled { message },
            _ => EventDetail::BackupEnded {
                task: task.kind(),
                failed: phase == BackupPhase::Failed,
                message,
            },
        };
        self.event(EventKind::Backup, &key.to_string(), detail, None);
        if let Some((took, target)) = rto_exceeded {
            self.event(
                EventKind::Backup,
                &key.to_string(),
                EventDetail::RestoreSlow { took, target },
                None,
            );
        }
        Some(())
    }

    /// Records what the result of a task shows about its repository.
    fn record_corruption(
        &mut self,
        key: &WorkloadKey,
        row: &BackupRow,
        task: &BackupTask,
        phase: BackupPhase,
        findings: &Findings,
    ) -> Option<()> {
        let point = point_of(row, task)?;
        if !self.state.had(Feature::CorruptRepositories) {
            return None;
        }
        let known = corruption::known_mut(self.state, key)?;
        corruption::record(known, point, task, phase, findings);
        Some(())
    }

    fn record_damage(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        snapshot: &str,
        damage: Damage,
    ) -> Option<()> {
        let point = row.known_point(snapshot)?.clone();
        match damage {
            Damage::Data => {
                let known = corruption::known_mut(self.state, key)?;
                corruption::add(known, &point, corruption::ALL_DATA);
            }
            Damage::Wal => crate::backups::record_broken_wal(row, &point),
        }
        Some(())
    }

    /// Registers the data of a side-by-side restore as new volumes.
    fn register_restored_volumes(
        &mut self,
        key: &WorkloadKey,
        point: &RecoveryPoint,
        paths: &[String],
        into: Option<&Name>,
        node: NodeId,
        number: u64,
    ) {
        let is_selected = |(name, _): &(String, Name)| {
            let is_in = |path: &String| {
                path.trim_start_matches('/')
                    .split('/')
                    .next()
                    .is_none_or(|top| top.is_empty() || top == name)
            };
            paths.is_empty() || paths.iter().any(is_in)
        };
        let volumes = point
            .volumes
            .iter()
            .map(|name| (name.to_string(), name.clone()));
        let directories = point.directories.iter().map(|path| {
            (
                directory::to_entry_name(path),
                directory::to_volume_name(path),
            )
        });
        for (_, name) in volumes.chain(directories).filter(is_selected) {
            let Ok(name) = Name::new(format!("{name}-restored-{number}")) else {
                continue;
            }; // The name is too long.
            let project = key.project.clone();
            let environment = into.unwrap_or(&key.environment).clone();
            self.set_volume(Volume {
                key: VolumeKey {
                    project,
                    environment,
                    name,
                },
                node,
            }); // Rejected if there are too many volumes.
        }
    }

    /// Stores an environment's backup key, or the recovery key. An environment's existing key is kept unless `replace`
    /// is set.
    pub(super) fn set_backup_key(
        &mut self,
        environment: Option<SecretScope>,
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
        replace: bool,
    ) -> ApplyResult {
        if sealed.len() > KEY_MAX {
            return too_many("bytes of a key", KEY_MAX as u64);
        }
        let scope = environment.clone().unwrap_or_else(SecretScope::cluster);
        if let Err(refused) = self.ensure_data_key(&scope, data_key) {
            return refused;
        }
        let mut key = BackupKey {
            sealed,
            created_at: self.at,
            previous_passwords: vec![],
            attached: vec![],
            corrupt: vec![],
        };
        match environment {
            Some(environment) => {
                if let Some(previous) = self.state.backup_keys.get(&environment) {
                    if !replace {
                        return self.unchanged();
                    }
                    key.attached = previous.attached.clone();
                    key.corrupt = previous.corrupt.clone();
                    key.previous_passwords = std::iter::once(&previous.sealed)
                        .chain(&previous.previous_passwords)
                        .take(FORMER_KEYS_MAX)
                        .cloned()
                        .collect();
                    self.event(
                        EventKind::Backup,
                        &environment.to_string(),
                        EventDetail::BackupPassword,
                        None,
                    );
                }
                self.state.backup_keys.insert(environment, Arc::new(key));
            }
            None => {
                self.state.recovery_key = Some(Arc::new(key));
                self.event(EventKind::Backup, "cluster", EventDetail::RecoveryKey, None);
            }
        }
        self.done()
    }
}
