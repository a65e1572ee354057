//! Starts a container: preflight checks, engine calls, and rollback on failure.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ImageInspect;
use bollard::query_parameters::CreateContainerOptionsBuilder;
use optimus_common::artifact::Digest;
use optimus_common::protocol::{ONE_OFF_PROGRAM, ONE_OFF_SLOT};
use optimus_common::reason::Reason;
use optimus_common::spec::{
    Container, ContinuousDatabase, Driver as SpecDriver, MountSource, ResolvedImage, WorkloadSpec,
};
use optimus_common::time::Timestamp;
use optimus_host::bundle;

use super::create::{self, CreateContext};
use super::engine::{CALL_TIMEOUT, EngineError, EngineState};
use super::mask_store::MaskStore;
use super::output::OutputStore;
use super::record::{self, CONTAINER_FILE, ContainerRecord, container_name};
use super::run::run_blocking;
use super::{
    RunParts, Shared, cgroup, declarations, exit_status, lease, mounts, privileges, publish,
    release_image, selinux, sidecars, stop_signal,
};
use crate::data_dir::{alloc_dir, create_wal_inbox, make_dir};
use crate::driver::environment;
use crate::driver::process::limits::Enforcement;
use crate::driver::{Run, StartError, StartRequest, masks, pause};
use crate::isolation::weights;
use crate::logs::retention;
use crate::storage::artifacts::ArtifactTree;
use crate::storage::config_files::disk::FileReader;
use crate::storage::volumes;

/// How long a start waits for an unavailable engine, which is usually just restarting.
const ENGINE_WAIT: Duration = Duration::from_secs(5);

/// The files that a container needs from outside the node.
pub(super) struct Fetched {
    image: Box<ImageInspect>,
    uploads: Vec<(usize, ArtifactTree)>,
}

