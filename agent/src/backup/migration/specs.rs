//! Derives the specs of a rehearsal's programs, which keep nothing that leads to production. Pure.

use optimus_common::protocol::ONE_OFF_PROGRAM;
use optimus_common::spec::database::Engine;
use optimus_common::spec::network::{ExposedPort, NetworkSpec};
use optimus_common::spec::{
    CommandLine, ContainerNetwork, Driver, EngineOptions, MountSource, SandboxProfile, WorkloadSpec,
};
use optimus_common::{Name, Reason};

/// The first port for programs that take theirs from `PORT`. The network has no other users.
const FIRST_PORT: u16 = 20_000;
/// The port of every service other than the copy. Nothing listens there.
const CLOSED_PORT: u16 = 1;

/// Returns the spec of the copy, which has no standby and no backups.
pub fn copy(mut spec: WorkloadSpec) -> WorkloadSpec {
    spec.set_database_port(true);
    if let Some(database) = &mut spec.database {
        database.standby_secret = None;
    }
    spec
}

/// Returns the spec of a container that only owns a network.
pub fn network_holder(spec: &WorkloadSpec) -> WorkloadSpec {
    let mut holder = isolate(spec.clone(), None);
    holder.run = CommandLine::Argv(vec![]);
    holder.env.clear();
    holder.runtime = Default::default();
    holder.secrets.clear();
    holder.database = None;
    holder.network = NetworkSpec::default();
    holder.placement.volumes.clear();
    holder.placement.mounts.clear();
    if let Driver::Container(container) = &mut holder.driver {
        container.entrypoint = Some(vec![ONE_OFF_PROGRAM.to_owned()]);
        container.mounts.clear();
        container.options = EngineOptions::default();
    }
    holder
}

/// Removes every way to the host. A container joins the network of `owner`, or else gets one with no way out. Volumes
/// stay, because the program's scratch environment has empty ones.
pub fn isolate(mut spec: WorkloadSpec, owner: Option<&Name>) -> WorkloadSpec {
    let container = spec.container();
    let host_ports = (FIRST_PORT..).zip(&spec.ports).map(|(free, port)| {
        let number = port.fixed.unwrap_or(free);
        ExposedPort {
            name: port.name.clone(),
            port: container.map_or(number, |container| {
                container.inner_port(port.name.as_str(), number)
            }),
        }
    });
    let expose = host_ports.chain(spec.network.expose.clone()).collect();
    let mut network = NetworkSpec {
        expose,
        ..NetworkSpec::default()
    };
    network.ingress.port = spec.http_port();
    spec.network = network;
    spec.ports.clear();
    spec.backup = None;
    spec.placement.exclusive = false;
    spec.placement.sizes.clear();
    spec.placement.assigned_devices.clear();
    spec.runtime.identity.clear();
    spec.runtime.before_stop = None;
    spec.runtime
        .sandbox
        .take_if(|sandbox| *sandbox == SandboxProfile::None);
    let Driver::Container(container) = &mut spec.driver else {
        spec.user = None;
        return spec;
    };
    container.network = owner
        .cloned()
        .map_or(ContainerNetwork::None, ContainerNetwork::Service);
    container.ports.clear();
    container.protocols.clear();
    container.capabilities.clear();
    container
        .mounts
        .retain(|mount| matches!(mount.source, MountSource::Upload(_)));
    // A setting that is added later is dropped until it is listed here.
    let options = std::mem::take(&mut container.options);
    container.options = EngineOptions {
        workdir: options.workdir,
        shm_size: options.shm_size,
        tmpfs: options.tmpfs,
        read_only: options.read_only,
        subpaths: options.subpaths,
        init: options.init,
        tty: options.tty,
        stdin_open: options.stdin_open,
        drop_capabilities: options.drop_capabilities,
        groups: options.groups,
        ..EngineOptions::default()
    };
    spec
}

/// Replaces the references in the variables, so that `database` is the copy and other services refuse connections.
pub fn resolve_env(
    mut spec: WorkloadSpec,
    own: &Name,
    database: &Name,
) -> Result<WorkloadSpec, Reason> {
    let first_port = spec.network.expose.first().map(|port| port.port);
    if let Some((port, first)) = spec.bindings.own_ports.get_mut(own).zip(first_port) {
        *port = first;
    }
    let address = |name: &Name| {
        let port = if name == database {
            Engine::Postgres.facts().port
        } else {
            CLOSED_PORT
        };
        Some(("127.0.0.1".to_owned(), port))
    };
    spec.env = spec
        .resolve_env(&address)
        .map_err(|error| Reason::StartFailed {
            step: "resolve the environment variables".to_owned(),
            error,
        })?;
    Ok(spec)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;

    #[test]
    fn container_keeps_no_access_to_its_host() {
        let text = r#"
            [service.web]
            image = "shop:1"
            port = 8080
            sandbox = "none"
            container.ports.http = 80
            container.privileged = true
            container.host_pid = true
            container.capabilities = ["NET_ADMIN"]
            container.mounts = ["/var/run/docker.sock:/var/run/docker.sock", "uploads:/uploads"]
        "#;
        let context = ParseContext {
            default_project: Some("shop".parse().unwrap()),
            base_dir: "/".into(),
            environment: None,
        };
        let (name, spec) = parse_toml("", text, &context)
            .unwrap()
            .spec
            .workloads
            .pop_first()
            .unwrap();
        let isolated = isolate(spec, Some(&name));
        let container = isolated.container().unwrap();
        assert!(container.host_access().into_iter().next().is_none());
        assert!(
            container.mounts.is_empty()
                && container.capabilities.is_empty()
                && isolated.ports.is_empty()
        );
        assert_eq!(
            (&container.network, isolated.runtime.sandbox),
            (&ContainerNetwork::Service(name), None)
        );
        assert_eq!(isolated.network.expose[0].port, 80);
    }
}
