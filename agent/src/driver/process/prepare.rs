//! Preflight checks and setup before a process starts. Each failure has its own reason.
//!
//! Blocking, so run it outside the async threads. Checked conditions can change before the process starts; the runner
//! then hits the same errors and reports the same reasons.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT};
use optimus_common::reason::Reason;
use optimus_common::spec::build::toolchains::Requirement;
use optimus_common::spec::{ContinuousDatabase, SandboxProfile, WorkloadSpec};
use optimus_common::wal::SOCKET_VARIABLE;

use super::ProcessConfig;
use super::app_volumes::AppDirs;
use super::sandbox::{self, SandboxPolicy};
use crate::data_dir::{WAL_SOCKET, alloc_dir, make_dir};
use crate::driver::dynamic_user::{self, WorkloadUser};
use crate::driver::environment;
use crate::driver::non_root;
use crate::driver::pause;
use crate::driver::users::{self, User};
use crate::driver::{StartError, StartRequest};
use crate::isolation::DeviceNode;
use crate::logs::retention;
use crate::network::ports;
use crate::storage::artifacts::{ArtifactTree, Owner};
use crate::storage::config_files::disk::{FileReader, RenderedFiles};
use crate::storage::kept_files::seed::Written;
use crate::storage::volumes::ownership::{self, UserSource, VolumeUse};
use crate::storage::volumes::seed::Seed;
use crate::storage::volumes::{self, AllocVolume};
use crate::toolchains::Selection;

/// A fully resolved start.
#[derive(Debug, Clone, PartialEq)]
pub struct PreparedStart {
    /// `<allocs>/<alloc>/<attempt>`.
    pub run_dir: PathBuf,
    /// Command line. The runner resolves the program in the same way as the preflight check.
    pub argv: Vec<String>,
    pub dir: PathBuf,
    pub env: BTreeMap<String, String>,
    /// Devices that the process must not open.
    pub denied_devices: Vec<DeviceNode>,
    /// Bind mounts, as (source, target).
    pub binds: Vec<(PathBuf, PathBuf)>,
    /// Mounts and sandboxing that were skipped because `allow_unenforced` is set.
    pub unenforced: Vec<String>,
    pub sandbox_policy: SandboxPolicy,
    /// User to switch to. `None` keeps the agent's own user.
    pub user: Option<User>,
}

/// Private directories that are removed with the run: its tmp, its copy of the artifact, and its `passwd` and `group`
/// files.
pub const TMP: &str = "tmp";
pub const APP: &str = "app";
/// The work directory of an overlay on [`APP`].
pub const APP_WORK: &str = "app.work";
/// An empty file that is created once [`APP`] is complete. The workload has written whatever is newer.
pub const APP_READY: &str = "app.ready";
pub const ETC: &str = "etc";

