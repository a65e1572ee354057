//! The sandbox for a build's steps: private directories, user, cgroup and network.
//!
//! Steps always see their directories at the same paths, so that paths recorded in caches stay valid.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use optimus_common::BuildId;
use optimus_common::protocol::BuildJob;
use optimus_common::spec::SandboxProfile;
use optimus_common::spec::build::BuildNetwork;
use optimus_common::spec::processes::SOURCE_VERSION;
use optimus_host::open_files;
use optimus_runner::{StartFile, User};
use parking_lot::Mutex;

use super::{Builds, join_optional, secrets};
use crate::data_dir::make_dir;
use crate::driver::environment::{default_path, uninstalled_executable};
use crate::driver::process::sandbox;
use crate::driver::users;
use crate::isolation::{ControlGroup, Limits, weights};
use crate::storage::artifacts::{Owner, copy_tree};
use crate::toolchains::{DEFAULT_PATH, Selection};
use optimus_host::net::namespace::{EgressSockets, NetworkNamespace, RESOLVER};

/// Maximum number of processes and threads in a build.
const PIDS: u32 = 1024;
/// UIDs for builds, one per running build, from a range that distributions leave free.
const USERS: std::ops::Range<u32> = 60_600..60_700;
/// Log segment size for one step. The oldest segments are dropped.
const LOG_SEGMENT: u64 = 2 << 20;
const LOG_SEGMENTS: u32 = 4;
const UMASK: u32 = 0o022;
/// Where steps see their source and home, whatever the path and permissions of the agent's directory.
const MOUNT_ROOT: &str = "/run/optimus/build";
/// Where steps find `optimus` if it is not installed. Its real directory may be hidden from them or closed to their
/// user.
const OWN_BIN: &str = "/run/optimus/build/bin";
/// Working directories, which are deleted with the build.
const WORK_DIRS: [&str; 10] = [
    "app",
    "app.work",
    "home",
    "home.work",
    "tmp",
    "shm",
    "etc",
    OUTPUT,
    ENGINE,
    LAYERS,
];
/// The layers of the build's artifact.
pub const OUTPUT: &str = "output";
/// Working directory of the image engine.
pub const ENGINE: &str = "engine";
/// The image engine's data during a build with secrets.
pub const LAYERS: &str = "layers";

/// A UID reserved for one build, released on drop.
#[derive(Debug)]
pub struct BuildUid {
    number: u32,
    in_use: Arc<Mutex<BTreeSet<u32>>>,
}

impl BuildUid {
    fn take(uids_in_use: &Arc<Mutex<BTreeSet<u32>>>) -> Option<BuildUid> {
        let mut all = uids_in_use.lock();
        let number = USERS.into_iter().find(|number| !all.contains(number))?;
        all.insert(number);
        Some(BuildUid {
            number,
            in_use: uids_in_use.clone(),
        })
    }
}

impl Drop for BuildUid {
    fn drop(&mut self) {
        self.in_use.lock().remove(&self.number);
    }
}

/// The isolated environment in which one build's steps run.
pub struct BuildSandbox {
    /// `builds/ID`
    pub dir: PathBuf,
    /// Path of the source on the host. `app_in_sandbox` is its path inside the sandbox.
    pub app: PathBuf,
    pub app_in_sandbox: PathBuf,
    pub home: PathBuf,
    /// Owner of all files in the sandbox.
    pub owner: Owner,
    pub network: Option<Arc<NetworkNamespace>>,
    pub group: Option<Arc<ControlGroup>>,
    /// Warnings about isolation that is missing, where that is allowed.
    pub warnings: Vec<String>,
    pub tools: Selection,
    template: StartFile,
    _user: Option<BuildUid>,
}

pub fn group_name(id: BuildId) -> String {
    format!("build.{id}")
}

/// Names of the temporary files that are passed on to an engine or a server.
pub const ARTIFACT: &str = "artifact";
pub const CONTEXT: &str = "context.tar";
pub const IMAGE: &str = "image.tar";

