//! Compares the planner's answers with the rows that the backups and the volumes really have.

use std::sync::Arc;

use optimus_api_types::v1::{RestoreRequest, VolumeSource};
use optimus_common::{Name, NodeId, Timestamp};
use optimus_core::backups;
use optimus_core::backups::planner::{self, Candidate, Outage, Warning};
use optimus_core::state::{
    BackupStep, BackupTask, Command, RecoveryPoint, State, Trigger, VolumeMove, VolumeMoveStep,
};

use super::cluster::{Cluster, RPO};
use super::storage::{Row, Volumes, rows_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// Unless the user names a backup, the newest intact ancestor of the data is selected, or the plan warns.
    Ancestor,
    /// The announced loss is at least the real loss.
    AnnouncedLoss,
    /// Only a completed read shows that the WAL can be restored.
    Evidence,
    /// Retention never removes the best candidate.
    Retention,
    /// Dropping ended runs changes no plan.
    RunHistory,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub invariant: Invariant,
    pub detail: String,
}

/// The time up to which a move has announced to keep the changes of a volume.
pub struct Promise(Timestamp);

fn is_uncertain(warnings: &[Warning]) -> bool {
    let is_doubt = |warning| matches!(warning, &Warning::Adopted(_) | &Warning::Abandoned);
    warnings.iter().any(is_doubt)
}

/// Returns the first row up to `until` that `restored` lacks.
fn lost_row(live: &[Row], restored: &[Row], until: Timestamp) -> Option<Row> {
    let mut rows = live.iter().copied();
    rows.find(|row| row.at <= until && !restored.contains(row))
}