/// Resolves a start and creates the run directory with its private tmp. `tree` is the unpacked artifact to copy.
pub fn prepare(
    request: &StartRequest,
    config: &ProcessConfig,
    tree: Option<&ArtifactTree>,
    tools: &Selection,
) -> Result<PreparedStart, StartError> {
    let StartRequest {
        alloc,
        spec,
        attempt,
        files,
        lease: _,
        cancel: _,
        network,
    } = request;
    check_ports_free(alloc, spec)?;
    let ChosenUser {
        user,
        switch_user: switches_user,
        is_dynamic: uses_dynamic_user,
    } = choose_user(request, config)?;
    let device_access = config
        .devices
        .access_for(&spec.placement.assigned_devices)
        .map_err(|why| StartError::step("assign devices", why))?;
    check_device_permissions(&device_access.paths, &user)?;
    let dir = match tree {
        None => PathBuf::from(spec.dir.as_deref().unwrap_or("/")),
        Some(tree) => {
            let app = copy_artifact(
                request,
                config,
                tree,
                switches_user.then_some((user.uid, user.gid)),
            )?;
            tools
                .adapt_artifact(spec, &app)
                .map_err(|e| StartError::step("provide the toolchain", e))?;
            spec.dir
                .as_deref()
                .map_or_else(|| app.clone(), |subdir| app.join(subdir))
        }
    };
    match fs::metadata(&dir) {
        Ok(meta) if meta.is_dir() && may_enter(&meta, &user) => {}
        _ => {
            // The node-local path of the artifact copy would mean nothing to the user.
            let dir = if tree.is_some() {
                spec.dir.clone().unwrap_or_default()
            } else {
                dir.display().to_string()
            };
            return Err(StartError::retryable(Reason::DirMissing { dir }));
        }
    }
    let mut argv = spec.run.argv();
    // A built workload uses the same PATH as its build steps.
    let path = tools.path(
        spec.build.as_ref().map_or(&[][..], |plan| &plan.path),
        &dir,
        environment::default_path(),
    );
    let path = spec.env.get("PATH").cloned().unwrap_or(path);
    let is_one_off = alloc.index == ONE_OFF_SLOT;
    if !is_one_off {
        find_program(argv.first().map_or("", String::as_str), &dir, &path, &user)
            .map_err(StartError::retryable)?;
    }

    let alloc_dir = alloc_dir(&config.allocs_dir, alloc.id);
    make_dir(&alloc_dir).map_err(|e| StartError::step("create the run directory", e))?;
    if let Err(error) = retention::trim_attempts(&alloc_dir, *attempt, spec.logs.size) {
        tracing::warn!(alloc = %alloc.id, %error, "failed to delete the logs of earlier attempts");
    }
    let run_dir = alloc_dir.join(attempt.to_string());
    make_dir(&run_dir).map_err(|e| StartError::step("create the run directory", e))?;
    tools
        .pin(&run_dir)
        .map_err(|e| StartError::step("provide the toolchain", e))?;
    if is_one_off {
        let program = pause::write(&run_dir)
            .map_err(|e| StartError::step("write the one-off replica's main program", e))?;
        argv = vec![program.display().to_string()];
    }
    let tmp = make_tmp(&run_dir, &user, switches_user)?;
    if let Some(payload) = environment::payload(spec) {
        write_payload(
            &tmp.join(environment::PAYLOAD),
            payload,
            switches_user.then_some(&user),
        )
        .map_err(|e| StartError::step("write the run's payload", e))?;
    }
    let host = ["LANG", "TZ"]
        .into_iter()
        .filter_map(|key| Some((key.to_owned(), std::env::var(key).ok()?)))
        .collect();
    let app = tree.map(|_| run_dir.join(APP));
    let layers = &tree.map(ArtifactTree::layers).unwrap_or_default();
    let app_dirs = app.as_deref().map(|copy| AppDirs { layers, copy });
    let PreparedVolumes {
        mut binds,
        mut unmounted,
        env: volumes,
    } = prepare_volumes(request, config, app_dirs, &user, switches_user)?;
    if app.is_some() {
        fs::write(run_dir.join(APP_READY), "")
            .map_err(|e| StartError::step("copy the artifact", e))?;
    }
    let sandbox = spec.runtime.sandbox.unwrap_or_default();
    // Mount a private /tmp, unless it would hide a path that the workload needs.
    let in_tmp = |path: &Path| path.starts_with("/tmp");
    if sandbox != SandboxProfile::None
        && users::current().uid == 0
        && !in_tmp(&dir)
        && !in_tmp(&tmp)
        && !binds.iter().any(|(_, to)| in_tmp(to))
    {
        binds.insert(0, (tmp.clone(), "/tmp".into()));
    }
    // Even the strict sandbox allows writes to the run's own copy of the artifact.
    let writes = [tmp.clone()]
        .into_iter()
        .chain(app)
        .chain(volumes.values().map(PathBuf::from))
        .chain(binds.iter().map(|(_, to)| to.clone()));
    let sandbox_settings = match sandbox::build_policy(sandbox, writes) {
        Ok(sandbox_settings) => sandbox_settings,
        Err(why) if config.allow_unenforced => {
            unmounted.push(format!("sandbox: {why}"));
            SandboxPolicy::default()
        }
        Err(why) => {
            return Err(StartError::retryable(Reason::LimitNotEnforceable {
                what: "the sandbox".to_owned(),
                why,
            }));
        }
    };
    // These come first, because a later mount may hide their sources. A mount needs an existing target.
    let network_files = network
        .mounts
        .iter()
        .map(|(source, target)| (source.clone(), PathBuf::from(target)));
    binds.splice(..0, network_files.filter(|(_, target)| target.exists()));
    if network.is_isolated {
        let sockets =
            sandbox::open_sockets().map_err(|e| StartError::step("list the host's sockets", e))?;
        binds.splice(
            ..0,
            sockets
                .into_iter()
                .map(|socket| ("/dev/null".into(), socket)),
        );
    }
    if uses_dynamic_user {
        let user_databases = dynamic_user::write_user_databases(&run_dir.join(ETC), &user)
            .map_err(|e| StartError::step("write the passwd and group files", e))?;
        binds.extend(user_databases);
    }
    let continuous = spec
        .backup
        .as_ref()
        .is_some_and(|policy| policy.continuous == Some(ContinuousDatabase::Postgres));
    let socket = config
        .allocs_dir
        .with_file_name(WAL_SOCKET)
        .display()
        .to_string();
    let agent = continuous.then(|| (SOCKET_VARIABLE.to_owned(), socket));
    let mut extra_env: BTreeMap<String, String> = device_access
        .env
        .into_iter()
        .chain(volumes)
        .chain(agent)
        .collect();
    if let Some(rendered) = files {
        let reader = if switches_user {
            FileReader::User {
                uid: user.uid,
                gid: user.gid,
            }
        } else {
            FileReader::Agent
        };
        rendered
            .write(reader)
            .map_err(|e| StartError::step("write the config files", e))?;
        extra_env.extend(rendered.variables(&rendered.dir));
        bind_config_files(rendered, config, &mut binds, &mut unmounted)?;
    }
    let mut env = environment::build(alloc, spec, &user, &tmp, &config.node, &host, &extra_env);
    if !spec.secrets.iter().any(|name| name == "PATH") && !extra_env.contains_key("PATH") {
        env.insert("PATH".to_owned(), path);
    }
    let downloads =
        (spec.build.iter()).flat_map(|plan| crate::toolchains::downloads::for_run(plan, &dir));
    for (name, value) in tools.variables().into_iter().chain(downloads) {
        env.entry(name).or_insert(value);
    }
    if let Some(java) = tools.versions().get("java") {
        environment::limit_jvm_memory(&mut env, java, spec.resources.memory_limit);
    }
    let denied_nodes = device_access.denied.into_iter().collect();
    Ok(PreparedStart {
        run_dir,
        argv,
        dir,
        env,
        denied_devices: denied_nodes,
        binds,
        unenforced: unmounted,
        sandbox_policy: sandbox_settings,
        user: switches_user.then_some(user),
    })
}