/// Deletes everything of a build except its logs. Blocking.
pub fn clear(dir: &Path) {
    for file in [ARTIFACT, CONTEXT, IMAGE] {
        match fs::remove_file(dir.join(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(dir = %dir.display(), file, %error, "failed to delete a build file");
            }
            _ => {}
        }
    }
    for part in WORK_DIRS {
        match optimus_host::tree::remove(dir.join(part)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(dir = %dir.display(), part, %error, "failed to delete a build directory");
            }
            _ => {}
        }
    }
}

impl BuildSandbox {
    /// Creates the sandbox and copies the source into it. The error says what this node cannot do. Blocking.
    pub fn make(
        builds: &Builds,
        job: &BuildJob,
        source: &Path,
        tools: Selection,
    ) -> Result<(BuildSandbox, Option<EgressSockets>), String> {
        let failed =
            |action: &'static str| move |error: io::Error| format!("failed to {action}: {error}");
        let root = users::current().uid == 0;
        let mut isolation_warnings = Vec::new();
        if !root {
            if !builds.config.allow_unenforced {
                return Err("only an agent that runs as root can build".into());
            }
            isolation_warnings
                .push("the agent is not running as root: this build runs as the agent's user, on the host network".to_owned());
        }
        let user = if root {
            Some(BuildUid::take(&builds.users).ok_or("too many concurrent builds")?)
        } else {
            None
        };
        let current = users::current();
        let owner = user.as_ref().map_or((current.uid, current.gid), |user| {
            (user.number, user.number)
        });

        let dir = builds.dir_of(job.id);
        make_dir(&dir).map_err(failed("create the build directory"))?;
        clear(&dir);
        copy_tree(source, &dir.join("app"), Some(owner)).map_err(failed("copy the source"))?;
        for subdir in ["home", "tmp", "shm"] {
            fs::DirBuilder::new()
                .mode(0o700)
                .create(dir.join(subdir))
                .map_err(failed("create the build directories"))?;
            chown(dir.join(subdir), Some(owner.0), Some(owner.1))
                .map_err(failed("create the build directories"))?;
        }
        if let Some(home) = &builds.config.settings.home {
            fs::remove_dir(dir.join("home"))
                .map_err(failed("create the build's home directory"))?;
            copy_tree(home, &dir.join("home"), Some(owner))
                .map_err(|error| format!("failed to copy {}: {error}", home.display()))?;
        }

        let (binds, home_in_sandbox, sandbox_app) = match root {
            true => prepare_mounts(&dir, owner, job.plan.network)
                .map_err(failed("prepare the build's mounts"))?,
            false => (vec![], dir.join("home"), dir.join("app")),
        };
        let tmp_in_sandbox = if root {
            PathBuf::from("/tmp")
        } else {
            dir.join("tmp")
        };
        let base_path = if root {
            format!("{DEFAULT_PATH}:{OWN_BIN}")
        } else {
            default_path().to_owned()
        };
        let writable = binds
            .iter()
            .map(|(_, to)| to.clone())
            .filter(|to| !to.starts_with("/etc") && !to.is_file());
        let policy = match root {
            // Without Landlock the build may write wherever its user may, which outside its own files is nothing
            // persistent.
            true => sandbox::build_policy(SandboxProfile::Strict, writable)
                .or_else(|_| sandbox::build_policy(SandboxProfile::Default, []))?,
            false => Default::default(),
        };
        let (network, egress) = match root {
            true => {
                let (network, egress) = network(job)?;
                (Some(Arc::new(network)), egress)
            }
            false => (None, None),
        };
        let group = group(builds, job)?;
        if group.is_none() {
            isolation_warnings.push(
                "cgroups are not available on this node: the build runs without resource limits"
                    .to_owned(),
            );
        }
        let limits = group.as_deref();
        let source = join_optional(&sandbox_app, job.dir.as_deref());
        let path = tools.path(&job.plan.path, &source, &base_path);
        let mut env = environment(builds, job, &tools, &home_in_sandbox, &tmp_in_sandbox, path);
        for (name, value) in crate::toolchains::downloads::for_build(&job.plan, &source) {
            env.entry(name).or_insert(value);
        }
        let template = StartFile {
            alloc: job.id.to_string(),
            env: env.into_iter().collect(),
            cwd: source.display().to_string(),
            user: user.as_ref().map(|_| User {
                uid: owner.0,
                gid: owner.1,
                groups: vec![owner.1],
            }),
            cgroup_procs: limits.map_or_else(Vec::new, ControlGroup::procs_files),
            cgroup_kill: limits.and_then(ControlGroup::kill_file),
            cgroup_freezer: limits.and_then(ControlGroup::freezer_file),
            oom_file: limits.and_then(ControlGroup::oom_file),
            peak_file: limits.and_then(ControlGroup::peak_file),
            memory_limit: limits.map(|_| job.plan.memory.0),
            oom_score_adj: crate::isolation::Priority::Build.oom_score_adj(),
            log_segment: LOG_SEGMENT,
            log_segments: LOG_SEGMENTS,
            log_masks: secrets::log_masks(&job.secrets),
            nofile: open_files::raise_limit(),
            umask: UMASK,
            binds,
            seccomp: policy.seccomp,
            restrict_writes: policy.writable.is_some(),
            writable: policy.writable.unwrap_or_default(),
            capabilities: policy.capabilities,
            ..StartFile::default()
        };
        let app = dir.join("app");
        let home = dir.join("home");
        Ok((
            BuildSandbox {
                dir,
                app,
                app_in_sandbox: sandbox_app,
                home,
                owner,
                network,
                group,
                warnings: isolation_warnings,
                tools,
                template,
                _user: user,
            },
            egress,
        ))
    }

