//! Lists the ports that other machines can reach, from the kernel's socket tables and from the container engine.
//!
//! An engine may publish a port by address translation alone, so that no socket shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bollard::models::{ContainerSummary, PortSummaryTypeEnum};
use bollard::query_parameters::ListContainersOptionsBuilder;
use optimus_common::AllocId;
use optimus_common::model::host_security::{
    HostSecurity, HostTopic, IpProtocol, OPEN_PORTS_MAX, OpenPort, PortOwner,
};
use procfs::process::Process;
use procfs::{ProcError, ProcResult};

use crate::driver::container::ALLOC_LABEL;
use crate::driver::container::engine::{CALL_TIMEOUT, Engine, EngineError};
use crate::network::ports::socket_inodes;
use crate::network::sockets::{EPHEMERAL_PORT_MIN, open_sockets};

/// The default ports of SQL Server, MySQL, PostgreSQL, Redis, PgBouncer, ClickHouse, Cassandra, Elasticsearch, Memcached
/// and MongoDB.
const DATABASE_PORTS: [u16; 10] = [1433, 3306, 5432, 6379, 6432, 8123, 9042, 9200, 11211, 27017];
const DATABASE_PROGRAMS: [&str; 8] = [
    "mariadbd",
    "memcached",
    "mongod",
    "mysqld",
    "pgbouncer",
    "postgres",
    "redis-server",
    "valkey-server",
];

/// A socket, or a port that a container publishes.
#[derive(Debug, Clone)]
struct Listener {
    protocol: IpProtocol,
    address: SocketAddr,
    owner: Owner,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    kind: PortOwner,
    name: String,
    replica: Option<AllocId>,
    is_database: bool,
}

/// Lists the open ports, without those that `is_closed` selects. Each source that cannot be read adds a check.
pub async fn scan(engine: &Engine, is_closed: impl Fn(u16, IpProtocol) -> bool) -> HostSecurity {
    let mut checks = Vec::new();
    let mut unknown = |cause: String| {
        checks.push(HostTopic::Ports.unknown(cause));
        Vec::new()
    };
    let sockets = tokio::task::spawn_blocking(sockets).await;
    let sockets = sockets
        .unwrap_or_else(|error| Err(ProcError::Other(error.to_string())))
        .unwrap_or_else(|error| unknown(format!("cannot read the socket tables: {error}")));
    let published = published(engine)
        .await
        .unwrap_or_else(|error| unknown(format!("cannot list the containers: {error}")));
    let mut ports = merge(sockets, published);
    // The rules close only a replica's address, and another program may have the same port on another one.
    let is_foreign =
        |port: &OpenPort| matches!(port.owner, PortOwner::Program | PortOwner::Container);
    ports.retain(|port| is_foreign(port) || !is_closed(port.port, port.protocol));
    if ports.len() > OPEN_PORTS_MAX {
        unknown(format!(
            "only {OPEN_PORTS_MAX} of {} are listed",
            ports.len()
        ));
        ports.sort_by_key(|port| (!port.is_database, port.port));
        ports.truncate(OPEN_PORTS_MAX);
    }
    HostSecurity { ports, checks }
}

/// Returns one entry for each port and owner. A container replaces the engine's proxy, which holds its port.
fn merge(mut sockets: Vec<Listener>, mut published: Vec<Listener>) -> Vec<OpenPort> {
    let port_of = |listener: &Listener| (listener.address.port(), listener.protocol);
    published.retain(|listener| is_outside(listener.address));
    let of_containers = BTreeSet::from_iter(published.iter().map(port_of));
    sockets.retain(|socket| !of_containers.contains(&port_of(socket)));
    let mut groups = BTreeMap::<_, BTreeSet<IpAddr>>::new();
    for listener in sockets.into_iter().chain(published) {
        let addresses = groups.entry((port_of(&listener), listener.owner));
        addresses
            .or_default()
            .insert(listener.address.ip().to_canonical());
    }
    let ports = groups
        .into_iter()
        .map(|(((port, protocol), owner), addresses)| OpenPort {
            port,
            protocol,
            addresses: Vec::from_iter(addresses),
            is_database: owner.is_database
                || (protocol == IpProtocol::Tcp && DATABASE_PORTS.contains(&port)),
            owner: owner.kind,
            name: with_purpose(&owner, port, protocol),
            replica: owner.replica,
            workload: None,
        });
    ports.collect()
}