impl Shared {
    /// Starts a container. On failure, nothing is left behind.
    pub(super) async fn start(
        self: Arc<Self>,
        mut request: StartRequest,
    ) -> Result<Arc<dyn Run>, StartError> {
        if let Some(spec) = declarations::for_further_replica(&request.alloc, &request.spec) {
            request.spec = Arc::new(spec);
        }
        let SpecDriver::Container(container) = request.spec.driver.clone() else {
            return Err(StartError::step("read the spec", "not a container spec"));
        };
        if self
            .engine
            .with_timeout(ENGINE_WAIT, self.engine.until_up())
            .await
            .is_none()
            && let EngineState::Down(error) = self.engine.state()
        {
            return Err(StartError::retryable(Reason::EngineDown { error }));
        }
        privileges::check(&container, &self.config.settings)?;
        let required = release_image::required_for(&request);
        let fetched = Box::pin(self.fetch(&request.spec, &container, required)).await?;
        let _permit = self.starts.acquire().await;
        let alloc = request.alloc.id;
        let attempt = request.attempt;
        let fresh = !self.run_dir(alloc, attempt).exists();
        let started = tokio::select! {
            started = Box::pin(self.start_steps(&request, &container, fetched)) => started, // boxed because the engine request makes the future large
            never = self.forward_renewals_during_start(&request) => never,
        };
        if started.is_err() {
            self.remove_attempt(alloc, attempt).await;
            if fresh {
                // Nothing ran, so recovery must not find this directory as a run.
                match optimus_host::tree::remove(self.run_dir(alloc, attempt)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        tracing::warn!(%alloc, attempt, %error, "failed to remove the directory of a failed start");
                    }
                    _ => {}
                }
            }
        }
        started
    }

    /// Gets the image and the uploads of a container onto the node. Without a `required` image, the tag decides.
    pub(super) async fn fetch(
        &self,
        spec: &WorkloadSpec,
        container: &Container,
        required: Option<&ResolvedImage>,
    ) -> Result<Fetched, StartError> {
        if let Some(artifact) = spec.artifact {
            self.load_built_image(&container.image, artifact).await?;
        }
        let secret = container
            .auth_secret
            .as_ref()
            .and_then(|name| spec.secret_values.get(name));
        // A built image is in no registry. The workload's pull policy applies to its base images.
        let built = spec
            .artifact
            .map(|_| Container::from_image(&container.image));
        let source = built.as_ref().unwrap_or(container);
        let image = match Box::pin(self.images.obtain(source, required, secret)).await {
            Ok(image) => Box::new(image),
            // An outage of the registry must not keep a restart from running.
            Err(error) if required.is_none() => {
                let image = Box::pin(self.images.last_pulled(spec)).await;
                let Some(image) = image else {
                    return Err(error);
                };
                tracing::warn!(image = container.image, error = %error.reason, "failed to pull; starting the node's image");
                Box::new(image)
            }
            Err(error) => return Err(error),
        };
        if spec.image_tag().is_some() {
            self.images.keep(&image).await;
        }
        let uploads = self.fetch_uploads(container).await?;
        Ok(Fetched { image, uploads })
    }

    /// Loads an image that a node built into the engine, unless it is already present.
    pub(super) async fn load_built_image(
        &self,
        image: &str,
        artifact: Digest,
    ) -> Result<(), StartError> {
        let failed = |error: &dyn std::fmt::Display| {
            StartError::step(&format!("load built image {image}"), error.to_string())
        };
        let _permit = self.starts.acquire().await;
        if self.images.has(image).await.map_err(|e| failed(&e))? {
            return Ok(());
        }
        let file = self
            .config
            .artifacts
            .file(artifact)
            .await
            .map_err(|e| failed(&e))?;
        let tar = file.path().with_extension("tar");
        let from = file.path().to_owned();
        let to = tar.clone();
        let unpacked = run_blocking(move || {
            bundle::write_tar(fs::File::open(from)?, &mut fs::File::create(to)?)
        })
        .await;
        let loaded = match unpacked {
            Ok(()) => match self.load_image(&tar).await {
                Ok(()) => self
                    .images
                    .record_built(image)
                    .await
                    .map_err(|e| failed(&e)),
                Err(error) => Err(failed(&error)),
            },
            Err(error) => Err(failed(&error)),
        };
        let _ = fs::remove_file(&tar); // the file may not exist, and is of no further use
        loaded
    }

    async fn start_steps(
        self: &Arc<Self>,
        request: &StartRequest,
        container: &Container,
        fetched: Fetched,
    ) -> Result<Arc<dyn Run>, StartError> {
        let Fetched { image, uploads } = fetched;
        let alloc = request.alloc.id;
        let attempt = request.attempt;
        let spec = &request.spec;
        let facts = self.engine.connection().map_err(engine_start_error)?.facts;
        let device_access = self
            .config
            .devices
            .access_for(&spec.placement.assigned_devices);
        let device_access = device_access.map_err(|why| StartError::step("assign devices", why))?;
        if let (Some(first), false) = (facts.unenforced.first(), self.config.allow_unenforced) {
            let (what, why) = first.split_once(": ").unwrap_or(("limits", first));
            return Err(StartError::retryable(Reason::LimitNotEnforceable {
                what: what.to_owned(),
                why: why.to_owned(),
            }));
        }
        let volumes = volumes::for_alloc(&self.config.volumes_dir, &request.alloc, spec);
        let resolved = Box::new(release_image::describe(&container.image, &image));
        let image = Box::pin(self.image_config(&image)).await?;
        let uncovered_volumes = declarations::uncovered(&request.alloc, spec, &image);
        let mut container = container.clone();
        container.image.clone_from(&resolved.id);
        let kept = declarations::engine_volumes(&request.alloc, &container, &uncovered_volumes)?;
        container.mounts.extend(kept);
        self.locate_engine_socket(&mut container);
        let container = &container;
        let bind = self.bind_address(request, container).await?;
        let this = Arc::clone(self);
        let start_request = request.clone();
        let settings = container.clone();
        let node_volumes = volumes.clone();
        let owner = mounts::numeric_user(spec);
        let in_our_group = facts.cgroupfs;
        let prepared = tokio::task::spawn_blocking(move || {
            publish::check(&start_request, &settings, bind)?;
            for volume in &node_volumes {
                volumes::create_parent(&volume.dir)
                    .map_err(|error| mounts::volume_error(volume, error))?;
            }
            for mount in &settings.mounts {
                if let MountSource::Path(path) = &mount.source {
                    this.check_mount_allowed(&settings, mount, Path::new(path))
                        .map_err(|why| StartError::step(&format!("mount {path}"), why))?;
                }
            }
            if let Some(files) = &start_request.files {
                let reader = owner.map_or(FileReader::Container, |(uid, gid)| FileReader::User {
                    uid,
                    gid,
                });
                files
                    .write(reader)
                    .map_err(|e| StartError::step("write the config files", e))?;
            }
            let continuous = start_request
                .spec
                .backup
                .as_ref()
                .is_some_and(|policy| policy.continuous == Some(ContinuousDatabase::Postgres));
            let inbox = continuous
                .then(|| create_wal_inbox(&this.config.data_dir, &start_request.alloc.key))
                .transpose();
            let inbox = inbox.map_err(|e| StartError::step("create the WAL directory", e))?;
            let (record, enforced, store) = this.prepare(&start_request, in_our_group)?;
            match optimus_runner::acquire_locks(&record.locked_paths) {
                Ok(volume_lock_files) => Ok((record, enforced, store, volume_lock_files, inbox)),
                Err(error) => Err(StartError::step("mount volumes", error)),
            }
        });
        let (record, enforced, store, volume_lock_files, inbox) = match prepared.await {
            Ok(prepared) => prepared?,
            // The runtime is shutting down with the agent. That is not a failed start, so never resolve.
            Err(join_error) if join_error.is_cancelled() => std::future::pending().await,
            Err(panicked) => return Err(StartError::step("prepare the container", panicked)),
        };
        let masks = self.store_masks(request).await?;
        let user = Box::pin(self.checked_user(request, container, &image)).await?;
        let volume_owner =
            Box::pin(self.prepare_mounts(request, container, &image, uploads)).await?;
        Box::pin(self.update_file_volumes(request, container)).await?;
        let subpaths = Box::pin(self.pin_subpaths(request, volume_owner)).await?;
        let stop_signal = image
            .stop_signal
            .as_deref()
            .filter(|_| spec.uses_image_stop_signal())
            .and_then(stop_signal::parse);
        let image = Some(image);
        let uploads = self.run_dir(alloc, attempt).join(mounts::UPLOADS_DIR);
        let cgroup_parent = enforced
            .group
            .as_ref()
            .map(|g| format!("/{}", g.path().trim_start_matches('/')))
            .or_else(|| {
                weights::containers_slice()
                    .filter(|_| !facts.cgroupfs)
                    .map(str::to_owned)
            });
        let files = request.files.as_deref();
        let payload = environment::payload(spec)
            .map(|_| self.run_dir(alloc, attempt).join(environment::PAYLOAD));
        let owner = &self.owner;
        let node = &self.config.node;
        let gate = request
            .lease
            .as_ref()
            .map(|_| lease::gate(&self.run_dir(alloc, attempt)));
        // Podman's API ignores a device request, so a container gets only the device files there.
        let gpus = create::gpu_request(&device_access).filter(|_| !facts.is_podman);
        let devices = device_access;
        let network = &request.network;
        let context = CreateContext {
            owner,
            node,
            engine_version: &facts.version,
            cgroup_parent,
            devices,
            volumes,
            files,
            payload,
            inbox,
            gate,
            image,
            network,
            bind,
            uploads,
        };
        let mut body = create::body(&request.alloc, spec, container, attempt, &context);
        body.user = user;
        // `docker ps` and monitoring tools show the name that a container was created from.
        if self.images.id_of(&resolved.reference).await == Ok(Some(resolved.id.clone())) {
            body.image = Some(resolved.reference.clone());
        }
        if let Some(host) = &mut body.host_config {
            host.device_requests = gpus.map(|request| vec![request]);
            host.cpu_quota = Some(create::quota(&self.enforcer.capped(&spec.resources)));
            host.mounts
                .get_or_insert_default()
                .extend(subpaths.engine_mounts());
            if request.alloc.index == ONE_OFF_SLOT {
                let program = pause::path(&self.run_dir(alloc, attempt));
                host.mounts
                    .get_or_insert_default()
                    .push(create::read_only(&program, ONE_OFF_PROGRAM.to_owned()));
            }
            if selinux::is_enforcing().is_some() {
                selinux::label_mounts(host, spec);
            }
            Box::pin(self.hide_data_dirs(request, container, &facts, host)).await?;
        }
        let id = Box::pin(self.create(&record.name, body)).await?;
        Box::pin(self.link_file_volumes(&record.name, spec, &context.volumes)).await?;
        let record = ContainerRecord {
            stop_signal,
            bind,
            uncovered_volumes,
            image: Some(resolved),
            ..record
        };
        if stop_signal.is_some() || bind.is_some() {
            // The next agent needs these even if this one dies while the engine starts the container.
            self.save_record(request, &record).await?;
        }
        let lease_watchdog = self.start_watchdog(request, &id).await?;
        let name = record.name.clone();
        let started = self
            .engine
            .call(2 * CALL_TIMEOUT, |docker| async move {
                docker.start_container(&name, None).await
            })
            .await;
        started.map_err(|error| match &context.gate {
            Some(gate) if !gate.exists() => StartError::step(
                "start the container",
                "the lease expired before the container started",
            ),
            _ => classify_start_error(error, request, container),
        })?;
        let found = self
            .inspect(&record.name)
            .await
            .map_err(engine_start_error)?;
        let state = found.state.unwrap_or_default();
        let now = self.env.clock.now();
        let pid = state.pid.and_then(|p| u32::try_from(p).ok()).unwrap_or(0);
        if lease_watchdog.is_some() && !self.watchdog_can_reach(&record.name, &id, pid).await {
            return Err(StartError::step(
                lease::STEP,
                "the container's processes are not visible to the agent",
            ));
        }
        let mut unenforced = record.unenforced.clone();
        // systemd applies its device rules again with any change, which can revoke access to a GPU.
        if spec.placement.assigned_devices.is_empty()
            && let Err(error) = Box::pin(cgroup::update_scope(&id, pid, spec.resources)).await
        {
            tracing::warn!(%alloc, %error, "failed to set a container's CPU weight; the engine's weight applies");
        }
        let mut failures = Vec::from_iter(cgroup::verify(&id, pid, spec.resources).await.err());
        if !spec.resources.io.is_unlimited() {
            failures.extend(self.limit_io(pid, spec.resources.io).await.err());
        }
        for reason in failures {
            if !self.config.allow_unenforced {
                return Err(StartError::retryable(reason));
            }
            unenforced.push(reason.to_string());
        }
        let record = ContainerRecord {
            started: true,
            pid,
            unenforced,
            started_at: exit_status::parse_time(state.started_at.as_deref()).unwrap_or(now),
            ..record
        };
        self.save_record(request, &record).await?;
        let group = enforced
            .group
            .or_else(|| self.group(alloc, attempt, record.pid));
        let memory_limit = spec.resources.memory_limit;
        let up = Duration::from_millis(now.0.saturating_sub(record.started_at.0));
        Ok(self.supervise(
            RunParts {
                alloc,
                attempt,
                record,
                group,
                memory_limit,
                up,
                volume_locks: volume_lock_files,
                watchdog: lease_watchdog,
                masks,
            },
            store,
        ))
    }

    async fn store_masks(&self, request: &StartRequest) -> Result<MaskStore, StartError> {
        let alloc = request.alloc.id;
        let run_dir = self.run_dir(alloc, request.attempt);
        let sealer = self.config.sealer.clone();
        let secrets = masks::secrets(&request.spec);
        let stored = run_blocking(move || {
            let store = MaskStore::open(&run_dir, alloc, sealer);
            store.add(secrets).map(|()| store)
        });
        stored
            .await
            .map_err(|e| StartError::step("record the secrets to mask", e))
    }

    async fn save_record(
        &self,
        request: &StartRequest,
        record: &ContainerRecord,
    ) -> Result<(), StartError> {
        let run_dir = self.run_dir(request.alloc.id, request.attempt);
        let record = record.clone();
        run_blocking(move || record::write(&run_dir, CONTAINER_FILE, &record))
            .await
            .map_err(|e| StartError::step("record the container", e))
    }

    /// Creates the run directory, its record, the cgroup and the log store. Blocking.
    fn prepare(
        &self,
        request: &StartRequest,
        in_our_group: bool,
    ) -> Result<(ContainerRecord, Enforcement, OutputStore), StartError> {
        let StartRequest {
            alloc,
            spec,
            attempt,
            files: _,
            lease,
            cancel: _,
            network: _,
        } = request;
        let dir = alloc_dir(&self.config.allocs_dir, alloc.id);
        make_dir(&dir).map_err(|e| StartError::step("create the run directory", e))?;
        if let Err(error) = retention::trim_attempts(&dir, *attempt, spec.logs.size) {
            tracing::warn!(alloc = %alloc.id, %error, "failed to delete the logs of earlier attempts");
        }
        let run_dir = self.run_dir(alloc.id, *attempt);
        make_dir(&run_dir).map_err(|e| StartError::step("create the run directory", e))?;
        if let Some(payload) = environment::payload(spec) {
            // Readable by any user the image runs as. No other user can reach the directory.
            let written = fs::write(run_dir.join(environment::PAYLOAD), payload);
            written.map_err(|e| StartError::step("write the run's payload", e))?;
        }
        if alloc.index == ONE_OFF_SLOT {
            pause::write(&run_dir)
                .map_err(|e| StartError::step("write the one-off replica's main program", e))?;
        }
        if lease.is_some() {
            lease::make_gate(&run_dir).map_err(|e| StartError::step(lease::STEP, e))?;
        }
        let name = container_name(alloc.id, *attempt);
        self.leftovers().known.insert(name.clone());
        let memory_limit = spec.resources.memory_limit;
        let record = ContainerRecord {
            name,
            started: false,
            pid: 0,
            started_at: Timestamp(0),
            memory_limit,
            logs: spec.logs.size,
            unenforced: vec![],
            locked_paths: volumes::locks(&self.config.volumes_dir, alloc, spec),
            stop_signal: None,
            bind: None,
            uncovered_volumes: vec![],
            image: None,
        };
        let enforced = if in_our_group {
            // The engine configures device access itself.
            self.enforcer
                .create(alloc.id, *attempt, &spec.resources, &[])
                .map_err(StartError::retryable)?
        } else {
            // The engine manages its own cgroups and limits, which are verified after the start.
            Enforcement {
                group: None,
                unenforced: vec![],
            }
        };
        let record = ContainerRecord {
            unenforced: enforced.unenforced.clone(),
            ..record
        };
        record::write(&run_dir, CONTAINER_FILE, &record)
            .map_err(|e| StartError::step("record the container", e))?;
        let store = OutputStore::open(&run_dir, spec.logs.size)
            .map_err(|e| StartError::step("open the log", e))?;
        Ok((record, enforced, store))
    }

    /// Creates the container and returns its engine id.
    pub(super) async fn create(
        &self,
        name: &str,
        body: bollard::models::ContainerCreateBody,
    ) -> Result<String, StartError> {
        for is_last_attempt in [false, true] {
            let options = CreateContainerOptionsBuilder::default().name(name).build();
            let body = body.clone();
            self.leftovers().create_sent(name);
            let created = self
                .engine
                .call(2 * CALL_TIMEOUT, |docker| async move {
                    docker.create_container(Some(options), body).await
                })
                .await;
            if !created.as_ref().is_err_and(EngineError::is_unavailable) {
                self.leftovers().create_answered(name);
            }
            match created {
                Ok(created) => {
                    for warning in created.warnings {
                        tracing::warn!(
                            container = name,
                            warning,
                            "the container engine returned a warning for a new container"
                        );
                    }
                    return Ok(created.id);
                }
                // Name conflict with a container left by an interrupted start.
                Err(EngineError::Refused { status: 409, .. }) if !is_last_attempt => {
                    self.remove(name).await.map_err(engine_start_error)?;
                }
                Err(error) if error.is_unavailable() => return Err(engine_start_error(error)),
                Err(error) => {
                    let connection = self.engine.connection().ok();
                    let why = match connection.and_then(|up| up.facts.confinement()) {
                        Some(defect) => format!("{error}; {defect}"),
                        None => error.to_string(),
                    };
                    return Err(StartError::step("create the container", why));
                }
            }
        }
        Err(StartError::step(
            "create the container",
            "the container name is already in use",
        )) // unreachable: the last iteration returns
    }
}

