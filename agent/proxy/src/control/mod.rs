//! The control socket, through which the agent configures the proxy and a new proxy takes over from the old one.
//!
//! Each connection carries one request and its response. An agent may talk to a proxy of an older release, so new fields
//! need defaults.

pub(crate) mod channel;
mod client;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

pub use client::Client;
use optimus_common::gate::Visitors;
use optimus_common::protocol::ProxyFacts;
use optimus_common::routing::{SecretBytes, TableUpdate, Traffic};
use optimus_common::{AllocId, Name, NodeId, Span, Timestamp, WorkloadKey};
pub use optimus_host::net::dns::DNS_PORT;
use serde::{Deserialize, Serialize};

/// The port at which a service's address leads to its default port on a node without service names.
pub const FALLBACK_PORT: u16 = 7604;
/// The address of Docker's embedded DNS server, which images and configuration files rely on.
pub const ENGINE_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The port of the listener to which the host's connections to service addresses are steered.
const STEERING_PORT: u16 = 7603;
/// The second octets of the loopback subnets that can hold service addresses.
const SUBNETS: std::ops::RangeInclusive<u8> = 64..=254;

/// The node's identity and listen addresses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeSettings {
    pub node: NodeId,
    /// The node's private key, PKCS#8 DER.
    pub key: SecretBytes,
    /// The ingress address for HTTP. It is open only while the node is an ingress node and the cluster has a route.
    /// Published TCP ports use its IP address.
    pub http: SocketAddr,
    /// Like `http`, for HTTPS.
    pub https: SocketAddr,
    /// Whether a free port is used if an ingress port is taken.
    pub any_ingress_port: bool,
    /// The address for other nodes' proxies. If the port is taken, a free one is used.
    pub tunnel: SocketAddr,
    /// Service addresses are in `127.SUBNET.0.0/16`. See [`free_subnet`].
    pub subnet: u8,
    /// Whether the outbound relay connects to cloud metadata addresses.
    #[serde(default)]
    pub allow_metadata: bool,
}

/// A running replica on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub alloc: AllocId,
    pub workload: WorkloadKey,
    /// A process or thread in the run's network namespace. The proxy forgets the run when it has exited.
    pub pid: u32,
    pub network: RunNetwork,
    pub ports: Vec<RunPort>,
    /// The address on which the proxy listens for the host ports of a private run. `None` means all addresses.
    #[serde(default)]
    pub bind: Option<IpAddr>,
    /// The address at which every port of the run is reachable, if it sets `all_ports`.
    #[serde(default)]
    pub all_ports: Option<Ipv4Addr>,
    /// The directory that holds the volumes of the run's environment, for `ingress.uploads`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes_dir: Option<PathBuf>,
}

/// Returns whether a run with these ports gets a DNS server at [`ENGINE_RESOLVER`]. One that serves DNS itself does not,
/// because it could then not listen on all addresses.
pub fn has_engine_resolver(ports: &[RunPort]) -> bool {
    ports.iter().all(|port| port.inner != DNS_PORT)
}

/// The network of a run, which determines how the proxy recognizes its connections.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunNetwork {
    /// The host's network. A connection is the run's if its socket belongs to one of the run's processes.
    Host {
        /// A user that only this workload runs as. Its sockets need no further check.
        dedicated_uid: Option<u32>,
        /// The `cgroup.procs` file that lists the run's processes. Without one, `pid` and its descendants count.
        procs_file: Option<PathBuf>,
    },
    /// A network namespace with its own route to the outside, whose host ports the container engine publishes.
    Bridged,
    /// A network namespace with only a loopback interface. The proxy relays its outbound connections and host ports.
    Private,
}

/// A named port of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunPort {
    pub name: Name,
    /// The port that the program listens on.
    pub inner: u16,
    /// The port on the host. `None` for an exposed port.
    pub host: Option<u16>,
}

/// The state of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The [`build_id`] of its executable.
    pub build: String,
    pub pid: u32,
    /// The generation of its routing table.
    pub generation: u64,
    pub facts: ProxyFacts,
}

/// The request counts and access log lines since the previous collection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Collected {
    pub status: Status,
    pub traffic: Vec<Traffic>,
    /// The services that scale to zero and were in use.
    pub in_use: Vec<WorkloadKey>,
    pub access_logs: Vec<AccessLog>,
}

/// The new access log lines of one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AccessLog {
    pub service: WorkloadKey,
    pub lines: Vec<(Timestamp, String)>,
}

/// The address of each service that workloads on this node may use.
pub type ServiceAddresses = Vec<(Ipv4Addr, WorkloadKey)>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Status,
    Configure(NodeSettings),
    Update(TableUpdate),
    SetAddresses(ServiceAddresses),
    Attach(Run),
    Detach(AllocId),
    Drain(AllocId, Span),
    Collect,
    Handover,
    Shutdown,
    ServerContact,
    LocalServerContact,
    Visitors,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Status(Status),
    Collected(Collected),
    /// One file descriptor follows for each of the snapshot's listeners.
    Handover(Box<Snapshot>),
    Error(String),
    Visitors(Option<Arc<Visitors>>),
}

/// Everything that a new proxy needs to serve in place of the old one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub settings: Option<NodeSettings>,
    pub table: TableUpdate,
    pub addresses: ServiceAddresses,
    pub runs: Vec<Run>,
    pub listeners: Vec<ListenerKey>,
}

/// Identifies a listening socket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ListenerKey {
    pub purpose: Purpose,
    /// The requested address. The socket may have got another port.
    pub address: SocketAddr,
}

/// The purpose of a listener.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Purpose {
    Http,
    Https,
    Tunnel,
    Published(u16),
    /// Connections to service addresses, steered from the host's network.
    HostSteering,
    /// One service address, on a node where steering is unavailable.
    Fallback,
    /// A host port of a run that has a private network.
    HostPort(AllocId, Name),
    /// Connections steered from the network namespace of a run.
    Namespace(AllocId),
}

/// Identifies the executable of this process. A proxy with another ID is outdated.
pub fn build_id() -> String {
    let file = std::fs::metadata("/proc/self/exe");
    file.map(|file| {
        format!(
            "{}-{}-{}.{}",
            file.ino(),
            file.len(),
            file.mtime(),
            file.mtime_nsec()
        )
    })
    .unwrap_or_default()
}

/// Returns a subnet for service addresses that no other proxy on this host uses. `seed` chooses among them.
pub fn free_subnet(seed: usize) -> u8 {
    let mut subnets: Vec<u8> = SUBNETS.collect();
    subnets.rotate_left(seed % SUBNETS.count());
    subnets
        .iter()
        .copied()
        .find(|subnet| TcpListener::bind(steering_address(*subnet)).is_ok())
        .unwrap_or(subnets[0])
}

/// Returns the address of the steering listener, which also marks the subnet as taken. No service has this address.
pub(crate) fn steering_address(subnet: u8) -> SocketAddr {
    (Ipv4Addr::new(127, subnet, 0, 1), STEERING_PORT).into()
}

/// Returns the service address with the given number, which must be at least 2.
pub fn service_address(subnet: u8, number: u16) -> Ipv4Addr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(127, subnet, high, low)
}
