//! Decisions about a restore that creates a database beside its source.
//!
//! ```text
//!   Waiting ──► Working ──────────────► Starting ──► Succeeded or Failed
//!               the agent restores      the volume is registered,
//!               into NAME-data          and the database is deployed
//! ```
//!
//! The run belongs to the source, whose repository it only reads. The database does not exist before its data does.
//!
//! A restore that replaces a database has two more phases before `Working`. In `Fetching`, the agent restores and verifies
//! the data while that database runs. Only then does `Stopping` remove it, and `Working` swaps the two directories.

use optimus_common::backup::Finding;
use optimus_common::protocol::Phase;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::{DatabaseDriver, volume_name};
use optimus_common::{Name, Timestamp, WorkloadKey};

use super::pass::Pass;
use super::{START_TIMEOUT, destinations, point_of};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, DatabaseError, NewDatabase,
    RecoveryPoint, State, VolumeKey,
};
use crate::{databases, scheduler};

/// The reason why a backup cannot become a running database.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NewDatabaseError {
    #[error("the backup is not of the database's volume alone; restore it with `--to-new-volume`")]
    OtherContent,
    #[error("{0}")]
    NoNode(super::NodeError),
    #[error(
        "the new database cannot run on node {node}: {cause}; free capacity there, or select another node with `--node`"
    )]
    DoesNotFit { node: String, cause: String },
    #[error("the data was restored, but {0} was stopped or removed before it became ready")]
    Stopped(WorkloadKey),
    #[error("the data was restored, but {0} did not start on it; see `optimus diagnose {0}`")]
    NotStarted(WorkloadKey),
    #[error(
        "the data was restored, but it needs another engine or version; to start a database on it, run `{0}`"
    )]
    OtherFormat(String),
    #[error(
        "the data was restored, but it needs PostgreSQL {1} with musl; deploy {0} with that `version` and an Alpine `image`"
    )]
    NeedsMusl(WorkloadKey, String),
    #[error(
        "{0} is in a protected environment, so it would be down until someone approves its replacement; restore under another name, or first delete it with `optimus db rm {0}`"
    )]
    Protected(WorkloadKey),
    #[error("volume {0} is being moved; try again when the move has ended")]
    Moving(VolumeKey),
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

/// Returns the volume of a new database, unless its name or that volume is taken.
pub fn check_name(state: &State, key: &WorkloadKey) -> Result<VolumeKey, DatabaseError> {
    if state.workloads.contains_key(key) {
        return Err(DatabaseError::NameInUse(key.clone()));
    }
    let volume =
        VolumeKey::of_database(key).ok_or_else(|| DatabaseError::NotADatabase(key.clone()))?;
    if state.volumes.contains_key(&volume) || state.volume_workloads(&volume).next().is_some() {
        return Err(DatabaseError::VolumeExists(volume));
    }
    Ok(volume)
}

/// Checks that a restore may remove the database `key`, or the volume that a removed one has left.
pub fn check_replaceable(state: &State, key: &WorkloadKey) -> Result<(), NewDatabaseError> {
    let is_database = (state.target_spec_of(key)).is_none_or(|spec| spec.database.is_some());
    let Some(volume) = VolumeKey::of_database(key).filter(|_| is_database) else {
        return Err(DatabaseError::NotADatabase(key.clone()).into());
    };
    if state.volume_workloads(&volume).any(|user| user.key != *key) {
        return Err(DatabaseError::VolumeExists(volume).into());
    }
    if databases::upgrade::in_progress(state, key).is_some() {
        return Err(DatabaseError::Upgrading(key.clone()).into());
    }
    if state.locking_move(&volume).is_some() {
        return Err(NewDatabaseError::Moving(volume));
    }
    match state.is_protected(key) {
        true => Err(NewDatabaseError::Protected(key.clone())),
        false => Ok(()),
    }
}

/// Returns a warning if a database is about to start empty, although a removed one of its name has backups.
pub fn removed_data_warning(state: &State, key: &WorkloadKey) -> Option<String> {
    databases::release(state, key)?;
    let volume =
        VolumeKey::of_database(key).filter(|volume| !state.volumes.contains_key(volume))?;
    let row = state.backups.get(key).filter(|row| !row.awaits_restore())?;
    if row.kept_files.iter().any(|(name, _)| *name == volume.name) {
        return None;
    }
    let option = row.option_for_removed(&volume.name)?;
    Some(format!(
        "starts empty, but the deleted database of this name has backups; to restore its data, run `optimus db restore {key} {option}`"
    ))
}

