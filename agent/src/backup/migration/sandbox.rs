//! Runs the programs of a rehearsal in one network namespace that has only a loopback interface.
//!
//! The proxy never learns of these runs, so nothing relays their connections. A container can join only the network of
//! another container, so an idle one owns the namespace if any program is a container.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{RehearsalParams, RehearsedRelease};
use optimus_common::env::Clock;
use optimus_common::protocol::{Blob, DesiredAlloc, ONE_OFF_SLOT, RELEASE_SLOT};
use optimus_common::routing::internal_name;
use optimus_common::spec::WorkloadSpec;
use optimus_common::workload_text::WorkloadText;
use optimus_common::{AllocId, Name, Reason, WorkloadKey};
use optimus_host::net::namespace::NetworkNamespace;
use tokio_util::sync::CancellationToken;

use super::{POLL_INTERVAL, RehearsalError, specs};
use crate::backup::BackupContext;
use crate::backup::scratch::{self, Scratch};
use crate::data_dir::alloc_dir;
use crate::driver::{Driver, HOSTS_PATH, NetworkSetup, Run, StartRequest};
use crate::storage::volumes;

pub struct Sandbox<'a> {
    ctx: &'a BackupContext,
    database: &'a WorkloadKey,
    /// The environment of the copy, and that of the service's empty volumes. Their processes have different users.
    data: &'a Scratch,
    volumes: &'a Scratch,
    network: NetworkSetup,
    /// Every run whose start has begun, oldest first.
    runs: Vec<(AllocId, Arc<dyn Driver>)>,
}

/// A run in the sandbox.
pub struct Program {
    id: AllocId,
    dir: PathBuf,
    pub run: Arc<dyn Run>,
    pub http_port: Option<u16>,
}

/// What to start.
struct Launch<'a> {
    title: &'static str,
    workload: &'a Name,
    environment: &'a Name,
    index: u32,
    release: u64,
    spec: WorkloadSpec,
}

