//! Moves the runs of a workload through their [phases](BackupPhase), one run at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::{DeploymentId, NodeId};

use super::destinations::{held_repositories, is_lost, locked_repositories, select_node};
use super::pass::Pass;
use super::restore_check::{auto_rollback_enabled, restore_start_result};
use super::{
    NodeError, START_TIMEOUT, may_be_running, new_database, other_users, overlaps, pairs, point_of,
    requires_stop, restores, yields_to_restore,
};
use crate::future_timestamps::zero_if_future;
use crate::standby;
use crate::state::{
    BackupOutcome, BackupPhase, BackupRun, BackupStep, BackupTask, RunFailure, SecretScope, State,
    Trigger,
};

/// What the runs of all workloads share during a pass.
pub(super) struct Queue<'a> {
    /// The nodes that are using each repository. Only one run at a time may.
    busy: BTreeMap<(String, SecretScope), Vec<NodeId>>,
    new_id: &'a mut dyn FnMut() -> DeploymentId,
}

impl<'a> Queue<'a> {
    pub fn new(state: &State, new_id: &'a mut dyn FnMut() -> DeploymentId) -> Self {
        let mut busy = BTreeMap::<_, Vec<_>>::new();
        for (key, row) in &state.backups {
            for run in row.live() {
                for repository in held_repositories(state, key, row, run) {
                    busy.entry(repository).or_default().extend(run.node);
                }
            }
        }
        Queue { busy, new_id }
    }
}

/// The next step of a run, or `None` while it waits. An error fails the run.
type Progress = Result<Option<BackupStep>, RunFailure>;

