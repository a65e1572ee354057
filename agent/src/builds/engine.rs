//! The engine that builds images: a private `dockerd` that lives for one build.
//!
//! Its containers run in a user namespace, so every user in a Dockerfile step, including root, is unprivileged on the
//! host. It has its own mounts, network and cgroups, and persists only images and build caches. It therefore needs no
//! clean shutdown and is simply killed.
//!
//! - The daemon has its own mount namespace and the restricted build network, so `ADD` with a URL reaches only what a step
//!   reaches.
//! - Git is hidden from the daemon. For `ADD` of a repository, BuildKit would run it as the host's root.
//! - Each cache scope of a project has its own directory, because BuildKit reuses a step's layer whatever its cache mounts
//!   contained.
//! - `FROM` images are copied from the node's own engine. One that is referenced by digest gets a tag, because a digest is tied
//!   to its registry.
//!
//! BuildKit is used from Docker Engine 26. In a user namespace, earlier versions unpack archives with unmapped owners
//! (moby/buildkit#4712). With 20.10.24, the build succeeds, but files from `COPY` are missing from the exported image. Older
//! engines therefore use the classic builder.
//!
//! The built-in frontend is always used, so that no build depends on Docker Hub for it. Other frontends are rejected, because
//! the agent could not find their base images. Steps cannot use the daemon's network (`networkmode=host`), because they cannot
//! mount `/sys` in a network namespace that their user namespace does not own.
//!
//! `userns-remap` on the node's engine would give all its volumes the wrong owners. A standalone BuildKit, Buildah or the
//! `docker` CLI would be more programs to install.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::BuildId;
use optimus_common::env::Env;
use optimus_common::protocol::BuildJob;
use optimus_host::open_files;
use optimus_runner::StartFile;
use serde_json::json;
use tokio::sync::OwnedMutexGuard;

use super::execute::{BuildLogWriter, ExecuteError, blocking, start_in};
use super::{Builds, sandbox};
use crate::data_dir::make_dir;
use crate::driver::container::engine::Engine;
use crate::driver::environment::default_path;
use crate::driver::{Run, dynamic_user, process, users};
use crate::isolation::{ControlGroup, Limits, Priority, weights};
use crate::ledger::error_chain;
use crate::logs;
use optimus_host::net::namespace::{EgressSockets, NetworkNamespace, RESOLVER};

/// Paths at which the engine sees its files and images. Remapped users must be able to reach them, and socket paths are
/// limited to 107 bytes.
const ENGINE_MOUNT: &str = "/run/optimus/engine";
const IMAGES: &str = "/run/optimus/images";
/// Socket directory of the host's containerd. That containerd cannot see the engine's mounts, so it is hidden and the
/// engine starts its own.
const CONTAINERD: &str = "/run/containerd";
const SOCKET: &str = "socket";
/// Address and subnet of the bridge that connects the steps to the engine's network. Like [`RESOLVER`], it is from a
/// range that no real host uses.
const BRIDGE: &str = "198.18.1.1/24";
/// Name of the engine's run directory, beside those of the build steps.
const RUN: &str = "dockerd";
const ATTEMPT: u32 = 1;
/// Size of one segment of the engine's log.
const LOG_SEGMENT: u64 = 256 << 10;
/// Number of log lines quoted in an error.
const ERROR_LINES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const OOM_PRIORITY_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running image engine.
pub struct ImageEngine {
    pub engine: Engine,
    /// Egress for the steps and for the engine's own downloads, such as those of `ADD`.
    pub egress: Option<EgressSockets>,
    /// The engine's socket is reached through this descriptor, so it must stay open.
    pub dir: File,
}

/// Returns the name of the engine's own cgroup. Its steps run in the build's cgroup.
pub fn group_name(id: BuildId) -> String {
    format!("{}.engine", sandbox::group_name(id))
}

