//! Publishes a container's ports on the host: their protocols, and the address that they are bound to.

use std::net::{IpAddr, Ipv4Addr};

use bollard::models::{PortBinding, PortMap};
use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::{Container, ContainerNetwork, PortProtocol, WorkloadSpec};

use super::Shared;
use super::engine::CALL_TIMEOUT;
use crate::driver::process::prepare::check_ports_free;
use crate::driver::{StartError, StartRequest};
use crate::network::ports::run_ports;
use crate::node::container_config::BindAddress;

const STEP: &str = "publish the ports";
/// The network option that holds the engine's default address for published ports, which `dockerd --ip` sets.
const ENGINE_BIND_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

impl Shared {
    /// Returns the address for the host ports, from the spec, the node or the engine. `None` means all addresses.
    pub(super) async fn bind_address(
        &self,
        request: &StartRequest,
        container: &Container,
    ) -> Result<Option<IpAddr>, StartError> {
        let network = match &container.network {
            _ if request.alloc.ports.is_empty() => return Ok(None),
            ContainerNetwork::Host | ContainerNetwork::None | ContainerNetwork::Service(_) => {
                return Ok(None);
            }
            ContainerNetwork::Bridge => "bridge".to_owned(),
            ContainerNetwork::Named(name) => name.clone(),
        };
        let requested = container
            .bind
            .clone()
            .map(BindAddress::try_from)
            .transpose()
            .map_err(|why| StartError::step(STEP, why))?;
        match requested.or(self.config.settings.bind) {
            Some(BindAddress::Ip(address)) => Ok(Some(address)),
            Some(BindAddress::Node) => resolve(&self.config.address).await.map(Some),
            None if request.network.is_private => Ok(None),
            None => Ok(self.engine_bind_address(network).await),
        }
    }

    /// Returns the engine's default address for a network. A missing network is reported when the container starts.
    async fn engine_bind_address(&self, network: String) -> Option<IpAddr> {
        let found = self
            .engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.inspect_network(&network, None).await
            })
            .await
            .ok()?;
        found
            .options?
            .get(ENGINE_BIND_OPTION)?
            .parse::<IpAddr>()
            .ok()
            .filter(|address| !address.is_unspecified())
    }
}

/// Resolves the node's address, which may be a host name. IPv4 is preferred.
async fn resolve(address: &str) -> Result<IpAddr, StartError> {
    let failed = |why: String| {
        StartError::step(
            STEP,
            format!("cannot resolve the node's address {address}: {why}"),
        )
    };
    let found = tokio::net::lookup_host((address.trim_matches(['[', ']']), 0))
        .await
        .map_err(|error| failed(error.to_string()))?;
    found
        .map(|socket| socket.ip())
        .min_by_key(IpAddr::is_ipv6)
        .ok_or_else(|| failed("it has no IP address".to_owned()))
}

/// Checks that the ports can be published. The engine reports conflicts for UDP and for a single address. Blocking.
pub fn check(
    request: &StartRequest,
    container: &Container,
    bind: Option<IpAddr>,
) -> Result<(), StartError> {
    let is_private = request.network.is_private;
    if let Some(name) = container.protocols.keys().next().filter(|_| is_private) {
        let why = format!(
            "port {name:?} uses UDP, but a workload with `expose` can only publish TCP; move the exposed ports to `ports`"
        );
        return Err(StartError::step(STEP, why));
    }
    if let Some(address) = bind {
        // Binding to port 0 shows whether the node has the address.
        let why = |error| {
            format!(
                "cannot bind to {address}: {error}; set `container.bind` to an address of the node"
            )
        };
        std::net::UdpSocket::bind((address, 0))
            .map_err(|error| StartError::step(STEP, why(error)))?;
    }
    let mut alloc = DesiredAlloc::clone(&request.alloc);
    alloc.ports.retain(|(name, _)| {
        is_private || (bind.is_none() && container.protocols.get(name) != Some(&PortProtocol::Udp))
    });
    check_ports_free(&alloc, &request.spec)
}

/// Returns the engine's port bindings. Exposed ports are published on the loopback address only.
pub fn bindings(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    container: &Container,
    bind: Option<IpAddr>,
) -> PortMap {
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    let mut bindings = PortMap::new();
    for port in run_ports(alloc, spec) {
        let address = if port.host.is_some() {
            bind
        } else {
            Some(loopback)
        };
        let binding = |address: Option<IpAddr>| PortBinding {
            host_ip: address.map(|address| address.to_string()),
            host_port: Some(port.host.unwrap_or(port.inner).to_string()),
        };
        let protocol = container.protocols.get(port.name.as_str());
        if protocol.is_some() {
            bindings.insert(format!("{}/udp", port.inner), Some(vec![binding(address)]));
        }
        if protocol != Some(&PortProtocol::Udp) {
            // Health checks and the node's proxy connect through the loopback address.
            let covers_loopback = address
                .is_none_or(|address| address == loopback || address == Ipv4Addr::UNSPECIFIED);
            let local = (!covers_loopback).then(|| binding(Some(loopback)));
            bindings.insert(
                format!("{}/tcp", port.inner),
                Some(std::iter::once(binding(address)).chain(local).collect()),
            );
        }
    }
    bindings
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec};

    use super::*;

    #[test]
    fn tcp_ports_on_one_address_stay_reachable_through_loopback() {
        let mut container = Container::from_image("app:1");
        container.protocols = [
            ("dns".to_owned(), PortProtocol::TcpAndUdp),
            ("stats".to_owned(), PortProtocol::Udp),
        ]
        .into();
        let spec = spec(&[]);
        let alloc = DesiredAlloc {
            ports: vec![
                ("dns".into(), 53),
                ("stats".into(), 8125),
                ("http".into(), 80),
            ],
            ..desired(1, &spec)
        };
        let published = |bind: Option<&str>| {
            let mut all = Vec::new();
            for (port, bindings) in bindings(
                &alloc,
                &spec,
                &container,
                bind.map(|address| address.parse().unwrap()),
            ) {
                all.extend(
                    bindings
                        .unwrap()
                        .into_iter()
                        .map(|binding| format!("{port}@{}", binding.host_ip.unwrap_or_default())),
                );
            }
            all.sort();
            all.join(" ")
        };
        assert_eq!(published(None), "53/tcp@ 53/udp@ 80/tcp@ 8125/udp@");
        assert_eq!(
            published(Some("10.0.0.5")),
            "53/tcp@10.0.0.5 53/tcp@127.0.0.1 53/udp@10.0.0.5 80/tcp@10.0.0.5 80/tcp@127.0.0.1 8125/udp@10.0.0.5"
        );
        for address in ["127.0.0.1", "0.0.0.0"] {
            assert_eq!(
                published(Some(address)),
                format!("53/tcp@{address} 53/udp@{address} 80/tcp@{address} 8125/udp@{address}")
            );
        }
    }
}
