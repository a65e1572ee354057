//! Backup scheduling: decides which scheduled times get a backup, which run goes next and which old backups expire.
//!
//! Decisions are computed from the whole state, and the leader's loop sends the requests to the agents. A run keeps one
//! ID for its lifetime. An agent that receives the same request again only reports progress, so a new leader can simply
//! resend it.

pub mod alternatives;
mod attached;
mod catalog;
pub mod corruption;
mod deletion;
mod destinations;
pub mod drift;
mod failures;
pub mod new_database;
mod node_error;
mod overlaps;
mod pairs;
mod partial_data;
pub mod planner;
mod recovery_key;
mod removals;
mod replication;
pub mod rescan;
mod restore_check;
mod restores;
mod retention;
mod retries;
mod schedule;
mod shared_volumes;
mod verification;
pub mod versions;
mod wal;
mod wal_retention;
mod wal_status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::spec::{BackupPolicy, Consistency};
use optimus_common::{DeploymentId, Name, NodeId, Span, Timestamp, WorkloadKey};

use crate::future_timestamps::zero_if_future;
use crate::standby;
use crate::state::{
    BackupOutcome, BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, POINTS_MAX,
    RecoveryPoint, Release, SecretScope, State, Trigger, scheduled_run_id,
};

pub use attached::{
    BackupPause, attach_command, attached_repositories, is_read_only_point, pause, read_only_pause,
};
pub use catalog::catalog_imports;
pub use deletion::{Deletion, PRUNE_GRACE_PERIOD, deletion_warnings};
use destinations::can_forget_now;
pub use destinations::{
    authorize_repository_access, is_lost, node_for_replay_preview, node_for_repository, node_named,
    repository_host,
};
pub use failures::destination_of;
pub use failures::open_failure;
pub use failures::open_failures;
pub(crate) use failures::open_run_numbers;
pub use node_error::NodeError;
pub use overlaps::Overlap;
pub(crate) use overlaps::{is_held_by_backup, restore_of_volume};
pub use pairs::replaces_data;
pub use pairs::{PrimaryChangeError, check_restore};
pub(crate) use pairs::{is_outdated_node, is_paired};
pub use partial_data::found_incomplete_restore;
pub(crate) use partial_data::{follow_found_backup, mark_suspect, record_complete_data};
pub use partial_data::{has_incomplete_restore, has_partial_data, last_sound_backup};
pub use recovery_key::{RepositoryId, UsedRepository, used_repositories};
pub use removals::{AmbiguousRestore, Removals};
pub use replication::{ReplicationStatus, replication_status, snapshots_to_copy};
pub use restore_check::{StartFailure, restore_start_result, was_started_during_backup};
pub use restores::incomplete_load;
pub use restores::restore_status;
pub(crate) use restores::yields_to_restore;
pub use restores::{
    incomplete_load_before, outdated_agent_warning, restore_losses, restores_before_hold,
    step_after_fetch,
};
pub(crate) use retention::densest_snapshots;
use retention::expired_snapshots;
pub use retries::retry_due;
use schedule::BackupSchedule;
pub use schedule::next_start;
pub(crate) use shared_volumes::{other_users, replaces_volumes};
pub use verification::describe_missed_rpo;
pub use verification::{CHECK_PARTS, backup_problem};
pub use wal::{
    DEFAULT_RPO, WalArchiveConfig, has_wal_gap, is_sqlite_elsewhere,
    request_backup_after_failed_move, request_backup_for_chain, request_base_backup,
    wal_archive_config,
};
pub use wal_retention::oldest_wal_base;
pub use wal_status::{
    WalTarget, expected_wal, record_broken_wal, record_wal_verification, unknown_backlog,
    update_wal_status, wal_complete_until, wal_status_of_new_primary, wal_status_of_silent_node,
    wal_targets, wal_to_read_since,
};

/// A run fails after this long if its node is unreachable or its workload does not stop.
pub const START_TIMEOUT: Span = Span::secs(3600);
const DAY: Span = Span::secs(24 * 3600);
/// Minimum interval between removals of old backups, because a removal blocks all other writers.
const FORGET_INTERVAL: Span = Span::secs(20 * 3600);
/// Above this many recovery points across all destinations, the densest are removed regardless of the policy and at a
/// shorter interval. The state cannot hold many more, and a point dropped from the state would stay in its repository
/// forever.
const POINTS_HIGH_WATER_MARK: usize = POINTS_MAX - 500;
const URGENT_FORGET_INTERVAL: Span = Span::secs(3600);

