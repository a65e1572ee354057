//! Pure translation of a workload spec into the engine's create request.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, DeviceMapping, DeviceRequest, HostConfig,
    HostConfigLogConfig, ImageConfig, Mount as EngineMount, MountType, MountVolumeOptions, PortMap,
    RestartPolicy, RestartPolicyNameEnum,
};
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT};
use optimus_common::spec::{
    CommandLine, Container, ContainerNetwork, Mount, MountSource, Resources, SandboxProfile,
    WorkloadSpec,
};
use optimus_common::units::{Bytes, Millicores};
use optimus_common::wal::{INBOX_IN_CONTAINER, INBOX_VARIABLE};

use super::{engine_options, privileges, publish, sidecars};
use crate::driver::NetworkSetup;
use crate::driver::environment::{commit_variable, job_run_variables, port_variables};
use crate::isolation::{Version, weights};
use crate::node::devices::DeviceAccess;
use crate::storage::config_files::disk::RenderedFiles;
use crate::storage::volumes::AllocVolume;

/// Label that names the agent that owns a container, image or volume. Objects without this agent's label are never
/// touched.
pub const OWNER_LABEL: &str = "optimus.owner";
pub const ALLOC_LABEL: &str = "optimus.alloc";
pub const ATTEMPT_LABEL: &str = "optimus.attempt";
/// CFS period in microseconds.
const PERIOD_USEC: i64 = 100_000;
/// The kernel's smallest quota.
const QUOTA_MIN_USEC: i64 = 1000;
/// Number of log files the engine keeps. They only buffer output while no agent is running; the agent stores the real
/// log.
const LOG_FILES: u32 = 2;

/// Inputs for creating a container that do not come from its spec.
pub struct CreateContext<'a> {
    /// This agent's id, for [`OWNER_LABEL`].
    pub owner: &'a str,
    pub node: &'a str,
    pub engine_version: &'a str,
    /// Parent cgroup of the container, if the engine's cgroup driver allows setting one.
    pub cgroup_parent: Option<String>,
    /// Assigned devices. The engine denies access to all others.
    pub devices: DeviceAccess,
    /// Node volumes of the allocation.
    pub volumes: Vec<AllocVolume>,
    /// Rendered config files.
    pub files: Option<&'a RenderedFiles>,
    /// Payload file of a job run.
    pub payload: Option<PathBuf>,
    /// Directory where the workload deposits its database WAL segments.
    pub inbox: Option<PathBuf>,
    /// Gate file without which the container cannot start; see [`super::lease`].
    pub gate: Option<PathBuf>,
    /// The image's own configuration.
    pub image: Option<ImageConfig>,
    pub network: &'a NetworkSetup,
    /// The address on which host ports are published, if not all.
    pub bind: Option<IpAddr>,
    /// Directory of the run's copies of uploaded project files.
    pub uploads: PathBuf,
}

/// Mount point of the config files.
const FILES_MOUNT: &str = "/run/optimus";
/// Mount point of the job run's payload.
const PAYLOAD_MOUNT: &str = "/run/optimus-payload";
/// Mount point of an exclusive container's gate file.
pub const GATE_MOUNT: &str = "/run/optimus-lease";

