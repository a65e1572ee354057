//! Executes one build, from its source to an artifact stored on the servers.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use optimus_common::env::Env;
use optimus_common::protocol::{BuildFailure, BuildJob, BuildProduct, BuildUpdate};
use optimus_common::reason::BuildCause;
use optimus_common::spec::build::{CacheLocation, is_framework_setting};
use optimus_common::{Reason, Timestamp};
use optimus_host::bundle::{LayeredBundle, PackError, PackOptions, pack_layers};
use optimus_host::telemetry::ErrorChain;
use optimus_runner::StartFile;
use tokio::sync::watch;

use super::cache_slots::{self, CacheSlot};
use super::memory::Grant;
use super::placeholders::Placeholders;
use super::sandbox::{self, BuildSandbox};
use super::secrets::{self, Scanner};
use super::{
    Builds, bytecode, egress_proxy, further_variables, hints, image, join_optional, shebang,
};
use crate::data_dir::make_dir;
use crate::driver::process::supervisor::{self, RunnerHandle};
use crate::driver::{Run, StartError, process};
use crate::logs;
use crate::metrics::node_memory;
use crate::storage::artifacts::UploadError;
use crate::toolchains::{Selection, ToolchainError};
use optimus_host::net::namespace::NetworkNamespace;

/// A build is stopped when free space falls below this, because the node's workloads use the same disk.
const DISK_FREE_MIN: u64 = 512 << 20;
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The reason a build produced no artifact.
pub(super) enum ExecuteError {
    /// The build would fail on any node.
    Failed(BuildFailure),
    /// This node is at fault.
    NodeFault(String),
}

impl ExecuteError {
    pub(super) fn failed(why: impl Into<String>) -> ExecuteError {
        ExecuteError::Failed(BuildFailure {
            why: why.into(),
            last_lines: vec![],
            cause: None,
        })
    }
}

impl From<std::io::Error> for ExecuteError {
    fn from(error: std::io::Error) -> ExecuteError {
        ExecuteError::NodeFault(error.to_string())
    }
}

pub(super) async fn run_build(
    builds: &Arc<Builds>,
    order: &BuildJob,
    progress: &watch::Sender<BuildUpdate>,
    env: &Env,
) -> BuildUpdate {
    let log = BuildLogWriter {
        dir: builds.dir_of(order.id),
        env: env.clone(),
    };
    for warning in secrets::warnings(&order.secrets) {
        log.log_message(0, &warning);
    }
    match build_within_spare_memory(builds, order, progress, &log).await {
        Ok(outcome) => BuildUpdate::Done(Box::new(outcome)),
        Err(ExecuteError::Failed(mut failure)) => {
            failure.why = secrets::masked(&order.secrets, &failure.why);
            log.log_message(u32::MAX, &format!("the build failed: {}", failure.why));
            BuildUpdate::Failed(failure)
        }
        Err(ExecuteError::NodeFault(why)) => {
            let why = secrets::masked(&order.secrets, &why);
            log.log_message(
                u32::MAX,
                &format!("this node could not run the build: {why}"),
            );
            tracing::warn!(build = %order.id, why, "build failed because of a node error");
            BuildUpdate::NodeFailed(why)
        }
    }
}

async fn build_within_spare_memory(
    builds: &Arc<Builds>,
    job: &BuildJob,
    progress: &watch::Sender<BuildUpdate>,
    log: &BuildLogWriter,
) -> Result<BuildProduct, ExecuteError> {
    let grant = Grant::acquire(builds, job, log).await?;
    let mut job = job.clone();
    job.plan.memory = grant.limit;
    let mut result = match &job.plan.dockerfile {
        Some(file) => image::build(builds, &job, file, progress, log).await,
        None => build_from_steps(builds, &job, progress, log).await,
    };
    if let Err(ExecuteError::Failed(failure)) = &mut result {
        grant.explain(&job, failure).await;
    }
    result
}

/// A build's log: the output of its steps, and the agent's messages between them.
pub(super) struct BuildLogWriter {
    pub dir: PathBuf,
    pub env: Env,
}

