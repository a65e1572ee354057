//! Moves volumes between nodes.
//!
//! A move locks its volumes, so that the scheduler starts no replica on them, and stops the replicas that use them. Two
//! ordinary backup runs then carry the data: a backup into a repository on the target, and an in-place restore there.
//! Only then are the volumes assigned to the target. Whether the move succeeds or fails, the lock ends and the
//! reconciler starts the replicas wherever the volumes are. The files on the old node are never changed.

mod adoption;
mod drains;
mod errors;
mod failover;
mod plan;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::spec::Kind;
use optimus_common::{AllocId, DeploymentId, RunId, Span, Timestamp, WorkloadKey};
use uuid::Uuid;

use crate::future_timestamps::zero_if_future;
use crate::state::{
    Alloc, BackupPhase, BackupRun, BackupTask, Command, Placement, State, VolumeKey, VolumeMove,
    VolumeMoveStep, Workload,
};

pub use adoption::check_outdated_files;
pub use drains::{blocks_drain, remaining_volumes};
use errors::MoveFailure;
pub use failover::{FailoverCandidate, FailoverRefusal, begin_failover};
pub use plan::{DEFAULT_DEADLINE, MoveRefusal, MoveRequest, must_reach, plan_move};
pub use status::status;

/// A move fails when a node that it needs has been down for this long, so that its workloads do not stay stopped.
const NODE_DOWN_MAX: Span = Span::secs(120);
/// How long a move waits for replicas to become ready on the target.
const READY_TIMEOUT: Span = Span::secs(600);

const CANCELLED: &str = "it was cancelled";

/// The changes that moves need.
#[derive(Debug, Default, PartialEq)]
pub struct MoveDecision {
    pub stop: Vec<AllocId>,
    pub commands: Vec<Command>,
    pub wake_at: Option<Timestamp>,
}

impl MoveDecision {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |current| current.min(at)));
    }
}

/// Computes the next step of every move, and starts the moves that drains need. `new_id` must return IDs that sort by
/// creation time.
pub fn decide(state: &State, now: Timestamp, new_id: &mut dyn FnMut() -> Uuid) -> MoveDecision {
    let mut decision = MoveDecision::default();
    let moves = state.volume_moves.iter();
    for (key, row) in moves.filter(|(key, row)| row.volumes.first() == Some(&key.name)) {
        let context = MoveContext { state, key, row };
        let step = if row.locks_volumes() {
            context
                .advance(now, new_id, &mut decision)
                .unwrap_or_else(|why| Some(context.fail(why, new_id)))
        } else if context.needs_cleanup() {
            Some(VolumeMoveStep::CleanUp)
        } else if row.phase == VolumeMovePhase::Starting {
            context.finish(now, &mut decision)
        } else {
            None
        };
        (decision.commands).extend(step.map(|step| context.command(step)));
    }
    (decision.commands).extend(drains::begin_moves(state, now, new_id));
    decision
}

/// Returns the command that cancels a volume's move, or `None` if the volume is not waiting for one.
pub fn cancel(state: &State, key: &VolumeKey, new_id: &mut dyn FnMut() -> Uuid) -> Option<Command> {
    let row = state.locking_move(key)?;
    let context = MoveContext { state, key, row };
    Some(context.command(context.fail(MoveFailure::Cancelled, new_id)))
}

/// Returns the command that starts a planned move.
fn begin(key: VolumeKey, row: VolumeMove) -> Command {
    let (id, step) = (row.id, VolumeMoveStep::Begin(Box::new(row)));
    Command::MoveVolume { key, id, step }
}

/// Returns the workloads that use any of the volumes.
pub fn users(state: &State, volumes: impl Iterator<Item = VolumeKey>) -> Vec<Arc<Workload>> {
    let mut by_key = BTreeMap::new();
    for volume in volumes {
        let rows = state.volume_workloads(&volume);
        by_key.extend(rows.map(|row| (row.key.clone(), row.clone())));
    }
    by_key.into_values().collect()
}