/// Builds the body of the create request.
pub fn body(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    container: &Container,
    attempt: u32,
    context: &CreateContext<'_>,
) -> ContainerCreateBody {
    let (entrypoint, cmd) = match &spec.run {
        _ if sidecars::is_needed(spec) => {
            let (entrypoint, cmd) = sidecars::command(spec, container, context.image.as_ref());
            (Some(entrypoint), Some(cmd))
        }
        // Replace the entrypoint, which would otherwise receive the user's shell line as arguments.
        CommandLine::Shell(line) => (
            Some(vec!["/bin/sh".to_owned(), "-c".to_owned()]),
            Some(vec![line.clone()]),
        ),
        CommandLine::Argv(argv) => (
            container.entrypoint.clone(),
            (!argv.is_empty()).then(|| argv.clone()),
        ),
    };
    let mut environment = environment(alloc, spec, context.node);
    if spec.network.all_ports {
        // The file and the image know best where the program listens.
        let mut of_image = context.image.iter().flat_map(|image| &image.env).flatten();
        if of_image.any(|entry| entry.starts_with("PORT=")) {
            environment.remove("PORT");
        }
        environment.extend(
            spec.env
                .clone()
                .into_iter()
                .filter(|(name, _)| name.starts_with("PORT")),
        );
    }
    environment.extend(context.devices.env.clone());
    environment.extend(job_run_variables(spec, Path::new(PAYLOAD_MOUNT)));
    environment.extend(
        context
            .files
            .into_iter()
            .flat_map(|rendered| rendered.variables(Path::new(FILES_MOUNT))),
    );
    environment.extend(
        context
            .volumes
            .iter()
            .filter(|alloc_volume| alloc_volume.target.is_some())
            .map(AllocVolume::variable),
    );
    if context.inbox.is_some() {
        environment.insert(INBOX_VARIABLE.to_owned(), INBOX_IN_CONTAINER.to_owned());
    }
    let mut body = ContainerCreateBody {
        image: Some(container.image.clone()),
        user: spec.user.clone(),
        working_dir: spec.dir.clone(),
        entrypoint,
        cmd,
        env: Some(
            environment
                .into_iter()
                .map(|(k, v)| format!("{k}={v}"))
                .collect(),
        ),
        labels: Some(labels(alloc, attempt, context)),
        stop_signal: (!spec.uses_image_stop_signal()).then(|| format!("SIG{}", spec.stop.signal)),
        exposed_ports: port_bindings(alloc, spec, container, context)
            .map(|bindings| bindings.into_keys().collect()),
        host_config: Some(host_config(alloc, spec, container, context)),
        ..ContainerCreateBody::default()
    };
    engine_options::apply(&mut body, spec, &container.options, context.network);
    body
}

/// Returns the ports that the engine publishes. The proxy publishes those of a private network.
fn port_bindings(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    container: &Container,
    context: &CreateContext<'_>,
) -> Option<PortMap> {
    let is_bridged = !context.network.is_private
        && matches!(
            container.network,
            ContainerNetwork::Bridge | ContainerNetwork::Named(_)
        );
    is_bridged.then(|| publish::bindings(alloc, spec, container, context.bind))
}