impl BuildLogWriter {
    /// Appends a message to the log of `attempt`, in the same place and format as a runner.
    pub fn log_message(&self, attempt: u32, text: &str) {
        let dir = self.dir.join(attempt.to_string());
        let Timestamp(now) = self.env.clock.now();
        let lines: String = text
            .lines()
            .map(|line| format!("{now} E {line}\n"))
            .collect();
        let written = make_dir(&self.dir)
            .and_then(|()| make_dir(&dir))
            .and_then(|()| {
                fs::OpenOptions::new()
                    .append(true)
                    .create(true)
                    .open(dir.join("log.0"))
            })
            .and_then(|mut file| file.write_all(lines.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(dir = %dir.display(), %error, "failed to write to the build log");
        }
    }
}

/// Completes with a message when the build's disk is nearly full.
pub(super) async fn disk_is_full(log: &BuildLogWriter) -> String {
    loop {
        log.env.clock.sleep(DISK_POLL_INTERVAL).await;
        let Ok(disk) = rustix::fs::statvfs(&log.dir) else {
            continue;
        };
        if disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_FREE_MIN {
            return "the node's disk is nearly full".into();
        }
    }
}

struct BuildExecutor<'a> {
    builds: &'a Arc<Builds>,
    job: &'a BuildJob,
    updates: &'a watch::Sender<BuildUpdate>,
    log: &'a BuildLogWriter,
    /// Set if this is the repetition of a build. The job's plan then has the placeholders in `env`.
    placeholders: Option<Placeholders>,
    /// Set when a step fails for lack of a database URL.
    wanted: OnceLock<Placeholders>,
}

/// Runs the steps of a plan. A build that fails for lack of a database URL is repeated once with placeholders. It
/// starts again from the source, because a step may not work on what its first run left.
async fn build_from_steps(
    builds: &Arc<Builds>,
    job: &BuildJob,
    updates: &watch::Sender<BuildUpdate>,
    log: &BuildLogWriter,
) -> Result<BuildProduct, ExecuteError> {
    let mut executor = BuildExecutor {
        builds,
        job,
        updates,
        log,
        placeholders: None,
        wanted: OnceLock::new(),
    };
    let result = Box::pin(executor.run()).await;
    let Some(placeholders) = executor.wanted.take() else {
        return result;
    };
    let this = builds.clone();
    let id = job.id;
    blocking(move || {
        this.kill_build(id);
        Ok(())
    })
    .await?;
    let mut job = job.clone();
    job.plan.env.extend(placeholders.variables());
    let message = format!(
        "# builds do not get {}; repeating the build with a placeholder",
        placeholders.names()
    );
    let repetition = BuildExecutor {
        job: &job,
        placeholders: Some(placeholders),
        ..executor
    };
    log.log_message(repetition.attempt(0), &message);
    Box::pin(repetition.run()).await
}

