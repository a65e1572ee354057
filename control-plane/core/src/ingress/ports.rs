//! Keeps workloads off the cluster's own ports and the reserved ones. A workload could otherwise take such a port while
//! its owner restarts, and lock the operators out.

use std::ops::RangeInclusive;

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;

use super::routes::serving_specs;
use crate::state::{Feature, IngressError, State};

/// The default ports of the API, agents, tunnels and service addresses. A host that joins later may need them.
pub(super) const DEFAULT_CLUSTER_PORTS: RangeInclusive<u16> = 7600..=7604;

/// Checks the published ports and fixed host ports that a release adds. A workload keeps those that it already has.
pub(crate) fn check_ports(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), Box<IngressError>> {
    if !state.had(Feature::IngressAuthority) {
        return Ok(());
    }
    let current: Vec<NodePort> = serving_specs(state, key)
        .into_iter()
        .flat_map(node_ports)
        .collect();
    for added in node_ports(spec).filter(|port| !current.contains(port)) {
        let key = key.clone();
        let port = added.number;
        // A fixed port may equal an ingress port, because a user's own proxy can run where the ingress does not.
        if is_internal_port(state, port) || (added.is_published && is_ingress_port(state, port)) {
            return Err(Box::new(IngressError::ClusterPort { key, port }));
        }
        if state
            .ingress
            .settings
            .effective_reserved_ports()
            .contains(&port)
        {
            return Err(Box::new(IngressError::ReservedPort { key, port }));
        }
    }
    Ok(())
}

/// A port that a workload opens on nodes.
#[derive(PartialEq)]
struct NodePort {
    number: u16,
    is_published: bool,
}

fn node_ports(spec: &WorkloadSpec) -> impl Iterator<Item = NodePort> + '_ {
    let published = spec.network.publish.values().map(|number| (*number, true));
    let fixed = spec
        .ports
        .iter()
        .filter_map(|port| Some((port.fixed?, false)));
    published
        .chain(fixed)
        .map(|(number, is_published)| NodePort {
            number,
            is_published,
        })
}

fn is_internal_port(state: &State, port: u16) -> bool {
    let suffix = format!(":{port}");
    let mut tunnel_ports = state
        .nodes
        .values()
        .filter_map(|node| node.facts.proxy.as_ref()?.tunnel_port);
    DEFAULT_CLUSTER_PORTS.contains(&port)
        || state
            .servers
            .values()
            .any(|server| server.api.ends_with(&suffix) || server.address.ends_with(&suffix))
        || tunnel_ports.any(|tunnel_port| tunnel_port == port)
}

fn is_ingress_port(state: &State, port: u16) -> bool {
    let mut proxies = state
        .nodes
        .values()
        .filter_map(|node| node.facts.proxy.as_ref());
    proxies.any(|proxy| {
        proxy.configured_ports.contains(&port)
            || [proxy.http_port, proxy.https_port].contains(&Some(port))
    })
}