fn host_config(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    container: &Container,
    context: &CreateContext<'_>,
) -> HostConfig {
    let resources = &spec.resources;
    let memory = bytes(resources.memory_limit);
    // Like the engine's own network files, these are writable unless the root file system is read-only.
    let is_strict = spec.runtime.sandbox == Some(SandboxProfile::Strict);
    let network_files = context
        .network
        .mounts
        .iter()
        .map(|(source, target)| read_only(source, (*target).to_owned()));
    let network_files = network_files.map(|mount| EngineMount {
        read_only: Some(is_strict || container.options.read_only),
        ..mount
    });
    let log = HashMap::from([
        (
            "max-size".to_owned(),
            (spec.logs.size.0 / u64::from(LOG_FILES))
                .max(1 << 20)
                .to_string(),
        ),
        ("max-file".to_owned(), LOG_FILES.to_string()),
    ]);
    HostConfig {
        cgroup_parent: context.cgroup_parent.clone(),
        cpu_period: Some(PERIOD_USEC),
        cpu_quota: Some(quota(resources)),
        cpu_shares: Some(shares(resources)),
        memory: Some(memory),
        // A swap limit equal to the memory limit disables swap.
        memory_swap: Some(memory),
        memory_reservation: (resources.memory_request < resources.memory_limit)
            .then(|| bytes(resources.memory_request)),
        pids_limit: Some(i64::from(resources.pids)),
        oom_score_adj: Some(
            crate::isolation::Priority::of(alloc, spec)
                .oom_score_adj()
                .into(),
        ),
        // The agent handles restarts: the engine knows nothing of deployments, backoff or leases.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        log_config: Some(HostConfigLogConfig {
            typ: Some("json-file".to_owned()),
            config: Some(log),
        }),
        network_mode: Some(match &container.network {
            _ if context.network.is_private => "none".to_owned(),
            ContainerNetwork::Bridge => "bridge".to_owned(),
            ContainerNetwork::Host => "host".to_owned(),
            ContainerNetwork::None => "none".to_owned(),
            ContainerNetwork::Named(name) => name.clone(),
            // Without its owner, as in a restore test, the container must not reach the outside directly.
            ContainerNetwork::Service(_) => context.network.owner.map_or_else(
                || "none".to_owned(),
                |(alloc, attempt)| {
                    format!(
                        "container:{}",
                        super::record::container_name(alloc, attempt)
                    )
                },
            ),
        }),
        port_bindings: port_bindings(alloc, spec, container, context),
        mounts: Some({
            let mounts = container
                .mounts
                .iter()
                .enumerate()
                // A volume for a single file takes the place of its upload.
                .filter(|(_, m)| {
                    !(context.volumes.iter())
                        .any(|volume| volume.file.as_deref() == Some(Path::new(&m.target)))
                })
                .map(|(index, m)| mount(alloc, m, index, context));
            let mounts = mounts
                .chain(
                    context
                        .volumes
                        .iter()
                        .filter_map(|volume| volume_mount(spec, volume)),
                )
                .chain(
                    context
                        .files
                        .iter()
                        .flat_map(|rendered| config_file_mounts(rendered)),
                )
                .chain(context.inbox.as_deref().map(wal_inbox_mount))
                .chain(network_files);
            let mounts = mounts.chain(
                context
                    .payload
                    .as_deref()
                    .map(|payload| read_only(payload, PAYLOAD_MOUNT.to_owned())),
            );
            mounts
                .chain(
                    context
                        .gate
                        .as_deref()
                        .map(|gate| read_only(gate, GATE_MOUNT.to_owned())),
                )
                .collect()
        }),
        devices: (!context.devices.paths.is_empty()).then(|| {
            context
                .devices
                .paths
                .iter()
                .map(|path| device(path))
                .collect()
        }),
        cap_add: (!container.capabilities.is_empty()).then(|| container.capabilities.clone()),
        ulimits: Some(privileges::ulimits(container, context.engine_version))
            .filter(|limits| !limits.is_empty()),
        ..sandbox_config(
            spec.runtime.sandbox.unwrap_or_default(),
            spec.labels.contains_key(PREVIEW_LABEL),
        )
    }
}

/// Translates a sandbox level into the engine's security options.
fn sandbox_config(sandbox: SandboxProfile, is_preview: bool) -> HostConfig {
    let security =
        |options: &[&str]| Some(options.iter().map(|option| (*option).to_owned()).collect());
    match sandbox {
        // A process of the same preview could open a device file that the container creates, and raw sockets could
        // intercept the traffic of other containers on the bridge.
        SandboxProfile::Default if is_preview => HostConfig {
            cap_drop: security(&["MKNOD", "NET_RAW"]),
            ..sandbox_config(sandbox, false)
        },
        // By default the engine already applies a seccomp filter and drops most capabilities.
        SandboxProfile::Default => HostConfig {
            security_opt: security(&["no-new-privileges"]),
            ..HostConfig::default()
        },
        SandboxProfile::Strict => HostConfig {
            security_opt: security(&["no-new-privileges"]),
            cap_drop: security(&["ALL"]),
            // Only volumes and a private /tmp are writable.
            readonly_rootfs: Some(true),
            tmpfs: Some(HashMap::from([("/tmp".to_owned(), "mode=1777".to_owned())])),
            ..HostConfig::default()
        },
        SandboxProfile::None => HostConfig {
            security_opt: security(&["seccomp=unconfined", "apparmor=unconfined"]),
            ..HostConfig::default()
        },
    }
}

/// Maps a device at its host path, with read and write access but no mknod.
fn device(path: &str) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(path.to_owned()),
        path_in_container: Some(path.to_owned()),
        cgroup_permissions: Some("rw".to_owned()),
    }
}

/// Requests the assigned NVIDIA GPUs as `docker run --gpus` does, which adds the driver's libraries to the container.
pub fn gpu_request(devices: &DeviceAccess) -> Option<DeviceRequest> {
    let ids = devices.env.get("NVIDIA_VISIBLE_DEVICES")?;
    Some(DeviceRequest {
        driver: Some("nvidia".to_owned()),
        device_ids: Some(ids.split(',').map(str::to_owned).collect()),
        capabilities: Some(vec![vec!["gpu".to_owned()]]),
        ..DeviceRequest::default()
    })
}