/// One move in the current state. `key` is any of its volumes.
#[derive(Clone, Copy)]
struct MoveContext<'a> {
    state: &'a State,
    key: &'a VolumeKey,
    row: &'a VolumeMove,
}

impl MoveContext<'_> {
    fn command(self, step: VolumeMoveStep) -> Command {
        let (key, id) = (self.key.clone(), self.row.id);
        Command::MoveVolume { key, id, step }
    }

    /// Decides the next step of a move that locks its volumes. An error is the reason why the move fails.
    fn advance(
        self,
        now: Timestamp,
        new_id: &mut dyn FnMut() -> Uuid,
        decision: &mut MoveDecision,
    ) -> Result<Option<VolumeMoveStep>, MoveFailure> {
        let MoveContext { state, key, row } = self;
        if now >= row.deadline {
            return Err(MoveFailure::Deadline(status(state, key, row)));
        }
        decision.wake(row.deadline);
        self.check_nodes(now, decision)?;
        self.check_failover()?;
        let (owner, task) = if row.phase == VolumeMovePhase::Stopping {
            if !self.stop_holders(decision) {
                return Ok(None);
            }
            if row.source == VolumeSource::Node {
                let task = BackupTask::Transfer {
                    node: row.from,
                    volumes: row.volumes.clone(),
                    to: self.target_destination(),
                };
                (row.transfer_key(key), Some(task))
            } else {
                if row.source == VolumeSource::Target {
                    decision.commands.extend(self.end_stuck_runs(None, new_id));
                }
                self.next_restore()
            }
        } else {
            let run = self.run().ok_or(MoveFailure::NoRun)?;
            match run.phase {
                BackupPhase::Succeeded if row.phase == VolumeMovePhase::Copying => {
                    (row.transfer_key(key), Some(self.restore_transfer()?))
                }
                BackupPhase::Succeeded => self.next_restore(),
                BackupPhase::Failed | BackupPhase::Cancelled => {
                    let step = match (row.phase, row.source) {
                        (VolumeMovePhase::Copying, _) => "copying",
                        (_, VolumeSource::Target) => "adopting",
                        _ => "restoring",
                    };
                    let message = run.message.clone();
                    return Err(match (row.source, run.phase) {
                        (VolumeSource::Backup, BackupPhase::Failed) => MoveFailure::Backup(message),
                        _ => MoveFailure::Run { step, message },
                    });
                }
                _ => {
                    if run.phase == BackupPhase::Waiting {
                        (decision.commands).extend(self.end_stuck_runs(Some(&run), new_id));
                    }
                    return Ok(None);
                }
            }
        };
        let after = row.run.as_ref().map(|(_, id)| *id);
        Ok(Some(task.map_or(VolumeMoveStep::Rebind, |task| {
            VolumeMoveStep::Run {
                after,
                id: RunId(new_id()),
                owner,
                task,
            }
        })))
    }

    /// Returns the backup destination on the target. Runs lock a repository by its destination, so this uses the name as
    /// policies do, unless it is ambiguous.
    fn target_destination(self) -> String {
        let name = self.state.volume_node_name(self.row.to);

        match crate::backups::node_named(self.state, &name) == Ok(self.row.to) {
            true => format!("node:{name}"),
            false => format!("node:{}", self.row.to),
        }
    }

    fn next_restore(self) -> (WorkloadKey, Option<BackupTask>) {
        self.row.restores.first().cloned().map_or_else(
            || (self.row.transfer_key(self.key), None),
            |(owner, task)| (owner, Some(task)),
        )
    }

    /// Fails if a node that the move still needs is gone.
    fn check_nodes(self, now: Timestamp, decision: &mut MoveDecision) -> Result<(), MoveFailure> {
        let reads_old_node =
            self.row.source == VolumeSource::Node && self.row.phase != VolumeMovePhase::Restoring;
        for id in std::iter::once(self.row.to).chain(reads_old_node.then_some(self.row.from)) {
            let node = (self.state.nodes.get(&id)).ok_or(MoveFailure::NodeRemoved(id))?;
            if !node.up {
                let until = zero_if_future(node.changed_at, now) + NODE_DOWN_MAX;
                if now >= until {
                    return Err(MoveFailure::NodeDown(node.facts.name.to_string()));
                }
                decision.wake(until);
            }
        }
        Ok(())
    }

    /// Fails a failover that is no longer needed, or that would lose more data than the policy accepts.
    fn check_failover(self) -> Result<(), MoveFailure> {
        let Some(failover) = self.row.failover else {
            return Ok(());
        };
        if let Some(node) = self.state.nodes.get(&self.row.from).filter(|node| node.up) {
            return Err(MoveFailure::NodeReturned(node.facts.name.to_string()));
        }
        let restore = self.run().filter(|run| run.phase == BackupPhase::Succeeded);
        match restore.zip(failover.must_reach) {
            Some((run, time)) if run.reached().is_some_and(|end| end.has_gap_before(time)) => {
                Err(MoveFailure::Rpo(run.message.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the allocations that use the volumes on the old node, or as a reachable standby, and have not ended.
    fn holders(self) -> Vec<Arc<Alloc>> {
        let MoveContext { state, key, row } = self;
        let is_standby = |alloc: &Alloc| {
            crate::standby::is_standby(state, alloc) && state.is_node_up(alloc.node)
        };
        let mut by_id = BTreeMap::new();
        for volume in row.keys(key) {
            let holders = state
                .volume_holders(&volume)
                .filter(|alloc| alloc.node == row.from || is_standby(alloc));
            by_id.extend(holders.map(|alloc| (alloc.id, alloc.clone())));
        }
        by_id.into_values().collect()
    }

    /// Returns whether the move lets an allocation run to completion.
    fn waits_for_job(self, alloc: &Alloc) -> bool {
        let release = self.state.release(&alloc.key, alloc.release);
        let is_job =
            alloc.is_command() || release.is_some_and(|found| found.spec.kind == Kind::Job);
        is_job && self.state.is_node_up(alloc.node)
    }

    /// Stops the holders, and returns whether the data can be read. Jobs finish first, while the services that they may
    /// need still run.
    fn stop_holders(self, decision: &mut MoveDecision) -> bool {
        let holders = self.holders();
        if holders.iter().any(|alloc| self.waits_for_job(alloc)) {
            return false;
        }
        let running = holders.iter().filter(|alloc| alloc.run);
        decision.stop.extend(running.map(|alloc| alloc.id));
        // An unreachable node cannot confirm a stop. That matters only if the data comes from it.
        let is_abandoned =
            self.row.source != VolumeSource::Node && !self.state.is_node_up(self.row.from);
        holders
            .iter()
            .all(|alloc| !alloc.run && is_abandoned && alloc.node == self.row.from)
    }

    fn run(self) -> Option<Arc<BackupRun>> {
        let (owner, id) = self.row.run.as_ref()?;
        let runs = &self.state.backups.get(owner)?.runs;
        runs.iter().find(|run| run.id == *id).cloned()
    }

    /// Returns the task that restores the temporary backup on the target.
    fn restore_transfer(self) -> Result<BackupTask, MoveFailure> {
        let backups = self.state.backups.get(&self.row.transfer_key(self.key));
        let point = backups
            .and_then(|row| row.points.last())
            .ok_or(MoveFailure::NoTransfer)?;
        if point.skipped_files > 0 {
            return Err(MoveFailure::SkippedFiles(point.skipped_files));
        }
        Ok(BackupTask::restore_for_move(
            point,
            vec![],
            None,
            self.row.to,
        ))
    }

    /// Ends the backup runs that wait for the lost node, and would keep `own` or later runs waiting until they time out.
    fn end_stuck_runs(
        self,
        own: Option<&BackupRun>,
        new_id: &mut dyn FnMut() -> Uuid,
    ) -> Vec<Command> {
        let MoveContext { state, key, row } = self;
        let mut commands = vec![];
        if row.source == VolumeSource::Node || state.is_node_up(row.from) {
            return commands;
        }
        let users = users(state, row.keys(key));
        for (owner, backups) in state.backups_beside(key) {
            let queue_end = match own {
                Some(own) => (backups.live().any(|run| run.id == own.id)).then_some(own.number),
                None => (users.iter().any(|user| user.key == *owner)).then_some(u64::MAX),
            };
            let is_ahead =
                |run: &BackupRun| run.phase == BackupPhase::Waiting && Some(run.number) < queue_end;
            for run in (backups.live()).filter(|run| run.node == Some(row.from) || is_ahead(run)) {
                let outcome = Err(format!("volume {key} is being moved off its lost node").into());
                let start = run.stopped.then(|| DeploymentId(new_id()));
                let (key, step) = (owner.clone(), run.end(outcome, start));
                commands.push(Command::Backup { key, step });
            }
        }
        commands
    }

    /// Returns the services that should run on the volumes.
    fn services(self) -> Vec<Arc<Workload>> {
        let is_service = |row: &Workload| {
            (self.state.target_spec_of(&row.key)).is_some_and(|spec| spec.kind == Kind::Service)
        };
        let mut all = users(self.state, self.row.keys(self.key));
        all.retain(|row| !row.stopped && row.replicas > 0 && is_service(row));
        all
    }

    /// Returns the step that fails the move. The scheduler avoids a cordoned node, so the step itself restarts the
    /// replicas that the move stopped there.
    fn fail(self, why: MoveFailure, new_id: &mut dyn FnMut() -> Uuid) -> VolumeMoveStep {
        let (state, node, why) = (self.state, self.row.from, why.to_string());
        let is_cordoned = state.nodes.get(&node).is_some_and(|node| node.cordoned);
        let mut resume = vec![];
        for service in self.services().iter().filter(|_| is_cordoned) {
            for index in 0..service.replicas {
                let slot = state.allocs_in_slot(&service.key, index);
                let newest = slot.max_by_key(|alloc| (alloc.created_at, alloc.id));
                let stopped = newest.filter(|alloc| alloc.node == node && alloc.has_ended());
                resume.extend(stopped.map(|old| Placement {
                    alloc: AllocId(new_id()),
                    key: old.key.clone(),
                    index,
                    release: old.release,
                    node,
                    ports: old.ports.clone(),
                }));
            }
        }
        VolumeMoveStep::Fail { why, resume }
    }

    /// Returns a service that has no ready replica on the target yet.
    fn unready_service(self) -> Option<WorkloadKey> {
        let is_ready =
            |alloc: &Arc<Alloc>| alloc.run && alloc.node == self.row.to && alloc.is_ready();
        let mut keys = self.services().into_iter().map(|row| row.key.clone());
        keys.find(|key| !self.state.allocs_of(key).any(is_ready))
    }

    /// Ends a move whose volumes are on the target. They stay there even if a service does not become ready, because it
    /// may have written to them.
    fn finish(self, now: Timestamp, decision: &mut MoveDecision) -> Option<VolumeMoveStep> {
        let until = zero_if_future(self.row.since, now) + READY_TIMEOUT;
        let moved = status::describe_result(self.state, self.key, self.row);
        let result = match self.unready_service() {
            None => moved,
            Some(key) if now >= until => format!(
                "{moved}, but {key} is not ready after {READY_TIMEOUT}; see `optimus explain {key}`"
            ),
            Some(_) => {
                decision.wake(until);
                return None;
            }
        };
        Some(VolumeMoveStep::Succeed { result })
    }

    /// Returns whether the temporary backup, or its empty record, is left and not yet being deleted.
    fn needs_cleanup(self) -> bool {
        let backups = self.state.backups.get(&self.row.transfer_key(self.key));
        backups.is_some_and(|row| row.is_idle() && row.deleted.is_empty())
    }
}