/// The nodes that are using each repository.
type BusyRepositories = BTreeMap<(String, SecretScope), Vec<NodeId>>;

/// Result of one backup scheduling pass.
#[derive(Debug, Default, PartialEq)]
pub struct BackupDecision {
    pub steps: Vec<(WorkloadKey, BackupStep)>,
    /// Runs that an agent should be working on.
    pub work: Vec<(WorkloadKey, Arc<BackupRun>)>,
    pub wake_at: Option<Timestamp>,
}

impl BackupDecision {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |current| current.min(at)));
    }
}

/// Computes the next steps for all backups. `new_id` must return deployment IDs that sort by creation time.
pub fn decide(
    state: &State,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> DeploymentId,
) -> BackupDecision {
    let mut decision = BackupDecision::default();
    let working = state
        .backups
        .iter()
        .flat_map(|(key, row)| row.live().map(move |run| (key, row, run)));
    // Only one run at a time may use a repository.
    let mut busy = BusyRepositories::new();
    for (key, row, run) in working {
        for repository in destinations::held_repositories(state, key, row, run) {
            busy.entry(repository).or_default().extend(run.node);
        }
    }
    let mut repositories = BTreeSet::new();
    for (key, row) in &state.backups {
        // The first workload of each repository is responsible for its checks.
        let mut first = |point: &RecoveryPoint| {
            repositories.insert((SecretScope::for_workload(key), point.repository()))
        };
        let scheduled =
            policy(state, key).map(|(release, policy)| (release, BackupSchedule::new(policy, now)));
        let outside_window = scheduled
            .as_ref()
            .is_some_and(|(_, backup_schedule)| backup_schedule.window_opens_at.is_some());
        let decided = decision.steps.len();
        schedule(state, key, row, scheduled, now, &mut first, &mut decision);
        if decision.steps.len() == decided
            && let Some(task) = deletion::due(state, row, now, outside_window)
        {
            decision.steps.push((
                key.clone(),
                BackupStep::Request {
                    id: row.next_id(key),
                    task,
                    trigger: Trigger::Request,
                },
            ));
        }
        new_database::finish_started(state, key, row, now, &mut decision);
        // A run that waits for its backup window does not block other runs.
        let queue = || row.live().filter(|run| !new_database::is_starting(run));
        let in_progress = queue().find(|run| run.phase != BackupPhase::Waiting);
        let is_in_doubt = standby::is_primary_in_doubt(state, key);
        let next = || {
            queue()
                .filter(|run| !is_in_doubt || run.task != BackupTask::Backup)
                .filter(|run| !yields_to_restore(state, key, run))
                .find(|run| !outside_window || run.trigger != Trigger::Schedule)
        };
        if let Some(run) = in_progress.or_else(next) {
            advance_run(state, key, row, run, now, new_id, &mut busy, &mut decision);
        }
    }
    decision
}

/// Returns the workload's current release and backup policy, which includes the cluster's bucket if that covers it.
pub fn policy<'a>(
    state: &'a State,
    key: &WorkloadKey,
) -> Option<(&'a Arc<Release>, &'a BackupPolicy)> {
    let workload = state.workload(key).filter(|w| !w.removing)?;
    let release = state.release(key, workload.release)?;
    let own = release.spec.backup.as_deref();
    Some((release, state.bucket_policy(key).or(own)?))
}

