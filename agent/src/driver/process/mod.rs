//! The process driver: a plain process in its own cgroup, supervised by a runner that outlives the agent.
//!
//! [`prepare`] validates and sets up a start, [`limits`] creates the cgroup, [`supervisor`] starts and recovers the
//! runner, and [`run`] is the live run. Each attempt has one run directory, `<data>/allocs/<alloc>/<attempt>/`, and one
//! cgroup, `<owner>/<alloc>.<attempt>`.

mod app_volumes;
mod exec;
mod inspect;
pub mod limits;
pub mod prepare;
mod run;
pub(crate) mod sandbox;
pub mod supervisor;
pub(crate) mod volume_users;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::env::{Clock, Env};
use optimus_common::protocol::HostReserve;
use optimus_common::reason::Reason;
use optimus_common::spec::{Resources, WorkloadSpec};
use optimus_host::{failpoint, open_files};
use optimus_runner::{Masker, RunRecord, StartFile, User as RunnerUser};

use self::limits::{Enforcement, Enforcer};
use self::prepare::PreparedStart;
use self::run::{ProcessRun, run_blocking};
use self::sandbox::SandboxPolicy;
use self::supervisor::{RunDirState, RunnerHandle};
use super::container::remove_cgroup_dirs;
use super::dynamic_user::WorkloadUser;
use super::{Driver, RecoveredRun, Run, RunEnd, StartError, StartRequest, masks};
use crate::data_dir::alloc_dir;
use crate::isolation::ControlGroup;
use crate::logs::{retention, segments};
use crate::node::devices::Devices;
use crate::node::fingerprint::{self, DriverFingerprint};
use crate::storage::artifacts::{ArtifactTree, Artifacts};
use crate::storage::kept_files::{self, Source, WrittenFiles};
use crate::storage::volumes;
use crate::toolchains::{self, Selection, Toolchains};

/// Number of log segments kept per attempt. Starting a new one deletes the oldest.
const LOG_SEGMENTS: u32 = 4;
/// File creation mask of workloads.
const UMASK: u32 = 0o022;

/// Node settings for the process driver.
#[derive(Debug, Clone)]
pub struct ProcessConfig {
    /// The `optimus-runner` binary.
    pub runner: PathBuf,
    /// Holds `<alloc>/<attempt>/`; an absolute path.
    pub allocs_dir: PathBuf,
    pub allow_unenforced: bool,
    /// User for workloads that do not specify one. Defaults to the agent's own user.
    pub workload_user: Option<WorkloadUser>,
    /// The node's name, for `OPTIMUS_NODE`.
    pub node: String,
    /// Name of the parent cgroup of all runs.
    pub cgroup_owner: String,
    /// Resources reserved for the host.
    pub reserved: HostReserve,
    /// Devices that the node offers.
    pub devices: Devices,
    /// Holds the volumes; an absolute path.
    pub volumes_dir: PathBuf,
    pub artifacts: Arc<Artifacts>,
    pub toolchains: Arc<Toolchains>,
}

/// Runs processes. Cheap to clone.
#[derive(Clone)]
pub struct ProcessDriver {
    config: Arc<ProcessConfig>,
    enforcer: Arc<Enforcer>,
    env: Env,
}

impl ProcessDriver {
    /// Creates the driver and opens its parent cgroup. Without cgroups, starts are rejected, or with `allow_unenforced`
    /// reported as unenforced.
    pub fn new(config: ProcessConfig, env: Env) -> Self {
        let enforcer = Enforcer::open(
            &config.cgroup_owner,
            config.allow_unenforced,
            &config.allocs_dir,
        );
        let enforcer = Arc::new(enforcer.reserve_for_host(&config.reserved, fingerprint::memory()));
        ProcessDriver {
            config: Arc::new(config),
            enforcer,
            env,
        }
    }

