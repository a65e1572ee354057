//! Fits the ports of a restored release to its code. A port's number is code, but whether the port is open is standing.

use optimus_common::Name;
use optimus_common::spec::{Driver, WorkloadSpec};

/// The fields that together decide how a port is reached.
pub(super) const FIELDS: [&str; 4] = ["ports", "expose", "ingress.port", "container.ports"];

/// Returns whether a port has been opened or closed between two releases.
pub(super) fn differ_in_reach(old: &WorkloadSpec, live: &WorkloadSpec) -> bool {
    let has_closed = |from: &WorkloadSpec, to: &WorkloadSpec| {
        let is_private = |name: &Name| to.network.expose.iter().any(|port| port.name == *name);
        (from.ports.iter()).any(|port| to.ports.is_empty() || is_private(&port.name))
    };
    old.has_ports() && live.has_ports() && (has_closed(old, live) || has_closed(live, old))
}

/// Gives `spec` the port numbers on which the program of `code` listens, and removes what leads to a port that it lacks.
pub(super) fn fit_to_code(spec: &mut WorkloadSpec, code: &WorkloadSpec) {
    for port in &mut spec.network.expose {
        port.port = number_of(code, &port.name).unwrap_or(port.port);
    }
    if let Driver::Container(container) = &mut spec.driver {
        for port in &spec.ports {
            if let Some(inner) = container.ports.get_mut(port.name.as_str()) {
                *inner = number_of(code, &port.name).unwrap_or(*inner);
            }
        }
    }
    let names: Vec<Name> = spec.port_names().cloned().collect();
    let health = &mut spec.health;
    for probe in health.readiness.iter_mut().chain(&mut health.liveness) {
        probe.port.take_if(|name| !names.contains(name));
    }
    let network = &mut spec.network;
    network.publish.retain(|name, _| names.contains(name));
    network.ingress.ports.retain(|_, name| names.contains(name));
    if names.is_empty() {
        network.domains.clear();
        network.ingress.redirect_from.clear();
    }
}

fn number_of(spec: &WorkloadSpec, name: &Name) -> Option<u16> {
    let open = spec.ports.iter().find(|port| port.name == *name);
    let private = spec.exposed_port(Some(name)).map(|port| port.port);
    private.or_else(|| spec.listen_port(open?))
}
