//! Applies the steps of volume moves, which the leader decides in [`crate::volume_moves`].

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::{DeploymentId, RunId};

use super::*;
use crate::backups::{pause, policy};
use crate::state::{BackupRow, Feature};
use crate::volume_moves::users;

impl Applier<'_> {
    pub(super) fn volume_move_step(
        &mut self,
        key: &VolumeKey,
        id: RunId,
        step: VolumeMoveStep,
    ) -> ApplyResult {
        let current = self
            .state
            .volume_moves
            .get(key)
            .filter(|row| row.id == id)
            .map(|row| VolumeMove::clone(row));
        match (step, current) {
            (VolumeMoveStep::Begin(row), None) => self.begin_move(key, *row),
            (
                VolumeMoveStep::Run {
                    after,
                    id,
                    owner,
                    task,
                },
                Some(mut row),
            ) if row.locks_volumes() && row.run.as_ref().map(|(_, last)| *last) == after => {
                let phase = if task.is_restore_for_move() {
                    VolumeMovePhase::Restoring
                } else {
                    VolumeMovePhase::Copying
                };
                row.restores.retain(|(_, pending)| *pending != task);
                let previous = row.run.replace((owner.clone(), id));
                if self.state.had(Feature::RetentionTerms) {
                    row.earlier_runs.extend(previous);
                }
                // If the run is rejected, the next decision does not find it and fails the move.
                self.backup_step(
                    owner,
                    BackupStep::Request {
                        id,
                        task,
                        trigger: Trigger::Request,
                    },
                );
                self.put_move(key, row, phase)
            }
            (VolumeMoveStep::Rebind, Some(row))
                if row.locks_volumes() && self.state.nodes.contains_key(&row.to) =>
            {
                for key in row.keys(key) {
                    self.dissolve_pair_of(&key);
                    self.record_leftovers(&key, &row);
                    self.state
                        .volumes
                        .insert(key.clone(), Arc::new(Volume { key, node: row.to }));
                }
                let moved: Vec<WorkloadKey> = users(self.state, row.keys(key))
                    .into_iter()
                    .map(|user| user.key.clone())
                    .collect();
                for user in moved {
                    self.move_local_data_with(&user, row.from, row.to);
                }
                self.record_move(key, &row);
                self.record_lost_node(key, &row);
                self.put_move(key, row, VolumeMovePhase::Starting)
            }
            (VolumeMoveStep::Succeed { result }, Some(row))
                if row.phase == VolumeMovePhase::Starting =>
            {
                self.move_event(key, &result);
                self.back_up_users(key, &row);
                self.put_move(
                    key,
                    VolumeMove { result, ..row },
                    VolumeMovePhase::Succeeded,
                )
            }
            (VolumeMoveStep::Fail { why, resume }, Some(row)) if row.locks_volumes() => {
                self.fail_move(key, row, why, resume)
            }
            (VolumeMoveStep::CleanUp, Some(row)) if !row.locks_volumes() => {
                self.delete_transfer(row.transfer_key(key))
            }
            (VolumeMoveStep::Erased(node), _) => {
                self.forget_leftovers(key, node);
                self.done()
            }
            _ => self.unchanged(), // The step was decided on an older state.
        }
    }

    /// Notes that the old node keeps its files. After an adoption they are no outdated copy, and may be the only one.
    fn record_leftovers(&mut self, key: &VolumeKey, row: &VolumeMove) {
        if !self.state.had(Feature::LocalData) {
            return;
        }
        let former = self
            .state
            .former_volume_nodes
            .entry(key.clone())
            .or_default();
        Arc::make_mut(former).insert(row.from);
        if row.source != VolumeSource::Target {
            let nodes = self.state.volume_leftovers.entry(key.clone()).or_default();
            Arc::make_mut(nodes).insert(row.from);
        }
        self.forget_leftovers(key, row.to);
    }

    /// Records that a node has no outdated files of a volume.
    pub(super) fn forget_leftovers(&mut self, key: &VolumeKey, node: NodeId) {
        let without_node = |mut nodes: Arc<std::collections::BTreeSet<NodeId>>| {
            Arc::make_mut(&mut nodes).remove(&node);
            (!nodes.is_empty()).then_some(nodes)
        };
        if let Some(nodes) = self
            .state
            .volume_leftovers
            .remove(key)
            .and_then(without_node)
        {
            self.state.volume_leftovers.insert(key.clone(), nodes);
        }
        if let Some(nodes) = self
            .state
            .former_volume_nodes
            .remove(key)
            .and_then(without_node)
        {
            self.state.former_volume_nodes.insert(key.clone(), nodes);
        }
    }

    /// Returns a volume of the workload that is being moved.
    pub(super) fn moving_volume_of(&self, key: &WorkloadKey) -> Option<VolumeKey> {
        let release = self.state.release(key, self.state.workload(key)?.release)?;
        VolumeKey::all_of(key, &release.spec)
            .find(|volume| self.state.locking_move(volume).is_some())
    }

    fn begin_move(&mut self, key: &VolumeKey, row: VolumeMove) -> ApplyResult {
        if !self.state.nodes.contains_key(&row.to) {
            return ApplyResult::Refused(CommandError::NoSuchNode(row.to));
        }
        for volume in row.keys(key) {
            let Some(node) = self
                .state
                .volumes
                .get(&volume)
                .map(|existing| existing.node)
            else {
                return ApplyResult::Refused(CommandError::NoSuchVolume(volume));
            };
            let upgrading = crate::databases::owner_of(&volume).filter(|owner| {
                crate::databases::upgrade::in_progress(self.state, owner).is_some()
            });
            if let Some(database) = upgrading {
                return ApplyResult::Refused(DatabaseError::Upgrading(database).into());
            }
            if node != row.from || self.state.locking_move(&volume).is_some() {
                return ApplyResult::Refused(CommandError::VolumeMoving(volume));
            }
        }
        let from = self.state.volume_node_name(row.from);
        let to = self.state.volume_node_name(row.to);
        let what = match row.failover {
            None => format!("is moving from {from} to {to}"),
            Some(failover) => {
                let is_same_outage = self
                    .state
                    .nodes
                    .get(&row.from)
                    .is_some_and(|node| !node.up && node.changed_at == failover.lost_at);
                if !is_same_outage {
                    return self.unchanged(); // The node has returned since the decision.
                }
                format!(
                    "is failing over to {to} because {from} is down; up to {} of changes will be lost",
                    failover.loss.human()
                )
            }
        };
        for user in users(self.state, row.keys(key)) {
            if crate::stacks::stays_stopped(self.state, &user.key) {
                self.stop_workload(user.key.clone());
            }
        }
        self.move_event(key, &what);
        self.put_move(key, row, VolumeMovePhase::Stopping)
    }

    /// Records the lost node that a move has left, or forgets it when the volumes return there.
    fn record_lost_node(&mut self, key: &VolumeKey, row: &VolumeMove) {
        let is_lost = match row.source {
            VolumeSource::Node => false,
            VolumeSource::Backup => self.state.had(Feature::Failover),
            VolumeSource::Target => {
                self.state.had(Feature::RetentionTerms)
                    && self.state.nodes.get(&row.from).is_none_or(|node| !node.up)
            }
        };
        for user in users(self.state, row.keys(key)) {
            let Some(backups) = self.state.backups.get(&user.key) else {
                continue;
            };
            let lost_node = is_lost
                .then_some(row.from)
                .or(backups.lost_node.filter(|node| *node != row.to));
            if lost_node != backups.lost_node {
                let backups = BackupRow {
                    lost_node,
                    ..BackupRow::clone(backups)
                };
                self.state
                    .backups
                    .insert(user.key.clone(), Arc::new(backups));
            }
        }
    }

    fn fail_move(
        &mut self,
        key: &VolumeKey,
        row: VolumeMove,
        why: String,
        resume: Vec<Placement>,
    ) -> ApplyResult {
        if let Some((owner, id)) = &row.run
            && let Some(number) = self
                .state
                .backups
                .get(owner)
                .and_then(|backups| Some(backups.live().find(|run| run.id == *id)?.number))
        {
            // The run has stopped no workload, so the deployment ID is not used.
            self.backup_step(
                owner.clone(),
                BackupStep::Cancel {
                    number,
                    start: DeploymentId(id.0),
                },
            );
        }
        self.move_event(key, &format!("was not moved: {why}"));
        let old_node = self.state.nodes.get(&row.from).cloned();
        self.put_move(
            key,
            VolumeMove { result: why, ..row },
            VolumeMovePhase::Failed,
        );
        // A cordon keeps new replicas away, but these ran on the node until the move stopped them.
        if let Some(node) = old_node.filter(|_| !resume.is_empty()) {
            self.state.nodes.insert(
                node.id,
                Arc::new(Node {
                    cordoned: false,
                    ..Node::clone(&node)
                }),
            );
            self.apply_plan(Plan {
                place: resume,
                ..Plan::default()
            });
            self.state.nodes.insert(node.id, node);
        }
        self.done()
    }

    /// Queues backups on the new node. Local backups stay on the old one, and WAL archiving needs a base backup to start.
    fn back_up_users(&mut self, key: &VolumeKey, row: &VolumeMove) {
        for user in users(self.state, row.keys(key)) {
            // A backup of unrestored data would end the pause and hide the attached backups.
            if pause(self.state, &user.key).is_some() {
                continue;
            }
            let trigger = match policy(self.state, &user.key) {
                Some((_, policy)) if policy.continuous.is_some() => Trigger::Request,
                // This backup waits for the policy's window.
                Some((_, policy)) if policy.schedule.is_some() && !user.stopped => {
                    Trigger::Schedule
                }
                _ => continue,
            };
            if let Some(id) = self
                .state
                .backups
                .get(&user.key)
                .map(|backups| backups.next_id(&user.key))
            {
                self.backup_step(
                    user.key.clone(),
                    BackupStep::Request {
                        id,
                        task: BackupTask::Backup,
                        trigger,
                    },
                );
            }
        }
    }

    fn delete_transfer(&mut self, owner: WorkloadKey) -> ApplyResult {
        let Some(backups) = self.state.backups.get(&owner) else {
            return self.unchanged();
        };
        let snapshots: Vec<String> = backups
            .points
            .iter()
            .map(|point| point.snapshot.clone())
            .collect();
        if !snapshots.is_empty() {
            return self.backup_step(owner, BackupStep::Delete { snapshots });
        }
        self.forget_backups(&owner);
        if self.state.backups.contains_key(&owner) {
            self.unchanged()
        } else {
            self.done()
        }
    }

    /// Stores the move under each of its volumes that still exists and has not started a later move.
    fn put_move(
        &mut self,
        key: &VolumeKey,
        row: VolumeMove,
        phase: VolumeMovePhase,
    ) -> ApplyResult {
        let row = Arc::new(VolumeMove {
            phase,
            since: self.at,
            ..row
        });
        for volume in row.keys(key) {
            if phase == VolumeMovePhase::Stopping
                || self
                    .state
                    .volume_moves
                    .get(&volume)
                    .is_some_and(|stored| stored.id == row.id)
            {
                self.state.volume_moves.insert(volume, row.clone());
            }
        }
        self.done()
    }

    fn move_event(&mut self, key: &VolumeKey, what: &str) {
        self.event(
            EventKind::Backup,
            &key.to_string(),
            EventDetail::Text(format!("volume {} {what}", key.name)),
            None,
        );
    }
}