/// Starts the engine once no other one is using the image directory. It runs until the build is killed.
pub(super) async fn start(
    builds: &Arc<Builds>,
    job: &BuildJob,
    log: &BuildLogWriter,
) -> Result<ImageEngine, ExecuteError> {
    let mut acquire_images = std::pin::pin!(builds.caches.lock_layers());
    let images_guard = tokio::select! {
        biased;
        guard = &mut acquire_images => guard,
        () = std::future::ready(()) => {
            log.log_message(0, "waiting for another image build: a node builds one image at a time");
            acquire_images.await
        }
    };
    let this = builds.clone();
    let job_clone = job.clone();
    let (isolation, engine_egress) =
        blocking(move || EngineIsolation::make(&this, &job_clone)).await?;
    let this = builds.clone();
    let id = job.id;
    let (project, access) = (job.key.project.clone(), job.cache_access());
    let has_secrets = !job.secrets.is_empty();
    let env = log.env.clone();
    let run = blocking(move || {
        let mut layers = (this.caches).layers(&project, &access.scope, access.seed.as_deref())?;
        // The engine stores intermediate layers and raw logs. In the build's directory, they are deleted however the
        // build ends, unless they are found to be free of secrets.
        if has_secrets {
            let dir = this.dir_of(id).join(sandbox::LAYERS);
            this.caches.transfer(&layers, &dir);
            make_dir(&dir)?;
            layers = dir;
        }
        launch(&this, id, &isolation, layers, images_guard, &env)
    })
    .await?;

    let dir = File::open(builds.dir_of(id).join(sandbox::ENGINE))?;
    let socket = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()));
    let wait_until_ready = async {
        loop {
            let engine = Engine::open(Some(socket.clone()), log.env.clone()).await;
            if engine.connection().is_ok() {
                return engine;
            }
            log.env.clock.sleep(POLL_INTERVAL).await;
        }
    };
    let reason = tokio::select! {
        engine = wait_until_ready => return Ok(ImageEngine { engine, egress: engine_egress, dir }),
        ended = run.wait() => ended.reason.to_string(),
        () = log.env.clock.sleep(START_TIMEOUT) => format!("timed out after {START_TIMEOUT:?}"),
    };
    let output = logs::last_lines(&builds.dir_of(id).join(RUN), ATTEMPT).unwrap_or_default();
    let output = output[output.len().saturating_sub(ERROR_LINES)..].join("; ");
    Err(ExecuteError::NodeFault(format!(
        "the image build engine did not become ready: {reason}; output: {output}"
    )))
}

/// Keeps the steps of an image build first in line for the OOM killer. The engine resets that for each step.
pub(super) async fn keep_steps_expendable(builds: &Builds, id: BuildId, env: &Env) -> Infallible {
    let name = sandbox::group_name(id);
    let steps = builds
        .cgroups
        .as_ref()
        .map(|root| Arc::new(root.group(&name)));
    loop {
        env.clock.sleep(OOM_PRIORITY_INTERVAL).await;
        if let Some(steps) = steps.clone() {
            // It cannot fail.
            let _ =
                tokio::task::spawn_blocking(move || steps.set_oom_priority(Priority::Build)).await;
        }
    }
}

/// The engine's cgroups and network. They are created before it starts, so that killing the build finds everything.
struct EngineIsolation {
    group: Arc<ControlGroup>,
    steps: Arc<ControlGroup>,
    network: NetworkNamespace,
}

impl EngineIsolation {
    /// Creates the cgroups and the network. Blocking.
    fn make(
        builds: &Builds,
        job: &BuildJob,
    ) -> Result<(EngineIsolation, Option<EgressSockets>), ExecuteError> {
        if users::current().uid != 0 || !dynamic_user::is_range_available() {
            return Err(ExecuteError::NodeFault(
                "building images requires an agent that runs as root on the node, outside a container".into(),
            ));
        }
        let steps = sandbox::group(builds, job).map_err(ExecuteError::NodeFault)?;
        let (Some(steps), Some(root)) = (steps, &builds.cgroups) else {
            return Err(ExecuteError::NodeFault(
                "building images requires cgroups, which are not available on this node".into(),
            ));
        };
        let limits = Limits {
            cpu_request: Some(weights::BUILD_REQUEST),
            ..Limits::default()
        };
        let group = root
            .create(&group_name(job.id), &limits)
            .map_err(|error| ExecuteError::NodeFault(error_chain(&error)))?;
        group.deprioritize();
        let (network, egress) = sandbox::network(job).map_err(ExecuteError::NodeFault)?;
        Ok((
            EngineIsolation {
                group: Arc::new(group),
                steps,
                network,
            },
            egress,
        ))
    }
}

