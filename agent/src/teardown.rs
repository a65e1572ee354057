//! Removes everything that a stopped agent left running on its host, and optionally its data.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use optimus_common::env::Env;
use optimus_host::{overlay, tree};
use optimus_runner::Request;

use crate::agent::{AgentError, lock_data_dir};
use crate::data_dir::{ALLOCS, ARTIFACTS, PROXY, VOLUMES};
use crate::driver::container::{
    CONTAINER_FILE, ContainerConfig, ContainerDriver, WATCHDOG_DIR, containers_cgroup,
    remove_cgroup_dirs,
};
use crate::driver::process::supervisor::{self, RunDirState};
use crate::isolation::CgroupRoot;
use crate::proxy;
use crate::storage::artifacts::Artifacts;
use crate::storage::config_files::disk::TmpfsRoot;

/// Time between SIGTERM and SIGKILL for processes that no agent has stopped.
const GRACE: Duration = Duration::from_secs(10);
/// Time that runners get to record the exit of killed processes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Entries of a data directory whose agent has never started.
const UNUSED_ENTRIES: [&str; 3] = ["identity", "lock", "node.toml"];

/// A teardown that could not be completed. It can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum TeardownError {
    #[error("{} is not the data directory of an agent", .0.display())]
    NotAnAgent(PathBuf),
    #[error("{} is in use by a running agent; stop that agent first", .0.display())]
    AgentRunning(PathBuf),
    #[error(
        "the container engine is not responding; start it, so that this agent's containers can be removed"
    )]
    EngineDown,
    #[error("the container engine did not remove {0}; run this command again")]
    ContainersRemain(String),
    #[error("a file system is mounted at {}; unmount it before deleting the data", .0.display())]
    Mounted(PathBuf),
    #[error("failed to {step}")]
    Io {
        step: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Lock(AgentError),
}

fn failed_to(step: impl Into<String>) -> impl FnOnce(io::Error) -> TeardownError {
    move |source| TeardownError::Io {
        step: step.into(),
        source,
    }
}

fn remove_cgroups(owner: &str) -> Result<(), TeardownError> {
    for root in CgroupRoot::existing(owner) {
        root.sweep(&BTreeSet::new());
        root.remove()
            .map_err(failed_to(format!("remove the cgroup {owner}")))?;
    }
    remove_cgroup_dirs(owner);
    Ok(())
}

/// The data directory of a stopped agent. No agent can start on it while this value exists.
pub struct Teardown {
    data_dir: PathBuf,
    _lock: File,
}

impl Teardown {
    /// Checks that the directory belongs to an agent, and locks it.
    pub fn open(data_dir: &Path) -> Result<Self, TeardownError> {
        let read_error = || failed_to(format!("read {}", data_dir.display()));
        let data_dir = fs::canonicalize(data_dir).map_err(read_error())?;
        let mut entries = fs::read_dir(&data_dir).map_err(read_error())?.flatten();
        if !data_dir.join(ALLOCS).is_dir()
            && !entries.all(|entry| UNUSED_ENTRIES.iter().any(|name| entry.file_name() == *name))
        {
            return Err(TeardownError::NotAnAgent(data_dir));
        }
        match lock_data_dir(&data_dir) {
            Ok(lock) => Ok(Teardown {
                data_dir,
                _lock: lock,
            }),
            Err(AgentError::InUse(dir)) => Err(TeardownError::AgentRunning(dir)),
            Err(error) => Err(TeardownError::Lock(error)),
        }
    }

