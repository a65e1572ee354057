//! The container driver, which talks to Docker Engine or a compatible API over its socket.
//!
//! [`engine`] tracks engine availability, [`create`] builds the create request, [`images`] pulls and deletes images,
//! [`release_image`] finds the one that a release recorded,
//! [`run`] supervises a live container, and [`output`] stores its logs. Each attempt has one container,
//! `optimus-<alloc>-<attempt>`, labelled with this agent's id. Containers without that label are never touched. If the
//! engine's cgroup driver allows it (cgroupfs), the container runs under the agent's cgroup
//! `<owner>-containers/<alloc>.<attempt>`, which provides limits, accounting and killing as for processes.
//!
//! The engine can become unavailable at any time. The last known state is stored in the run directory ([`record`]), and
//! failed removals are retried later ([`sweep`]). An exclusive allocation has a watchdog that enforces its [`lease`].
//! An OCI runtime without an engine would be a separate driver.

pub mod build;
mod cgroup;
mod create;
mod credential_helper;
mod declarations;
pub mod engine;
mod engine_options;
mod exec;
mod exit_status;
mod file_volumes;
mod host_root;
mod image_config;
mod image_files;
mod image_user;
pub mod images;
mod lease;
mod login;
mod mask_store;
mod mounts;
mod output;
mod privileges;
mod publish;
mod pull;
mod record;
mod release_image;
mod resize;
mod run;
pub mod selinux;
mod sidecars;
mod start;
mod stop_signal;
mod subpaths;
mod sweep;
mod written;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::env::Env;
use optimus_common::reason::Reason;
use optimus_common::spec::{ImageDeclarations, PullPolicy, ResolvedImage, Resources, WorkloadSpec};
use optimus_common::units::Bytes;
use optimus_host::spawn::restart_on_panic;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use self::create::ALLOC_LABEL;
use self::engine::{CALL_TIMEOUT, Engine, EngineError, EngineState};
use self::images::{ImageGcWatermarks, Images};
use self::lease::LeaseWatchdog;
pub(crate) use self::lease::WATCHDOG_DIR;
pub(crate) use self::login::repository_and_tag;
use self::mask_store::MaskStore;
use self::output::OutputStore;
pub(crate) use self::record::CONTAINER_FILE;
use self::record::{ContainerRecord, END_FILE, EndRecord, container_name};
use self::run::{ContainerHandle, ContainerRun, run_blocking};
pub(crate) use self::sweep::remove_cgroup_dirs;
use super::process::limits::Enforcer;
use super::{Driver, RecoveredRun, Run, RunEnd, StartError, StartRequest};
use crate::data_dir::alloc_dir;
use crate::isolation::{ControlGroup, cgroup_of};
use crate::ledger::Sealer;
use crate::logs::segments;
use crate::node::container_config::ContainerSection;
use crate::node::fingerprint::DriverFingerprint;
use crate::storage::artifacts::Artifacts;
use crate::storage::kept_files::WrittenFiles;

/// Maximum number of concurrent container starts. More do not make the engine faster.
const STARTS_MAX: usize = 16;
/// Interval between image garbage collection passes.
const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum wait for the driver's own tasks at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Node settings for the container driver.
#[derive(Debug, Clone)]
pub struct ContainerConfig {
    /// Engine socket. If unset, the standard locations are tried.
    pub socket: Option<PathBuf>,
    /// Seals the secrets that are masked in a container's logs. `None` if the driver only removes containers.
    pub sealer: Option<Sealer>,
    /// The agent's data directory, which holds the image ledger, registry logins and the agent's id.
    pub data_dir: PathBuf,
    /// Holds `<alloc>/<attempt>/`; an absolute path.
    pub allocs_dir: PathBuf,
    /// The `optimus-runner` binary.
    pub runner: PathBuf,
    pub allow_unenforced: bool,
    /// The node's name, for `OPTIMUS_NODE`.
    pub node: String,
    /// The address that the node advertises, for `container.bind = "node"`.
    pub address: String,
    /// The operator's defaults and permissions.
    pub settings: ContainerSection,
    /// Name of the agent's parent cgroup. The parent cgroup of containers is its sibling.
    pub cgroup_owner: String,
    /// Devices that the node offers.
    pub devices: crate::node::devices::Devices,
    /// Holds the volumes; an absolute path.
    pub volumes_dir: PathBuf,
    /// Source of images that were built by cluster nodes.
    pub artifacts: Arc<Artifacts>,
}

