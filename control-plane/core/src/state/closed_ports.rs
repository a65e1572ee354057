//! Carries the closed ports of a private site over to its previews and its successor, whose open ports would bypass the
//! login.

use optimus_common::spec::network::ExposedPort;
use optimus_common::spec::{ContainerNetwork, Driver, WorkloadSpec};

use super::Release;

/// The first number for a program that listens on `$PORT`. Every private network can use the same one.
const FIRST_PRIVATE_PORT: u16 = 8080;

fn has_open_ports(spec: &WorkloadSpec) -> bool {
    !spec.ports.is_empty() || !spec.network.publish.is_empty()
}

impl Release {
    /// Returns whether overrides have closed the host ports and published ports of the project file.
    pub(crate) fn has_closed_ports(&self) -> bool {
        has_open_ports(self.file_spec()) && !has_open_ports(&self.spec)
    }
}

/// Makes the ports of a web service private, unless it needs UDP or another container network.
pub(crate) fn close_ports(spec: &mut WorkloadSpec) {
    spec.network.publish.clear();
    let is_supported = spec.container().is_none_or(|container| {
        container.network == ContainerNetwork::Bridge && container.protocols.is_empty()
    });
    if spec.ports.is_empty() || !is_supported {
        return;
    }
    // An exposed port alone gets no default URL.
    spec.network.ingress.port = spec.http_port();
    let inner = match &mut spec.driver {
        Driver::Container(container) => std::mem::take(&mut container.ports),
        Driver::Process => Default::default(),
    };
    let taken: Vec<u16> = (spec.ports.iter().filter_map(|port| port.fixed))
        .chain(inner.values().copied())
        .chain(spec.network.expose.iter().map(|exposed| exposed.port))
        .collect();
    let mut free = (FIRST_PRIVATE_PORT..=u16::MAX).filter(|number| !taken.contains(number));
    let mut expose = vec![];
    for host in std::mem::take(&mut spec.ports) {
        let number = inner.get(host.name.as_str()).copied().or(host.fixed);
        let number = number.or_else(|| free.next());
        expose.extend(number.map(|port| ExposedPort {
            name: host.name,
            port,
        }));
    }
    // The first port is passed as `PORT`.
    expose.append(&mut spec.network.expose);
    spec.network.expose = expose;
}