    /// Removes the agent's processes, containers, proxy, cgroups, overlays, config files and firewall rules. Their other mounts and
    /// network namespaces end with them. Blocks while processes exit. The future is boxed, so that the drivers are not compiled again in the
    /// caller's crate.
    pub fn remove_workloads<'a>(
        &'a self,
        cgroup_owner: &'a str,
        engine: Option<PathBuf>,
        env: Env,
    ) -> LocalBoxFuture<'a, Result<(), TeardownError>> {
        Box::pin(self.remove_all(cgroup_owner, engine, env))
    }

    async fn remove_all(
        &self,
        cgroup_owner: &str,
        engine: Option<PathBuf>,
        env: Env,
    ) -> Result<(), TeardownError> {
        let allocs_dir = self.data_dir.join(ALLOCS);
        if !allocs_dir.is_dir() {
            return Ok(()); // the agent has never started
        }
        let run_dirs: Vec<PathBuf> = subdirectories(&allocs_dir)
            .flat_map(|alloc| subdirectories(&alloc))
            .collect();
        stop_runners(&run_dirs);
        let engine_responded = self.remove_containers(cgroup_owner, engine, env).await?;
        proxy::shut_down_unsupervised(&self.data_dir.join(PROXY))
            .await
            .map_err(failed_to("stop the proxy"))?;
        remove_cgroups(cgroup_owner)?;
        TmpfsRoot::remove_everywhere(cgroup_owner);
        overlay::unmount_below(&self.data_dir).map_err(failed_to("unmount the overlays"))?;
        if !engine_responded && run_dirs.iter().any(|dir| dir.join(CONTAINER_FILE).exists()) {
            return Err(TeardownError::EngineDown);
        }
        if let Err(error) = optimus_proxy::nftables::remove(&self.data_dir.join(PROXY)).await {
            // An agent that could not load its rules cannot remove them either.
            tracing::warn!(%error, "failed to remove the firewall rules");
        }
        // The container driver only logs a cgroup that it fails to remove.
        remove_cgroups(&containers_cgroup(cgroup_owner))
    }

    /// Returns false if the host has a container engine that does not respond.
    async fn remove_containers(
        &self,
        cgroup_owner: &str,
        socket: Option<PathBuf>,
        env: Env,
    ) -> Result<bool, TeardownError> {
        let config = ContainerConfig {
            socket,
            sealer: None,
            data_dir: self.data_dir.clone(),
            allocs_dir: self.data_dir.join(ALLOCS),
            runner: PathBuf::new(), // nothing is started
            allow_unenforced: true,
            node: String::new(),
            address: String::new(),
            settings: Default::default(),
            cgroup_owner: cgroup_owner.to_owned(),
            devices: Default::default(),
            volumes_dir: self.data_dir.join(VOLUMES),
            artifacts: Artifacts::open(&self.data_dir.join(ARTIFACTS), env.clone())
                .map_err(failed_to("open the artifact cache"))?,
        };
        let driver = ContainerDriver::new(config, env)
            .await
            .map_err(failed_to("look for containers"))?;
        driver.remove_all().await;
        let engine_responded = driver.engine_available() != Some(false);
        let remaining = driver.container_names().await;
        driver.close().await;
        if !remaining.is_empty() {
            return Err(TeardownError::ContainersRemain(remaining.join(", ")));
        }
        Ok(engine_responded)
    }

    /// Deletes the data directory, including volumes and local backups. A directory that is a mount point is emptied.
    pub fn purge(self) -> Result<(), TeardownError> {
        let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
        let mut mount_points = mounts
            .map_err(io::Error::other)
            .map_err(failed_to("list the mounts"))?
            .into_iter()
            .map(|m| m.mount_point);
        if let Some(nested) =
            mount_points.find(|point| point.starts_with(&self.data_dir) && *point != self.data_dir)
        {
            return Err(TeardownError::Mounted(nested));
        }
        let delete_error = || failed_to(format!("delete {}", self.data_dir.display()));
        tree::remove_contents(&self.data_dir).map_err(delete_error())?;
        match fs::remove_dir(&self.data_dir) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
            removed => removed.map_err(delete_error()),
        }
    }
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|t| t.is_dir()))
        .map(|entry| entry.path())
}

/// Stops the runs in these directories and their lease watchdogs, and waits until their runners have exited. Blocking.
fn stop_runners(run_dirs: &[PathBuf]) {
    let stop = Request::Stop {
        signal: libc::SIGTERM,
        grace_ms: GRACE.as_millis() as u64,
    };
    let mut runners = Vec::new();
    for (dir, request) in run_dirs
        .iter()
        .flat_map(|dir| [(dir.clone(), stop), (dir.join(WATCHDOG_DIR), Request::Kill)])
    {
        if let RunDirState::Alive(runner) = supervisor::find(&dir) {
            let _ = supervisor::send_request(&dir, request); // a runner that does not respond is killed below
            runners.push(runner.pidfd);
        }
    }
    let deadline = Instant::now() + GRACE + EXIT_TIMEOUT;
    for runner in runners {
        if !supervisor::readable(runner.as_fd(), deadline).unwrap_or(false) {
            supervisor::kill_and_reap_runner(runner.as_fd());
        }
    }
}
