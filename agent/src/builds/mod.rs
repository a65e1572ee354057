//! Builds source code on this node.
//!
//! ```text
//! request ─► sandbox (directories, user, cgroup, network) ─► restore caches ─► steps, one runner each ─► save caches
//!                                                                                └─► pack ─► upload to a server ─► done
//! ```
//! [`optimus_common::spec::build`] defines the plan, and this module executes it. Requests are idempotent by ID: repeating
//! one returns its progress. Only a build's logs and caches outlive it. A build that nobody is watching is stopped, and
//! the next agent or another node starts it again.

mod bytecode;
mod cache_slots;
mod caches;
mod dockerfile;
mod egress_proxy;
mod engine;
mod execute;
mod further_variables;
mod hints;
mod image;
mod memory;
mod placeholders;
mod sandbox;
mod secrets;
mod shebang;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use optimus_common::protocol::{BuildLogRequest, BuildRequest, BuildUpdate, LogChunk};
use optimus_common::{BuildId, Bytes};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::caches::Caches;
use crate::driver::container::{ContainerDriver, remove_cgroup_dirs};
use crate::isolation::CgroupRoot;
use crate::logs::{self, LogError};
use crate::metrics::node_memory::{self, NodeMemory};
use crate::node::config::BuildSection;
use crate::runtime::Runtime;
use crate::storage::artifacts::Artifacts;
use crate::toolchains::Toolchains;

/// Number of builds whose logs are kept.
const LOGS_KEPT: usize = 100;
/// Number of builds whose results are remembered.
const RESULTS_KEPT: usize = 200;
/// A build that nobody watches for this long is stopped. A leader change takes less time.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The node's configuration and services that builds use.
pub struct BuildConfig {
    pub data_dir: PathBuf,
    pub runner: PathBuf,
    pub allow_unenforced: bool,
    pub cgroup_owner: String,
    pub settings: BuildSection,
    pub artifacts: Arc<Artifacts>,
    pub container: Arc<ContainerDriver>,
    pub toolchains: Arc<Toolchains>,
    pub memory: Arc<NodeMemory>,
}

/// Runs and tracks the builds on this node.
pub struct Builds {
    config: BuildConfig,
    /// Holds `ID/ATTEMPT/log.N`, and the working directories of running builds.
    dir: PathBuf,
    cgroups: Option<CgroupRoot>,
    caches: Caches,
    tracked: Mutex<BTreeMap<BuildId, TrackedBuild>>,
    /// UIDs in use by running builds.
    users: Arc<Mutex<BTreeSet<u32>>>,
    /// The sum of the running builds' memory limits.
    granted: Mutex<Bytes>,
    /// The entries of the running builds among the users of the node's memory.
    memory_users: Mutex<BTreeMap<BuildId, Arc<node_memory::User>>>,
}

/// A build that is running or has finished.
struct TrackedBuild {
    updates: watch::Receiver<BuildUpdate>,
    cancel: CancellationToken,
}

impl Builds {
    /// Opens the build directory, and kills and deletes what a previous agent's builds left behind.
    pub fn open(config: BuildConfig) -> io::Result<Arc<Self>> {
        let dir = config.data_dir.join("builds");
        crate::data_dir::make_dir(&dir)?;
        let cgroups = CgroupRoot::open(&config.cgroup_owner).ok(); // the driver has already warned if there are none
        let caches = Caches::open(&config.data_dir.join(crate::data_dir::BUILD_CACHES))?;
        let builds = Builds {
            dir,
            cgroups,
            caches,
            config,
            tracked: Mutex::default(),
            users: Arc::default(),
            granted: Mutex::new(Bytes(0)),
            memory_users: Mutex::default(),
        };
        for build in fs::read_dir(&builds.dir)? {
            let build = build?;
            if let Some(id) = build
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
            {
                builds.kill_build(id);
            }
            sandbox::clear(&build.path());
        }
        Ok(Arc::new(builds))
    }

    /// Deletes the caches that no build uses. Blocking.
    pub fn clear_caches(&self) -> io::Result<()> {
        self.caches.sweep(0)
    }

    /// Kills every process of a build and removes its cgroups. Blocking.
    fn kill_build(&self, id: BuildId) {
        let Some(root) = &self.cgroups else { return };
        self.memory_users.lock().remove(&id);
        // Kill the image engine first, because it could start more steps.
        for name in [engine::group_name(id), sandbox::group_name(id)] {
            let Some(group) = root.open_group(&name) else {
                continue;
            };
            let kill_and_delete = || {
                group.kill_all();
                group.delete()
            };
            // Retry once: a process that was just starting may have joined after the others were killed.
            if let Err(error) = kill_and_delete().or_else(|_| kill_and_delete()) {
                tracing::warn!(build = %id, %error, "failed to remove a build's cgroup");
            }
            remove_cgroup_dirs(group.path());
        }
    }