/// Builds the request that changes the limits of a running container.
pub fn update(resources: &Resources) -> ContainerUpdateBody {
    ContainerUpdateBody {
        cpu_period: Some(PERIOD_USEC),
        cpu_quota: Some(quota(resources)),
        cpu_shares: Some(shares(resources)),
        memory: Some(bytes(resources.memory_limit)),
        memory_swap: Some(bytes(resources.memory_limit)),
        memory_reservation: Some(bytes(resources.memory_request)),
        pids_limit: Some(i64::from(resources.pids)),
        ..ContainerUpdateBody::default()
    }
}

/// Converts a CFS quota to millicores.
pub fn cores(quota: i64) -> Millicores {
    Millicores(u32::try_from(quota * 1000 / PERIOD_USEC).unwrap_or(u32::MAX))
}

pub fn quota(resources: &Resources) -> i64 {
    if resources.cpu == optimus_common::Millicores::MAX {
        return -1; // No limit. With cgroup v1, a quota above that of a parent cgroup is refused.
    }
    (i64::from(resources.cpu.0) * PERIOD_USEC / 1000).max(QUOTA_MIN_USEC)
}

/// Returns the CPU weight: 1024 shares per core, as for processes.
fn shares(resources: &Resources) -> i64 {
    weights::of_request(Version::V1, resources.reserved_cpu().0) as i64
}

fn bytes(size: Bytes) -> i64 {
    i64::try_from(size.0).unwrap_or(i64::MAX)
}

fn mount(
    alloc: &DesiredAlloc,
    mount: &Mount,
    index: usize,
    context: &CreateContext<'_>,
) -> EngineMount {
    let Mount {
        source,
        target,
        read_only,
    } = mount;
    let (typ, source, volume_options) = match source {
        MountSource::Path(path) => (MountType::BIND, path.clone(), None),
        MountSource::Upload(_) => (
            MountType::BIND,
            context
                .uploads
                .join(index.to_string())
                .display()
                .to_string(),
            None,
        ),
        MountSource::Volume(name) => {
            let labels = HashMap::from([(OWNER_LABEL.to_owned(), context.owner.to_owned())]);
            (
                MountType::VOLUME,
                volume_name(alloc, name),
                Some(MountVolumeOptions {
                    labels: Some(labels),
                    ..MountVolumeOptions::default()
                }),
            )
        }
    };
    EngineMount {
        target: Some(target.clone()),
        source: Some(source),
        typ: Some(typ),
        read_only: Some(*read_only),
        volume_options,
        ..EngineMount::default()
    }
}

/// Returns the bind mount for a node volume, or `None` if the spec gives it no mount path.
fn volume_mount(spec: &WorkloadSpec, alloc_volume: &AllocVolume) -> Option<EngineMount> {
    Some(EngineMount {
        read_only: super::file_volumes::is_read_only(spec, alloc_volume).then_some(true),
        target: Some(alloc_volume.target.as_ref()?.display().to_string()),
        source: Some(alloc_volume.dir.display().to_string()),
        typ: Some(MountType::BIND),
        ..EngineMount::default()
    })
}

pub(super) fn read_only(source: &Path, target: String) -> EngineMount {
    EngineMount {
        target: Some(target),
        source: Some(source.display().to_string()),
        typ: Some(MountType::BIND),
        read_only: Some(true),
        ..EngineMount::default()
    }
}

/// Mounts the config file directory, in which updates replace files, and each file that has its own target path.
fn config_file_mounts(rendered: &RenderedFiles) -> Vec<EngineMount> {
    let individual_mounts = rendered.files.iter().filter_map(|file| {
        Some(read_only(
            &rendered.dir.join(&file.name),
            file.at.as_ref()?.display().to_string(),
        ))
    });
    std::iter::once(read_only(&rendered.dir, FILES_MOUNT.to_owned()))
        .chain(individual_mounts)
        .collect()
}

