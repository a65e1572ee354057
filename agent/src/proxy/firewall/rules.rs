//! Decides which host ports are closed to the outside, and writes that as nftables rules.

use std::collections::BTreeSet;
use std::net::IpAddr;

use optimus_common::WorkloadKey;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::routing::Service;
use optimus_common::spec::network::CLOSES_PORTS_LABEL;
use optimus_common::spec::{ContainerNetwork, Kind, PortProtocol, WorkloadSpec};
use serde::{Deserialize, Serialize};

/// A host port with one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Socket {
    pub port: u16,
    pub is_udp: bool,
    /// `None` stands for all addresses of the host.
    pub address: Option<IpAddr>,
}

/// The host ports of one run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunPorts {
    pub workload: WorkloadKey,
    /// The sockets that the run's processes have been found to listen on.
    pub listeners: BTreeSet<Socket>,
    declared: Vec<u16>,
    is_job: bool,
    without_gate: Closed,
    /// Applies while the routing table protects the service.
    behind_gate: Closed,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Closed {
    sockets: BTreeSet<Socket>,
    /// Whether the listeners on ports that the spec does not declare are closed too.
    undeclared: bool,
}

impl RunPorts {
    /// `owned` are the sockets of [`sockets`] that no other program uses.
    pub fn new(alloc: &DesiredAlloc, spec: &WorkloadSpec, owned: &[Socket]) -> Self {
        let closed = |has_gate: bool| -> Closed {
            let is_protected = spec.is_protected(has_gate);
            let applies = is_protected || spec.labels.contains_key(CLOSES_PORTS_LABEL);
            let is_closed = |name: &str| {
                let port = spec.ports.iter().find(|port| port.name.as_str() == name);
                applies && port.is_none_or(|port| !spec.is_port_open(port, is_protected))
            };
            let ports = alloc.ports.iter().filter(|(name, _)| is_closed(name));
            let numbers: Vec<u16> = ports.map(|(_, number)| *number).collect();
            let sockets = owned.iter().filter(|socket| numbers.contains(&socket.port));
            Closed {
                sockets: sockets.copied().collect(),
                undeclared: is_protected || (applies && spec.network.open_ports != Some(true)),
            }
        };
        RunPorts {
            workload: alloc.key.clone(),
            listeners: BTreeSet::new(),
            declared: alloc.ports.iter().map(|(_, number)| *number).collect(),
            is_job: spec.kind == Kind::Job,
            without_gate: closed(false),
            behind_gate: closed(true),
        }
    }

    /// A replica can arrive before the routing table does. Its service counts as protected until then.
    pub fn closed(&self, service: Option<&Service>) -> BTreeSet<Socket> {
        let closed = match service.map_or(!self.is_job, |service| service.gate.is_some()) {
            true => &self.behind_gate,
            false => &self.without_gate,
        };
        let undeclared = (self.listeners.iter())
            .filter(|socket| closed.undeclared && !self.declared.contains(&socket.port));
        closed.sockets.iter().chain(undeclared).copied().collect()
    }
}

/// Returns the sockets through which the outside could reach a run whose ports are bound to `bind`.
pub fn sockets(alloc: &DesiredAlloc, spec: &WorkloadSpec, bind: Option<IpAddr>) -> Vec<Socket> {
    let address = bind.filter(|address| !address.is_unspecified());
    if address.is_some_and(|address| address.is_loopback()) {
        return vec![];
    }
    // The engine publishes only the declared protocols. A program in the host's network can use both.
    let container = (spec.container()).filter(|found| found.network != ContainerNetwork::Host);
    let mut sockets = Vec::new();
    for (name, port) in &alloc.ports {
        let protocol = container.map_or(Some(&PortProtocol::TcpAndUdp), |container| {
            container.protocols.get(name)
        });
        let socket = |is_udp| Socket {
            port: *port,
            is_udp,
            address,
        };
        sockets.extend((protocol != Some(&PortProtocol::Udp)).then(|| socket(false)));
        sockets.extend(protocol.map(|_| socket(true)));
    }
    sockets
}

/// Returns the contents of the table. `uplinks` are the interfaces that have a default route.
pub fn render(
    closed: &BTreeSet<Socket>,
    nodes: &BTreeSet<IpAddr>,
    uplinks: &BTreeSet<String>,
) -> String {
    let family = |address: &IpAddr| if address.is_ipv4() { "ip" } else { "ip6" };
    let protocol = |socket: &Socket| if socket.is_udp { "udp" } else { "tcp" };

    // Traffic for a unicast address is only passing through this host.
    let mut guard = vec![
        "iif lo accept".to_owned(),
        "ct direction reply accept".to_owned(),
        "fib daddr type unicast accept".to_owned(),
    ];
    for name in ["ip", "ip6"] {
        let members = nodes.iter().filter(|node| family(node) == name);
        let members = set(members.map(IpAddr::to_string));
        guard.extend(members.map(|members| format!("{name} saddr {members} accept")));
    }
    // The host's containers are behind bridges, but the interface to the provider can be a bridge too.
    let not_uplink = set(uplinks.iter().map(|name| format!("\"{name}\"")))
        .map_or_else(String::new, |names| format!("iifname != {names} "));
    for sources in [
        "ip saddr { 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 }",
        "ip6 saddr fc00::/7",
    ] {
        guard.push(format!(
            "meta iifkind \"bridge\" {not_uplink}{sources} accept"
        ));
    }
    guard.push("counter drop".to_owned());

    // The priority is after connection tracking, and before the address translation of container engines.
    let mut hook = vec!["type filter hook prerouting priority -110; policy accept;".to_owned()];
    for name in ["tcp", "udp"] {
        let sockets = closed.iter().filter(|socket| protocol(socket) == name);
        let everywhere = sockets.clone().filter(|socket| socket.address.is_none());
        let ports = set(everywhere.map(|socket| socket.port.to_string()));
        hook.extend(ports.map(|ports| format!("{name} dport {ports} jump closed_port")));
        for Socket { port, address, .. } in sockets {
            hook.extend(address.map(|address| {
                let family = family(&address);
                format!("{family} daddr {address} {name} dport {port} jump closed_port")
            }));
        }
    }
    format!(
        "chain closed_port {{\n{}\n}}\nchain prerouting {{\n{}\n}}\n",
        guard.join("\n"),
        hook.join("\n")
    )
}

