//! Adapts the workloads of a pull request's project file to its preview environment.
//!
//! The specs are destructured exhaustively, so that a new field forces a decision about previews.

use std::collections::BTreeSet;
use std::mem::take;

use optimus_common::Name;
use optimus_common::preview::{FORK_VARIABLE, PREVIEW_LABEL, PREVIEW_VARIABLE};
use optimus_common::spec::network::{ExposedPort, NetworkSpec};
use optimus_common::spec::{
    Container, ContainerNetwork, Driver, EngineOptions, Kind, Monitoring, MountSource, Placement,
    Port, ProjectSpec, RuntimeSpec, SandboxProfile, WorkloadSpec,
};

/// Maximum number of workloads in a pull request's file. Each may need a build and a certificate, which no quota limits.
pub const PREVIEW_WORKLOADS_MAX: usize = 50;
/// The lowest number for an automatic port that becomes a private port.
const PRIVATE_PORT_MIN: u16 = 20_000;

/// The preview environment that a pull request's workloads are confined to.
#[derive(Debug, Clone)]
pub struct PreviewTarget {
    pub project: Name,
    pub environment: Name,
    /// Whether the pull request comes from a fork.
    pub fork: bool,
}

/// The names of the settings that were removed from one workload.
#[derive(Default)]
struct Removed(Vec<&'static str>);

impl Removed {
    fn note(&mut self, setting: &'static str, was_set: bool) {
        if was_set {
            self.0.push(setting);
        }
    }
}

/// Moves a project's workloads to a preview, and removes every setting that could affect another environment or the
/// node. Returns one warning for each workload that lost settings.
///
/// # Errors
/// Fails if the file has more than [`PREVIEW_WORKLOADS_MAX`] workloads.
pub fn confine(spec: &mut ProjectSpec, preview: &PreviewTarget) -> Result<Vec<String>, String> {
    let count = spec.workloads.len();
    if count > PREVIEW_WORKLOADS_MAX {
        return Err(format!(
            "the project file has {count} workloads; a preview can have at most {PREVIEW_WORKLOADS_MAX}"
        ));
    }
    spec.project = preview.project.clone();
    spec.environment = preview.environment.clone();
    let mut warnings = Vec::new();
    for (name, workload) in &mut spec.workloads {
        let was_web_service = workload.is_web_service();
        let http_port = workload.http_port();
        let mut removed = Removed::default();
        release_fixed_ports(workload, &mut removed);
        confine_workload(workload, preview, &mut removed);
        // A domain or a host port may have been the only thing that made the workload a web service.
        if was_web_service && !workload.is_web_service() {
            workload.network.ingress.port = http_port;
        }
        if !removed.0.is_empty() {
            warnings.push(format!(
                "{name}: ignored in a preview: {}",
                removed.0.join(", ")
            ));
        }
    }
    Ok(warnings)
}

fn confine_workload(workload: &mut WorkloadSpec, preview: &PreviewTarget, removed: &mut Removed) {
    let WorkloadSpec {
        driver,
        dir,
        user,
        network,
        runtime,
        labels,
        placement,
        build,
        backup,
        database,
        monitoring: Monitoring { alerts, metrics: _ },
        // These stay within the replica, the environment or its quota.
        kind: _,
        run: _,
        artifact: _,
        env: _,
        replicas: _,
        ports: _,
        resources: _,
        health: _,
        restart: _,
        stop: _,
        update: _,
        logs: _,
        secrets: _,
        secret_values: _,
        generated_secrets: _,
        bindings: _,
        schedule: _,
        timeout: _,
        disconnect: _,
        runs: _,
        autoscale: _,
    } = workload;
    match driver {
        Driver::Container(container) => confine_container(container, removed),
        Driver::Process => {
            // Root, or the user of another workload, could read that workload's secrets and volumes.
            removed.note("`user`", user.take().is_some());
            removed.note(
                "an absolute `dir`",
                dir.take_if(|dir| dir.starts_with('/')).is_some(),
            );
        }
    }
    confine_network(network, removed);
    confine_runtime(runtime, driver, removed);
    confine_placement(placement, driver, removed);
    // A backup policy names directories of the node, and destinations that other environments use.
    removed.note("`backup`", backup.take().is_some() && database.is_none());
    if let Some(database) = database {
        removed.note("`standby`", database.standby_secret.take().is_some());
    }
    // Alerts would send the pull request's text to the project's receivers.
    removed.note("`alerts`", !take(alerts).is_empty());
    labels.insert(PREVIEW_LABEL.to_owned(), preview.environment.to_string());
    // An earlier commit may have tampered with the preview's build caches. Without these variables, a merge that has
    // the same files would reuse the output.
    if let Some(plan) = build {
        plan.env
            .insert(PREVIEW_VARIABLE.to_owned(), preview.environment.to_string());
        if preview.fork {
            removed.note("`build.secrets`", !take(&mut plan.secrets).is_empty());
            plan.env.insert(FORK_VARIABLE.to_owned(), "true".to_owned());
        }
    }
}

/// Frees the fixed host ports, which a replica of another environment may need. The program keeps its port numbers.
fn release_fixed_ports(workload: &mut WorkloadSpec, removed: &mut Removed) {
    if workload.ports.iter().all(|port| port.fixed.is_none()) {
        return;
    }
    removed.note("fixed host ports", true);
    match &mut workload.driver {
        Driver::Container(container) => {
            for port in &mut workload.ports {
                if let Some(number) = port.fixed.take() {
                    container
                        .ports
                        .entry(port.name.to_string())
                        .or_insert(number);
                }
            }
        }
        Driver::Process if workload.kind == Kind::Job => {
            workload.ports.iter_mut().for_each(|port| port.fixed = None)
        }
        // The program may ignore `PORT`, so it gets a private network. All ports move, so that the first stays first.
        Driver::Process => {
            let host = take(&mut workload.ports);
            let exposed = take(&mut workload.network.expose);
            let used: BTreeSet<u16> = host
                .iter()
                .filter_map(|port| port.fixed)
                .chain(exposed.iter().map(|port| port.port))
                .collect();
            let mut unused = (PRIVATE_PORT_MIN..=u16::MAX).filter(|number| !used.contains(number));
            let moved = host.into_iter().filter_map(|Port { name, fixed }| {
                Some(ExposedPort {
                    name,
                    port: fixed.or_else(|| unused.next())?,
                })
            });
            workload.network.expose = moved.chain(exposed).collect();
        }
    }
}

fn confine_container(container: &mut Container, removed: &mut Removed) {
    let Container {
        auth,
        network,
        mounts,
        capabilities,
        image: _,
        pull: _,
        pull_timeout: _,
        entrypoint: _,
        ports: _,
        protocols: _,
        bind: _,
        ulimits: _,
        auth_secret: _,
        explicit_stop_signal: _,
        declared: _,
        resolved: _,
        options,
    } = container;
    confine_options(options, removed);
    // The node would send its login to whichever registry the image names.
    removed.note("`container.auth`", auth.take().is_some());
    if matches!(network, ContainerNetwork::Host | ContainerNetwork::Named(_)) {
        *network = ContainerNetwork::Bridge;
        removed.note("`container.network`", true);
    }
    let mount_count = mounts.len();
    let capability_count = capabilities.len();
    mounts.retain(|mount| {
        matches!(
            mount.source,
            MountSource::Volume(_) | MountSource::Upload(_)
        )
    });
    removed.note("mounts of host paths", mounts.len() < mount_count);
    capabilities.retain(|name| crate::state::is_confined_capability(name));
    removed.note(
        "privileged `container.capabilities`",
        capabilities.len() < capability_count,
    );
}

fn confine_options(options: &mut EngineOptions, removed: &mut Removed) {
    let EngineOptions {
        privileged,
        host_devices,
        host_pid,
        host_root,
        // These stay within the container and its limits.
        hostname: _,
        workdir: _,
        shm_size: _,
        tmpfs: _,
        sysctls: _,
        extra_hosts: _,
        read_only: _,
        read_only_volumes: _,
        subpaths: _,
        init: _,
        tty: _,
        stdin_open: _,
        drop_capabilities: _,
        groups: _,
        new_privileges: _,
        image_volumes: _,
        image_health: _,
        pull_on_deploy: _,
        skip_update_check: _,
        shared_paths: _,
        engine_dns: _,
    } = options;
    removed.note("`container.privileged`", take(privileged));
    removed.note("`container.host_devices`", !take(host_devices).is_empty());
    removed.note("`container.host_pid`", take(host_pid));
    removed.note("`container.host_root`", take(host_root));
}

fn confine_network(network: &mut NetworkSpec, removed: &mut Removed) {
    let NetworkSpec {
        allow_from,
        domains,
        publish,
        open_ports,
        ingress,
        expose: _,
        all_ports: _,
        aliases: _,
    } = network;
    // The URL under the base domain replaces the custom domains.
    ingress.default_url |= !domains.is_empty();
    removed.note("`domain`", !take(domains).is_empty());
    ingress.ports.clear();
    removed.note(
        "`ingress.redirect_from`",
        !take(&mut ingress.redirect_from).is_empty(),
    );
    removed.note("`publish`", !take(publish).is_empty());
    removed.note("`open_ports`", open_ports.take() == Some(true));
    removed.note("`allow_from`", !take(allow_from).is_empty());
}

fn confine_runtime(runtime: &mut RuntimeSpec, driver: &Driver, removed: &mut Removed) {
    let RuntimeSpec {
        sandbox,
        identity,
        files,
        actions: _,
        sidecars: _,
        before: _,
        before_stop: _,
        after_stop: _,
        identity_tokens: _,
        env_references: _,
        build_variables: _,
        env_defaults: _,
        all_secrets: _,
    } = runtime;
    removed.note(
        "`sandbox`",
        sandbox
            .take_if(|profile| *profile == SandboxProfile::None)
            .is_some(),
    );
    // An outside service may trust every token of the project.
    removed.note("`identity`", !take(identity).is_empty());
    // For a process, the agent creates a missing mount point on the node, as root and wherever the path leads.
    if *driver == Driver::Process {
        removed.note(
            "`at` of `files`",
            files.values_mut().filter_map(|file| file.at.take()).count() > 0,
        );
    }
}

fn confine_placement(placement: &mut Placement, driver: &Driver, removed: &mut Removed) {
    let Placement {
        pool,
        priority,
        mounts,
        constraints: _,
        affinity: _,
        anti_affinity: _,
        spread: _,
        distinct_hosts: _,
        exclusive: _,
        disk: _,
        devices: _,
        assigned_devices: _,
        volumes: _,
        shared: _,
        sizes: _,
        file_mounts: _,
        arch: _,
    } = placement;
    // Previews stay in the default pool, so that operators can keep them off the nodes of other pools.
    removed.note("`pool`", pool.take().is_some());
    // A preview never preempts another replica.
    *priority = 0;
    // An absolute mount point would be created on the node, like that of a config file.
    if *driver == Driver::Process {
        let count = mounts.len();
        mounts.retain(|mount| mount.is_relative());
        removed.note("the absolute mount paths of volumes", mounts.len() < count);
    }
}