/// Adds the steps that the policy makes due: backups, replication, retention and verification.
fn schedule(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    scheduled: Option<(&Arc<Release>, BackupSchedule<'_>)>,
    now: Timestamp,
    is_first: &mut dyn FnMut(&RecoveryPoint) -> bool,
    decision: &mut BackupDecision,
) {
    let Some((release, backup_schedule)) = scheduled else {
        if row.next.is_some() {
            decision.steps.push((
                key.clone(),
                BackupStep::Arm {
                    release: 0,
                    decided: row.decided,
                    next: None,
                },
            ));
        }
        return;
    };
    let policy = backup_schedule.policy;
    if row.armed_release != release.number {
        let previous = state
            .release(key, row.armed_release)
            .and_then(|r| schedule::policy_of(state, &r.spec)?.schedule.clone());
        let same = previous.is_some() && previous == policy.schedule;
        let decided = if same {
            row.decided
        } else {
            now.max(row.decided)
        };
        decision.steps.push((
            key.clone(),
            BackupStep::Arm {
                release: release.number,
                decided,
                next: backup_schedule.next(decided),
            },
        ));
        return;
    }
    if pause(state, key).is_some() || crate::databases::upgrade::in_progress(state, key).is_some() {
        return;
    }
    if let Some(opens) = backup_schedule.window_opens_at {
        decision.wake(opens);
    }
    // A decision by a leader whose clock was far ahead cannot be undone. Until that time has passed, the run history
    // shows which scheduled times had a backup.
    let is_ahead = zero_if_future(row.decided, now) < row.decided;
    let (decided, next) = if is_ahead {
        let backups = row.runs.iter().filter(|run| run.task == BackupTask::Backup);
        let last = backups
            .map(|run| zero_if_future(run.created_at, now))
            .max()
            .filter(|at| at.0 > 0)
            .unwrap_or(now - DAY);
        (last, backup_schedule.next(last))
    } else {
        (row.decided, row.next)
    };
    if let Some(next) = next {
        let begin = backup_schedule.start_time(key, next);
        if now < begin {
            decision.wake(begin);
        } else if backup_schedule.window_opens_at.is_none() {
            // If several times were missed, at most the newest is caught up.
            let (at, is_missed) = backup_schedule.due(key, decided, next, now);
            let id = scheduled_run_id(key, at);
            let start = !is_missed && !row.live().any(|run| run.task == BackupTask::Backup);
            if !is_ahead {
                decision.steps.push((
                    key.clone(),
                    BackupStep::Due {
                        at,
                        id,
                        start,
                        next: backup_schedule.next(at),
                    },
                ));
                return;
            }
            if start {
                decision.steps.push((
                    key.clone(),
                    BackupStep::Request {
                        id,
                        task: BackupTask::Backup,
                        trigger: Trigger::Schedule,
                    },
                ));
                return;
            }
        }
    }
    // Earlier backups may not lead to the WAL of a new primary, so its first one does not wait for the backup window.
    match wal::new_primary_backup_due(state, key, row, now) {
        Some(due) if due <= now => {
            let step = BackupStep::Request {
                id: row.next_id(key),
                task: BackupTask::Backup,
                trigger: Trigger::Request,
            };
            return decision.steps.push((key.clone(), step));
        }
        Some(due) => decision.wake(due),
        None => {}
    }
    if row.live().next().is_none() && backup_schedule.window_opens_at.is_none() {
        let awaits_backup = schedule::awaits_first_backup(state, key, row, now)
            || attached::needs_first_backup(state, key, row);
        let first_due = (awaits_backup.then_some(now))
            .or_else(|| wal::first_backup_due(state, key, row, now))
            .into_iter()
            .chain(retry_due(state, key, row, now))
            .min()
            .map(|due| due.max(partial_data::stack_restore_until(state, key, now)));
        match first_due {
            Some(due) if due <= now => {
                return decision
                    .steps
                    .push((key.clone(), wal::base_backup_step(key, row)));
            }
            Some(due) => decision.wake(due),
            None => {}
        }
        let copy = match replication::due(state, key, row, policy, now) {
            replication::ReplicationDue::Now(to) => Some(BackupTask::Copy { to }),
            replication::ReplicationDue::At(at) => {
                decision.wake(at);
                None
            }
            replication::ReplicationDue::Never => None,
        };
        if let Some(task) = copy.or_else(|| due_retention_task(state, key, row, policy, now)) {
            decision.steps.push((
                key.clone(),
                BackupStep::Request {
                    id: row.next_id(key),
                    task,
                    trigger: Trigger::Schedule,
                },
            ));
            return;
        }
    }
    verification::schedule_verification(state, key, row, &backup_schedule, now, is_first, decision);
}

/// Returns the retention task that is due, if any. One task covers a single repository.
fn due_retention_task(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    policy: &BackupPolicy,
    now: Timestamp,
) -> Option<BackupTask> {
    // Retention is counted per destination, so a lagging destination keeps as many copies as the others.
    let mut destinations: Vec<Option<&String>> = vec![None];
    for copy in row.points.iter().filter(|point| point.copy_of.is_some()) {
        if !destinations.contains(&copy.to.as_ref()) {
            destinations.push(copy.to.as_ref());
        }
    }
    let excess = row.points.len().saturating_sub(POINTS_HIGH_WATER_MARK);
    let every = if excess > 0 {
        URGENT_FORGET_INTERVAL
    } else {
        FORGET_INTERVAL
    };
    destinations.into_iter().find_map(|destination| {
        let is_at_destination = |point: &&Arc<RecoveryPoint>| {
            point.copy_of.as_ref().and(point.to.as_ref()) == destination
        };
        let mut last = row.runs.iter().rev().filter(|run| match &run.task {
            // A manual removal does not postpone a scheduled one.
            BackupTask::Forget {
                secondary_destination,
                ..
            } => run.trigger == Trigger::Schedule && secondary_destination.as_ref() == destination,
            _ => false,
        });
        if last
            .next()
            .is_some_and(|run| now.since(zero_if_future(run.created_at, now)) < every)
        {
            return None;
        }
        let points: Vec<_> = row
            .points
            .iter()
            .filter(is_at_destination)
            .filter(|point| !row.unusable.contains(point.original()))
            .cloned()
            .collect();
        let drilled = row
            .last_successful_drill
            .as_ref()
            .map(|proof| proof.snapshot.as_str());
        let mut candidates = pairs::retention_candidates(row, &points);
        let mut protected = row.last_backups_of_removed_volumes(now);
        protected.extend(
            partial_data::awaited_backups(state, key, row, now).map(|point| point.original()),
        );
        candidates.retain(|point| !protected.contains(&point.original()));
        candidates.retain(|point| !attached::is_protected(state, key, row, point, now));
        let find_point = |id: &String| points.iter().find(|point| point.snapshot == *id);
        let mut snapshots = expired_snapshots(
            &candidates,
            &policy.keep,
            &row.retention_terms,
            drilled,
            now,
        );
        if snapshots.is_empty() {
            snapshots = densest_snapshots(&row.points, excess);
            snapshots.retain(|id| Some(id.as_str()) != drilled);
        }
        if !snapshots.is_empty() {
            let needed = planner::backups_to_keep(state, key, row, destination.map(String::as_str));
            snapshots.retain(|id| !needed.contains(&id.as_str()));
        }
        let newest = row.newest_in(destination.map(String::as_str))?;
        let has_old_wal =
            wal_retention::keep_oldest_base(state, key, row, newest, &mut snapshots, now);
        // A run that waits for a node would block the next backups. One without snapshots only trims the WAL.
        let first = (snapshots.iter().filter_map(find_point))
            .chain(has_old_wal.then_some(newest))
            .find(|point| can_forget_now(state, point))?
            .clone();
        snapshots.retain(|id| find_point(id).is_some_and(|point| point.same_repository(&first)));
        Some(BackupTask::Forget {
            snapshots,
            secondary_destination: destination.cloned(),
        })
    })
}

/// Decides the next step of the oldest unfinished run.
#[allow(clippy::too_many_arguments)] // The only caller has all of these at hand.
fn advance_run(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &Arc<BackupRun>,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> DeploymentId,
    busy: &mut BusyRepositories,
    decision: &mut BackupDecision,
) {
    let number = run.number;
    let until = zero_if_future(run.since, now) + START_TIMEOUT;
    // A workload that was stopped for the run is started again.
    let mut fail = |error: String| {
        (
            key.clone(),
            BackupStep::End {
                number,
                outcome: Err(error.into()),
                start: run.stopped.then(&mut *new_id),
            },
        )
    };
    let forgets_lost_point = run.phase == BackupPhase::Waiting
        && matches!(run.task, BackupTask::Forget { .. })
        && point_of(row, &run.task).is_some_and(|point| destinations::is_lost(state, point));
    if let Some(node) = pairs::lost_node_of(state, key, row, run).filter(|_| !forgets_lost_point) {
        let name = state.volume_node_name(node);
        return decision
            .steps
            .push(fail(format!("node {name} is not responding")));
    }
    match run.phase {
        BackupPhase::Waiting => {
            if forgets_lost_point {
                let message = "their node was removed from the cluster, so the backup data remains on its disk".into();
                let outcome = Ok(BackupOutcome {
                    message,
                    ..BackupOutcome::default()
                });
                return decision.steps.push((
                    key.clone(),
                    BackupStep::End {
                        number,
                        outcome,
                        start: None,
                    },
                ));
            }
            let node = match destinations::select_node(state, key, row, &run.task) {
                Ok(node) => node,
                Err(error) => return decision.steps.push(fail(error.into())),
            };
            let host = state.nodes.get(&node);
            if host.is_none() && run.task == BackupTask::Backup {
                let error =
                    format!("the node that has the data was removed; see `optimus diagnose {key}`");
                return decision.steps.push(fail(error));
            }
            if !host.is_some_and(|host| host.up) {
                if now >= until {
                    let name =
                        host.map_or_else(|| node.to_string(), |host| host.facts.name.clone());
                    return decision.steps.push(fail(format!(
                        "node {name}, which has the data, is not responding"
                    )));
                }
                return decision.wake(until);
            }
            if let Err(overlap) = overlaps::check_rollouts(state, key, row, run) {
                if now >= until {
                    return decision.steps.push(fail(overlap.to_string()));
                }
                return decision.wake(until);
            }
            let repositories = destinations::locked_repositories(state, key, row, &run.task, node);
            // A new primary must not wait for the runs of other workloads on the node that it has replaced.
            let blocks =
                |user: &NodeId| pairs::is_up(state, *user) || !standby::has_pair(state, key);
            if repositories
                .iter()
                .filter_map(|repository| busy.get(repository))
                .flatten()
                .any(blocks)
            {
                return; // The end of the other run triggers the next pass.
            }
            for repository in repositories {
                busy.entry(repository).or_default().push(node);
            }
            let runs = state.workload(key).is_some_and(|w| !w.stopped);
            let is_shared = !other_users(state, key, row, &run.task).is_empty();
            let phase = if restores::fetches_first(state, key, &run.task, node) {
                BackupPhase::Fetching
            } else if is_shared || (runs && requires_stop(state, key, &run.task)) {
                BackupPhase::Stopping
            } else {
                BackupPhase::Working
            };
            decision.steps.push((
                key.clone(),
                BackupStep::EnterPhase {
                    number,
                    phase,
                    node,
                },
            ));
        }
        BackupPhase::Stopping => {
            if let Err(overlap) = overlaps::check_stopped(state, key, row, run) {
                return decision.steps.push(fail(overlap.to_string()));
            }
            let is_free = !may_be_running(state, key, row)
                && other_users(state, key, row, &run.task).is_empty();
            if let Some(node) = run.node.filter(|_| is_free) {
                decision.steps.push((
                    key.clone(),
                    BackupStep::EnterPhase {
                        number,
                        phase: BackupPhase::Working,
                        node,
                    },
                ));
            } else if now >= until {
                decision
                    .steps
                    .push(fail("the workload did not stop in time".into()));
            } else {
                decision.wake(until);
            }
        }
        BackupPhase::Starting => match (restore_start_result(state, key, run, now), run.node) {
            (None, _) => decision.wake(run.since + START_TIMEOUT),
            (Some(Err(_)), Some(node)) if restore_check::auto_rollback_enabled(state, key) => {
                decision.steps.push((
                    key.clone(),
                    BackupStep::EnterPhase {
                        number,
                        phase: BackupPhase::Stopping,
                        node,
                    },
                ));
            }
            (Some(started), _) => {
                let outcome = started.map(|()| BackupOutcome {
                    message: run.message.clone(),
                    findings: run.findings.clone(),
                    replay_end: run.replay_end.clone(),
                    ..BackupOutcome::default()
                });
                let outcome = outcome.map_err(|error| {
                    format!(
                        "{}; but the workload did not start with the restored data: {error}",
                        run.message
                    )
                    .into()
                });
                decision.steps.push((
                    key.clone(),
                    BackupStep::End {
                        number,
                        outcome,
                        start: None,
                    },
                ));
            }
        },
        _ if !run.cancelled && yields_to_restore(state, key, run) => {
            let from = restores::cancellable_from(run, now);
            if now < from {
                decision.wake(from);
                return decision.work.push((key.clone(), run.clone()));
            }
            let start = new_id();
            decision
                .steps
                .push((key.clone(), BackupStep::Cancel { number, start }));
        }
        _ => decision.work.push((key.clone(), run.clone())),
    }
}

/// Returns whether a replica may be using the workload's data. One on the lost node that the volumes have left cannot, and
/// that node may never confirm its stop. Neither can a lost instance of a pair, which has its own copy.
pub fn may_be_running(state: &State, key: &WorkloadKey, row: &BackupRow) -> bool {
    state
        .allocs_of(key)
        .filter(|alloc| pairs::is_up(state, alloc.node) || !standby::has_had_pair(state, key))
        .filter(|alloc| !state.is_abandoned(alloc))
        .any(|alloc| !alloc.has_ended() && (alloc.run || row.lost_node != Some(alloc.node)))
}

/// Returns whether a restore or a backup is under way that needs the workload's volumes to itself.
pub fn needs_sole_access(state: &State, key: &WorkloadKey) -> bool {
    let mut runs = state
        .backups
        .get(key)
        .into_iter()
        .flat_map(|row| row.live());
    runs.any(|run| {
        matches!(run.phase, BackupPhase::Stopping | BackupPhase::Working)
            && requires_stop(state, key, &run.task)
    })
}

/// Returns whether the workload must be stopped during the task.
fn requires_stop(state: &State, key: &WorkloadKey, task: &BackupTask) -> bool {
    match task {
        BackupTask::Backup => {
            policy(state, key).is_some_and(|(_, policy)| policy.consistency == Consistency::Stopped)
        }
        // The move keeps the replicas stopped.
        _ if task.is_restore_for_move() => false,
        // A dump is restored by a command inside a running replica.
        BackupTask::Restore { in_place, .. } => *in_place && !uses_dump_command(state, key),
        _ => false,
    }
}

/// Returns whether the workload is backed up by capturing the output of a dump command.
pub fn uses_dump_command(state: &State, key: &WorkloadKey) -> bool {
    policy(state, key).is_some_and(|(_, policy)| policy.dump.is_some())
}

/// Returns the volumes included in the workload's backups.
pub fn volumes_of(state: &State, key: &WorkloadKey) -> Vec<Name> {
    let chosen = policy(state, key)
        .map(|(_, policy)| policy.volumes.clone())
        .unwrap_or_default();
    if !chosen.is_empty() || uses_dump_command(state, key) {
        return chosen;
    }
    state
        .workload(key)
        .and_then(|w| state.release(key, w.release))
        .map(|r| r.spec.placement.volumes.clone())
        .unwrap_or_default()
}

/// Returns the volumes and host directories that a task backs up.
pub fn backup_sources(
    state: &State,
    key: &WorkloadKey,
    task: &BackupTask,
) -> (Vec<Name>, Vec<String>) {
    match task {
        BackupTask::BackupDirectories { directories, .. } => (vec![], directories.clone()),
        BackupTask::Transfer { volumes, .. } => (volumes.clone(), vec![]),
        _ => (
            volumes_of(state, key),
            policy(state, key)
                .map(|(_, policy)| policy.directories.clone())
                .unwrap_or_default(),
        ),
    }
}

/// Returns the recovery point whose repository the task uses, or `None` for a new backup.
pub fn point_of<'a>(row: &'a BackupRow, task: &BackupTask) -> Option<&'a Arc<RecoveryPoint>> {
    let by_id = |id: &String| row.known_point(id);
    match task {
        BackupTask::Backup | BackupTask::BackupDirectories { .. } | BackupTask::Transfer { .. } => {
            None
        }
        BackupTask::Restore { snapshot, .. } => by_id(snapshot),
        BackupTask::Forget {
            snapshots,
            secondary_destination,
        } => match snapshots.first() {
            Some(first) => by_id(first),
            None => row.newest_in(secondary_destination.as_deref()),
        },
        BackupTask::Drill { snapshot } => by_id(snapshot),
        BackupTask::Check {
            secondary_destination,
            ..
        } => planner::backup_to_verify(row, secondary_destination.as_deref()),
        BackupTask::Copy { to } => snapshots_to_copy(row, to).first().and_then(by_id),
    }
}