/// Runs containers. Cheap to clone.
#[derive(Clone)]
pub struct ContainerDriver {
    shared: Arc<Shared>,
}

struct Shared {
    config: ContainerConfig,
    /// This agent's id, used in container labels.
    owner: String,
    engine: Arc<Engine>,
    images: Images,
    enforcer: Enforcer,
    env: Env,
    starts: Semaphore,
    close: CancellationToken,
    tasks: TaskTracker,
    leftovers: Mutex<sweep::Leftovers>,
}

impl ContainerDriver {
    /// Creates the driver and probes for the engine for at most a few seconds. Starts are rejected until an engine is
    /// available.
    pub async fn new(config: ContainerConfig, env: Env) -> io::Result<Self> {
        let owner = owner_id(&config.data_dir, &env)?;
        let engine = Arc::new(Engine::open(config.socket.clone(), env.clone()).await);
        let images = Images::open(
            Arc::clone(&engine),
            &config.data_dir,
            config.settings.registries.clone(),
            env.clone(),
        );
        let enforcer = Enforcer::open(
            &cgroup_owner(&config),
            config.allow_unenforced,
            &config.allocs_dir,
        );
        let driver = ContainerDriver {
            shared: Arc::new(Shared {
                owner,
                engine,
                images,
                enforcer,
                env,
                starts: Semaphore::new(STARTS_MAX),
                close: CancellationToken::new(),
                tasks: TaskTracker::new(),
                leftovers: Mutex::default(),
                config,
            }),
        };
        driver
            .shared
            .spawn_loop("container-engine", |shared| async move {
                shared.engine.watch(shared.close.clone()).await
            });
        driver
            .shared
            .spawn_loop("container-leftovers", |shared| async move {
                shared.retry_removals().await
            });
        driver
            .shared
            .spawn_loop("container-images", |shared| async move {
                loop {
                    tokio::select! {
                        () = shared.env.clock.sleep(IMAGE_GC_INTERVAL) => {}
                        () = shared.close.cancelled() => return,
                    }
                    shared.images.collect(ImageGcWatermarks::default()).await;
                }
            });
        Ok(driver)
    }

    /// Subscribes to changes in engine availability.
    pub fn changes(&self) -> watch::Receiver<EngineState> {
        self.shared.engine.changes()
    }

    /// Whether the engine responds. Returns `None` if it does not and the host shows no sign of having one.
    pub fn engine_available(&self) -> Option<bool> {
        let engine = &self.shared.engine;
        let is_up = matches!(engine.state(), EngineState::Up(_));
        (is_up || engine.expected()).then_some(is_up)
    }

    pub fn engine(&self) -> &Engine {
        &self.shared.engine
    }

    /// Returns the directory of the engine's images, if the engine responds.
    pub fn image_dir(&self) -> Option<PathBuf> {
        let up = self.shared.engine.connection().ok()?;
        Some(up.facts.image_dir.clone())
    }

    /// Deletes images that the agent pulled, according to the watermarks. Returns the number deleted.
    pub async fn collect_images(&self, watermarks: ImageGcWatermarks) -> usize {
        self.shared.images.collect(watermarks).await
    }

    /// Stops the driver's tasks and leaves the containers running.
    pub async fn close(&self) {
        self.shared.close.cancel();
        self.shared.tasks.close();
        tokio::select! {
            () = self.shared.tasks.wait() => {}
            () = self.shared.env.clock.sleep(CLOSE_TIMEOUT) => tracing::warn!("timed out waiting for container driver tasks to stop"),
        }
    }

    /// Returns the names of this agent's containers, or none if the engine does not respond.
    pub(crate) async fn container_names(&self) -> Vec<String> {
        self.shared.list_owned().await.unwrap_or_default()
    }

    /// Removes all of this agent's containers and their parent cgroup.
    pub async fn remove_all(&self) {
        self.shared.remove_everything().await;
        let shared = Arc::clone(&self.shared);
        let removed = run_blocking(move || {
            shared.enforcer.remove_all(&cgroup_owner(&shared.config));
            remove_cgroup_dirs(&cgroup_owner(&shared.config));
            Ok(())
        });
        if let Err(error) = removed.await {
            tracing::error!(%error, "failed to remove container cgroups");
        }
    }
}