    fn dir_of(&self, id: BuildId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    /// Starts a build or finds it by its ID, and returns its updates. Returns `None` for a stop request.
    pub fn handle_request(
        self: &Arc<Self>,
        request: BuildRequest,
        runtime: &Runtime,
    ) -> Option<watch::Receiver<BuildUpdate>> {
        let mut tracked = self.tracked.lock();
        let job = match request {
            BuildRequest::Start(job) => *job,
            BuildRequest::Stop(id) => {
                if let Some(tracked_build) = tracked.get(&id) {
                    tracked_build.cancel.cancel();
                }
                return None;
            }
        };
        // A build that failed through a node fault is run again: the scheduler has chosen to retry it here.
        if let Some(existing) = tracked.get(&job.id).filter(|tracked_build| {
            !matches!(*tracked_build.updates.borrow(), BuildUpdate::NodeFailed(_))
        }) {
            return Some(existing.updates.clone());
        }
        while tracked.len() >= RESULTS_KEPT {
            // IDs are roughly ordered by creation time.
            let finished_id = tracked
                .iter()
                .find(|(_, tracked_build)| {
                    !matches!(*tracked_build.updates.borrow(), BuildUpdate::Step(_))
                })
                .map(|(id, _)| *id);
            let Some(finished_id) = finished_id else {
                break;
            };
            tracked.remove(&finished_id);
        }
        let (updates_tx, updates_rx) = watch::channel(BuildUpdate::Step(0));
        let cancel_token = CancellationToken::new();
        tracked.insert(
            job.id,
            TrackedBuild {
                updates: updates_rx.clone(),
                cancel: cancel_token.clone(),
            },
        );
        drop(tracked);
        let this = self.clone();
        let detach = runtime.detach.clone();
        let leave = runtime.leave.clone();
        let env = runtime.env.clone();
        runtime.spawn("build", async move {
            let abandoned = async {
                let mut unwatched = Duration::ZERO;
                // One receiver belongs to the map of tracked builds.
                while unwatched < ABANDONED_AFTER {
                    env.clock.sleep(POLL_INTERVAL).await;
                    unwatched = if updates_tx.receiver_count() > 1 { Duration::ZERO } else { unwatched + POLL_INTERVAL };
                }
            };
            let final_update = tokio::select! {
                final_update = execute::run_build(&this, &job, &updates_tx, &env) => final_update,
                () = cancel_token.cancelled() => BuildUpdate::NodeFailed("the build was cancelled".into()),
                () = abandoned => BuildUpdate::NodeFailed("no server is following the build any more".into()),
                () = detach.cancelled() => BuildUpdate::NodeFailed("the agent stopped".into()),
                () = leave.cancelled() => BuildUpdate::NodeFailed("the agent stopped".into()),
            };
            // A successful build is not repeated, so its release need not wait for the clean-up.
            if matches!(final_update, BuildUpdate::Done(_)) {
                updates_tx.send_replace(final_update);
                return this.clean_up(job.id).await;
            }
            this.clean_up(job.id).await;
            updates_tx.send_replace(final_update);
        });
        Some(updates_rx)
    }

    /// Removes a build's processes, cgroups and directories, however it ended.
    async fn clean_up(self: &Arc<Self>, id: BuildId) {
        let this = self.clone();
        let cleaned = tokio::task::spawn_blocking(move || {
            this.kill_build(id);
            sandbox::clear(&this.dir_of(id));
            this.prune_logs();
            if let Err(error) = this.caches.clean() {
                tracing::warn!(%error, "failed to delete old build caches");
            }
        });
        if let Err(error) = cleaned.await
            && error.is_panic()
        {
            tracing::error!(build = %id, %error, "build cleanup panicked");
        }
    }

    /// Deletes the logs of the oldest builds. Blocking.
    fn prune_logs(&self) {
        let names = fs::read_dir(&self.dir)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let mut ids: Vec<BuildId> = names.filter_map(|name| name.parse().ok()).collect();
        ids.sort_unstable();
        for id in ids.iter().rev().skip(LOGS_KEPT) {
            let live = self.tracked.lock();
            if live
                .get(id)
                .is_some_and(|work| matches!(*work.updates.borrow(), BuildUpdate::Step(_)))
            {
                continue;
            }
            drop(live);
            if let Err(error) = optimus_host::tree::remove(self.dir_of(*id)) {
                tracing::warn!(build = %id, %error, "failed to delete the logs of an old build");
            }
        }
    }

    /// Streams a build's logs. With `follow`, continues until the build ends.
    pub async fn logs(
        &self,
        request: BuildLogRequest,
        runtime: &Runtime,
        out: mpsc::Sender<LogChunk>,
    ) -> Result<(), LogError> {
        let BuildLogRequest {
            build,
            tail,
            follow,
        } = request;
        let dir = self.dir_of(build);
        let clock = &*runtime.env.clock;
        if !dir.is_dir() {
            return Err(LogError::NoSuchBuild(build));
        }
        let updates = self
            .tracked
            .lock()
            .get(&build)
            .map(|entry| entry.updates.clone());
        let Some(mut updates) =
            updates.filter(|updates| follow && matches!(*updates.borrow(), BuildUpdate::Step(_)))
        else {
            return logs::stream(dir, None, tail, None, false, clock, out)
                .await
                .map_err(LogError::Read);
        };
        tokio::select! {
            read = logs::stream(dir, None, tail, None, true, clock, out) => read.map_err(LogError::Read),
            // The last lines are written before the final update, so one more poll reads them.
            _ = async {
                let _ = updates.wait_for(|update| !matches!(update, BuildUpdate::Step(_))).await;
                clock.sleep(logs::reader::FOLLOW_POLL_INTERVAL * 3).await;
            } => Ok(()),
            () = runtime.detach.cancelled() => Ok(()),
        }
    }
}

/// Joins an optional relative path to `dir`.
fn join_optional(dir: &Path, path: Option<&str>) -> PathBuf {
    path.map_or_else(|| dir.to_owned(), |path| dir.join(path))
}