/// Adds bind mounts for config files that have a target path. Mounting requires root.
fn bind_config_files(
    rendered: &RenderedFiles,
    config: &ProcessConfig,
    binds: &mut Vec<(PathBuf, PathBuf)>,
    unmounted: &mut Vec<String>,
) -> Result<(), StartError> {
    for file in &rendered.files {
        let Some(target) = &file.at else { continue };
        if users::current().uid != 0 {
            let why = format!(
                "file {}: cannot be mounted at {} because the agent is not running as root",
                file.name,
                target.display()
            );
            if !config.allow_unenforced {
                return Err(StartError::step("mount the config files", why));
            }
            unmounted.push(why);
            continue;
        }
        volumes::create_mount_file(target)
            .map_err(|e| StartError::step(&format!("create {}", target.display()), e))?;
        binds.push((rendered.dir.join(&file.name), target.clone()));
    }
    Ok(())
}

/// Copies the artifact into the run directory, replacing any remains of an interrupted start.
fn copy_artifact(
    request: &StartRequest,
    config: &ProcessConfig,
    tree: &ArtifactTree,
    owner: Option<Owner>,
) -> Result<PathBuf, StartError> {
    let failed = |error: io::Error| StartError::step("copy the artifact", error);
    let alloc_dir = alloc_dir(&config.allocs_dir, request.alloc.id);
    let run_dir = alloc_dir.join(request.attempt.to_string());
    let app = run_dir.join(APP);
    make_dir(&alloc_dir)
        .and_then(|()| make_dir(&run_dir))
        .map_err(failed)?;
    for part in [APP, APP_WORK] {
        optimus_host::tree::remove_if_exists(run_dir.join(part)).map_err(failed)?;
    }
    tree.instantiate(&app, owner).map_err(failed)?;
    Ok(app)
}

