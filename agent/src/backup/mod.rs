//! Backs up and restores this node's volumes and host directories.
//!
//! The engine that reads and writes repositories runs as a separate process (the `optimus` binary with a hidden
//! command) in its own cgroup. This module resolves paths and destinations for it. Requests are idempotent by ID:
//! repeating one returns its progress. Restored data never replaces existing data file by file. It is written to a
//! staging directory, verified, and then swapped in atomically.

mod archive_settings;
mod continuous;
mod create;
mod database_volume;
mod directories;
mod drill;
mod dump;
mod external_data;
mod fetch;
mod freeze;
mod handover;
mod inspect;
mod new_database;
mod online;
mod post_hook;
mod prefetch;
mod previous_data;
mod rehearsal;
mod remote;
mod repositories;
mod settings;
mod staging;
mod standby;
mod tablespaces;
pub mod wal;
mod wal_check;
mod wal_shipping;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupOperation, BackupRequest, BackupTaskOutput, CopyParams,
    DumpCommands, FailureKind, PARTLY_LOADED, Progress, ReplayParams, RepositoryConfig,
    RestoreParams, RestoreSummary, WAL_NOT_COLLECTED, WorkerJob, WorkerTask,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::backup::directory;
use optimus_common::spec::{WorkloadSpec, database};
use optimus_common::wal::RECIPIENT;
use optimus_common::{Name, RunId, Timestamp, WorkloadKey};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::dump::Spool;
use self::repositories::Tunnels;
use self::settings::RecordedSettings;
use self::staging::Staging;
use crate::driver::registry::RunRegistry;
use crate::driver::{Run, exec_captured};
use crate::isolation::CgroupRoot;
use crate::network::ServerLink;
use crate::node::config::{AllowedDirectories, BackupSection};
use crate::node::instance_role::InstanceRole;
use crate::proxy::RunNetworks;
use crate::runtime::Runtime;
use crate::storage::config_files::ConfigFileRenderer;
pub use continuous::FollowGuard;
pub use drill::DrillTarget;

/// Timeout of a pre- or post-backup hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of requests whose results are remembered.
const REQUESTS_MAX: usize = 200;

/// Runs the backup, restore and WAL operations of this node.
pub struct Backups {
    /// Holds `PROJECT/ENV/VOLUME`.
    volumes_dir: PathBuf,
    /// Holds the repositories of policies that name no destination.
    local_backups_dir: PathBuf,
    /// Holds the repositories hosted for other nodes.
    hosted_dir: PathBuf,
    data_dir: PathBuf,
    directories: AllowedDirectories,
    instance_role: Option<InstanceRole>,
    cgroups: Option<CgroupRoot>,
    requests: Mutex<BTreeMap<RequestKey, TrackedRequest>>,
    link: watch::Sender<Option<ServerLink>>,
    /// Limits the connections to the repositories hosted here.
    serving: Semaphore,
    /// Limits the connections to repositories on other nodes.
    tunneled: Arc<Semaphore>,
    /// WAL shipping tasks, by workload and destination.
    wal_shippers: Mutex<BTreeMap<(WorkloadKey, String), wal_shipping::ShipperHandle>>,
    followers: Mutex<BTreeMap<WorkloadKey, continuous::FollowerState>>,
    /// Post-backup hooks that a previous agent did not get to run.
    pending_hooks: post_hook::PendingHooks,
    /// Cancelled when the agent has stopped its replicas, so that no more WAL can arrive.
    wal_complete: CancellationToken,
    /// Held while a local repository may get its WAL key, so that it gets only one.
    wal_start: tokio::sync::Mutex<()>,
}

/// The parts of the agent that backup operations use to reach workloads.
pub struct BackupContext {
    pub runtime: Runtime,
    /// Holds the run directory of a drill's check.
    pub allocs_dir: PathBuf,
    pub files: Arc<ConfigFileRenderer>,
    pub networks: RunNetworks,
    pub run_registry: Arc<RunRegistry>,
}

fn failed(kind: FailureKind, message: impl Into<String>) -> BackupEvent {
    BackupEvent::Failed(BackupFailure::new(kind, message))
}