pub(super) fn engine_start_error(error: EngineError) -> StartError {
    match error {
        EngineError::Down(error) => StartError::retryable(Reason::EngineDown { error }),
        EngineError::Late(_) => StartError::retryable(Reason::EngineDown {
            error: error.to_string(),
        }),
        other => StartError::step("call the container engine", other),
    }
}

/// Maps an engine start error to the reason that the process driver reports for the same problem.
fn classify_start_error(
    error: EngineError,
    request: &StartRequest,
    container: &Container,
) -> StartError {
    if error.is_unavailable() {
        return engine_start_error(error);
    }
    let text = error.to_string();
    let is_port_taken = ["address already in use", "port is already allocated"]
        .iter()
        .any(|t| text.contains(t));
    let port = request
        .alloc
        .ports
        .iter()
        .find(|(_, port)| text.contains(&format!(":{port}")));
    if let (true, Some((name, port))) = (is_port_taken, port) {
        let fixed = request
            .spec
            .ports
            .iter()
            .any(|p| p.name.as_str() == name && p.fixed.is_some());
        let holder = crate::network::ports::holder(*port);
        return StartError {
            reason: Reason::PortTaken {
                port: *port,
                holder,
            },
            elsewhere: !fixed,
        };
    }
    let command = || {
        if sidecars::is_needed(&request.spec) {
            return sidecars::SHELL.to_owned(); // the image's shell, which `before` and `sidecars` need
        }
        let first = container
            .entrypoint
            .clone()
            .unwrap_or_else(|| request.spec.run.argv());
        first
            .first()
            .cloned()
            .or_else(|| Some(request.spec.container()?.image.clone()))
            .unwrap_or_default()
    };
    if text.contains("could not select device driver") {
        let remedy = "install the NVIDIA Container Toolkit on the node, and restart Docker";
        return StartError::step("give the container its GPUs", format!("{text}; {remedy}"));
    }
    if text.contains("executable file not found")
        || text.contains("no such file or directory: unknown")
    {
        return StartError::retryable(Reason::CommandNotFound { command: command() });
    }
    if text.contains("permission denied: unknown") {
        return StartError::retryable(Reason::NotExecutable { command: command() });
    }
    StartError::step("start the container", text)
}