/// Returns the commands that bring back a deleted database, whose backups include `point`. They name the time of the
/// deletion, because the newest backup will then be that of the new, empty database.
pub fn recovery_commands(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<String> {
    let origin = super::drift::origin(state, key, point)
        .filter(|_| databases::release(state, key).is_none())?;
    let volume = volume_name(&key.workload)?;
    let option = state.backups.get(key)?.option_for_removed(&volume)?;
    let (project, environment, workload) = (&key.project, &key.environment, &key.workload);
    Some(format!(
        "deploy it again, or run `optimus db create {workload} --engine {} --version {} -p {project} -e {environment}`; then \
         `optimus db restore {key} {option}` restores its data from just before the deletion",
        origin.engine, origin.server.version
    ))
}

/// Checks that the backup holds a database, and that the node which would restore it can also run `spec`.
pub fn check_task(
    state: &State,
    source: &WorkloadKey,
    row: &BackupRow,
    task: &BackupTask,
    spec: &WorkloadSpec,
    now: Timestamp,
) -> Result<(), NewDatabaseError> {
    let volumes = Vec::from_iter(volume_name(&source.workload));
    if point_of(row, task)
        .is_none_or(|point| point.volumes != volumes || !point.directories.is_empty())
    {
        return Err(NewDatabaseError::OtherContent);
    }
    let id =
        destinations::select_node(state, source, row, task).map_err(NewDatabaseError::NoNode)?;
    let allocated = state.allocated_on(id).cloned().unwrap_or_default();
    state.nodes.get(&id).map_or(Ok(()), |node| {
        scheduler::fits_with(node, &allocated, spec, None, now).map_err(|reason| {
            NewDatabaseError::DoesNotFit {
                node: node.facts.name.clone(),
                cause: reason.to_string(),
            }
        })
    })
}

/// Returns the volume into which the agent restores a new database.
pub fn volume_for_agent(run: &BackupRun) -> Option<Name> {
    volume_name(&run.new_database.as_ref()?.key.workload)
}

/// Compares a new database with the engine and version that the agent's `report` names, as in `(written by postgres 17)`.
/// They can differ if the backup has no recorded origin.
pub(crate) fn format_mismatch(database: &NewDatabase, report: &str) -> Option<NewDatabaseError> {
    let (_, note) = report.split_once("(written by ")?;
    let mut words = note.split_once(')')?.0.split(' ');
    let (engine, version) = (words.next()?, words.next()?);
    let is_musl = words.next() == Some("(musl");
    // The text is from a file in the backup, and becomes part of a command.
    let is_plain = engine
        .chars()
        .chain(version.chars())
        .all(|c| c.is_ascii_alphanumeric() || c == '.');
    let planned = database.spec.database.as_ref()?;
    let planned_engine = planned.engine.to_string();
    let key = &database.key;
    (is_plain && (planned_engine != engine || planned.version != version)).then(|| {
        if is_musl {
            return NewDatabaseError::NeedsMusl(key.clone(), version.to_owned());
        }
        NewDatabaseError::OtherFormat(format!(
            "optimus db create {} --engine {engine} --version {version} --driver {} -p {} -e {}",
            key.workload,
            DatabaseDriver::of(&database.spec).as_str(),
            key.project,
            key.environment
        ))
    })
}

/// Returns whether a run only waits for its new database. Other runs of the source need not wait for that.
pub(super) fn is_starting(run: &BackupRun) -> bool {
    run.new_database.is_some() && run.phase == BackupPhase::Starting
}

impl Pass<'_> {
    /// Ends the runs whose new database has started or failed.
    pub(super) fn end_started_databases(self) -> impl Iterator<Item = BackupStep> {
        let starting = self.row.live().filter(|run| is_starting(run));
        starting.filter_map(move |run| {
            let Some(result) = start_result(self.state, run, self.now) else {
                self.has_come(zero_if_future(run.since, self.now) + START_TIMEOUT);
                return None;
            };
            let mut outcome = run.outcome();
            if databases::ready_replica(self.state, &run.new_database.as_ref()?.key).is_none() {
                outcome.findings.insert(Finding::NotRunning);
            }
            let result = result
                .map_err(|error| error.to_string().into())
                .map(|status| {
                    outcome.message = format!("{status}; {}", run.message);
                    outcome
                });
            Some(run.end(result, None))
        })
    }
}

/// Describes a new database that is ready, or that waits for an approval or a deployment window. `None` while it starts.
pub(crate) fn start_result(
    state: &State,
    run: &BackupRun,
    now: Timestamp,
) -> Option<Result<String, NewDatabaseError>> {
    let key = &run.new_database.as_ref()?.key;
    let Some(workload) = state.workload(key).filter(|row| !row.removing) else {
        return Some(Err(NewDatabaseError::Stopped(key.clone())));
    };
    if databases::ready_replica(state, key).is_some() {
        return Some(Ok(format!("database {key} is running")));
    }
    if let Some(held) = state.held_deployment(workload) {
        let reason = held.reason.as_ref()?;
        return Some(Ok(format!(
            "database {key} has its data, but is not running yet: {reason}"
        )));
    }
    if workload.stopped {
        return Some(Err(NewDatabaseError::Stopped(key.clone())));
    }
    // Replaying a long WAL can outlast the deployment's deadline, so a replica that keeps running gets more time.
    let deployment = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let is_deploying = deployment.is_some_and(|row| !row.phase.is_final());
    let is_recovering = state.allocs_of(key).any(|alloc| {
        let restarts = alloc.status.as_ref().map(|status| status.restarts);
        alloc.run && alloc.phase() == Phase::Running && restarts == Some(0)
    });
    let is_late = now >= zero_if_future(run.since, now) + START_TIMEOUT;
    (is_late || !(is_deploying || is_recovering))
        .then(|| Err(NewDatabaseError::NotStarted(key.clone())))
}