impl BuildExecutor<'_> {
    /// Returns the attempt number under which a step (counted from 1) logs. The preceding number holds the agent's
    /// message about it. A repetition logs after all steps of the first run.
    fn attempt(&self, step: usize) -> u32 {
        let earlier = match self.placeholders {
            Some(_) => self.job.plan.steps.len() + 1,
            None => 0,
        };
        (earlier + step) as u32 * 2
    }

    async fn run(&self) -> Result<BuildProduct, ExecuteError> {
        let BuildExecutor {
            builds,
            job: build_job,
            updates: progress,
            log,
            ..
        } = *self;
        let tree = builds
            .config
            .artifacts
            .tree(build_job.source)
            .await
            .map_err(|error| ExecuteError::NodeFault(error.to_string()))?;
        let tools = self.select_tools().await?;
        let this = builds.clone();
        let job_clone = build_job.clone();
        let (build_sandbox, egress, servers) = blocking(move || {
            let (build_sandbox, egress) =
                BuildSandbox::make(&this, &job_clone, &tree.path(), tools)
                    .map_err(ExecuteError::NodeFault)?;
            Ok((
                Arc::new(build_sandbox),
                egress,
                sandbox::addresses(&job_clone.servers),
            ))
        })
        .await?;
        for remark in &build_sandbox.warnings {
            log.log_message(self.attempt(0), remark);
        }
        let cache_slots = self.restore_caches(&build_sandbox).await?;
        let steps = async {
            let time_limit = build_job.plan.timeout.as_duration();
            let steps = self.run_steps(&build_sandbox, &cache_slots);
            match tokio::time::timeout(time_limit, steps).await {
                Ok(done) => done?,
                Err(_) => {
                    let BuildUpdate::Step(step) = *progress.borrow() else {
                        return Err(ExecuteError::NodeFault(
                            "the build timed out at an unknown step".into(),
                        ));
                    };
                    let limit = build_job.plan.timeout;
                    let cause = BuildCause::TimedOut { limit };
                    return Err(self.step_failure(step as usize, "stopped", Some(cause)));
                }
            }
            progress.send_replace(BuildUpdate::Step(build_job.plan.steps.len() as u32 + 1));
            self.compile_output(&build_sandbox, &cache_slots).await?;
            self.save_unkeyed_caches(&build_sandbox, &cache_slots).await
        };
        let dir = log.dir.clone();
        let env = log.env.clone();
        let remark = move |text: String| {
            BuildLogWriter {
                dir: dir.clone(),
                env: env.clone(),
            }
            .log_message(u32::MAX - 1, &text)
        };
        let run_proxy = async {
            match egress {
                Some(egress) => egress_proxy::serve(egress, servers, remark)
                    .await
                    .map_err(ExecuteError::from),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            done = steps => done?,
            Err(proxy_error) = run_proxy => return Err(proxy_error),
            full = disk_is_full(log) => return Err(ExecuteError::NodeFault(full)),
        }
        self.pack(build_sandbox, cache_slots).await
    }

    async fn select_tools(&self) -> Result<Selection, ExecuteError> {
        let log = |message: &str| self.log.log_message(self.attempt(0), message);
        let tools = Box::pin(self.builds.config.toolchains.for_build(
            &self.job.plan,
            &self.job.kept_tools,
            &log,
        ))
        .await
        .map_err(|error| match error {
            ToolchainError::NoSuchVersion(why) => ExecuteError::failed(why),
            ToolchainError::Node(why) => ExecuteError::NodeFault(why),
        })?;
        let sources = tools.sources();
        for (tool, version) in tools.versions() {
            let from = sources.get(&tool).map(|source| format!(" from {source}"));
            log(&format!(
                "using {tool} {version}{}",
                from.unwrap_or_default()
            ));
        }
        Ok(tools)
    }

    /// Describes a step, as in `step 2 of 3 (npm ci)`.
    fn describe_step(&self, step: usize) -> String {
        let steps = self.job.plan.display_steps();
        format!(
            "step {step} of {} ({})",
            steps.len(),
            steps.get(step.wrapping_sub(1)).map_or("", String::as_str)
        )
    }

    fn step_failure(&self, step: usize, outcome: &str, cause: Option<BuildCause>) -> ExecuteError {
        ExecuteError::Failed(BuildFailure {
            why: format!("{}: {outcome}", self.describe_step(step)),
            last_lines: logs::last_lines(&self.log.dir, self.attempt(step)).unwrap_or_default(),
            cause: cause.map(Box::new),
        })
    }

    async fn run_steps(
        &self,
        sandbox: &Arc<BuildSandbox>,
        slot: &[Arc<CacheSlot>],
    ) -> Result<(), ExecuteError> {
        let plan = &self.job.plan;
        for (n, step) in plan.steps.iter().enumerate() {
            let number = n + 1;
            self.updates.send_replace(BuildUpdate::Step(number as u32));
            let fills = step
                .fills
                .as_ref()
                .and_then(|name| slot.iter().find(|slot| slot.cache.name == *name));
            if fills.is_some_and(|slot| slot.was_restored) {
                self.log.log_message(
                    self.attempt(number) - 1,
                    &format!("# {}: cached, skipping", step.run.display()),
                );
                continue;
            }
            self.log.log_message(
                self.attempt(number) - 1,
                &format!("$ {}", step.run.display()),
            );
            self.run_step(sandbox, number, step.run.argv()).await?;
            let last = !plan.steps[number..]
                .iter()
                .any(|later| later.fills == step.fills);
            if let Some(slot) = fills.filter(|_| last) {
                // With its bytecode, the cache needs no change in later builds.
                if let Some(dir) = slot.dependency_dir() {
                    self.compile_bytecode(sandbox, self.attempt(number) + 1, dir, &[])
                        .await;
                }
                self.save_cache(sandbox, slot).await?;
            }
        }
        Ok(())
    }

    async fn run_step(
        &self,
        sandbox: &Arc<BuildSandbox>,
        number: usize,
        argv: Vec<String>,
    ) -> Result<(), ExecuteError> {
        let Some(reason) = self
            .run_command(sandbox, number, self.attempt(number), argv)
            .await?
        else {
            return Ok(());
        };
        let BuildJob { plan, withheld, .. } = self.job;
        if let Reason::OutOfMemory { oom, .. } = reason {
            let is_by_host = node_memory::is_well_below(oom.peak, plan.memory);
            let limit = if is_by_host { oom.peak } else { plan.memory };
            let cause = BuildCause::OutOfMemory {
                limit,
                shortage: None,
            };
            return Err(self.step_failure(number, "killed", Some(cause)));
        }
        let output =
            logs::tail(&self.log.dir, self.attempt(number), hints::LINES_READ).unwrap_or_default();
        if let Some(wanted) = Placeholders::for_failure(withheld, &output) {
            self.wanted.get_or_init(|| wanted);
        }
        let mut cause = (self.placeholders.as_ref())
            .and_then(|placeholders| placeholders.connection_failure(&output))
            .or_else(|| hints::for_output(plan, withheld, &output));
        if let Some(BuildCause::WithheldVariable { name, others, .. }) = &mut cause {
            let source = (sandbox.app.as_path(), sandbox.app_in_sandbox.as_path());
            *others = further_variables::find(name, withheld, &output, source);
        }
        Err(self.step_failure(number, &reason.to_string(), cause))
    }

    /// Runs the command of a step. Returns how it ended, unless it succeeded.
    async fn run_command(
        &self,
        sandbox: &Arc<BuildSandbox>,
        number: usize,
        attempt: u32,
        argv: Vec<String>,
    ) -> Result<Option<Reason>, ExecuteError> {
        let sandbox = sandbox.clone();
        let runner = self.builds.config.runner.clone();
        let env = self.log.env.clone();
        let start = sandbox.start(attempt, argv);
        let run = blocking(move || launch(&sandbox, &runner, &start, &env)).await;
        let run = run.map_err(|end| match end {
            // The message names the missing program. A failure in another start step is this node's fault.
            ExecuteError::Failed(failure) => ExecuteError::Failed(BuildFailure {
                why: format!("{}: {}", self.describe_step(number), failure.why),
                ..failure
            }),
            broken => broken,
        })?;
        let ended = run.wait().await;
        match ended.reason {
            Reason::Exited { exit } if exit.code == Some(0) => Ok(None),
            Reason::ExitUnknown { what } => Err(ExecuteError::NodeFault(what)),
            reason => Ok(Some(reason)),
        }
    }

    /// Precompiles the Python files that are not in unchanged dependencies.
    async fn compile_output(
        &self,
        sandbox: &Arc<BuildSandbox>,
        slots: &[Arc<CacheSlot>],
    ) -> Result<(), ExecuteError> {
        if !self.runs_python(sandbox) {
            return Ok(());
        }
        let slots = slots.to_vec();
        let compiled: Vec<String> = blocking(move || {
            let unchanged = |slot: &Arc<CacheSlot>| {
                let dir = slot.dependency_dir().filter(|_| slot.is_unchanged());
                dir.map(str::to_owned)
            };
            Ok(slots.iter().filter_map(unchanged).collect())
        })
        .await?;
        let attempt = self.attempt(self.job.plan.steps.len() + 1);
        self.log
            .log_message(attempt - 1, "# compiling Python bytecode");
        self.compile_bytecode(sandbox, attempt, ".", &compiled)
            .await;
        Ok(())
    }

    fn runs_python(&self, sandbox: &BuildSandbox) -> bool {
        let source = join_optional(&sandbox.app, self.job.dir.as_deref());
        bytecode::runs_python(&self.job.plan, &source)
    }

    /// Precompiles the Python files in `dir`. The artifact works without bytecode, so a failure is only reported.
    async fn compile_bytecode(
        &self,
        sandbox: &Arc<BuildSandbox>,
        attempt: u32,
        dir: &str,
        skipped: &[String],
    ) {
        if !self.runs_python(sandbox) {
            return;
        }
        let argv = bytecode::command(&self.job.plan, dir, skipped);
        let number = self.job.plan.steps.len() + 1;
        let compiled = self.run_command(sandbox, number, attempt, argv);
        let result = tokio::time::timeout(bytecode::TIME_LIMIT, compiled).await;
        if !matches!(result, Ok(Ok(None))) {
            self.log.log_message(
                self.attempt(number) + 1,
                "warning: the bytecode is incomplete, so replicas will start more slowly",
            );
        }
    }

    async fn restore_caches(
        &self,
        sandbox: &Arc<BuildSandbox>,
    ) -> Result<Vec<Arc<CacheSlot>>, ExecuteError> {
        let builds = self.builds.clone();
        let build_job = self.job.clone();
        let sandbox = sandbox.clone();
        let slots = blocking(move || cache_slots::restore(&builds.caches, &build_job, &sandbox));
        Ok(slots.await?.into_iter().map(Arc::new).collect())
    }

    async fn save_cache(
        &self,
        sandbox: &Arc<BuildSandbox>,
        slot: &Arc<CacheSlot>,
    ) -> Result<(), ExecuteError> {
        let what = format!("cache {}", slot.cache.name);
        if !may_cache(self.job, &slot.dir(), &what, self.log).await {
            return Ok(());
        }
        // A later build that restores the cache may need no placeholders, and would not search its output for them.
        let is_output = matches!(slot.cache.at, CacheLocation::Source(_));
        let placeholders = self.placeholders.clone().filter(|_| is_output);
        let builds = self.builds.clone();
        let owner = sandbox.owner;
        let slot = slot.clone();
        blocking(move || {
            if placeholders.is_some_and(|used| !matches!(used.find_in(&slot.dir(), &[]), Ok(None)))
            {
                return Ok(());
            }
            // The build succeeds without its cache.
            if let Err(error) = slot.save(&builds.caches, owner) {
                tracing::warn!(cache = slot.cache.name, %error, "failed to save a build cache");
            }
            Ok(())
        })
        .await
    }

    /// Saves the unkeyed caches, which each build finds as the previous one left them.
    async fn save_unkeyed_caches(
        &self,
        sandbox: &Arc<BuildSandbox>,
        slots: &[Arc<CacheSlot>],
    ) -> Result<(), ExecuteError> {
        for slot in slots.iter().filter(|slot| slot.cache.key.is_empty()) {
            let checked = slot.clone();
            if !blocking(move || Ok(checked.is_unchanged())).await? {
                self.save_cache(sandbox, slot).await?;
            }
        }
        Ok(())
    }

    async fn pack(
        &self,
        build_sandbox: Arc<BuildSandbox>,
        slots: Vec<Arc<CacheSlot>>,
    ) -> Result<BuildProduct, ExecuteError> {
        let dir = self.job.dir.clone();
        let project = self.job.key.project.clone();
        let leave_out = self.job.plan.exclude.clone();
        let tools = build_sandbox.tools.versions();
        let sources = build_sandbox.tools.sources();
        let placeholders = self.placeholders.clone();
        let packed = blocking(move || {
            // A process that outlived its step could modify files while they are packed.
            if let Some(group) = &build_sandbox.group {
                group.kill_all();
            }
            shebang::relocate(&build_sandbox.app, &build_sandbox.app_in_sandbox)?;
            let prefix_with_dir = |path: String| {
                dir.as_ref()
                    .map_or_else(|| path.clone(), |dir| format!("{dir}/{path}"))
            };
            let excluded: Vec<String> = leave_out.into_iter().map(prefix_with_dir).collect();
            if let Some(placeholders) = placeholders
                && let Some(cause) = placeholders.find_in(&build_sandbox.app, &excluded)?
            {
                return Err(ExecuteError::Failed(BuildFailure {
                    why: "the output was discarded".into(),
                    last_lines: vec![],
                    cause: Some(Box::new(cause)),
                }));
            }
            let options = PackOptions::built(excluded, build_sandbox.owner.0);
            let out = build_sandbox.dir.join(sandbox::OUTPUT);
            let dependencies =
                cache_slots::dependencies(&slots, &build_sandbox.app, dir.as_deref())?;
            pack_layers(&build_sandbox.app, &out, &options, &project, &dependencies).map_err(
                |error| match error {
                    PackError::Write(error) => ExecuteError::NodeFault(error.to_string()),
                    error => ExecuteError::failed(format!(
                        "failed to pack the build output: {}",
                        ErrorChain(&error)
                    )),
                },
            )
        });
        let packed = packed.await?;
        let artifact = packed.digest;
        upload_artifact(self.builds, self.job, packed).await?;
        Ok(BuildProduct {
            declared: None,
            artifact,
            image: None,
            tools,
            sources,
        })
    }
}

