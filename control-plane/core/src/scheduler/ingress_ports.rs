//! Keeps a container that publishes the HTTP or HTTPS port off the nodes whose ingress holds that port.

use std::net::IpAddr;

use optimus_common::WorkloadKey;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{ContainerNetwork, PortProtocol, WorkloadSpec};

use crate::ingress::{is_ingress_node, routes_of};
use crate::state::{Feature, Node, State};

pub(super) fn check(
    state: &State,
    node: &Node,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), InfeasibleReason> {
    let Some(port) = published_on_all_addresses(spec).find(|port| is_held(state, node, key, *port))
    else {
        return Ok(());
    };
    let domain = match spec.network.all_ports {
        true => "add `x-optimus: {domain: example.com}` to the service",
        false => "set `domain` and `port = \"auto\"`",
    };
    Err(InfeasibleReason::Constraint {
        rule: format!(
            "port {port} = free (to serve it through the ingress, {domain} and let it accept plain HTTP; or publish other host ports, \
             such as 8080 and 8443; or limit the ingress to other nodes with `optimus domains set --ingress-label KEY=VALUE`)"
        ),
        found: Some("\"in use by the ingress\"".into()),
    })
}

/// Returns the port of a replica on `node` that the ingress is waiting for, and will take when the replica restarts.
pub fn contested(state: &State, node: &Node, spec: &WorkloadSpec) -> Option<u16> {
    let proxy = node.facts.proxy.as_ref()?;
    let is_awaited = |port: &u16| {
        proxy.configured_ports.contains(port)
            && ![proxy.http_port, proxy.https_port].contains(&Some(*port))
    };
    published_on_all_addresses(spec)
        .find(is_awaited)
        .filter(|_| is_ingress_node(state, node) && has_route(state))
}

fn has_route(state: &State) -> bool {
    state.ingress.settings.api_domain.is_some()
        || state
            .workloads
            .keys()
            .any(|other| !routes_of(state, other).is_empty())
}

/// Returns the fixed TCP ports. One on a single address may coexist with an ingress on another.
fn published_on_all_addresses(spec: &WorkloadSpec) -> impl Iterator<Item = u16> + '_ {
    let container = spec.container().filter(|container| {
        let is_unspecified = |bind: &String| {
            bind.parse::<IpAddr>()
                .is_ok_and(|address| address.is_unspecified())
        };
        container.network != ContainerNetwork::Host
            && container.bind.as_ref().is_none_or(is_unspecified)
    });
    spec.ports.iter().filter_map(move |port| {
        let is_udp = container?.protocols.get(port.name.as_str()) == Some(&PortProtocol::Udp);
        port.fixed.filter(|_| !is_udp)
    })
}

fn is_held(state: &State, node: &Node, key: &WorkloadKey, port: u16) -> bool {
    let Some(proxy) = node
        .facts
        .proxy
        .as_ref()
        .filter(|proxy| proxy.configured_ports.contains(&port))
    else {
        return false;
    };
    if !state.had(Feature::IngressPorts) || !is_ingress_node(state, node) {
        return false;
    }
    let mut own = state.allocs_of(key).filter(|alloc| {
        alloc.node == node.id && alloc.ports.iter().any(|(_, number)| *number == port)
    });
    if [proxy.http_port, proxy.https_port].contains(&Some(port)) {
        // A replica that has started beside the ingress proves that they use different addresses.
        return !own.any(|alloc| {
            alloc
                .status
                .as_ref()
                .is_some_and(|status| status.started_at.is_some())
        });
    }
    // The ingress opens its ports with the first route, unless the workload had them first.
    own.next().is_none() && has_route(state)
}