fn wal_inbox_mount(dir: &Path) -> EngineMount {
    EngineMount {
        target: Some(INBOX_IN_CONTAINER.to_owned()),
        source: Some(dir.display().to_string()),
        typ: Some(MountType::BIND),
        ..EngineMount::default()
    }
}

/// Returns the engine's name for a volume. It is scoped to the project and environment, so that it cannot collide with
/// another's.
pub fn volume_name(alloc: &DesiredAlloc, name: &str) -> String {
    format!(
        "optimus.{}.{}.{name}",
        alloc.key.project, alloc.key.environment
    )
}

fn labels(
    alloc: &DesiredAlloc,
    attempt: u32,
    context: &CreateContext<'_>,
) -> HashMap<String, String> {
    let labels = [
        (OWNER_LABEL, context.owner.to_owned()),
        (ALLOC_LABEL, alloc.id.to_string()),
        (ATTEMPT_LABEL, attempt.to_string()),
        ("optimus.node", context.node.to_owned()),
        ("optimus.project", alloc.key.project.to_string()),
        ("optimus.environment", alloc.key.environment.to_string()),
        ("optimus.workload", alloc.key.workload.to_string()),
        ("optimus.release", alloc.release.to_string()),
    ];
    labels.into_iter().map(|(k, v)| (k.to_owned(), v)).collect()
}