/// Returns whether a directory is known to contain none of the build's secrets. Logs why it is not cached otherwise.
pub(super) async fn may_cache(
    job: &BuildJob,
    dir: &Path,
    what: &str,
    log: &BuildLogWriter,
) -> bool {
    let values = job.secrets.clone();
    let dir = dir.to_owned();
    let found = blocking(move || Ok(Scanner::find(&values, &dir)?)).await;
    if let Ok(Some(leak)) = &found {
        log.log_message(
            u32::MAX - 1,
            &format!(
                "{what} is not kept, because it contains secret {}",
                leak.secret
            ),
        );
    }
    matches!(found, Ok(None))
}

/// Fails the build if its artifact contains one of its secrets.
async fn reject_leak(job: &BuildJob, artifact: &Path) -> Result<(), ExecuteError> {
    let values = job.secrets.clone();
    let artifact = artifact.to_owned();
    let Some(leak) = blocking(move || Ok(Scanner::find(&values, &artifact)?)).await? else {
        return Ok(());
    };
    let file = if leak.file.is_empty() {
        "a file name or link"
    } else {
        &leak.file
    };
    let advice = match job.plan.dockerfile {
        _ if is_framework_setting(&leak.secret) => "it is a setting, so set it in `env` instead",
        Some(_) => "remove the file in the `RUN` instruction that writes it",
        None => "remove the file in a build step, or list it in `build.exclude`",
    };
    Err(ExecuteError::failed(format!(
        "the output was discarded, because secret {} is in {}; {advice}",
        leak.secret,
        file.escape_debug()
    )))
}