    /// `v1`, `v2`, `hybrid` or `none`.
    pub fn cgroup(&self) -> &'static str {
        self.enforcer.version()
    }

    /// Kills and removes all runs of this driver, and the parent cgroup.
    pub async fn remove_all(&self) {
        let enforcer = Arc::clone(&self.enforcer);
        let owner = self.config.cgroup_owner.clone();
        self.blocking(move || {
            enforcer.remove_all(&owner);
            remove_cgroup_dirs(&owner); // image builds create cgroups under controllers that processes do not use
        })
        .await;
    }

    async fn blocking(&self, work: impl FnOnce() + Send + 'static) {
        if let Err(error) = tokio::task::spawn_blocking(work).await {
            tracing::error!(%error, "a process driver task failed");
        }
    }

    fn run_dir(&self, alloc: AllocId, attempt: u32) -> PathBuf {
        alloc_dir(&self.config.allocs_dir, alloc).join(attempt.to_string())
    }

    fn make_run(
        &self,
        alloc: AllocId,
        attempt: u32,
        runner_handle: RunnerHandle,
        enforced: Enforcement,
        masker: Masker,
    ) -> io::Result<Arc<dyn Run>> {
        let Enforcement { group, unenforced } = enforced;
        let run = ProcessRun::new(
            self.env.clone(),
            group,
            self.run_dir(alloc, attempt),
            attempt,
            runner_handle,
            unenforced,
        )?;
        Ok(Arc::new(run.with_masker(masker)))
    }

    async fn start_run(self, request: StartRequest) -> Result<Arc<dyn Run>, StartError> {
        let this = self.clone();
        let alloc = request.alloc.id;
        let attempt = request.attempt;
        let tree = match request.spec.artifact {
            Some(digest) => Some(
                self.config
                    .artifacts
                    .tree(digest)
                    .await
                    .map_err(|e| StartError::step("fetch the artifact", e))?,
            ),
            None => None,
        };
        let masker = masks::masker(&request.spec);
        let cancel = request.cancel.clone();
        let tools = tokio::select! {
            biased;
            tools = Box::pin(self.config.toolchains.for_replica(&request.alloc.key, &request.spec)) => tools.map_err(|e| StartError::step("provide the toolchain", e))?,
            () = cancel.cancelled() => return Err(StartError::step("start the process", "the start was aborted")),
        };
        let started = tokio::task::spawn_blocking(move || {
            let tree = tree; // hold the cache entry until it is copied or mounted
            let (runner_handle, enforced) = this.start_blocking(&request, tree.as_ref(), &tools)?;
            // If the start is cancelled just after this check, the canceller finds the run alive and kills it.
            if cancel.is_cancelled() {
                supervisor::kill_and_reap_runner(runner_handle.pidfd.as_fd());
                enforced
                    .group
                    .iter()
                    .for_each(|group| limits::destroy(group));
                return Err(StartError::step(
                    "start the process",
                    "the start was aborted",
                ));
            }
            Ok((runner_handle, enforced))
        });
        let started = started.await;
        let (runner_handle, enforced) = match started {
            Ok(started) => started?,
            // The runtime is shutting down with the agent. That is not a failed start, so never resolve.
            Err(join_error) if join_error.is_cancelled() => std::future::pending().await,
            Err(panicked) => return Err(StartError::step("start the process", panicked)),
        };
        let group = enforced.group.clone();
        self.make_run(alloc, attempt, runner_handle, enforced, masker)
            .map_err(|error| {
                // A run that cannot be supervised must not stay alive.
                if let Some(group) = group {
                    group.kill_all();
                }
                StartError::step("watch the process", error)
            })
    }

    /// Starts a run. `tree` is its unpacked artifact, of which the run gets a copy.
    fn start_blocking(
        &self,
        request: &StartRequest,
        tree: Option<&ArtifactTree>,
        tools: &Selection,
    ) -> Result<(RunnerHandle, Enforcement), StartError> {
        let StartRequest {
            alloc,
            spec,
            attempt,
            files: _,
            lease: _,
            cancel: _,
            network,
        } = request;
        let run_dir = self.run_dir(alloc.id, *attempt);
        let fresh = !run_dir.exists();
        let started = prepare::prepare(request, &self.config, tree, tools).and_then(|prepared| {
            failpoint::hit("agent.prepared");
            let mut enforced = self
                .enforcer
                .create(
                    alloc.id,
                    *attempt,
                    &spec.resources,
                    &prepared.denied_devices,
                )
                .map_err(StartError::retryable)?;
            enforced
                .unenforced
                .extend(prepared.unenforced.iter().cloned());
            failpoint::hit("agent.grouped");
            let start = start_file(
                request,
                &prepared,
                enforced.group.as_deref(),
                &*self.env.clock,
            );
            let lock_paths = volumes::locks(&self.config.volumes_dir, alloc, spec);
            let start = StartFile {
                cgroup_enter: self.enforcer.shared_cgroup_files().to_vec(),
                lock_files: lock_paths,
                ..start
            };
            let launch = || supervisor::launch(&self.config.runner, &prepared.run_dir, &start);
            // The runner inherits the namespace, and passes it on to sidecars, hooks and executed commands.
            let launched = match &network.namespace {
                Some(namespace) => namespace
                    .run(|| Ok(launch()))
                    .unwrap_or_else(|e| Err(StartError::step("enter the private network", e))),
                None => launch(),
            };
            match launched {
                Ok(runner_handle) => Ok((runner_handle, enforced)),
                Err(error) => {
                    enforced.group.iter().for_each(|g| limits::destroy(g));
                    Err(error)
                }
            }
        });
        if started.is_err() && fresh {
            // Nothing ran, so recovery must not report this directory as a lost run.
            match optimus_host::tree::remove(&run_dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(alloc = %alloc.id, attempt, %error, "failed to remove the directory of a failed start");
                }
                _ => {}
            }
        }
        started
    }

    /// Returns the newest attempt that left a run or exit record, the highest attempt number, and what was found.
    /// Blocking.
    fn find_latest_attempt(&self, alloc: AllocId) -> Option<(u32, u32, RunDirState)> {
        let dir = alloc_dir(&self.config.allocs_dir, alloc);
        let attempts = segments::attempts(&dir).unwrap_or_default();
        let newest = attempts.last().copied()?;
        for attempt in attempts.into_iter().rev() {
            let found = supervisor::find(&dir.join(attempt.to_string()));
            if !matches!(found, RunDirState::Alive(_)) {
                // Kill whatever an ended, lost or interrupted run left behind.
                if let Some(group) = self.enforcer.group(alloc, attempt) {
                    limits::destroy(&group);
                }
            }
            if !matches!(found, RunDirState::Nothing) {
                return Some((attempt, newest, found));
            }
        }
        None
    }

    async fn recover_run(self, alloc: AllocId) -> Option<RecoveredRun> {
        let this = self.clone();
        let found = run_blocking(move || Ok(this.find_latest_attempt(alloc))).await;
        let (attempt, newest, found) = match found {
            Ok(found) => found?,
            Err(error) => {
                tracing::error!(%alloc, %error, "failed to look for the allocation's runs");
                return None;
            }
        };
        let reason = match found {
            RunDirState::Alive(runner_handle) => {
                let group = self.enforcer.group_of_run(alloc, attempt);
                let enforced = Enforcement {
                    group,
                    unenforced: self.enforcer.unenforced(),
                };
                match self.make_run(alloc, attempt, runner_handle, enforced, Masker::default()) {
                    Ok(run) => return Some(RecoveredRun::Alive(run)),
                    Err(error) => {
                        self.reap_run(alloc, attempt).await;
                        Reason::ExitUnknown {
                            what: format!("failed to resume monitoring the process: {error}"),
                        }
                    }
                }
            }
            RunDirState::Ended(exit) => supervisor::exit_reason(exit),
            RunDirState::Lost(what) => Reason::ExitUnknown { what },
            RunDirState::Nothing => return None,
        };
        Some(RecoveredRun::Ended {
            attempt,
            newest,
            ended: RunEnd { reason },
        })
    }

    async fn reap_run(&self, alloc: AllocId, attempt: u32) {
        let this = self.clone();
        let run_dir = self.run_dir(alloc, attempt);
        self.blocking(move || {
            if let RunDirState::Alive(runner_handle) = supervisor::find(&run_dir) {
                supervisor::kill_and_reap_runner(runner_handle.pidfd.as_fd());
            }
            if let Some(group) = this.enforcer.group(alloc, attempt) {
                limits::destroy(&group);
            }
        })
        .await;
    }
}