/// Connects an operation to its requester: carries progress events and cancellation.
struct Requester {
    events: watch::Sender<BackupEvent>,
    cancel: CancellationToken,
}

impl Requester {
    fn new() -> (Requester, watch::Receiver<BackupEvent>) {
        let (sender, receiver) = watch::channel(BackupEvent::Progress(Progress::default()));
        (
            Requester {
                events: sender,
                cancel: CancellationToken::new(),
            },
            receiver,
        )
    }
}

/// Identifies a request. An in-place restore has two, with the same ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RequestKey {
    id: RunId,
    fetch_only: bool,
}

/// A request that is running or has finished.
struct TrackedRequest {
    events: watch::Receiver<BackupEvent>,
    cancel: CancellationToken,
    settings: Option<RecordedSettings>,
}

fn cancelled() -> BackupFailure {
    BackupFailure::new(FailureKind::Cancelled, "cancelled")
}

/// Context of a request: the workload's runs on this node, and the requester.
struct LocalContext<'a> {
    runs: &'a [Arc<dyn Run>],
    requester: &'a Requester,
}

async fn blocking<T: Send + 'static>(
    staging: &Staging,
    work: fn(&Staging) -> io::Result<T>,
) -> io::Result<T> {
    let staging = staging.clone();
    tokio::task::spawn_blocking(move || work(&staging))
        .await
        .map_err(io::Error::other)
        .flatten()
}

impl Backups {
    pub fn new(
        data_dir: &Path,
        volumes_dir: &Path,
        cgroup_owner: &str,
        config: BackupSection,
    ) -> Arc<Self> {
        let BackupSection {
            directories,
            instance_role,
        } = config;
        // The driver has already warned if there are no cgroups.
        let cgroups = CgroupRoot::open(cgroup_owner).ok();
        if let Some(root) = &cgroups {
            root.thaw();
        }
        drill::sweep(volumes_dir);
        crate::storage::volumes::trash::sweep(volumes_dir);
        staging::recover_interrupted_swap(volumes_dir, &|key, path| {
            directories::resolve(&directories, data_dir, key, path)
        });
        let own_dir = data_dir.join("backups");
        Arc::new(Backups {
            volumes_dir: volumes_dir.to_owned(),
            pending_hooks: post_hook::load_pending(&own_dir),
            local_backups_dir: own_dir,
            hosted_dir: data_dir.join("kept-backups"),
            data_dir: data_dir.to_owned(),
            directories,
            instance_role,
            cgroups,
            requests: Mutex::default(),
            link: watch::Sender::new(None),
            serving: Semaphore::new(remote::SERVING_MAX),
            tunneled: Arc::new(Semaphore::new(remote::TUNNELED_MAX)),
            wal_shippers: Mutex::default(),
            followers: Mutex::default(),
            wal_complete: CancellationToken::new(),
            wal_start: tokio::sync::Mutex::default(),
        })
    }

    /// Sets or clears the connection to the servers.
    pub fn set_link(&self, link: Option<ServerLink>) {
        self.link.send_replace(link);
    }