fn cgroup_owner(config: &ContainerConfig) -> String {
    containers_cgroup(&config.cgroup_owner)
}

/// Returns the name of the parent cgroup of containers, given that of processes.
pub(crate) fn containers_cgroup(cgroup_owner: &str) -> String {
    format!("{cgroup_owner}-containers")
}

/// Returns this agent's id for container labels. It is generated once per data directory.
fn owner_id(data_dir: &Path, env: &Env) -> io::Result<String> {
    const FILE: &str = "container-owner";
    match record::read::<String>(data_dir, FILE) {
        Ok(Some(owner)) => return Ok(owner),
        Ok(None) => {}
        Err(error) => {
            tracing::error!(%error, "this agent's container owner ID is corrupt; containers created with it cannot be recovered")
        }
    }
    let owner = env.new_id().to_string();
    record::write(data_dir, FILE, &owner)?;
    Ok(owner)
}

impl Shared {
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.env
            .spawn
            .spawn(name, Box::pin(self.tasks.track_future(task)));
    }
    /// Spawns a loop that is kept running until the driver closes.
    fn spawn_loop<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        run: impl Fn(Arc<Self>) -> F + Send + 'static,
    ) {
        let shared = Arc::clone(self);
        let task_shared = Arc::clone(self);
        let begin = move || run(Arc::clone(&task_shared));
        self.spawn(name, async move {
            restart_on_panic(name, &*shared.env.clock, &shared.close, begin).await
        });
    }
    fn leftovers(&self) -> MutexGuard<'_, sweep::Leftovers> {
        self.leftovers.lock()
    }
    fn run_dir(&self, alloc: AllocId, attempt: u32) -> PathBuf {
        alloc_dir(&self.config.allocs_dir, alloc).join(attempt.to_string())
    }

    async fn inspect(&self, name: &str) -> Result<ContainerInspectResponse, EngineError> {
        self.engine.inspect(name).await
    }

    /// Whether a container carries this agent's label.
    fn is_ours(&self, found: &ContainerInspectResponse) -> bool {
        let labels = found.config.as_ref().and_then(|c| c.labels.as_ref());
        labels
            .and_then(|l| l.get(create::OWNER_LABEL))
            .is_some_and(|owner| *owner == self.owner)
    }

    /// Starts supervising a running container.
    fn supervise(self: &Arc<Self>, run: RunParts, store: OutputStore) -> Arc<dyn Run> {
        let RunParts {
            alloc,
            attempt,
            record,
            group,
            memory_limit,
            up,
            volume_locks: locks,
            watchdog: lease_watchdog,
            masks,
        } = run;
        let started = self.env.clock.monotonic().saturating_sub(up);
        let run = Arc::new(ContainerRun {
            env: self.env.clone(),
            engine: Arc::clone(&self.engine),
            alloc,
            attempt,
            name: record.name,
            run_dir: self.run_dir(alloc, attempt),
            group,
            memory_limit,
            pid: record.pid,
            stop_signal: record.stop_signal,
            bind: record.bind,
            started_at: record.started_at,
            started,
            unenforced: record.unenforced,
            uncovered_volumes: record.uncovered_volumes,
            image: record.image,
            lost_engine: AtomicBool::new(false),
            ended: watch::Sender::new(None),
            dropped: AtomicU64::new(0),
            degraded: Mutex::new(None),
            close: self.close.child_token(),
            volume_locks: Mutex::new(locks),
            watchdog: lease_watchdog,
            masks: Arc::new(masks),
        });
        if run.watchdog.is_some() {
            self.spawn("container-keeper", Arc::clone(&run).kill_if_watchdog_dies());
        }
        self.spawn("container", Arc::clone(&run).watch(store));
        Arc::new(ContainerHandle(run))
    }

    /// Recovers the newest attempt that left a container or an exit record.
    async fn recover(self: Arc<Self>, alloc: AllocId) -> Option<RecoveredRun> {
        let dir = alloc_dir(&self.config.allocs_dir, alloc);
        let attempts = segments::attempts(&dir).unwrap_or_default();
        let newest = attempts.last().copied()?;
        for attempt in attempts.into_iter().rev() {
            let recovery = self.recover_attempt(alloc, attempt).await;
            if !matches!(recovery, AttemptRecovery::Alive(_)) {
                // An allocation that is no longer desired gets no worker, so only a sweep removes its container.
                let name = container_name(alloc, attempt);
                self.leftovers().known.remove(&name);
            }
            match recovery {
                AttemptRecovery::Nothing => {}
                AttemptRecovery::Alive(run) => return Some(RecoveredRun::Alive(run)),
                AttemptRecovery::Ended(reason) => {
                    return Some(RecoveredRun::Ended {
                        attempt,
                        newest,
                        ended: RunEnd { reason },
                    });
                }
            }
        }
        None
    }

    async fn recover_attempt(self: &Arc<Self>, alloc: AllocId, attempt: u32) -> AttemptRecovery {
        let run_dir = self.run_dir(alloc, attempt);
        let dir = run_dir.clone();
        let read = run_blocking(move || {
            Ok((
                record::read::<ContainerRecord>(&dir, CONTAINER_FILE),
                record::read::<EndRecord>(&dir, END_FILE),
            ))
        });
        let Ok((record, end)) = read.await else {
            return AttemptRecovery::Nothing;
        };
        if let Ok(Some(EndRecord { reason })) = end {
            return AttemptRecovery::Ended(reason);
        }
        let record = match record {
            // After a reboot, the recorded pid and its cgroup may belong to an unrelated process.
            Ok(Some(record))
                if procfs::boot_time_secs().is_ok_and(|boot| record.started_at.0 / 1000 < boot) =>
            {
                ContainerRecord { pid: 0, ..record }
            }
            Ok(Some(record)) => record,
            Ok(None) => return AttemptRecovery::Nothing,
            Err(error) => {
                tracing::warn!(%alloc, attempt, %error, "a container record is corrupt");
                let pid = 0;
                let started_at = self.env.clock.now();
                let name = container_name(alloc, attempt);
                let memory_limit = Bytes(0);
                let logs = Bytes::mib(32);
                let unenforced = vec![];
                let locked_paths = vec![];
                let stop_signal = None;
                let bind = None;
                ContainerRecord {
                    uncovered_volumes: vec![],
                    image: None,
                    name,
                    started: true,
                    pid,
                    started_at,
                    memory_limit,
                    logs,
                    unenforced,
                    locked_paths,
                    stop_signal,
                    bind,
                }
            }
        };
        self.leftovers().known.insert(record.name.clone());
        // The engine can take seconds to respond, and another replica must not take the volumes meanwhile.
        let locks = relock_volumes(alloc, record.locked_paths.clone()).await;
        match self.inspect(&record.name).await {
            Ok(found) if self.is_ours(&found) => {
                self.recover_container(alloc, attempt, record, found, locks)
                    .await
            }
            Ok(_) => {
                tracing::error!(%alloc, container = record.name, "ignoring a container that has the expected name but not this agent's label");
                AttemptRecovery::Ended(Reason::ExitUnknown {
                    what: "another container is using the container's name".to_owned(),
                })
            }
            // Interrupted before the engine created the container. Had it run, an exit record or the container would
            // exist.
            Err(error) if error.is_not_found() && !record.started => AttemptRecovery::Nothing,
            Err(error) if error.is_not_found() => AttemptRecovery::Ended(Reason::ExitUnknown {
                what: "the container was removed outside Optimus".to_owned(),
            }),
            // The state is unknown. Assume the container is running, because starting a second one would be worse.
            Err(error) => {
                tracing::warn!(%alloc, attempt, %error, "failed to inspect a container; assuming it is running until the engine responds");
                self.assume_alive(alloc, attempt, record, locks).await
            }
        }
    }

    async fn recover_container(
        self: &Arc<Self>,
        alloc: AllocId,
        attempt: u32,
        record: ContainerRecord,
        found: ContainerInspectResponse,
        locks: Vec<File>,
    ) -> AttemptRecovery {
        let state = found.state.clone().unwrap_or_default();
        if state.status == Some(bollard::models::ContainerStateStatusEnum::CREATED) {
            // Interrupted between create and start.
            self.remove_attempt(alloc, attempt).await;
            return AttemptRecovery::Nothing;
        }
        let pid = state.pid.and_then(|p| u32::try_from(p).ok()).unwrap_or(0);
        let started_at =
            exit_status::parse_time(state.started_at.as_deref()).unwrap_or(record.started_at);
        let image = match record.image {
            Some(image) => Some(image),
            None => Box::pin(self.image_of(&found)).await,
        };
        self.assume_alive(
            alloc,
            attempt,
            ContainerRecord {
                pid: if pid == 0 { record.pid } else { pid },
                started_at,
                image,
                ..record
            },
            locks,
        )
        .await
    }

    /// Describes the image of a container whose record has none, so that its release can record it.
    async fn image_of(&self, found: &ContainerInspectResponse) -> Option<Box<ResolvedImage>> {
        let reference = found.config.as_ref()?.image.as_ref()?;
        let image = self.images.inspect(found.image.as_ref()?).await.ok()?;
        self.images.keep(&image).await;
        Some(Box::new(release_image::describe(reference, &image)))
    }

    /// Inspects the image of a spec's tag. A node that lacks the tag answers with the recorded image if it has that.
    async fn inspect_image(&self, spec: &WorkloadSpec) -> Result<ImageDeclarations, StartError> {
        let container = spec
            .container()
            .ok_or_else(|| StartError::step("read the spec", "not a container spec"))?;
        let login = container
            .auth_secret
            .as_ref()
            .and_then(|name| spec.secret_values.get(name));
        if let Some(recorded) = spec.recorded_image().filter(|image| image.queries_registry) {
            let newest = Box::pin(self.images.query_registry(container, recorded, login)).await?;
            return Ok(ImageDeclarations {
                resolved: Some(Box::new(newest)),
                ..ImageDeclarations::default()
            });
        }
        let has_tag = self.images.has(&container.image).await;
        let uses_tag =
            has_tag.map_err(start::engine_start_error)? || container.pull == PullPolicy::Always;
        let recorded = match spec.recorded_image().filter(|_| !uses_tag) {
            Some(image) => self.images.find(image).await,
            None => Ok(None),
        };
        let image = match recorded.map_err(start::engine_start_error)? {
            Some(image) => image,
            None => Box::pin(self.images.obtain(container, None, login)).await?,
        };
        let config = self.image_config(&image).await?;
        Ok(ImageDeclarations {
            resolved: Some(Box::new(release_image::describe(&container.image, &image))),
            id: image.id,
            ..declarations::of(&config)
        })
    }

    /// Supervises the container as if it were alive. The supervising task detects an exit, and collects the remaining
    /// logs either way.
    async fn assume_alive(
        self: &Arc<Self>,
        alloc: AllocId,
        attempt: u32,
        record: ContainerRecord,
        locks: Vec<File>,
    ) -> AttemptRecovery {
        let run_dir = self.run_dir(alloc, attempt);
        let logs = record.logs;
        let sealer = self.config.sealer.clone();
        let opened = run_blocking(move || {
            let masks = MaskStore::open(&run_dir, alloc, sealer);
            Ok((OutputStore::open(&run_dir, logs)?, masks))
        });
        let (store, masks) = match opened.await {
            Ok(opened) => opened,
            Err(error) => {
                tracing::error!(%alloc, %error, "failed to resume collecting a container's logs");
                self.remove_attempt(alloc, attempt).await;
                return AttemptRecovery::Ended(Reason::ExitUnknown {
                    what: format!("failed to resume collecting the container's logs: {error}"),
                });
            }
        };
        let group = self.group(alloc, attempt, record.pid);
        let memory_limit = record.memory_limit;
        let up = Duration::from_millis(self.env.clock.now().0.saturating_sub(record.started_at.0));
        let lease_watchdog = self.recover_watchdog(alloc, attempt).await;
        let run = self.supervise(
            RunParts {
                alloc,
                attempt,
                record,
                group,
                memory_limit,
                up,
                volume_locks: locks,
                watchdog: lease_watchdog,
                masks,
            },
            store,
        );
        // The engine can usually report right away whether the container has exited.
        let mut ended = None;
        if matches!(self.inspect(&container_name(alloc, attempt)).await, Ok(found) if exit_status::exit_reason(&found, None, memory_limit).is_some())
        {
            ended = tokio::select! {
                ended = run.wait() => Some(ended),
                () = self.env.clock.sleep(2 * CALL_TIMEOUT) => None,
            };
        }
        match ended {
            Some(RunEnd { reason }) => AttemptRecovery::Ended(reason),
            None => AttemptRecovery::Alive(run),
        }
    }

    /// Returns the agent's cgroup for an attempt, or the cgroup of its process if the engine chose the location.
    fn group(&self, alloc: AllocId, attempt: u32, pid: u32) -> Option<Arc<ControlGroup>> {
        self.enforcer
            .group(alloc, attempt)
            .or_else(|| cgroup_of(pid).map(Arc::new))
    }
}