#[derive(Default)]
struct PreparedVolumes {
    binds: Vec<(PathBuf, PathBuf)>,
    unmounted: Vec<String>,
    env: BTreeMap<String, String>,
}

/// Creates the allocation's volumes, owned by the user it runs as.
fn prepare_volumes(
    request: &StartRequest,
    config: &ProcessConfig,
    app: Option<AppDirs<'_>>,
    user: &User,
    switch_user: bool,
) -> Result<PreparedVolumes, StartError> {
    let mut prepared = PreparedVolumes::default();
    for mut volume in volumes::for_alloc(&config.volumes_dir, &request.alloc, &request.spec) {
        let failed =
            |error: io::Error| StartError::step(&format!("prepare volume {}", volume.name), error);
        let is_new = !volume.dir.exists();
        ownership::mark_if_new(&volume.dir).map_err(failed)?;
        let owner = switch_user.then_some((user.uid, user.gid));
        let app_path = place_in_app(request, config, &volume, app, owner)?;
        if !volume.dir.exists() {
            seed_volume(request, config, &volume, &[], owner)?;
        }
        VolumeUse::new(
            &volume,
            &request.alloc,
            &request.spec,
            UserSource::Node,
            is_new,
        )
        .assign(&volume.dir, owner, volumes::prepare)
        .map_err(failed)?;
        if let Some(parent) = volume.dir.parent() {
            volumes::access::allow(parent, owner.as_slice()).map_err(failed)?;
        }
        link_file(request, &volume, app, owner)?;
        if let Some(path) = app_path {
            if users::current().uid == 0 {
                volumes::mounts::check_no_hidden_files(&volume.dir).map_err(failed)?;
                prepared.binds.push((volume.dir.clone(), path.clone()));
            }
            volume.target = Some(path);
            prepared.env.extend([volume.variable()]);
            continue;
        }
        // Mounting requires root.
        if users::current().uid != 0
            && let Some(target) = volume.target.take()
        {
            let why = format!(
                "volume {}: cannot be mounted at {} because the agent is not running as root",
                volume.name,
                target.display()
            );
            if !config.allow_unenforced {
                return Err(StartError::step("mount volumes", why));
            }
            prepared.unmounted.push(why);
        }
        match &volume.target {
            Some(target) => {
                volumes::mounts::check_no_hidden_files(&volume.dir).map_err(failed)?;
                volumes::create_mount_dir(target)
                    .map_err(|e| StartError::step(&format!("create {}", target.display()), e))?;
                prepared.binds.push((volume.dir.clone(), target.clone()));
            }
            // The volume is used at its host path, so the user must be able to traverse to it.
            None => {
                // The mode of the environment's directory does not show its ACL.
                let ancestors = (volume.dir.ancestors())
                    .filter(|dir| switch_user && Some(*dir) != volume.dir.parent());
                for ancestor in ancestors {
                    if !may_enter(&fs::metadata(ancestor).map_err(failed)?, user) {
                        let why = format!(
                            "user {} has no permission to traverse {}; set its mode to 711",
                            user.name,
                            ancestor.display()
                        );
                        return Err(StartError::step(
                            &format!("prepare volume {}", volume.name),
                            why,
                        ));
                    }
                }
            }
        }
        prepared.env.extend([volume.variable()]);
    }
    Ok(prepared)
}