    /// Returns the runner's start file for one command.
    pub fn start(&self, attempt: u32, argv: Vec<String>) -> StartFile {
        StartFile {
            attempt,
            argv,
            ..self.template.clone()
        }
    }
}

/// Creates a build's network namespace, and its egress if the plan allows any.
pub fn network(job: &BuildJob) -> Result<(NetworkNamespace, Option<EgressSockets>), String> {
    NetworkNamespace::new(job.plan.network == BuildNetwork::Internet)
        .map_err(|error| format!("failed to create a network namespace for the build (requires Linux 5.9 or later): {error}"))
}

/// Creates the cgroup that limits a build. Returns `None` if the host has no cgroups and may run without them.
pub fn group(builds: &Builds, job: &BuildJob) -> Result<Option<Arc<ControlGroup>>, String> {
    let limits = Limits {
        cpu_millicores: Some(job.plan.cpu.0),
        cpu_request: Some(weights::BUILD_REQUEST),
        memory_limit: Some(job.plan.memory.0),
        memory_request: None,
        pids: Some(PIDS),
    };
    match &builds.cgroups {
        Some(root) => {
            let group = root.create(&group_name(job.id), &limits);
            let group = group.map_err(|error| crate::ledger::error_chain(&error))?;
            group.deprioritize();
            let user = builds.config.memory.add_user(&job.key, true, group.files());
            builds.memory_users.lock().insert(job.id, user);
            Ok(Some(Arc::new(group)))
        }
        None if builds.config.allow_unenforced => Ok(None),
        None => {
            Err("cgroups are not available on this node, so build limits cannot be enforced".into())
        }
    }
}

type MountLayout = (Vec<(PathBuf, PathBuf)>, PathBuf, PathBuf);