/// Returns an anonymous set, unless it would be empty, which nftables refuses.
fn set(members: impl Iterator<Item = String>) -> Option<String> {
    let members: Vec<String> = members.collect();
    (!members.is_empty()).then(|| format!("{{ {} }}", members.join(", ")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{Container, Driver, Port};
    use optimus_test_support::{desired, spec};

    use super::*;
    use crate::proxy::fixtures::service;

    /// Returns a site with the dynamic port 20000 and the fixed port 9000.
    fn site() -> WorkloadSpec {
        let port = |name: &str, fixed| Port {
            name: name.parse().unwrap(),
            fixed,
        };
        let mut spec = spec(&[]);
        spec.kind = Kind::Service;
        spec.ports = vec![port("http", None), port("admin", Some(9000))];
        spec.labels.insert(CLOSES_PORTS_LABEL.into(), "true".into());
        spec
    }

    fn closed(spec: &WorkloadSpec, service: Option<&Service>, bind: Option<&str>) -> String {
        let alloc = DesiredAlloc {
            ports: vec![("http".into(), 20000), ("admin".into(), 9000)],
            ..desired(1, spec)
        };
        let owned = sockets(&alloc, spec, bind.map(|text| text.parse().unwrap()));
        let ports = RunPorts::new(&alloc, spec, &owned);
        let describe = |socket: &Socket| {
            let protocol = if socket.is_udp { "udp" } else { "tcp" };
            format!("{}/{protocol}", socket.port)
        };
        let all: Vec<String> = ports.closed(service).iter().map(describe).collect();
        all.join(" ")
    }

    const DYNAMIC: &str = "20000/tcp 20000/udp";
    const ALL: &str = "9000/tcp 9000/udp 20000/tcp 20000/udp";

    fn public() -> Service {
        service("shop/prod/web")
    }

    fn gated() -> Service {
        Service {
            gate: Some(Box::default()),
            ..public()
        }
    }

    #[test]
    fn dynamic_ports_are_closed_unless_the_file_opens_them() {
        let mut spec = site();
        assert_eq!(closed(&spec, Some(&public()), None), DYNAMIC);
        spec.network.open_ports = Some(true);
        assert_eq!(closed(&spec, Some(&public()), None), "");
    }

    #[test]
    fn protected_site_has_no_open_port_even_before_the_table_arrives() {
        let mut spec = site();
        spec.network.open_ports = Some(true);
        assert_eq!(closed(&spec, Some(&gated()), None), ALL);
        assert_eq!(closed(&spec, None, None), ALL);
        spec.network.ingress.allow = vec!["10.0.0.0/8".parse().unwrap()];
        assert_eq!(closed(&spec, Some(&public()), None), ALL);
    }

    #[test]
    fn release_from_before_the_upgrade_is_closed_only_if_it_is_protected() {
        let mut spec = site();
        spec.labels.clear();
        assert_eq!(closed(&spec, Some(&public()), None), "");
        assert_eq!(closed(&spec, Some(&gated()), None), ALL);
    }

    #[test]
    fn undeclared_listener_is_closed_unless_the_file_opens_it() {
        let closed = |spec: &WorkloadSpec, service: Service| -> Vec<u16> {
            let alloc = DesiredAlloc {
                ports: vec![("admin".into(), 9000)],
                ..desired(1, spec)
            };
            let mut ports = RunPorts::new(&alloc, spec, &[]);
            ports.listeners.extend([5555, 9000].map(|port| Socket {
                port,
                is_udp: false,
                address: None,
            }));
            let sockets = ports.closed(Some(&service));
            sockets.iter().map(|socket| socket.port).collect()
        };
        let mut spec = site();
        assert_eq!(closed(&spec, public()), [5555]);
        spec.network.open_ports = Some(true);
        assert!(closed(&spec, public()).is_empty());
        assert_eq!(closed(&spec, gated()), [5555]);
    }

    #[test]
    fn container_is_closed_only_where_it_is_published() {
        let mut container = Container::from_image("vpn:1");
        container.protocols = [("admin".to_owned(), PortProtocol::Udp)].into();
        let mut spec = site();
        spec.driver = Driver::Container(Box::new(container));
        assert_eq!(closed(&spec, Some(&gated()), None), "9000/udp 20000/tcp");
        assert_eq!(closed(&spec, Some(&gated()), Some("127.0.0.1")), "");
        spec.network.open_ports = Some(true);
        assert_eq!(closed(&spec, Some(&gated()), None), "20000/tcp");
    }

    #[test]
    fn port_on_one_address_leaves_the_other_addresses_alone() {
        let socket = Socket {
            port: 22,
            is_udp: false,
            address: "192.0.2.7".parse().ok(),
        };
        let rules = render(&[socket].into(), &BTreeSet::new(), &["br0".into()].into());
        let jumps: Vec<&str> = rules.lines().filter(|line| line.contains("jump")).collect();
        assert_eq!(jumps, ["ip daddr 192.0.2.7 tcp dport 22 jump closed_port"]);
        assert!(rules.contains("iifname != { \"br0\" } ip saddr"), "{rules}");
    }
}