/// Builds the same environment as for a process, except for the variables the image decides (`PATH`, `HOME`, `USER`).
/// `PORT` is the port to listen on.
fn environment(alloc: &DesiredAlloc, spec: &WorkloadSpec, node: &str) -> BTreeMap<String, String> {
    let mut env = spec.env.clone();
    let variables = spec
        .secret_values
        .iter()
        .filter(|(key, _)| spec.secrets.contains(*key));
    env.extend(variables.map(|(key, value)| (key.clone(), value.reveal().to_owned())));
    env.extend(port_variables(alloc, spec));
    env.extend(commit_variable(spec));
    let ours = [
        ("OPTIMUS_ALLOC", alloc.id.to_string()),
        ("OPTIMUS_INDEX", alloc.index.to_string()),
        ("OPTIMUS_PROJECT", alloc.key.project.to_string()),
        ("OPTIMUS_ENVIRONMENT", alloc.key.environment.to_string()),
        ("OPTIMUS_WORKLOAD", alloc.key.workload.to_string()),
        ("OPTIMUS_RELEASE", alloc.release.to_string()),
        ("OPTIMUS_NODE", node.to_owned()),
    ];
    env.extend(ours.map(|(k, v)| (k.to_owned(), v)));
    if alloc.index == ONE_OFF_SLOT {
        env.remove("OPTIMUS_INDEX");
    }
    env
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec};

    use super::*;

    fn create_body(change: impl FnOnce(&mut WorkloadSpec, &mut Container)) -> ContainerCreateBody {
        create_body_in(&NetworkSetup::default(), change)
    }

    fn create_body_in(
        network: &NetworkSetup,
        change: impl FnOnce(&mut WorkloadSpec, &mut Container),
    ) -> ContainerCreateBody {
        let mut spec = spec(&["serve", "--fast"]);
        let mut container = Container::from_image("app:1");
        change(&mut spec, &mut container);
        spec.driver = optimus_common::spec::Driver::Container(Box::new(container.clone()));
        let mut alloc = desired(7, &spec);
        alloc.ports = vec![("http".into(), 20_001), ("admin-ui".into(), 20_002)];
        let device_access = DeviceAccess {
            paths: spec
                .placement
                .assigned_devices
                .iter()
                .map(|given| format!("/dev/{}", given.id))
                .collect(),
            env: BTreeMap::from([("OPTIMUS_DEVICE_GPU".to_owned(), "/dev/g0".to_owned())]),
            ..DeviceAccess::default()
        };
        let volumes =
            crate::storage::volumes::for_alloc(std::path::Path::new("/volumes"), &alloc, &spec);
        let context = CreateContext {
            owner: "me",
            node: "n1",
            engine_version: "28.2.2",
            cgroup_parent: Some("/optimus-containers/a.1".into()),
            devices: device_access,
            volumes,
            files: None,
            payload: None,
            inbox: None,
            gate: None,
            image: None,
            network,
            bind: None,
            uploads: "/run-dir/mounts".into(),
        };
        body(&alloc, &spec, &container, 3, &context)
    }

    #[test]
    fn job_run_input_is_passed_in_environment() {
        use optimus_common::spec::{RunInput, RunPolicy};
        let params = BTreeMap::from([("CUSTOMER".to_owned(), "7".to_owned())]);
        let input = RunInput {
            run: "r".into(),
            number: 3,
            scheduled_for: None,
            params,
            payload: Some(vec![1]),
        };
        let env = create_body(|spec, _| {
            spec.runs = Some(RunPolicy {
                input: Some(Box::new(input)),
                ..RunPolicy::default_for(None)
            })
        })
        .env
        .unwrap();
        for variable in [
            "OPTIMUS_RUN=r",
            "OPTIMUS_PARAM_CUSTOMER=7",
            "OPTIMUS_PAYLOAD_FILE=/run/optimus-payload",
        ] {
            assert!(
                env.iter().any(|known| known == variable),
                "{variable}: {env:?}"
            );
        }
    }

    #[test]
    fn node_volume_is_mounted_at_spec_path() {
        let body = create_body(|spec, _| {
            spec.placement.volumes = vec!["data".parse().unwrap(), "unseen".parse().unwrap()];
            spec.placement.mounts = vec![optimus_common::spec::VolumeMount {
                volume: "data".parse().unwrap(),
                path: "/d".into(),
            }];
        });
        let mounts = body.host_config.unwrap().mounts.unwrap();
        assert_eq!(
            (
                mounts.len(),
                mounts[0].source.as_deref(),
                mounts[0].target.as_deref()
            ),
            (1, Some("/volumes/p/dev/data"), Some("/d"))
        );
        assert!(
            body.env
                .unwrap()
                .contains(&"OPTIMUS_VOLUME_DATA=/d".to_owned())
        );
    }

    #[test]
    fn a_container_gets_the_values_of_its_secrets() {
        let value = optimus_common::secret::SecretValue::new("t0p".to_owned()).unwrap();
        let body = create_body(|spec, _| {
            spec.secrets = vec!["TOKEN".to_owned()];
            spec.secret_values = BTreeMap::from([
                ("TOKEN".to_owned(), value.clone()),
                ("IN_A_FILE".to_owned(), value),
            ]);
        });
        let env = body.env.unwrap();
        assert!(
            env.contains(&"TOKEN=t0p".to_owned())
                && !env.iter().any(|line| line.starts_with("IN_A_FILE"))
        );
    }

    #[test]
    fn a_container_gets_its_devices_and_no_others() {
        assert_eq!(create_body(|_, _| {}).host_config.unwrap().devices, None);
        let given = optimus_common::spec::AssignedDevice {
            kind: "acme/gpu/x".into(),
            id: "g0".into(),
        };
        let body = create_body(|spec, _| spec.placement.assigned_devices = vec![given]);
        let device = body.host_config.unwrap().devices.unwrap().remove(0);
        assert_eq!(
            (
                device.path_on_host.as_deref(),
                device.path_in_container.as_deref()
            ),
            (Some("/dev/g0"), Some("/dev/g0"))
        );
        assert!(
            body.env
                .unwrap()
                .contains(&"OPTIMUS_DEVICE_GPU=/dev/g0".to_owned())
        );
    }

    #[test]
    fn ports_are_published_from_the_port_in_the_environment() {
        let body = create_body(|_, container| {
            container.ports.insert("http".into(), 80);
        });
        let env = body.env.unwrap();
        for wanted in [
            "PORT=80",
            "PORT_HTTP=80",
            "PORT_ADMIN_UI=20002",
            "OPTIMUS_NODE=n1",
        ] {
            assert!(env.iter().any(|e| e == wanted), "{wanted}: {env:?}");
        }
        let bindings = body.host_config.unwrap().port_bindings.unwrap();
        let host = |inner: &str| {
            bindings[inner].as_ref().unwrap()[0]
                .host_port
                .clone()
                .unwrap()
        };
        assert_eq!(
            (host("80/tcp"), host("20002/tcp")),
            ("20001".to_owned(), "20002".to_owned())
        );
        let host = create_body(|_, container| container.network = ContainerNetwork::Host)
            .host_config
            .unwrap();
        assert_eq!(
            (host.port_bindings, host.network_mode.as_deref()),
            (None, Some("host"))
        );
    }

    #[test]
    fn exposed_port_is_private_or_else_published_on_loopback() {
        let expose = |spec: &mut WorkloadSpec, _: &mut Container| {
            spec.network.expose = vec![optimus_common::spec::network::ExposedPort {
                name: "sql".parse().unwrap(),
                port: 5432,
            }];
        };
        let network = NetworkSetup {
            is_isolated: false,
            is_private: true,
            namespace: None,
            owner: None,
            mounts: vec![("/data/hosts".into(), "/etc/hosts")],
        };
        let private = create_body_in(&network, expose).host_config.unwrap();
        assert_eq!(
            (private.network_mode.as_deref(), private.port_bindings),
            (Some("none"), None)
        );
        assert_eq!(
            private.mounts.unwrap()[0].target.as_deref(),
            Some("/etc/hosts")
        );

        let bindings = create_body(expose)
            .host_config
            .unwrap()
            .port_bindings
            .unwrap();
        let loopback = bollard::models::PortBinding {
            host_ip: Some("127.0.0.1".into()),
            host_port: Some("5432".into()),
        };
        assert_eq!(bindings["5432/tcp"], Some(vec![loopback]));
    }

    #[test]
    fn limits_are_hard_and_engine_restarts_are_disabled() {
        let host = create_body(|_, _| {}).host_config.unwrap();
        assert_eq!(
            (host.cpu_quota, host.cpu_period, host.pids_limit),
            (Some(50_000), Some(100_000), Some(64))
        );
        assert_eq!(
            (host.memory, host.memory_swap, host.memory_reservation),
            (Some(128 << 20), Some(128 << 20), Some(16 << 20))
        );
        assert_eq!(
            host.restart_policy.unwrap().name,
            Some(RestartPolicyNameEnum::NO)
        );
        assert_eq!(
            host.security_opt,
            Some(vec!["no-new-privileges".to_owned()])
        );
        assert_eq!((host.privileged, host.readonly_rootfs), (None, None));
        let strict = create_body(|spec, _| spec.runtime.sandbox = Some(SandboxProfile::Strict))
            .host_config
            .unwrap();
        assert_eq!(
            (strict.cap_drop, strict.readonly_rootfs),
            (Some(vec!["ALL".to_owned()]), Some(true))
        );
        let preview = create_body(|spec, _| {
            spec.labels
                .extend([(PREVIEW_LABEL.to_owned(), "pr-7".to_owned())])
        })
        .host_config
        .unwrap();
        assert_eq!(
            (preview.cap_drop, preview.security_opt),
            (
                Some(vec!["MKNOD".to_owned(), "NET_RAW".to_owned()]),
                host.security_opt
            )
        );
    }

    #[test]
    fn shell_line_replaces_entrypoint() {
        let body = create_body(|spec, _| spec.run = CommandLine::Shell("echo $HOME".into()));
        assert_eq!(body.entrypoint.unwrap(), ["/bin/sh", "-c"]);
        assert_eq!(body.cmd.unwrap(), ["echo $HOME"]);
        let body = create_body(|spec, container| {
            spec.run = CommandLine::Argv(vec![]);
            container.entrypoint = Some(vec!["/app".into()]);
        });
        assert_eq!(
            (body.entrypoint.unwrap(), body.cmd),
            (vec!["/app".to_owned()], None)
        );
    }

    #[test]
    fn engine_volume_is_scoped_to_its_project() {
        let body = create_body(|_, container| {
            let source = MountSource::Volume("data".into());
            container.mounts = vec![Mount {
                source,
                target: "/data".into(),
                read_only: true,
            }];
        });
        let mount = body.host_config.unwrap().mounts.unwrap().remove(0);
        assert_eq!(
            (mount.source.as_deref(), mount.read_only),
            (Some("optimus.p.dev.data"), Some(true))
        );
        assert_eq!(body.labels.unwrap()[ATTEMPT_LABEL], "3");
    }
}