/// Uploads the artifact to the servers, unless it contains a secret.
pub(super) async fn upload_artifact(
    builds: &Builds,
    job: &BuildJob,
    mut bundle: LayeredBundle,
) -> Result<(), ExecuteError> {
    if !job.secrets.is_empty() || !job.stores_layers {
        let file = builds.dir_of(job.id).join(sandbox::ARTIFACT);
        let layered = bundle.clone();
        let whole = blocking(move || Ok(layered.flatten(&file)?)).await?;
        reject_leak(job, &whole.path).await?;
        if !job.stores_layers {
            bundle.layers = vec![whole];
        }
    }
    let uploaded = builds.config.artifacts.upload(job.id, &bundle).await;
    uploaded.map_err(|error| match error {
        UploadError::DiskFull(_) => ExecuteError::failed(error.to_string()),
        UploadError::Other(why) => ExecuteError::NodeFault(why),
    })
}

/// Starts a step. Blocking.
fn launch(
    sandbox: &BuildSandbox,
    runner: &Path,
    start: &StartFile,
    env: &Env,
) -> Result<Arc<dyn Run>, ExecuteError> {
    let attempt = start.attempt;
    let run_dir = sandbox.dir.join(attempt.to_string());
    make_dir(&run_dir)?;
    let supervised = start_in(sandbox.network.as_deref(), runner, &run_dir, start).map_err(
        |reason| match reason {
            Reason::StartFailed { .. } => ExecuteError::NodeFault(reason.to_string()),
            reason => ExecuteError::failed(reason.to_string()),
        },
    )?;
    Ok(process::adopt_runner(
        env.clone(),
        sandbox.group.clone(),
        run_dir,
        attempt,
        supervised,
    )?)
}

/// Starts a program in a network namespace. Blocking.
pub(super) fn start_in(
    network: Option<&NetworkNamespace>,
    runner: &Path,
    run_dir: &Path,
    start: &StartFile,
) -> Result<RunnerHandle, Reason> {
    let launched = std::thread::scope(|scope| {
        // Use a short-lived thread, so that only it and its children enter the namespace.
        let launch = || {
            network
                .map_or(Ok(()), NetworkNamespace::enter)
                .map_err(|error| StartError::step("enter the network namespace", error))?;
            supervisor::launch(runner, run_dir, start)
        };
        scope.spawn(launch).join().unwrap_or_else(|_| {
            Err(StartError::step(
                "start the process",
                "an agent thread panicked",
            ))
        })
    });
    launched.map_err(|error| error.reason)
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ExecuteError> + Send + 'static,
) -> Result<T, ExecuteError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down with the agent, so there is nobody to report to.
        Err(join_error) if join_error.is_cancelled() => std::future::pending().await,
        Err(panicked) => Err(ExecuteError::NodeFault(panicked.to_string())),
    }
}