/// Prepares a volume whose path is relative to the working directory, and returns its absolute path in the run. Root gets
/// a mount point there, and any other agent a symlink. A volume that does not exist yet is seeded from the artifact,
/// and from what the last replicas wrote there.
fn place_in_app(
    request: &StartRequest,
    config: &ProcessConfig,
    volume: &AllocVolume,
    app: Option<AppDirs<'_>>,
    owner: Option<Owner>,
) -> Result<Option<PathBuf>, StartError> {
    let Some(target) = volume.target.as_ref().filter(|target| target.is_relative()) else {
        return Ok(None);
    };
    let step = format!("mount volume {} at {}", volume.name, target.display());
    let app = app.ok_or_else(|| {
        let why = "the process does not run from uploaded files, so the path must start with /";
        StartError::step(&step, why)
    })?;
    let path = Path::new(request.spec.dir.as_deref().unwrap_or_default()).join(target);
    let placed = match users::current().uid {
        0 => app.create_mount_point(&path, owner),
        _ => app.link(&path, &volume.dir),
    };
    placed.map_err(|error| StartError::step(&step, error))?;
    if !volume.dir.exists() {
        seed_volume(request, config, volume, &app.seed_dirs(&path), owner)?;
    }
    Ok(Some(app.copy.join(path)))
}

/// Links the path of a volume's single file to the volume, which takes the file from the artifact.
fn link_file(
    request: &StartRequest,
    volume: &AllocVolume,
    app: Option<AppDirs<'_>>,
    owner: Option<Owner>,
) -> Result<(), StartError> {
    let Some((file, name)) = volume.file.as_ref().zip(volume.file_name()) else {
        return Ok(());
    };
    let step = format!("keep {} in volume {}", file.display(), volume.name);
    let app =
        app.ok_or_else(|| StartError::step(&step, "the process does not run from uploaded files"))?;
    let path = Path::new(request.spec.dir.as_deref().unwrap_or_default()).join(file);
    let linked = app.link_file(&path, &volume.dir.join(name), owner);
    linked.map_err(|error| StartError::step(&step, error))?;
    let source = app.seed_file(&path);
    let Some(source) = source.filter(|_| request.spec.may_seed(&volume.name)) else {
        return Ok(());
    };
    let is_alone = volumes::is_alone(volume, &request.alloc, &request.spec);
    volumes::single_file::update(volume, &source, is_alone)
        .map_err(|error| StartError::step(&step, error))
}

/// Creates a volume from the directories `source` of the artifact and from what the last replicas wrote, if there is either.
fn seed_volume(
    request: &StartRequest,
    config: &ProcessConfig,
    volume: &AllocVolume,
    source: &[PathBuf],
    owner: Option<Owner>,
) -> Result<(), StartError> {
    let StartRequest { alloc, spec, .. } = request;
    let written = Written::of(&config.volumes_dir, &alloc.key, spec, &volume.name, owner);
    if !spec.may_seed(&volume.name) || (source.is_empty() && written.is_empty()) {
        return Ok(());
    }
    Seed::begin(&volume.dir, alloc.id)
        .and_then(|seed| seed.with_written(written).finish_copy(source, owner))
        .map_err(|error| StartError::step(&format!("seed volume {}", volume.name), error))
}

/// Checks that the user can access the device files. Assigning a device does not change its owner or mode.
fn check_device_permissions(paths: &[String], user: &User) -> Result<(), StartError> {
    for path in paths.iter().filter(|_| user.uid != 0) {
        let meta = fs::metadata(path)
            .map_err(|error| StartError::step(&format!("inspect device file {path}"), error))?;
        // Read or write access is enough, since the spec does not say which is needed.
        if meta.mode() & (execute_bit(&meta, user) * 6) == 0 {
            let why = format!(
                "user {} cannot read or write {path}; set `user` to a user with access, or change the file's mode",
                user.name
            );
            return Err(StartError::step("assign devices", why));
        }
    }
    Ok(())
}

/// Checks that the allocation's ports are free. A taken dynamic port causes a new placement; a taken fixed port is
/// retried.
pub(crate) fn check_ports_free(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
) -> Result<(), StartError> {
    for (name, port) in &alloc.ports {
        match ports::is_free(*port) {
            Ok(true) => {}
            Ok(false) => {
                let fixed = spec
                    .ports
                    .iter()
                    .any(|p| p.name.as_str() == name && p.fixed.is_some());
                return Err(StartError {
                    reason: Reason::PortTaken {
                        port: *port,
                        holder: ports::holder(*port),
                    },
                    elsewhere: !fixed,
                });
            }
            // Usually a port below 1024 without privileges, which the workload could not bind either.
            Err(error) => return Err(StartError::step(&format!("bind port {port}"), error)),
        }
    }
    Ok(())
}