/// Wraps a runner that was launched outside this driver, such as a build step or a lease watchdog, as a [`Run`].
pub(crate) fn adopt_runner(
    env: Env,
    group: Option<Arc<ControlGroup>>,
    run_dir: PathBuf,
    attempt: u32,
    runner_handle: RunnerHandle,
) -> io::Result<Arc<dyn Run>> {
    Ok(Arc::new(ProcessRun::new(
        env,
        group,
        run_dir,
        attempt,
        runner_handle,
        vec![],
    )?))
}

fn start_file(
    request: &StartRequest,
    prepared: &PreparedStart,
    group: Option<&ControlGroup>,
    clock: &dyn Clock,
) -> StartFile {
    let StartRequest {
        alloc,
        spec,
        attempt,
        files: _,
        lease,
        cancel: _,
        network: _,
    } = request;
    let PreparedStart {
        run_dir: _,
        argv,
        dir,
        env,
        denied_devices: _,
        binds,
        unenforced: _,
        sandbox_policy: policy,
        user,
    } = prepared;
    let SandboxPolicy {
        seccomp,
        writable,
        capabilities,
    } = policy.clone();
    let budget = retention::attempt_budget(spec.logs.size);
    let sidecars = &spec.runtime.sidecars;
    let ready = sidecars.iter().filter_map(|sidecar| sidecar.ready.as_ref());
    let waits = ready.clone().count();
    StartFile {
        alloc: alloc.id.to_string(),
        attempt: *attempt,
        argv: argv.clone(),
        container: None,
        before: ready
            .chain(&spec.runtime.before)
            .map(|run| run.argv())
            .collect(),
        waits,
        sidecars: sidecars.iter().map(|sidecar| sidecar.run.argv()).collect(),
        env: env.iter().map(|(k, v)| (k.clone(), v.clone())).collect(),
        cwd: dir.display().to_string(),
        user: user.as_ref().map(|u| RunnerUser {
            uid: u.uid,
            gid: u.gid,
            groups: u.groups.clone(),
        }),
        cgroup_procs: group.map_or_else(Vec::new, ControlGroup::procs_files),
        cgroup_enter: vec![],
        cgroup_kill: group.and_then(ControlGroup::kill_file),
        cgroup_freezer: group.and_then(ControlGroup::freezer_file),
        oom_file: group.and_then(ControlGroup::oom_file),
        peak_file: group.and_then(ControlGroup::peak_file),
        memory_limit: group.map(|_| spec.resources.memory_limit.0),
        oom_score_adj: crate::isolation::Priority::of(alloc, spec).oom_score_adj(),
        log_segment: budget.0 / u64::from(LOG_SEGMENTS),
        log_segments: LOG_SEGMENTS,
        log_masks: masks::masker(spec).secrets().to_vec(),
        log_age_ms: spec.logs.age.map(|age| age.0 / u64::from(LOG_SEGMENTS)),
        nofile: open_files::raise_limit(),
        umask: UMASK,
        binds: binds.clone(),
        seccomp,
        restrict_writes: writable.is_some(),
        writable: writable.unwrap_or_default(),
        capabilities,
        allow_new_privs: false,
        // Read the latest lease: the preparation may have taken longer than a lease lasts.
        lease_until_ms: lease
            .as_ref()
            .map(|until| supervisor::since_boot(*until.borrow(), clock)),
        lock_files: vec![],
    }
}