    /// Starts a request, or finds it by its ID, and returns its events. `runs` are the workload's runs on this node.
    /// `drill_target` is one of its allocations, which may have ended.
    pub fn begin(
        self: &Arc<Self>,
        request: BackupRequest,
        runs: Vec<Arc<dyn Run>>,
        drill_target: Option<DrillTarget>,
        ctx: &Arc<BackupContext>,
    ) -> watch::Receiver<BackupEvent> {
        let mut requests = self.requests.lock();
        let key = RequestKey {
            id: request.id,
            fetch_only: request.fetch_only,
        };
        if request.cancelled || !requests.contains_key(&key) {
            self.discard_abandoned(&request, &requests, &ctx.runtime);
        }
        if let Some(tracked) = requests.get(&key) {
            if request.cancelled {
                tracked.cancel.cancel();
            }
            return tracked.events.clone();
        }
        // A cancelled restore still runs: a previous agent may have completed it, or left part of it behind.
        let must_run = matches!(request.task, BackupOperation::Restore { .. }) && !key.fetch_only;
        let is_late = key.fetch_only
            && requests.contains_key(&RequestKey {
                fetch_only: false,
                ..key
            });
        if (request.cancelled && !must_run) || is_late {
            return watch::channel(BackupEvent::Failed(cancelled())).1;
        }
        while requests.len() >= REQUESTS_MAX {
            // IDs are roughly ordered by creation time.
            let finished_id = requests
                .iter()
                .find(|(_, tracked)| !matches!(*tracked.events.borrow(), BackupEvent::Progress(_)))
                .map(|(id, _)| *id);
            let Some(finished_id) = finished_id else {
                break;
            };
            requests.remove(&finished_id);
        }
        let (requester, receiver) = Requester::new();
        if request.cancelled {
            requester.cancel.cancel();
        }
        requests.insert(
            key,
            TrackedRequest {
                events: receiver.clone(),
                cancel: requester.cancel.clone(),
                settings: RecordedSettings::of(&request),
            },
        );
        drop(requests);
        let this = self.clone();
        let detach = ctx.runtime.detach.clone();
        let leave = ctx.runtime.leave.clone();
        let shared = Arc::clone(ctx);
        ctx.runtime.spawn("backup", async move {
            let final_event = tokio::select! {
                final_event = this.execute(&request, runs, drill_target, &shared, &requester) => final_event,
                // The worker exits when its stdin closes. The requester retries with the next agent.
                () = detach.cancelled() => return,
                () = leave.cancelled() => return,
            };
            requester.events.send_replace(final_event);
        });
        receiver
    }

    async fn execute(
        &self,
        request: &BackupRequest,
        runs: Vec<Arc<dyn Run>>,
        drill_target: Option<DrillTarget>,
        ctx: &BackupContext,
        requester_handle: &Requester,
    ) -> BackupEvent {
        let mut tunnels = Tunnels::new();
        let repository = match self.repository(request, &mut tunnels) {
            Ok(repository) => repository,
            Err(reason) => return failed(FailureKind::Storage, reason),
        };
        let local = LocalContext {
            runs: &runs,
            requester: requester_handle,
        };
        let task = match &request.task {
            BackupOperation::Backup { .. } => {
                let spec = drill_target.and_then(|target| target.alloc.spec().ok());
                return Box::pin(self.back_up(request, repository, spec.as_ref(), local, ctx))
                    .await;
            }
            BackupOperation::Restore {
                snapshot,
                load: Some(load),
                ..
            } => {
                return self.load(request, snapshot, load, repository, local).await;
            }
            BackupOperation::Restore { .. } => {
                let running = drill_target
                    .filter(|_| !runs.is_empty())
                    .and_then(|target| target.alloc.spec().ok());
                let restore = self.restore(request, repository, running.as_ref(), requester_handle);
                if request.fetch_only && !runs.is_empty() {
                    return self.keep_free_space(restore, requester_handle).await;
                }
                return restore.await;
            }
            BackupOperation::Undo {
                restore,
                directories,
            } => return self.undo(request, *restore, directories).await,
            BackupOperation::Drill(drill) => {
                return self
                    .drill(
                        request,
                        drill,
                        repository,
                        drill_target,
                        ctx,
                        requester_handle,
                    )
                    .await;
            }
            BackupOperation::Inspect(inspection) => {
                return self
                    .inspect(request, *inspection, repository, requester_handle)
                    .await;
            }
            BackupOperation::Fetch { .. } | BackupOperation::ShipWal { .. } => {
                return failed(FailureKind::Refused, "this operation cannot be queued");
            }
            BackupOperation::List { snapshot, path } => WorkerTask::List {
                snapshot: snapshot.clone(),
                path: path.clone(),
            },
            BackupOperation::Check {
                subset,
                expected,
                wal,
            } => {
                let task = WorkerTask::Check {
                    subset: *subset,
                    expected: expected.clone(),
                };
                let job = WorkerJob { repository, task };
                let spec = drill_target.and_then(|target| target.alloc.spec().ok());
                let volumes = spec.map(|spec| spec.placement.volumes).unwrap_or_default();
                let check =
                    self.check_with_wal(request, job, wal.as_ref(), &volumes, requester_handle);
                return Box::pin(check).await;
            }
            BackupOperation::Forget {
                snapshots,
                retain_for,
                oldest,
                last,
            } => {
                let log = oldest.map(|oldest| (request.workload.workload.to_string(), oldest));
                WorkerTask::Forget {
                    snapshots: snapshots.clone(),
                    retain_for: *retain_for,
                    wal: log,
                    last: *last,
                }
            }
            BackupOperation::Usage => WorkerTask::Usage,
            BackupOperation::Copy {
                snapshots,
                to,
                access,
                first,
            } => {
                match self.repository_at(request, Some(to), access.as_ref(), *first, &mut tunnels) {
                    Ok(to) => {
                        let workload = request.workload.to_string();
                        WorkerTask::Copy(CopyParams {
                            snapshots: snapshots.clone(),
                            to,
                            may_create: *first,
                            workload,
                        })
                    }
                    Err(reason) => return failed(FailureKind::Storage, reason),
                }
            }
        };
        self.run_job(WorkerJob { repository, task }, requester_handle)
            .await
    }