impl Cluster {
    fn require(&mut self, invariant: Invariant, holds: bool, detail: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            let detail = detail();
            self.violation = Some(Violation { invariant, detail });
        }
    }

    fn outage(&self) -> Outage {
        let node = &self.world.state.nodes[&self.node()];
        let at = if node.up {
            self.world.now
        } else {
            node.changed_at
        };
        Outage { node: node.id, at }
    }

    /// Returns the backup that a failover would use for a volume.
    fn candidate<'a>(&self, state: &'a State, name: &Name) -> Option<Candidate<'a>> {
        planner::plan_recovery(state, &self.volume(name), self.outage(), None)
    }

    fn default_backup(&self, state: &State) -> Option<String> {
        let plan =
            planner::plan_restore(state, &self.key, &RestoreRequest::default(), self.world.now);
        Some(plan.ok()?.point.snapshot.clone())
    }

    fn is_ancestor(&self, point: &RecoveryPoint, data: &Volumes, names: &[Name]) -> bool {
        let backed_up = &self.storage.snapshots[&point.snapshot].volumes;
        (names.iter()).all(|name| rows_of(data, name).starts_with(rows_of(backed_up, name)))
    }

    /// Checks what the planner would do now.
    pub fn check(&mut self) {
        let state = self.world.state.clone();
        for name in self.storage.names.clone() {
            self.check_recovery(&state, &name);
        }
        self.check_restore(&state, None);
        for at in self.quiet_times.clone().into_iter().rev().step_by(5) {
            self.check_restore(&state, Some(at));
        }
        self.check_without_runs(&state);
    }

    fn check_recovery(&mut self, state: &State, name: &Name) {
        let (head, names) = (self.head(), std::slice::from_ref(name));
        let candidate = self.candidate(state, name);
        if candidate
            .as_ref()
            .map_or(self.has_adopted, |found| is_uncertain(&found.warnings))
        {
            return;
        }
        // With WAL, an older backup can lead to the same rows.
        if self.setup.wal.is_none() {
            let selected = candidate.as_ref().map(|found| {
                let is_intact = !self
                    .storage
                    .known_corrupt
                    .contains(&found.point.repository());
                (found.point.at, is_intact)
            });
            let row = self.row();
            let better = row.points.iter().find(|point| {
                self.survives(point)
                    && self.is_ancestor(point, &head, names)
                    && Some((point.at, true)) > selected
            });
            self.require(Invariant::Ancestor, better.is_none(), || {
                format!("a move of {name} would select {selected:?} (time, intact) instead of {better:?}")
            });
        }
        let Some(Candidate {
            point,
            complete_until,
            replay_until,
            ..
        }) = candidate
        else {
            return;
        };
        let id = &point.snapshot;
        self.require(
            Invariant::Ancestor,
            self.is_ancestor(point, &head, names),
            || format!("a move of {name} would restore {id}, which is no ancestor"),
        );
        let has_gap = self.storage.known_gaps.contains(id);
        self.reached.extend(has_gap.then_some("known gap"));
        self.require(
            Invariant::Evidence,
            !has_gap || complete_until <= point.at,
            || {
                format!(
                    "the WAL of {id} counts as complete, although its last full read found a gap"
                )
            },
        );
        let until = replay_until.map(|until| until.min(self.world.now));
        let (restored, end) =
            (self.storage).replay(&self.storage.snapshots[id], until, &[point.repository()]);
        // The agent refuses a replay with a gap, which `check_move` verifies.
        let lost = lost_row(
            rows_of(&head, name),
            rows_of(&restored, name),
            complete_until,
        )
        .filter(|_| end.is_none_or(|end| end.missing.is_none()));
        self.require(Invariant::AnnouncedLoss, lost.is_none(), || {
            format!("{id} counts as complete until {complete_until:?}, but lacks {lost:?}")
        });
    }

    /// Returns whether a backup outlasts the volumes' node, and nothing is known against its repository.
    fn survives(&self, point: &RecoveryPoint) -> bool {
        let host = backups::repository_host(&self.world.state, point.to.as_deref());
        let is_readable = match host.and_then(Result::ok) {
            Some(host) => host != self.node() && self.is_up(host),
            None => point.to.is_some(),
        };
        is_readable
            && !self.storage.known_corrupt.contains(&point.repository())
            && !self.failed_reads.contains(&point.snapshot)
    }

    fn check_restore(&mut self, state: &State, at: Option<Timestamp>) {
        let request = RestoreRequest {
            at,
            ..RestoreRequest::default()
        };
        let key = self.key.clone();
        let Ok(plan) = planner::plan_restore(state, &key, &request, self.world.now) else {
            return;
        };
        let point = plan.point;
        // The preview names a removal, because restoring the removed data is often what the user wants.
        let is_removed = Some(point.at) <= self.removed_at
            && planner::describe_removal(state, &key, point).is_some();
        if plan.ambiguity.is_some() || is_removed || is_uncertain(&plan.warnings) {
            return;
        }
        let data = at.map_or_else(|| self.head(), |at| self.storage.data_at(at));
        let names = self.storage.names.clone();
        let id = &point.snapshot;
        self.require(
            Invariant::Ancestor,
            self.is_ancestor(point, &data, &names),
            || format!("a restore to {at:?} would select {id}, which is no ancestor"),
        );
        let row = self.row();
        let newer = row.points.iter().find(|other| {
            !other.continuous && other.at > point.at && self.is_ancestor(other, &data, &names)
        });
        self.require(Invariant::Ancestor, newer.is_none(), || {
            format!("a restore to {at:?} would select {id} instead of {newer:?}")
        });
    }

    fn check_without_runs(&mut self, state: &State) {
        let mut bare = state.clone();
        if let Some(row) = bare.backups.get_mut(&self.key) {
            Arc::make_mut(row).runs.retain(|run| !run.phase.is_final());
        }
        let plans = |state: &State| {
            let recovery = (self.candidate(state, &self.storage.names[0])).map(|found| {
                (
                    found.point.snapshot.clone(),
                    found.replay_until,
                    found.complete_until,
                )
            });
            // After a removal, the runs show who has requested a backup. Without them, the user must choose.
            let restore = self
                .default_backup(state)
                .filter(|_| self.removed_at.is_none());
            (recovery, restore)
        };
        let (with, without) = (plans(state), plans(&bare));
        self.require(Invariant::RunHistory, with == without, || {
            format!("the plans are {with:?} with the ended runs, and {without:?} without them")
        });
    }

    /// Checks a command, or notes what later checks need, before it is applied.
    pub fn observe(&mut self, command: &Command) {
        match command {
            Command::MoveVolume {
                step: VolumeMoveStep::Begin(planned),
                ..
            } => self.note_promises(planned),
            Command::Backup { key, step } if *key == self.key => match step {
                BackupStep::Request {
                    task: BackupTask::Forget { snapshots, .. },
                    trigger: Trigger::Schedule,
                    ..
                } => {
                    self.check_retention(snapshots);
                }
                BackupStep::End {
                    number,
                    outcome: Err(failure),
                    ..
                } => {
                    let row = self.row();
                    let task = row.run(*number).map(|run| &run.task);
                    if let Some(
                        BackupTask::Restore { snapshot, .. } | BackupTask::Drill { snapshot },
                    ) = task
                    {
                        self.failed_reads.insert(snapshot.clone());
                    }
                    let has_gap = failure
                        .findings
                        .contains(&optimus_common::backup::Finding::WalGap);
                    if has_gap && task.is_some_and(BackupTask::is_restore_for_move) {
                        self.reached.insert("move refused for a gap");
                    }
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn check_retention(&mut self, expired: &[String]) {
        self.reached.insert("retention");
        let state = self.world.state.clone();
        let recoveries =
            (self.storage.names.iter()).filter_map(|name| self.candidate(&state, name));
        let mut best: Vec<String> = recoveries
            .map(|found| found.point.snapshot.clone())
            .collect();
        best.extend(self.default_backup(&state));
        best.retain(|id| expired.contains(id));
        self.require(Invariant::Retention, best.is_empty(), || {
            format!("retention removes {best:?}, which a restore or a move would select")
        });
    }

    fn note_promises(&mut self, planned: &VolumeMove) {
        let promise = |name: &Name| {
            let found = planner::plan_recovery(
                &self.world.state,
                &self.volume(name),
                self.outage(),
                Some(planned.to),
            )
            .filter(|found| !is_uncertain(&found.warnings))?;
            // A failover accepts a gap that stays within the RPO.
            let until =
                (planned.failover).map_or(found.complete_until, |failover| failover.lost_at - RPO);
            Some((name.clone(), Promise(until)))
        };
        self.promises = planned.volumes.iter().filter_map(promise).collect();
    }

    /// Checks the data that a move has brought from the node `from`.
    pub fn check_move(&mut self, from: NodeId) {
        let moved = self.world.state.volume_moves[&self.first_volume()].clone();
        self.reached.insert(match moved.source {
            VolumeSource::Node => "move from a node",
            VolumeSource::Target => "adoption",
            VolumeSource::Backup if moved.failover.is_some() => "failover",
            VolumeSource::Backup => "move from a backup",
        });
        let (old, new) = (
            self.storage.disks.get(&from).cloned().unwrap_or_default(),
            self.head(),
        );
        for name in &moved.volumes {
            let until = match (moved.source, self.promises.get(name)) {
                (VolumeSource::Node, _) => Timestamp(u64::MAX),
                (VolumeSource::Backup, Some(Promise(until))) => *until,
                _ => {
                    self.has_adopted = true;
                    continue;
                }
            };
            let lost = lost_row(rows_of(&old, name), rows_of(&new, name), until);
            self.require(Invariant::AnnouncedLoss, lost.is_none(), || {
                format!(
                    "the move of {name} was to keep the changes until {until:?}, but lost {lost:?}"
                )
            });
        }
    }
}