struct ChosenUser {
    user: User,
    /// Whether the user differs from the agent's.
    switch_user: bool,
    /// Whether this is a dynamic user, unknown to the host.
    is_dynamic: bool,
}

/// Selects the user to run as.
fn choose_user(request: &StartRequest, config: &ProcessConfig) -> Result<ChosenUser, StartError> {
    let spec = &request.spec;
    let current = users::current();
    // `optimus dev` runs workloads as its own user, who may be root. PostgreSQL and MariaDB refuse to run as root.
    let is_database = Requirement::for_run(spec)
        .iter()
        .any(Requirement::is_database);
    let fallback = (is_database || non_root::is_required(spec)).then_some(WorkloadUser::Own);
    let configured = match request.network.is_isolated {
        true => Some(&WorkloadUser::Own),
        false => config.workload_user.as_ref(),
    };
    let name = match (&spec.user, configured.or(fallback.as_ref())) {
        (Some(name), _) | (None, Some(WorkloadUser::Named(name))) => name,
        (None, Some(WorkloadUser::Own)) if current.uid == 0 => {
            if let Some(reason) =
                dynamic_user::unavailable_reason(dynamic_user::is_range_available())
            {
                return Err(StartError::retryable(reason));
            }
            let home = alloc_dir(&config.allocs_dir, request.alloc.id)
                .join(request.attempt.to_string())
                .join(TMP);
            let user = dynamic_user::for_alloc(
                &config.allocs_dir.with_file_name(dynamic_user::USERS),
                &request.alloc,
                spec,
                &home,
            );
            let user = user.map_err(|e| StartError::step("allocate a dedicated user", e))?;
            return Ok(ChosenUser {
                is_dynamic: true,
                switch_user: true,
                user,
            });
        }
        (None, _) => {
            return Ok(ChosenUser {
                user: current,
                switch_user: false,
                is_dynamic: false,
            });
        }
    };
    let found =
        users::by_name(name).map_err(|e| StartError::step(&format!("look up user {name}"), e))?;
    let Some(user) = found else {
        return Err(StartError::retryable(Reason::UserUnknown {
            user: name.clone(),
        }));
    };
    if non_root::is_required(spec) {
        let group_file =
            fs::read_to_string("/etc/group").map_err(|e| StartError::step("read /etc/group", e))?;
        non_root::check_host_user(&user, &group_file)?;
    }
    if user.uid == current.uid {
        return Ok(ChosenUser {
            user,
            switch_user: false,
            is_dynamic: false,
        });
    }
    if current.uid != 0 {
        let why = format!(
            "the agent runs as {}, and only root can start processes as another user",
            current.name
        );
        return Err(StartError::step(&format!("switch to user {name}"), why));
    }
    Ok(ChosenUser {
        user,
        switch_user: true,
        is_dynamic: false,
    })
}

/// Whether the mode bits let the user enter the directory. ACLs may differ; the kernel has the final say.
fn may_enter(meta: &fs::Metadata, user: &User) -> bool {
    user.uid == 0 || meta.mode() & execute_bit(meta, user) != 0
}

fn execute_bit(meta: &fs::Metadata, user: &User) -> u32 {
    if meta.uid() == user.uid {
        0o100
    } else if user.groups.contains(&meta.gid()) || user.gid == meta.gid() {
        0o010
    } else {
        0o001
    }
}