/// Returns an ended run's copy of its artifact, without the overlay of its dependencies. Blocking.
fn uncover_app(run_dir: &Path) -> io::Result<Option<WrittenFiles>> {
    let app = run_dir.join(prepare::APP);
    let Some(run) = RunRecord::read(run_dir)?.filter(|_| app.exists()) else {
        return Ok(None);
    };
    optimus_host::overlay::unmount_below(&app)?;
    // The `before` commands write earlier than the recorded start.
    let ready_at = (run_dir.join(prepare::APP_READY).metadata()).and_then(|meta| meta.modified());
    let recorded = SystemTime::UNIX_EPOCH + Duration::from_millis(run.started_at_ms);
    Ok(Some(WrittenFiles {
        started_at: ready_at.unwrap_or(recorded),
        sources: vec![Source {
            path: app,
            at: PathBuf::new(),
            selection: kept_files::Selection::Changed,
        }],
    }))
}

/// Removes the run's private directories.
fn remove_private(run_dir: &Path) {
    for part in [
        prepare::TMP,
        prepare::APP,
        prepare::APP_WORK,
        prepare::ETC,
        toolchains::IN_USE,
    ] {
        match optimus_host::tree::remove(run_dir.join(part)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(run_dir = %run_dir.display(), part, %error, "failed to remove a private directory");
            }
            _ => {}
        }
    }
}

