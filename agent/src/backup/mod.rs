//! Backs up and restores this node's volumes and host directories.
//!
//! The engine that reads and writes repositories runs as a separate process (the `optimus` binary with a hidden
//! command) in its own cgroup. This module resolves paths and destinations for it. Requests are idempotent by ID:
//! repeating one returns its progress. Restored data never replaces existing data file by file. It is written to a
//! staging directory, verified, and then swapped in atomically.

mod adoption;
mod archive_settings;
mod continuous;
mod create;
mod database_volume;
mod directories;
mod disk_space;
mod drill;
mod dump;
mod external_data;
mod fetch;
mod former_host;
mod freeze;
mod gap_check;
mod handover;
mod inspect;
mod interruption;
mod load;
mod migration;
mod new_database;
mod online;
mod post_hook;
mod prefetch;
mod previous_data;
mod rehearsal;
mod remote;
mod repositories;
mod restore;
mod restore_markers;
mod scratch;
mod settings;
mod staging;
mod standby;
mod tablespaces;
pub mod wal;
mod wal_check;
mod wal_gaps;
mod wal_shipping;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupOperation, BackupRequest, CopyParams, FailureKind, Finding,
    Progress, WorkerJob, WorkerTask,
};
use optimus_common::spec::backup::directory;
use optimus_common::{Name, RunId, WorkloadKey};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::repositories::Tunnels;
use self::settings::RecordedSettings;
use self::staging::Staging;
use crate::driver::registry::RunRegistry;
use crate::driver::{Driver, Run, exec_captured};
use crate::isolation::CgroupRoot;
use crate::network::ServerLink;
use crate::node::config::{AllowedDirectories, BackupSection};
use crate::node::instance_role::InstanceRole;
use crate::proxy::RunNetworks;
use crate::runtime::Runtime;
use crate::storage::config_files::ConfigFileRenderer;
pub use continuous::FollowGuard;
pub use drill::DrillTarget;
pub use previous_data::remove as remove_previous_data;
pub(crate) use scratch::remove_run;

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
    /// Identifies this node in a WAL archive that other nodes can reach too.
    writer: String,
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
    /// The drivers that start the programs of a rehearsal.
    pub drivers: Vec<Arc<dyn Driver>>,
}

fn failed(kind: FailureKind, message: impl Into<String>) -> BackupEvent {
    BackupEvent::Failed(BackupFailure::new(kind, message))
}

fn timestamp(at: std::time::SystemTime) -> optimus_common::Timestamp {
    let since_epoch = at.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    optimus_common::Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(0))
}

/// Like [`failed`], for a failure that shows something about the data.
fn found(finding: Finding, kind: FailureKind, message: impl Into<String>) -> BackupEvent {
    BackupEvent::Failed(BackupFailure::new(kind, message).with(finding))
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
        scratch::sweep(volumes_dir);
        crate::storage::volumes::trash::sweep(volumes_dir);
        staging::recover_interrupted_swap(volumes_dir, &|key, path| {
            directories::resolve(&directories, data_dir, key, path)
        });
        let own_dir = data_dir.join(crate::data_dir::BACKUPS);
        Arc::new(Backups {
            volumes_dir: volumes_dir.to_owned(),
            pending_hooks: post_hook::load_pending(&own_dir),
            local_backups_dir: own_dir,
            hosted_dir: data_dir.join(crate::data_dir::HOSTED_BACKUPS),
            data_dir: data_dir.to_owned(),
            writer: cgroup_owner.to_owned(),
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
        self.discard_stale_wal(request).await;
        let mut tunnels = Tunnels::new();
        let repository = self.repository(request, &mut tunnels);
        // An adoption is the last resort if the backups are gone, so it needs no repository.
        if let BackupOperation::Adopt { volumes } = &request.task {
            return self
                .adopt(request, volumes, repository, requester_handle)
                .await;
        }
        let repository = match repository {
            Ok(repository) => repository,
            Err(error) => return BackupEvent::Failed(error.into()),
        };
        let local = LocalContext {
            runs: &runs,
            requester: requester_handle,
        };
        let task = match &request.task {
            BackupOperation::Backup { .. } => {
                let spec = drill_target.and_then(|target| target.alloc.spec().ok());
                let backup = Box::pin(self.back_up(request, repository, spec.as_ref(), local, ctx));
                return self.spare_disk(request, backup, requester_handle).await;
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
                    return Box::pin(self.keep_free_space(restore, requester_handle)).await;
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
            BackupOperation::Rehearse(params) => {
                return Box::pin(self.rehearse(request, params, repository, ctx, requester_handle))
                    .await;
            }
            BackupOperation::Inspect(inspection) => {
                return self
                    .inspect(request, *inspection, repository, requester_handle)
                    .await;
            }
            BackupOperation::Adopt { .. }
            | BackupOperation::Fetch { .. }
            | BackupOperation::ShipWal { .. } => {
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
                volumes,
                ..
            } => {
                let task = WorkerTask::Check {
                    subset: *subset,
                    expected: expected.clone(),
                };
                let job = WorkerJob { repository, task };
                // Nothing captures the last segment of a stopped PostgreSQL, which shows whether the archive has lost its
                // newest files.
                if wal.is_some()
                    && runs.is_empty()
                    && !job.repository.read_only
                    && request.to == request.wal_destination
                    && let Err(why) = self.collect_unarchived(request, volumes).await
                {
                    tracing::warn!(workload = %request.workload, why, "failed to collect the WAL for a check");
                }
                let check = self.check_with_wal(request, job, volumes, requester_handle);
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
            BackupOperation::Usage => WorkerTask::Usage {
                wal: request.workload.workload.to_string(),
            },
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
                    Err(error) => return BackupEvent::Failed(error.into()),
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
            let real_path = match request.granted_directories.contains(path) {
                true => directories::resolve_granted(&self.data_dir, path)?,
                false => directories::resolve(
                    &self.directories,
                    &self.data_dir,
                    &request.workload,
                    path,
                )?,
            };
            Ok((directory::to_entry_name(path), real_path))
        };
        named.iter().map(find).collect()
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