    /// Returns the directory that holds an environment's volumes.
    fn volumes(&self, key: &WorkloadKey, environment: Option<&Name>) -> PathBuf {
        self.volumes_dir
            .join(key.project.as_str())
            .join(environment.unwrap_or(&key.environment).as_str())
    }

    /// Resolves host directories to real paths, keyed by their names in the backup. The error is human-readable.
    fn directories(
        &self,
        request: &BackupRequest,
        named: &[String],
    ) -> Result<BTreeMap<String, PathBuf>, String> {
        let find = |path: &String| {
            let real_path =
                directories::resolve(&self.directories, &self.data_dir, &request.workload, path)?;
            Ok((directory::to_entry_name(path), real_path))
        };
        named.iter().map(find).collect()
    }

    /// Restores volumes and host directories, either in place or alongside the existing ones.
    async fn restore(
        &self,
        request: &BackupRequest,
        repository: RepositoryConfig,
        running: Option<&WorkloadSpec>,
        requester: &Requester,
    ) -> BackupEvent {
        let BackupOperation::Restore {
            snapshot,
            paths,
            volumes,
            directories,
            in_place,
            dry_run,
            until,
            load: _,
            into,
        } = &request.task
        else {
            return failed(FailureKind::Refused, "not a restore request");
        };
        let mut place = Staging::new(
            self.volumes(&request.workload, into.as_ref()),
            request,
            *in_place,
        );
        if let Some(done) = place.completed_result() {
            if *in_place && let Some(until) = until {
                self.record_restore_in_wal(request, *until); // the previous agent may have died before this
            }
            return BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                location: done,
                ..RestoreSummary::default()
            }));
        }
        let missing_archive =
            self.missing_archive(&request.workload, request.wal_destination.as_deref());
        // A move has no volumes to replace.
        let replaces_database = *in_place && until.is_some() && !volumes.is_empty();
        // A secondary destination may be previewed on another node, so the primary's preview reports a missing archive.
        let previews_primary =
            *dry_run && request.to == request.wal_destination && !self.has_repository_dir(request);
        if let Some(reason) = missing_archive
            .clone()
            .filter(|_| replaces_database || previews_primary)
        {
            return failed(FailureKind::Refused, reason);
        }
        if *in_place && !*dry_run {
            let disk = if self.volumes_dir.is_dir() {
                &self.volumes_dir
            } else {
                &self.data_dir
            };
            let found = self.directories(request, directories).and_then(|found| {
                found
                    .values()
                    .try_for_each(|at| directories::check_swappable(at, disk))?;
                Ok(found)
            });
            match found {
                Ok(found) => place = place.with_directories(found),
                Err(reason) => return failed(FailureKind::Refused, reason),
            }
        }
        if *in_place && let Err(error) = place.check_targets(volumes.iter().map(Name::as_str)) {
            return failed(
                FailureKind::Refused,
                format!(
                    "the data cannot be replaced in place: {error}; restore with --to-new-volume instead"
                ),
            );
        }
        let fetched = self.fetched(request).await.filter(|_| place.dir().is_dir());
        let _follower_guard = if *in_place && !*dry_run && !request.fetch_only {
            self.wait_for_follower(&request.workload).await
        } else {
            None
        };
        // Do this first: a previous agent may have died in the middle of a swap.
        if fetched.is_none()
            && let Err(error) = blocking(&place, Staging::clear).await
        {
            return failed(
                FailureKind::Storage,
                format!("failed to prepare a directory for the restored data: {error}"),
            );
        }
        let rehearsal = until
            .filter(|_| repository.read_only)
            .and_then(|_| self.rehearsal_archive(request));
        let swaps = *in_place && !*dry_run && !request.fetch_only;
        if let Some(dir) = rehearsal.clone().filter(|_| swaps)
            && let Err(error) = rehearsal::reset(dir).await
        {
            return failed(
                FailureKind::Storage,
                format!("failed to clear the WAL of an earlier rehearsal: {error}"),
            );
        }
        // WAL that is not archived yet exists only on this disk, and is about to be moved aside.
        let collect_error = if until.is_some() && !*dry_run && rehearsal.is_none() {
            self.collect_unarchived(request, volumes).await.err()
        } else {
            None
        };
        let (replay, _log) =
            match self.replay(request, *until, *in_place, rehearsal.is_some() && !swaps) {
                Ok(replay) => replay,
                Err(reason) => return failed(FailureKind::Storage, reason),
            };
        let replay = replay.map(|replay| ReplayParams {
            // The running database keeps its archive's key.
            continues_archiving: replay.continues_archiving && !request.fetch_only,
            is_data_restored: fetched.is_some(),
            ..replay
        });
        let paths = paths.clone();
        let target = place.dir();
        let restore = RestoreParams {
            snapshot: snapshot.clone(),
            paths,
            target,
            dry_run: *dry_run,
            replay,
            durable: true,
        };
        let pending = if until.is_some() && *dry_run && rehearsal.is_none() {
            self.unarchived_since(request, volumes).await
        } else {
            None
        };
        let mut restored = self
            .run_restore_job(repository, restore, fetched, requester)
            .await;
        let must_be_exact = request.fetch_only || request.new_database_volume.is_some();
        if let Some(until) = until.filter(|_| must_be_exact) {
            restored = prefetch::refuse_inexact(restored, snapshot, until);
        }
        if *in_place
            && !*dry_run
            && matches!(restored, BackupEvent::Done(_))
            && let Some(name) = database::volume_name(&request.workload.workload)
        {
            let staged = place.dir().join(name.as_str());
            let current = self.volumes(&request.workload, None).join(name.as_str());
            if let Err(error) = database_volume::check_restored(&staged, &current, running) {
                restored = failed(FailureKind::Refused, error.to_string());
            }
        }
        let will_run = *in_place || request.new_database_volume.is_some();
        if will_run && !*dry_run && matches!(restored, BackupEvent::Done(_)) {
            let replaced = in_place.then(|| self.volumes(&request.workload, None));
            if let Err(error) = tablespaces::check(place.dir(), replaced).await {
                restored = failed(FailureKind::Refused, error.to_string());
            }
        }
        if let BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
            replay_end: Some(reached),
            ..
        })) = &mut restored
        {
            if pending.is_some()
                && let Some(name) = &reached.missing
                && self.awaits_archiving(request, volumes, name).await
            {
                reached.missing = None; // a restore collects it first
            }
            // Unarchived WAL matters only if the archive ends before the target time, and has no gap.
            reached.pending = pending.filter(|since| {
                reached.next.is_none()
                    && reached.missing.is_none()
                    && until.is_some_and(|until| *since < until)
            });
        }
        match restored {
            done @ BackupEvent::Done(_) if request.fetch_only => done,
            BackupEvent::Done(BackupTaskOutput::Restored(mut restored)) if !*dry_run => {
                match blocking(&place, Staging::commit).await {
                    Ok(place) => {
                        restored.location = place;
                        if let Some(reason) = collect_error {
                            restored.location += &format!("; {WAL_NOT_COLLECTED}: {reason}");
                        }
                        if *in_place && let Some(until) = until {
                            self.record_restore_in_wal(request, *until);
                        }
                        BackupEvent::Done(BackupTaskOutput::Restored(restored))
                    }
                    Err(error) => {
                        let _ = blocking(&place, Staging::clear).await; // best effort, as below
                        failed(
                            FailureKind::Storage,
                            format!("failed to move the restored data into place: {error}"),
                        )
                    }
                }
            }
            BackupEvent::Done(BackupTaskOutput::Restored(preview)) => {
                BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                    missing_archive,
                    ..preview
                }))
            }
            other if *dry_run => other,
            other => {
                let _ = blocking(&place, Staging::clear).await; // the data is useless; the next attempt also clears it
                other
            }
        }
    }

    /// Marks the restore in the WAL archive: the database's later writes belong to a new timeline.
    fn record_restore_in_wal(&self, order: &BackupRequest, until: Timestamp) {
        let recorded = self
            .wal_dir(&order.workload, order.wal_destination.as_deref())
            .map(|wal| wal::mark_restored(&wal, order.number, until));
        if let Ok(Err(error)) = recorded {
            tracing::warn!(workload = %order.workload, %error, "failed to record the restore in the WAL archive; a later restore may choose the wrong timeline");
        }
    }

    /// Undoes an in-place restore by swapping the previous data back.
    async fn undo(
        &self,
        order: &BackupRequest,
        restore: RunId,
        directories: &[String],
    ) -> BackupEvent {
        let _follower_guard = self.wait_for_follower(&order.workload).await;
        let directories = match self.directories(order, directories) {
            Ok(directories) => directories,
            Err(reason) => return failed(FailureKind::Refused, reason),
        };
        let place = Staging::new(self.volumes(&order.workload, None), order, true)
            .with_directories(directories)
            .for_restore(restore);
        match blocking(&place, Staging::undo).await {
            Ok(place) => {
                let recorded = self
                    .wal_dir(&order.workload, order.wal_destination.as_deref())
                    .map(|wal| wal::mark_undone(&wal, order.number));
                if let Ok(Err(error)) = recorded {
                    tracing::warn!(workload = %order.workload, %error, "failed to record the undo in the WAL archive; a later restore may choose the wrong timeline");
                }
                BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                    location: place,
                    ..RestoreSummary::default()
                }))
            }
            Err(error) => failed(
                FailureKind::Storage,
                format!("failed to put the previous data back: {error}"),
            ),
        }
    }

    /// Restores a dump by piping it into the load command in a replica. A dump of the current data is saved first.
    async fn load(
        &self,
        request: &BackupRequest,
        snapshot: &str,
        load: &DumpCommands,
        repository: RepositoryConfig,
        LocalContext {
            runs,
            requester: requester_handle,
        }: LocalContext<'_>,
    ) -> BackupEvent {
        let refused = |reason: String| failed(FailureKind::Refused, reason);
        let WorkloadKey {
            project,
            environment,
            workload,
        } = &request.workload;
        let safety_dump = self
            .local_backups_dir
            .join(project.as_str())
            .join(environment.as_str())
            .join("before")
            .join(workload.as_str());
        let safety_dump = dump::SafetyDump::new(safety_dump, request.id);
        let spool = match Spool::new(self.local_backups_dir.join(format!(".load-{}", request.id))) {
            Ok(spool) => spool,
            Err(error) => {
                return failed(
                    FailureKind::Storage,
                    format!("failed to prepare a directory for the restored data: {error}"),
                );
            }
        };
        let target = spool.0.join("restored");
        let current_dump = spool.0.join("now");
        let snapshot = snapshot.to_owned();
        let restore = RestoreParams {
            snapshot,
            paths: vec![],
            target: target.clone(),
            dry_run: false,
            replay: None,
            durable: false,
        };
        let event = self
            .run_job(
                WorkerJob {
                    repository,
                    task: WorkerTask::Restore(restore),
                },
                requester_handle,
            )
            .await;
        let event = if requester_handle.cancel.is_cancelled() {
            BackupEvent::Failed(cancelled())
        } else {
            event
        };
        let mut restored = match event {
            BackupEvent::Done(BackupTaskOutput::Restored(restored)) => restored,
            BackupEvent::Failed(failure) if safety_dump.exists() => {
                return BackupEvent::Failed(safety_dump.roll_back(runs, &load.load, failure).await);
            }
            other => return other,
        };
        // Do not dump again if a previous agent died during the load: the current data is then a mix of old and
        // restored.
        if !safety_dump.exists() {
            if let Err(reason) = dump::dump(runs, &load.dump, &current_dump).await {
                return refused(format!(
                    "the dump was not loaded, because the current data could not be saved: the `backup.dump` command {reason}; if the data is damaged, stop the workload, move its files aside, restart it and retry"
                ));
            }
            if let Err(error) = safety_dump.save(&current_dump) {
                return failed(
                    FailureKind::Storage,
                    format!(
                        "the dump was not loaded, because the current data could not be saved: {error}"
                    ),
                );
            }
        }
        let previous = safety_dump.path();
        let earlier = safety_dump.earlier_note();
        if let Err(reason) =
            dump::load(runs, &load.load, &target.join(dump::FILE).join(dump::FILE)).await
        {
            return refused(format!(
                "{PARTLY_LOADED}: the `backup.load` command {reason}; the previous data is in {}{earlier}",
                previous.display()
            ));
        }
        safety_dump.mark_complete();
        restored.location = format!(
            "loaded by the `backup.load` command; the previous data is kept in {} for a day, and then until the next restore{earlier}",
            previous.display()
        );
        BackupEvent::Done(BackupTaskOutput::Restored(restored))
    }

    /// Plans the WAL replay for a point-in-time restore. Without a usable archive on this node, the WAL is downloaded
    /// from the backup's destination into the returned temporary directory.
    fn replay(
        &self,
        request: &BackupRequest,
        until: Option<Timestamp>,
        continues_archiving: bool,
        ignores_local: bool,
    ) -> Result<(Option<ReplayParams>, Option<Spool>), String> {
        let Some(until) = until else {
            return Ok((None, None));
        };
        let log = self.wal_dir(&request.workload, request.wal_destination.as_deref())?;
        let is_wal_with_backups = BackupDestination::is_local(request.to.as_deref())
            && self.wal_dir(&request.workload, request.to.as_deref())? == log;
        let remote = (!is_wal_with_backups).then(|| request.workload.workload.to_string());
        let has_local = continues_archiving || is_wal_with_backups || log.join(RECIPIENT).exists();
        if has_local && !ignores_local {
            return Ok((
                Some(ReplayParams {
                    wal: log,
                    until,
                    remote_name: remote,
                    continues_archiving,
                    is_data_restored: false,
                }),
                None,
            ));
        }
        let (wal, spool) = self.scratch_wal_dir(request)?;
        Ok((
            Some(ReplayParams {
                wal,
                until,
                remote_name: remote,
                continues_archiving,
                is_data_restored: false,
            }),
            Some(spool),
        ))
    }

    /// Creates a temporary directory for WAL downloaded from a backup's destination.
    fn scratch_wal_dir(&self, request: &BackupRequest) -> Result<(PathBuf, Spool), String> {
        let spool = Spool::new(self.local_backups_dir.join(format!(".log-{}", request.id)))
            .map_err(|error| {
                format!("failed to create a temporary directory for the WAL: {error}")
            })?;
        Ok((spool.0.clone(), spool))
    }
}

/// Runs a hook command in one of the replicas.
async fn run_hook(runs: &[Arc<dyn Run>], argv: &[String]) -> Result<(), String> {
    if argv.is_empty() {
        return Ok(());
    }
    let run = runs
        .first()
        .ok_or("needs a running replica, and there is none")?;
    let result = exec_captured(&**run, argv.to_vec(), HOOK_TIMEOUT)
        .await
        .map_err(|reason| format!("could not run: {reason}"))?;
    if result.code == 0 {
        return Ok(());
    }
    let output = String::from_utf8_lossy(&result.output);
    Err(format!(
        "exited with code {}: {}",
        result.code,
        output
            .lines()
            .last()
            .unwrap_or_default()
            .chars()
            .take(200)
            .collect::<String>()
    ))
}