impl<'a> Sandbox<'a> {
    pub fn new(
        ctx: &'a BackupContext,
        database: &'a WorkloadKey,
        data: &'a Scratch,
        volumes: &'a Scratch,
    ) -> Self {
        let network = NetworkSetup {
            is_isolated: true,
            ..NetworkSetup::default()
        };
        Sandbox {
            ctx,
            database,
            data,
            volumes,
            network,
            runs: Vec::new(),
        }
    }

    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.ctx.runtime.env.clock)
    }

    pub async fn create_network(&mut self, params: &RehearsalParams) -> Result<(), RehearsalError> {
        let mut releases = [&params.database, &params.new]
            .into_iter()
            .chain(&params.current);
        let namespace = match releases.find(|release| release.spec.container().is_some()) {
            None => NetworkNamespace::new(false).map(|(namespace, _)| namespace),
            Some(release) => {
                let launch = Launch {
                    title: "the container that owns the network",
                    workload: &params.service,
                    environment: &self.volumes.environment,
                    index: ONE_OFF_SLOT,
                    release: release.number,
                    spec: specs::network_holder(&release.spec),
                };
                let holder = self.start(launch).await?;
                self.network.owner = Some((holder.id, 1));
                NetworkNamespace::of_process(holder.run.pid())
            }
        };
        self.network.namespace = Some(Arc::new(namespace.map_err(RehearsalError::Network)?));
        // A program may have the database's name in its own configuration.
        let hosts = self.volumes.dir.join(".hosts");
        let names = format!(
            "{} {}",
            self.database.workload,
            internal_name(self.database)
        );
        volumes::create_parent(&hosts)
            .and_then(|()| fs::write(&hosts, format!("127.0.0.1 localhost {names}\n")))
            .and_then(|()| fs::set_permissions(&hosts, fs::Permissions::from_mode(0o644)))
            .map_err(RehearsalError::Network)?;
        self.network.mounts = vec![(hosts, HOSTS_PATH)];
        Ok(())
    }

    pub async fn start_copy(
        &mut self,
        database: &RehearsedRelease,
    ) -> Result<Program, RehearsalError> {
        let workload = &self.database.workload;
        let launch = Launch {
            title: "the copy of the database",
            workload,
            environment: &self.data.environment,
            index: 0,
            release: database.number,
            spec: specs::isolate(specs::copy(database.spec.clone()), Some(workload)),
        };
        self.start(launch).await
    }

    pub async fn start_command(
        &mut self,
        params: &RehearsalParams,
    ) -> Result<Program, RehearsalError> {
        let spec = params
            .new
            .spec
            .release_step()
            .ok_or(RehearsalError::NoCommand)?;
        let launch = self.of_service("the release command", params, params.new.number, spec);
        self.start(Launch {
            index: RELEASE_SLOT,
            ..launch
        })
        .await
    }

    pub async fn start_service(
        &mut self,
        params: &RehearsalParams,
        release: &RehearsedRelease,
    ) -> Result<Program, RehearsalError> {
        let launch = self.of_service(
            "the current release",
            params,
            release.number,
            release.spec.clone(),
        );
        self.start(launch).await
    }

    fn of_service<'p>(
        &self,
        title: &'static str,
        params: &'p RehearsalParams,
        release: u64,
        spec: WorkloadSpec,
    ) -> Launch<'p>
    where
        'a: 'p,
    {
        Launch {
            title,
            workload: &params.service,
            environment: &self.volumes.environment,
            index: 0,
            release,
            spec: specs::isolate(spec, Some(&self.database.workload)),
        }
    }

    async fn start(&mut self, launch: Launch<'_>) -> Result<Program, RehearsalError> {
        let Launch {
            title,
            workload,
            environment,
            index,
            release,
            spec,
        } = launch;
        let failed = |reason: Reason| RehearsalError::Start {
            program: title,
            reason: Box::new(reason),
        };
        let spec = specs::resolve_env(spec, workload, &self.database.workload).map_err(failed)?;
        let name = if spec.container().is_some() {
            "container"
        } else {
            "process"
        };
        let driver = (self.ctx.drivers.iter().find(|driver| driver.name() == name))
            .ok_or(RehearsalError::NoDriver(name))?;
        let id = AllocId(self.ctx.runtime.env.new_id());
        self.runs.push((id, Arc::clone(driver)));
        let key = WorkloadKey {
            workload: workload.clone(),
            ..self.database.clone()
        };
        let mut alloc = DesiredAlloc {
            id,
            key,
            index,
            release,
            run: true,
            ports: vec![],
            spec: Blob::encode(&spec),
        };
        // A file that cannot be rendered is left out, and a program that needs it fails on its own.
        let (files, _) = self.ctx.files.render(&alloc, &spec, 1);
        alloc.key.environment = environment.clone();
        let http_port = (spec.network.expose.iter())
            .find(|port| Some(&port.name) == spec.network.ingress.port.as_ref())
            .map(|port| port.port);
        let request = StartRequest {
            alloc: Arc::new(alloc),
            spec: Arc::new(spec),
            attempt: 1,
            files: files.map(Arc::new),
            lease: None,
            cancel: CancellationToken::new(),
            network: self.network.clone(),
        };
        let run = driver
            .start(request)
            .await
            .map_err(|error| failed(error.reason))?;
        Ok(Program {
            id,
            dir: alloc_dir(&self.ctx.allocs_dir, id),
            run,
            http_port,
        })
    }

    /// Stops a program, which frees its ports.
    pub async fn stop(&mut self, program: Program) {
        if let Some(at) = self.runs.iter().position(|(id, _)| *id == program.id) {
            scratch::remove_run(self.ctx, &*self.runs[at].1, program.id).await;
            self.runs.remove(at);
        }
    }

    /// Kills all programs. The owner of the network goes last.
    pub async fn remove(self) {
        for (id, driver) in self.runs.iter().rev() {
            scratch::remove_run(self.ctx, &**driver, *id).await;
        }
    }
}

impl Program {
    /// Returns whether `is_ready` holds before the program ends or `timeout` passes.
    pub async fn wait_until<F: Future<Output = bool>>(
        &self,
        timeout: Duration,
        is_ready: impl Fn() -> F,
    ) -> bool {
        let ready = async {
            while !is_ready().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            ready = tokio::time::timeout(timeout, ready) => ready.is_ok(),
            _ = self.run.wait() => false,
        }
    }

    pub fn last_lines(&self) -> Vec<WorkloadText> {
        let lines = crate::logs::last_lines(&self.dir, 1).unwrap_or_default();
        lines.into_iter().map(WorkloadText::from).collect()
    }
}