/// Looks a command up as `execvp` would, in the workload's own PATH and directory.
fn find_program(command: &str, dir: &Path, path: &str, user: &User) -> Result<PathBuf, Reason> {
    let candidates: Vec<PathBuf> = if command.contains('/') {
        vec![dir.join(command)]
    } else {
        path.split(':')
            .map(|part| dir.join(part).join(command))
            .collect()
    };
    let mut found_non_executable = false;
    if !command.is_empty() {
        for candidate in candidates {
            let Ok(meta) = fs::metadata(&candidate) else {
                continue;
            };
            let bits = if user.uid == 0 {
                0o111
            } else {
                execute_bit(&meta, user)
            };
            if meta.is_file() && meta.permissions().mode() & bits != 0 {
                return Ok(candidate);
            }
            found_non_executable = true;
        }
    }
    let command = command.to_owned();
    Err(if found_non_executable {
        Reason::NotExecutable { command }
    } else {
        Reason::CommandNotFound { command }
    })
}

/// Creates the private tmp directory, which is removed with the attempt.
fn make_tmp(run_dir: &Path, user: &User, switch_user: bool) -> Result<PathBuf, StartError> {
    let failed = |error: io::Error| StartError::step("create the private tmp directory", error);
    let tmp = run_dir.join(TMP);
    match fs::DirBuilder::new().mode(0o700).create(&tmp) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        created => created.map_err(failed)?,
    }
    if switch_user {
        chown(&tmp, Some(user.uid), Some(user.gid)).map_err(failed)?;
        // The user must be able to traverse to the directory.
        for ancestor in run_dir.ancestors() {
            let meta = fs::metadata(ancestor).map_err(failed)?;
            if !may_enter(&meta, user) {
                let why = format!(
                    "user {} has no permission to traverse {}; set its mode to 711",
                    user.name,
                    ancestor.display()
                );
                return Err(StartError::step("create the private tmp directory", why));
            }
        }
    }
    Ok(tmp)
}

/// Writes a payload that only its owner can read, replacing any file left by an interrupted start.
fn write_payload(path: &Path, payload: &[u8], user: Option<&User>) -> io::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt;
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o400)
        .open(path)?;
    file.write_all(payload)?;
    match user {
        // Use the file handle: the workload owns the directory and could have replaced the file with a symlink.
        Some(user) => fchown(&file, Some(user.uid), Some(user.gid)),
        None => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn payload_is_private_and_replaces_leftover_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("payload");
        write_payload(&path, b"old", None).unwrap();
        write_payload(&path, b"new", None).unwrap();
        assert_eq!(
            (
                fs::read(&path).unwrap(),
                fs::metadata(&path).unwrap().mode() & 0o777
            ),
            (b"new".to_vec(), 0o400)
        );
    }

    fn file(path: &Path, mode: u32) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_command_is_found_as_a_shell_would_find_it() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        file(&at("a/tool"), 0o644);
        file(&at("b/tool"), 0o755);
        file(&at("here"), 0o755);
        let path = format!("{}:{}", at("a").display(), at("b").display());
        let find = |command: &str| find_program(command, dir.path(), &path, &users::current());
        assert_eq!(
            find("tool"),
            Ok(at("b/tool")),
            "a non-executable match must be skipped"
        );
        assert_eq!(
            find("./here"),
            Ok(dir.path().join("./here")),
            "relative to the workload's directory"
        );
        assert_eq!(find(at("here").to_str().unwrap()), Ok(at("here")));
        assert_eq!(
            find("here"),
            Err(Reason::CommandNotFound {
                command: "here".into()
            })
        );
        assert_eq!(
            find(""),
            Err(Reason::CommandNotFound { command: "".into() })
        );
        assert_eq!(
            find("./a/tool"),
            Err(Reason::NotExecutable {
                command: "./a/tool".into()
            })
        );
        assert_eq!(
            find("./a"),
            Err(Reason::NotExecutable {
                command: "./a".into()
            })
        );
    }

    #[test]
    fn may_enter_follows_mode_bits() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o710)).unwrap();
        let meta = fs::metadata(dir.path()).unwrap();
        let user = |uid, gid| User {
            name: "x".into(),
            uid,
            gid,
            home: "/".into(),
            groups: vec![gid],
        };
        assert!(may_enter(&meta, &user(0, 0)));
        assert!(may_enter(&meta, &user(meta.uid() + 1, meta.gid())));
        assert!(!may_enter(&meta, &user(meta.uid() + 1, meta.gid() + 1)));
    }
}