impl Driver for ProcessDriver {
    fn name(&self) -> &'static str {
        "process"
    }
    fn fingerprint(&self) -> DriverFingerprint {
        DriverFingerprint {
            name: "process",
            usable: true,
            unenforced: self.enforcer.unenforced(),
        }
    }
    fn start(&self, request: StartRequest) -> BoxFuture<'static, Result<Arc<dyn Run>, StartError>> {
        Box::pin(self.clone().start_run(request))
    }
    fn fetch(&self, spec: Arc<WorkloadSpec>) -> BoxFuture<'static, Result<(), StartError>> {
        let artifacts = self.config.artifacts.clone();
        let toolchains = self.config.toolchains.clone();
        Box::pin(async move {
            if let Some(digest) = spec.artifact {
                artifacts
                    .tree(digest)
                    .await
                    .map_err(|e| StartError::step("fetch the artifact", e))?;
            }
            toolchains
                .for_run(&spec)
                .await
                .map(drop)
                .map_err(|e| StartError::step("provide the toolchain", e))
        })
    }
    fn pull_status(&self, spec: &WorkloadSpec) -> Option<Reason> {
        let done = self.config.toolchains.download_progress(spec)?;
        Some(Reason::Fetching {
            done,
            total: Default::default(),
        })
    }
    fn recover(&self, alloc: AllocId) -> BoxFuture<'static, Option<RecoveredRun>> {
        Box::pin(self.clone().recover_run(alloc))
    }
    fn reap(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move { this.reap_run(alloc, attempt).await })
    }
    fn sweep(&self, keep: BTreeSet<AllocId>) -> BoxFuture<'static, ()> {
        let this = self.clone();
        let enforcer = Arc::clone(&self.enforcer);
        let allocs_dir = self.config.allocs_dir.clone();
        Box::pin(async move {
            this.blocking(move || enforcer.sweep(&allocs_dir, &keep))
                .await
        })
    }
    fn resize(
        &self,
        alloc: AllocId,
        attempt: u32,
        resources: Resources,
    ) -> BoxFuture<'static, Result<(), Reason>> {
        let enforcer = Arc::clone(&self.enforcer);
        Box::pin(async move {
            let done =
                tokio::task::spawn_blocking(move || enforcer.resize(alloc, attempt, &resources))
                    .await;
            done.unwrap_or_else(|error| {
                Err(Reason::LimitNotEnforceable {
                    what: "limits".into(),
                    why: error.to_string(),
                })
            })
        })
    }
    fn has_drifted(
        &self,
        alloc: AllocId,
        attempt: u32,
        resources: Resources,
    ) -> BoxFuture<'static, bool> {
        let enforcer = Arc::clone(&self.enforcer);
        Box::pin(async move {
            run_blocking(move || Ok(!enforcer.limits_match(alloc, attempt, &resources)))
                .await
                .unwrap_or(false)
        })
    }
    fn written_files(
        &self,
        alloc: AllocId,
        attempt: u32,
    ) -> BoxFuture<'static, Option<WrittenFiles>> {
        let run_dir = self.run_dir(alloc, attempt);
        Box::pin(async move {
            let found = run_blocking(move || uncover_app(&run_dir)).await;
            found.unwrap_or_else(|error| {
                tracing::error!(%alloc, %error, "failed to find the files that a process has written");
                None
            })
        })
    }
    fn clean_up(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()> {
        let this = self.clone();
        let run_dir = self.run_dir(alloc, attempt);
        Box::pin(async move {
            let enforcer = Arc::clone(&this.enforcer);
            this.blocking(move || {
                if let Some(group) = enforcer.group(alloc, attempt) {
                    limits::destroy(&group);
                }
                failpoint::hit("agent.cleaned");
                remove_private(&run_dir);
            })
            .await;
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec, test_env};
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn slow_start_uses_latest_lease() {
        let env = test_env();
        let spec = spec(&["true"]);
        let (renew, lease) = watch::channel(Duration::from_secs(10));
        let alloc = Arc::new(desired(1, &spec));
        let spec = Arc::new(spec);
        let cancel_token = CancellationToken::new();
        let request = StartRequest {
            alloc,
            spec,
            attempt: 1,
            files: None,
            lease: Some(lease),
            cancel: cancel_token,
            network: Default::default(),
        };
        let prepared = PreparedStart {
            run_dir: PathBuf::new(),
            argv: vec!["true".into()],
            dir: PathBuf::new(),
            env: Default::default(),
            denied_devices: vec![],
            binds: vec![],
            unenforced: vec![],
            sandbox_policy: SandboxPolicy::default(),
            user: None,
        };
        let until = || {
            start_file(&request, &prepared, None, &*env.clock)
                .lease_until_ms
                .unwrap()
        };
        let first = until();
        renew.send_replace(Duration::from_secs(70));
        assert!((59_000..=61_000).contains(&(until() - first)), "{first}");
    }
}