/// Inputs for constructing a [`ContainerRun`].
struct RunParts {
    alloc: AllocId,
    attempt: u32,
    record: ContainerRecord,
    group: Option<Arc<ControlGroup>>,
    memory_limit: Bytes,
    up: Duration,
    volume_locks: Vec<File>,
    watchdog: Option<LeaseWatchdog>,
    masks: MaskStore,
}

enum AttemptRecovery {
    Alive(Arc<dyn Run>),
    Ended(Reason),
    Nothing,
}

/// Takes the locks of a container that outlived the previous agent. It runs regardless of whether that succeeds.
async fn relock_volumes(alloc: AllocId, lock_paths: Vec<PathBuf>) -> Vec<File> {
    let locked = run_blocking(move || {
        // A killed agent may hold the volume locks a moment longer.
        let mut locks = optimus_runner::acquire_locks(&lock_paths);
        for _ in 0..100 {
            if !matches!(&locks, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock) {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
            locks = optimus_runner::acquire_locks(&lock_paths);
        }
        locks
    });
    locked.await.unwrap_or_else(|error| {
        tracing::error!(%alloc, %error, "failed to lock a container's volumes for exclusive use");
        vec![]
    })
}

impl Driver for ContainerDriver {
    fn name(&self) -> &'static str {
        "container"
    }
    fn fingerprint(&self) -> DriverFingerprint {
        let shared = &self.shared;
        let (usable, unenforced) = match shared.engine.state() {
            EngineState::Up(up) => {
                let mut problems = up.facts.unenforced.clone();
                problems.extend(
                    up.facts
                        .confinement()
                        .map(|defect| format!("container: {defect}")),
                );
                (true, problems)
            }
            // Report no problem on a host that was never meant to have an engine.
            EngineState::Down(why) if shared.engine.expected() => {
                (false, vec![format!("container: {why}")])
            }
            EngineState::Down(_) => (false, vec![]),
        };
        DriverFingerprint {
            name: "container",
            usable,
            unenforced,
        }
    }
    fn start(&self, request: StartRequest) -> BoxFuture<'static, Result<Arc<dyn Run>, StartError>> {
        Box::pin(Arc::clone(&self.shared).start(request))
    }
    fn inspect_image(
        &self,
        spec: Arc<WorkloadSpec>,
    ) -> BoxFuture<'static, Result<ImageDeclarations, StartError>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { Box::pin(shared.inspect_image(&spec)).await })
    }
    fn pull_status(&self, spec: &WorkloadSpec) -> Option<Reason> {
        self.shared.images.pull_status(spec)
    }

    fn fetch(&self, spec: Arc<WorkloadSpec>) -> BoxFuture<'static, Result<(), StartError>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            // Without the secret that it needs, the pull is left to the start.
            match spec.container().filter(|container| {
                container
                    .auth_secret
                    .iter()
                    .all(|name| spec.secret_values.contains_key(name))
            }) {
                Some(container) => Box::pin(shared.fetch(&spec, container, spec.recorded_image()))
                    .await
                    .map(drop),
                None => Ok(()),
            }
        })
    }
    fn recover(&self, alloc: AllocId) -> BoxFuture<'static, Option<RecoveredRun>> {
        Box::pin(Arc::clone(&self.shared).recover(alloc))
    }
    fn reap(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.remove_attempt(alloc, attempt).await })
    }
    fn sweep(&self, keep: BTreeSet<AllocId>) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            shared.begin_sweeps(keep.clone()).await;
            shared.sweep_groups(keep).await;
        })
    }
    fn resize(
        &self,
        alloc: AllocId,
        attempt: u32,
        resources: Resources,
    ) -> BoxFuture<'static, Result<(), Reason>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.resize(alloc, attempt, resources).await })
    }
    fn written_files(
        &self,
        alloc: AllocId,
        attempt: u32,
    ) -> BoxFuture<'static, Option<WrittenFiles>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { Box::pin(shared.written_files(alloc, attempt)).await })
    }
    fn clean_up(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.remove_attempt(alloc, attempt).await })
    }
}