/// Prepares the bind mounts. Also returns the home and source paths as the steps see them.
fn prepare_mounts(dir: &Path, owner: Owner, network: BuildNetwork) -> io::Result<MountLayout> {
    let app = Path::new(MOUNT_ROOT).join("app");
    let home = Path::new(MOUNT_ROOT).join("home");
    let etc = dir.join("etc");
    for target in [&app, &home] {
        fs::create_dir_all(target)?;
    }
    make_dir(&etc)?;
    // Programs look up their user and home directory.
    let (user, group) = owner;
    let read_host_file =
        |file: &str| fs::read_to_string(format!("/etc/{file}")).unwrap_or_default();
    fs::write(
        etc.join("passwd"),
        format!(
            "build:x:{user}:{group}::{}:/bin/sh\n{}",
            home.display(),
            read_host_file("passwd")
        ),
    )?;
    fs::write(
        etc.join("group"),
        format!("build:x:{group}:\n{}", read_host_file("group")),
    )?;
    let resolver = match network {
        BuildNetwork::Internet => format!("nameserver {RESOLVER}\n"),
        BuildNetwork::None => String::new(),
    };
    let host_options = read_host_file("resolv.conf");
    let host_options = host_options
        .lines()
        .filter(|line| line.starts_with("search") || line.starts_with("options"));
    fs::write(
        etc.join("resolv.conf"),
        host_options.fold(resolver, |text, line| text + line + "\n"),
    )?;

    let mut binds = vec![
        (dir.join("app"), app.clone()),
        (dir.join("home"), home.clone()),
    ];
    for file in ["passwd", "group", "resolv.conf"] {
        if let Ok(target) = fs::canonicalize(format!("/etc/{file}")) {
            binds.push((etc.join(file), target));
        }
    }
    if let Some(executable) = uninstalled_executable().filter(|executable| executable.is_file()) {
        let target = Path::new(OWN_BIN).join("optimus");
        fs::create_dir_all(OWN_BIN)?;
        fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&target)?;
        binds.push((executable.to_owned(), target));
    }
    binds.extend(temporary_binds(dir).filter(|(_, target)| target.is_dir()));
    Ok((binds, home, app))
}

/// Returns the mounts of a build's private temporary directories. A target that contains `dir` hides it, so it is last.
fn temporary_binds(dir: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let mut binds = [("shm", "/dev/shm"), ("tmp", "/var/tmp"), ("tmp", "/tmp")]
        .map(|(part, target)| (dir.join(part), PathBuf::from(target)));
    binds.sort_by_key(|(_, target)| dir.starts_with(target));
    binds.into_iter()
}

/// Builds the steps' environment. The plan overrides the operator's settings, which override the defaults.
fn environment(
    builds: &Builds,
    job: &BuildJob,
    tools: &Selection,
    home: &Path,
    tmp: &Path,
    path: String,
) -> BTreeMap<String, String> {
    let fixed = [("HOME", home), ("TMPDIR", tmp)]
        .map(|(key, path)| (key.to_owned(), path.display().to_string()));
    let defaults = [("USER", "build"), ("LOGNAME", "build"), ("LANG", "C.UTF-8")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    // npm would write a log into its cache for every command, so that every build would have to save that cache again.
    let npm_logs = (
        "npm_config_logs_dir".to_owned(),
        tmp.join("npm-logs").display().to_string(),
    );
    let configured = builds
        .config
        .settings
        .env
        .clone()
        .into_iter()
        .chain(job.plan.env.clone())
        .map(|(name, value)| match (name.as_str(), value.as_str()) {
            (SOURCE_VERSION, "") => (name, job.source.to_string()),
            _ => (name, value),
        });
    let path = ("PATH".to_owned(), path);
    defaults
        .into_iter()
        .chain([path, npm_logs])
        .chain(tools.build_variables())
        .chain(configured)
        .chain(
            job.secrets
                .iter()
                .map(|(name, value)| (name.clone(), value.reveal().to_owned())),
        )
        .chain(fixed)
        .collect()
}

/// Resolves the addresses of the control plane's servers. Blocking, because of DNS lookups.
pub fn addresses(servers: &[String]) -> BTreeSet<IpAddr> {
    use std::net::ToSocketAddrs as _;
    servers
        .iter()
        .filter_map(|server| server.to_socket_addrs().ok())
        .flatten()
        .map(|address| address.ip())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_contains_the_build_is_mounted_last() {
        for parent in ["/tmp", "/var/tmp", "/dev/shm"] {
            let last = temporary_binds(&Path::new(parent).join("agent/builds/1"))
                .last()
                .map(|(_, target)| target);
            assert_eq!(last, Some(PathBuf::from(parent)));
        }
    }
}