/// Returns an owner's name. Optimus makes its QUIC connections from random UDP ports, which accept no connection.
fn with_purpose(owner: &Owner, port: u16, protocol: IpProtocol) -> String {
    match (owner.kind, protocol) {
        (PortOwner::Optimus, IpProtocol::Udp) if port >= EPHEMERAL_PORT_MIN => {
            format!("{} (outgoing connections only)", owner.name)
        }
        _ => owner.name.clone(),
    }
}

fn is_outside(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

/// Returns the sockets that accept traffic on an address other than loopback. Blocking.
fn sockets() -> ProcResult<Vec<Listener>> {
    let open = open_sockets()?;
    let owners = owners(&open.iter().map(|socket| socket.inode).collect())?;
    let listeners = open.into_iter().map(|socket| Listener {
        protocol: socket.protocol,
        address: socket.address,
        owner: owners.get(&socket.inode).cloned().unwrap_or_else(|| Owner {
            kind: PortOwner::Unknown,
            name: "an unknown program".to_owned(),
            replica: None,
            is_database: false,
        }),
    });
    Ok(listeners.collect())
}

/// Finds the holder of each socket in one pass over the processes. The last holder counts, so that a service wins over
/// systemd, which has opened its socket.
fn owners(inodes: &BTreeSet<u64>) -> ProcResult<BTreeMap<u64, Owner>> {
    let mut owners = BTreeMap::new();
    for process in procfs::process::all_processes()?.flatten() {
        let held = &socket_inodes(&process) & inodes;
        if !held.is_empty()
            && let Some(owner) = identify(&process)
        {
            owners.extend(held.into_iter().map(|inode| (inode, owner.clone())));
        }
    }
    Ok(owners)
}

fn identify(process: &Process) -> Option<Owner> {
    let program = process.stat().ok()?.comm;
    let is_database = DATABASE_PROGRAMS.contains(&program.as_str());
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", process.pid()));
    let replica = replica_in(&cgroups.unwrap_or_default());
    let (kind, name) = match replica {
        Some(alloc) => (PortOwner::Workload, replica_name(alloc)),
        None => match optimus_name(&program, &process.cmdline().unwrap_or_default()) {
            Some(name) => (PortOwner::Optimus, name),
            None => (PortOwner::Program, program),
        },
    };
    Some(Owner {
        kind,
        name,
        replica,
        is_database,
    })
}

/// Names a process if it is a part of Optimus. The proxy renames its process.
fn optimus_name(program: &str, arguments: &[String]) -> Option<String> {
    let is_role = |word: &&String| ["server", "agent"].contains(&word.as_str());
    match (program, arguments.iter().find(is_role)) {
        ("optimus-proxy", _) => Some("Optimus proxy".to_owned()),
        ("optimus", Some(role)) => Some(format!("Optimus {role}")),
        ("optimus", None) => Some("Optimus".to_owned()),
        _ => None,
    }
}

/// Finds the cgroup of a run, which is named `ALLOCATION.ATTEMPT`, in the contents of `/proc/PID/cgroup`.
fn replica_in(cgroups: &str) -> Option<AllocId> {
    cgroups.split(['/', '\n']).find_map(|name| {
        let (alloc, attempt) = name.split_once('.')?;
        attempt.parse::<u32>().ok()?;
        alloc.parse().ok()
    })
}

fn replica_name(alloc: AllocId) -> String {
    format!("replica {}", alloc.short())
}

async fn published(engine: &Engine) -> Result<Vec<Listener>, EngineError> {
    if !engine.expected() {
        return Ok(Vec::new());
    }
    let options = ListContainersOptionsBuilder::default().build();
    let containers = engine.call(CALL_TIMEOUT, |docker| async move {
        docker.list_containers(Some(options)).await
    });
    Ok(containers.await?.iter().flat_map(ports_of).collect())
}

fn ports_of(container: &ContainerSummary) -> Vec<Listener> {
    let labels = container.labels.as_ref();
    let replica = labels.and_then(|labels| labels.get(ALLOC_LABEL)?.parse::<AllocId>().ok());
    let (kind, name) = match replica {
        Some(alloc) => (PortOwner::Workload, replica_name(alloc)),
        None => {
            let name = container.names.iter().flatten().next();
            let name = name.map_or("without a name", |name| name.trim_start_matches('/'));
            (PortOwner::Container, format!("container {name}"))
        }
    };
    let listeners = container.ports.iter().flatten().filter_map(|port| {
        let protocol = match port.typ {
            Some(PortSummaryTypeEnum::UDP) => IpProtocol::Udp,
            Some(PortSummaryTypeEnum::SCTP) => return None,
            _ => IpProtocol::Tcp,
        };
        // Podman gives no address for a port on all addresses.
        let ip = port.ip.as_ref().and_then(|ip| ip.parse().ok());
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Some(Listener {
            protocol,
            address: SocketAddr::new(ip, port.public_port.filter(|number| *number != 0)?),
            owner: Owner {
                kind,
                name: name.clone(),
                replica,
                is_database: DATABASE_PORTS.contains(&port.private_port),
            },
        })
    });
    listeners.collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use serde_json::json;

    use super::*;

    #[test]
    fn sockets_are_listed_unless_they_are_on_loopback_or_connected() {
        let tcp = TcpListener::bind("0.0.0.0:0").unwrap();
        let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
        let local = TcpListener::bind("127.0.0.1:0").unwrap();
        let connected = UdpSocket::bind("0.0.0.0:0").unwrap();
        let peer = ("127.0.0.1", udp.local_addr().unwrap().port());
        connected.connect(peer).unwrap();

        let found = sockets().unwrap();
        let owner = |protocol, address: std::io::Result<SocketAddr>| {
            let wanted = (protocol, address.unwrap());
            let socket = found.iter().find(|s| (s.protocol, s.address) == wanted);
            socket.map(|socket| socket.owner.kind)
        };
        let program = Some(PortOwner::Program);
        assert_eq!(owner(IpProtocol::Tcp, tcp.local_addr()), program);
        assert_eq!(owner(IpProtocol::Udp, udp.local_addr()), program);
        assert_eq!(owner(IpProtocol::Tcp, local.local_addr()), None);
        assert_eq!(owner(IpProtocol::Udp, connected.local_addr()), None);
    }

    #[test]
    fn published_port_belongs_to_its_container_with_or_without_a_socket() {
        let container = json!({"Names": ["/old-db"], "Ports": [
            {"IP": "0.0.0.0", "PrivatePort": 5432, "PublicPort": 15432, "Type": "tcp"},
            {"IP": "::", "PrivatePort": 5432, "PublicPort": 15432, "Type": "tcp"},
            {"PrivatePort": 53, "PublicPort": 1053, "Type": "udp"},
            {"IP": "10.0.0.5", "PrivatePort": 6379, "PublicPort": 6379, "Type": "tcp"},
            {"IP": "127.0.0.1", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"PrivatePort": 3306, "Type": "tcp"},
        ]});
        let proxy = Listener {
            protocol: IpProtocol::Tcp,
            address: "0.0.0.0:15432".parse().unwrap(),
            owner: Owner {
                kind: PortOwner::Program,
                name: "docker-proxy".to_owned(),
                replica: None,
                is_database: false,
            },
        };
        let published = ports_of(&serde_json::from_value(container).unwrap());
        let lines = merge(vec![proxy], published).into_iter().map(|port| {
            let is_notice = port.database_notice().is_some();
            format!("{} {} {is_notice}", port.label(), port.describe())
        });
        let expected = [
            "1053/udp container old-db on 0.0.0.0 false",
            "6379/tcp container old-db on 10.0.0.5 false",
            "15432/tcp container old-db on 0.0.0.0, :: true",
        ];
        assert_eq!(Vec::from_iter(lines), expected);
    }

    #[test]
    fn random_udp_port_of_optimus_is_explained() {
        let socket = |address: &str| Listener {
            protocol: IpProtocol::Udp,
            address: address.parse().unwrap(),
            owner: Owner {
                kind: PortOwner::Optimus,
                name: "Optimus server".to_owned(),
                replica: None,
                is_database: false,
            },
        };
        let ports = merge(vec![socket("[::]:7601"), socket("[::]:38411")], vec![]);
        assert_eq!(ports[0].name, "Optimus server");
        assert_eq!(ports[1].name, "Optimus server (outgoing connections only)");
    }

    #[test]
    fn parts_of_optimus_are_recognised() {
        let arguments = ["optimus", "agent"].map(str::to_owned);
        let name = |program| optimus_name(program, &arguments);
        assert_eq!(name("optimus").unwrap(), "Optimus agent");
        assert_eq!(name("optimus-proxy").unwrap(), "Optimus proxy");
        assert_eq!(name("nginx"), None);
    }

    #[test]
    fn replica_is_recognised_by_its_cgroup() {
        let alloc = AllocId(uuid::Uuid::from_u128(7));
        let cgroups = format!("1:name=systemd:/\n0::/optimus.slice/optimus-1a/{alloc}.2/main\n");
        assert_eq!(replica_in(&cgroups), Some(alloc));
        assert_eq!(replica_in("0::/system.slice/ssh.service\n"), None);
    }
}