impl<'a> Pass<'a> {
    /// Returns the run in progress, or else the oldest that may start. One that waits for its backup window blocks no other.
    pub(super) fn next_run(self, outside_window: bool) -> Option<&'a Arc<BackupRun>> {
        let queued = || {
            self.row
                .live()
                .filter(|run| !new_database::is_starting(run))
        };
        let may_start = |run: &&Arc<BackupRun>| {
            (run.task != BackupTask::Backup || !standby::is_primary_in_doubt(self.state, self.key))
                && !yields_to_restore(self.state, self.key, run)
                && (!outside_window || run.trigger != Trigger::Schedule)
        };
        (queued().find(|run| run.phase != BackupPhase::Waiting))
            .or_else(|| queued().find(may_start))
    }

    /// Decides the next step of a run. A workload that was stopped for a run that fails is started again.
    pub(super) fn advance(self, run: &BackupRun, queue: &mut Queue<'_>) -> Option<BackupStep> {
        self.try_advance(run, queue).unwrap_or_else(|failure| {
            Some(run.end(Err(failure), run.stopped.then(&mut *queue.new_id)))
        })
    }

    fn try_advance(self, run: &BackupRun, queue: &mut Queue<'_>) -> Progress {
        let (state, key, row) = (self.state, self.key, self.row);
        if run.phase == BackupPhase::Waiting
            && matches!(run.task, BackupTask::Forget { .. })
            && point_of(row, &run.task).is_some_and(|point| is_lost(state, point))
        {
            let message =
                "their node was removed from the cluster, so the backup data remains on its disk"
                    .into();
            let outcome = BackupOutcome {
                message,
                ..BackupOutcome::default()
            };
            return Ok(Some(run.end(Ok(outcome), None)));
        }
        if let Some(node) = pairs::lost_node_of(state, key, row, run) {
            return Err(format!("node {} is not responding", state.volume_node_name(node)).into());
        }
        match run.phase {
            BackupPhase::Waiting => self.begin(run, queue),
            BackupPhase::Stopping if let Some(replaced) = run.replaced_database() => {
                let workload = state.workload(replaced);
                if workload.is_some_and(|row| !row.removing) {
                    return Err(overlaps::Overlap::Started(replaced.clone()).into());
                }
                let is_free = workload.is_none()
                    && (state.live_backup_runs(replaced)).all(|other| !other.phase.is_on_agent());
                match run.node.filter(|_| is_free) {
                    Some(node) => Ok(Some(run.enter(BackupPhase::Working, node))),
                    None => self.wait(run, format!("{replaced} did not stop in time")),
                }
            }
            BackupPhase::Stopping => {
                overlaps::check_stopped(state, key, row, run)?;
                let is_free = !may_be_running(state, key, row)
                    && other_users(state, key, row, &run.task).is_empty();
                match run.node.filter(|_| is_free) {
                    Some(node) => Ok(Some(run.enter(BackupPhase::Working, node))),
                    None => self.wait(run, "the workload did not stop in time"),
                }
            }
            BackupPhase::Starting => Ok(self.judge_start(run)),
            _ => {
                let cancels = !run.cancelled
                    && yields_to_restore(state, key, run)
                    && self.has_come(restores::cancellable_from(run, self.now));
                let number = run.number;
                Ok(cancels
                    .then(&mut *queue.new_id)
                    .map(|start| BackupStep::Cancel { number, start }))
            }
        }
    }

    /// Lets a run wait until [`START_TIMEOUT`] has passed, and then fails it.
    fn wait(self, run: &BackupRun, failure: impl Into<RunFailure>) -> Progress {
        match self.has_come(zero_if_future(run.since, self.now) + START_TIMEOUT) {
            true => Err(failure.into()),
            false => Ok(None),
        }
    }

    /// Starts a waiting run, once its node and its repositories are available.
    fn begin(self, run: &BackupRun, queue: &mut Queue<'_>) -> Progress {
        let (state, key, row, task) = (self.state, self.key, self.row, &run.task);
        let node = select_node(state, key, row, task)?;
        if !state.nodes.contains_key(&node) && *task == BackupTask::Backup {
            return Err(NodeError::SourceRemoved(key.clone()).into());
        }
        if !state.is_node_up(node) {
            return self.wait(run, NodeError::Silent(state.volume_node_name(node)));
        }
        if let Err(overlap) = overlaps::check_rollouts(state, key, row, run) {
            return self.wait(run, overlap);
        }
        let repositories = locked_repositories(state, key, row, task, node);
        // A new primary must not wait for the runs of other workloads on the node that it has replaced.
        let blocks = |user: &NodeId| state.is_node_up(*user) || !standby::has_pair(state, key);
        let users = repositories
            .iter()
            .filter_map(|repository| queue.busy.get(repository));
        if users.flatten().any(blocks) {
            return Ok(None); // The end of the other run triggers the next pass.
        }
        for repository in repositories {
            queue.busy.entry(repository).or_default().push(node);
        }
        let is_running = state
            .workload(key)
            .is_some_and(|workload| !workload.stopped);
        let is_shared = !other_users(state, key, row, task).is_empty();
        let replaces_database = run.replaced_database().is_some();
        let phase = if replaces_database || restores::fetches_first(state, key, task, node) {
            BackupPhase::Fetching
        } else if is_shared || (is_running && requires_stop(state, key, task)) {
            BackupPhase::Stopping
        } else {
            BackupPhase::Working
        };
        Ok(Some(run.enter(phase, node)))
    }

    /// Ends a restore once its workload has started on the data, or begins to undo it.
    fn judge_start(self, run: &BackupRun) -> Option<BackupStep> {
        let Some(started) = restore_start_result(self.state, self.key, run, self.now) else {
            self.has_come(run.since + START_TIMEOUT);
            return None;
        };
        let Err(error) = started else {
            return Some(run.end(Ok(run.outcome()), None));
        };
        if let Some(node) = run
            .node
            .filter(|_| auto_rollback_enabled(self.state, self.key))
        {
            return Some(run.enter(BackupPhase::Stopping, node));
        }
        let result = &run.message;
        let failure =
            format!("{result}; but the workload did not start with the restored data: {error}");
        Some(run.end(Err(failure.into()), None))
    }
}