/// Starts `dockerd` under a runner. Blocking.
fn launch(
    builds: &Builds,
    id: BuildId,
    isolation: &EngineIsolation,
    images: PathBuf,
    images_guard: OwnedMutexGuard<()>,
    env: &Env,
) -> Result<Arc<dyn Run>, ExecuteError> {
    let dir = builds.dir_of(id);
    let engine_dir = builds.dir_of(id).join(sandbox::ENGINE);
    let run_dir = dir.join(RUN).join(ATTEMPT.to_string());
    optimus_host::tree::remove_if_exists(dir.join(RUN))?;
    for dir in [
        &engine_dir,
        &engine_dir.join("containerd"),
        &dir.join(RUN),
        &run_dir,
    ] {
        make_dir(dir)?;
    }
    // Any non-root user works: it only selects the ID range in the subordinate ID files.
    let nobody = users::by_name("nobody")?.ok_or_else(|| {
        ExecuteError::NodeFault("user `nobody` does not exist on this node".into())
    })?;
    let (first, count) = dynamic_user::IMAGE_BUILD_UIDS;
    // The bridge exists only in the engine's network namespace, where every address is local. The steps' connections
    // therefore end at the egress proxy without any forwarding or firewall rules.
    let config = json!({
        "hosts": [format!("unix://{ENGINE_MOUNT}/{SOCKET}")],
        "data-root": IMAGES,
        "exec-root": format!("{ENGINE_MOUNT}/exec"),
        "pidfile": format!("{ENGINE_MOUNT}/pid"),
        "userns-remap": format!("{}:{}", nobody.uid, nobody.gid),
        "cgroup-parent": format!("/{}", isolation.steps.path().trim_start_matches('/')),
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        "bip": BRIDGE,
        "dns": [RESOLVER.to_string()],
        "iptables": false,
        "ip6tables": false,
        "ip-forward": false,
    });
    fs::write(engine_dir.join("config"), config.to_string())?;
    fs::write(
        engine_dir.join("users"),
        format!("{}:{first}:{count}\n", nobody.name),
    )?;
    fs::write(
        engine_dir.join("resolv.conf"),
        format!("nameserver {RESOLVER}\n"),
    )?;

    let mut binds: Vec<(PathBuf, PathBuf)> = vec![
        (engine_dir.clone(), ENGINE_MOUNT.into()),
        (images, IMAGES.into()),
        (engine_dir.join("containerd"), CONTAINERD.into()),
    ];
    for (_, target) in &binds {
        fs::create_dir_all(target)?;
    }
    for list in ["/etc/subuid", "/etc/subgid"] {
        if !Path::new(list).exists() {
            fs::write(list, "")?; // an empty file means the same as none
        }
        binds.push((engine_dir.join("users"), list.into()));
    }
    if let Ok(target) = fs::canonicalize("/etc/resolv.conf") {
        binds.push((engine_dir.join("resolv.conf"), target));
    }
    let dockerd = builds
        .config
        .settings
        .dockerd
        .as_deref()
        .unwrap_or(Path::new("dockerd"));
    let path = match dockerd.parent().filter(|dir| dir.is_absolute()) {
        Some(dir) => format!("{}:{}", dir.display(), default_path()),
        None => default_path().to_owned(),
    };
    // For `ADD` of a repository, BuildKit would run Git as the host's root, outside the build's limits.
    fs::write(engine_dir.join("empty"), "")?;
    let git_programs: BTreeSet<PathBuf> = path
        .split(':')
        .filter_map(|dir| fs::canonicalize(Path::new(dir).join("git")).ok())
        .collect();
    binds.extend(
        git_programs
            .into_iter()
            .map(|git| (engine_dir.join("empty"), git)),
    );
    let start = StartFile {
        alloc: id.to_string(),
        attempt: ATTEMPT,
        argv: vec![
            dockerd.display().to_string(),
            "--config-file".to_owned(),
            format!("{ENGINE_MOUNT}/config"),
        ],
        env: builds
            .config
            .settings
            .env
            .clone()
            .into_iter()
            .chain([("PATH".to_owned(), path)])
            .collect(),
        cwd: "/".into(),
        cgroup_procs: isolation.group.procs_files(),
        cgroup_kill: isolation.group.kill_file(),
        cgroup_freezer: isolation.group.freezer_file(),
        oom_score_adj: Priority::Build.oom_score_adj(),
        log_segment: LOG_SEGMENT,
        log_segments: 2,
        nofile: open_files::raise_limit(),
        umask: 0o022,
        binds,
        allow_new_privs: true,
        ..StartFile::default()
    };
    let supervised = start_in(
        Some(&isolation.network),
        &builds.config.runner,
        &run_dir,
        &start,
    );
    let supervised = supervised.map_err(|reason| {
        ExecuteError::NodeFault(format!("the image build engine failed to start: {reason}"))
    })?;
    let run = process::adopt_runner(
        env.clone(),
        Some(isolation.group.clone()),
        run_dir,
        ATTEMPT,
        supervised,
    )?;
    let watched_run = run.clone();
    env.spawn.spawn(
        "image-engine",
        Box::pin(async move {
            watched_run.wait().await;
            drop(images_guard); // release the image directory
        }),
    );
    Ok(run)
}
