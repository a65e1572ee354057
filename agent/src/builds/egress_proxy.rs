//! Egress proxy for builds. A build may reach the internet and the private network to download packages, but never this
//! host, its metadata service or the control plane.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::isolation::network::{EgressSockets, RESOLVER};

/// Maximum concurrent connections per build. Others wait to be accepted.
const CONNECTIONS_MAX: usize = 512;
/// Maximum concurrent DNS queries. Others are dropped, and the client retries.
const DNS_QUERIES_MAX: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next resolver is also queried.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of resolvers used, as in libc.
const RESOLVERS_MAX: usize = 3;
/// Maximum size of a DNS query or response.
const DATAGRAM_MAX: usize = 4096;
/// Maximum number of blocked addresses reported in the build log.
const REPORTED_MAX: usize = 20;
/// Cloud metadata service addresses outside the link-local range.
const METADATA: [Ipv4Addr; 3] = [Ipv4Addr::new(100, 100, 100, 200), Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(192, 0, 0, 192)];

/// Returns the reason a build may not reach an address, or `None` if it may.
pub fn deny_reason(address: IpAddr, servers: &BTreeSet<IpAddr>, is_own: impl FnOnce(IpAddr) -> bool) -> Option<&'static str> {
    let IpAddr::V4(v4) = address else { return Some("builds support only IPv4") };
    if v4.is_link_local() || METADATA.contains(&v4) {
        return Some("builds may not access the node's metadata service");
    }
    if servers.contains(&address) {
        return Some("builds may not access the control plane");
    }
    if v4.is_loopback() || v4.is_unspecified() || v4.is_broadcast() || v4.is_multicast() || is_own(address) {
        return Some("builds may not access the node's own services");
    }
    None
}

/// Whether an address belongs to this host. The kernel then picks that same address as the source.
fn is_own(address: IpAddr) -> bool {
    let local_address = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((address, 9))?;
        socket.local_addr()
    });
    local_address.is_ok_and(|from| from.ip() == address)
}

/// The host's DNS resolvers from `/etc/resolv.conf`, in priority order. Never empty.
fn resolvers() -> Vec<SocketAddr> {
    resolvers_in(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn resolvers_in(text: &str) -> Vec<SocketAddr> {
    let named = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse::<IpAddr>().ok());
    let found: Vec<SocketAddr> = named.take(RESOLVERS_MAX).map(|name| SocketAddr::new(name, 53)).collect();
    if found.is_empty() { vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 53))] } else { found }
}

/// Proxies a build's permitted connections and its DNS queries. Calls `remark` once for each blocked address. Dropping
/// the future closes all connections.
pub async fn serve(sockets: EgressSockets, servers: BTreeSet<IpAddr>, remark: impl Fn(String) + Send + Sync + 'static) -> io::Result<()> {
    let EgressSockets { connections, dns: dns_socket, steering: _steering } = sockets;
    let (connections, dns_socket) = (TcpListener::from_std(connections)?, Arc::new(UdpSocket::from_std(dns_socket)?));
    let (servers, permits, dns_permits) =
        (Arc::new(servers), Arc::new(Semaphore::new(CONNECTIONS_MAX)), Arc::new(Semaphore::new(DNS_QUERIES_MAX)));
    let denials = Arc::new(DenialLog { reported: Mutex::default(), log_message: remark });
    let mut tasks = JoinSet::new();
    let mut query = [0; DATAGRAM_MAX];
    loop {
        tokio::select! {
            permit = async {
                let permit = permits.clone().acquire_owned().await;
                (permit, connections.accept().await)
            } => {
                let (Ok(permit), Ok((stream, _))) = permit else { continue };
                let (servers, denials) = (servers.clone(), denials.clone());
                tasks.spawn(async move {
                    connect(stream, &servers, &*denials).await;
                    drop(permit);
                });
            }
            received = dns_socket.recv_from(&mut query) => {
                let (Ok((length, from)), Ok(permit)) = (received, dns_permits.clone().try_acquire_owned()) else { continue };
                let (query, dns_socket) = (query[..length].to_vec(), dns_socket.clone());
                tasks.spawn(async move {
                    if let Ok(Ok(response)) = tokio::time::timeout(DNS_TIMEOUT, first_success(&resolvers(), |to| query_resolver(to, &query))).await {
                        let _ = dns_socket.send_to(&response, from).await; // the client retries
                    }
                    drop(permit);
                });
            }
            Some(_) = tasks.join_next() => {}
        }
    }
}

struct DenialLog<F> {
    reported: Mutex<BTreeSet<IpAddr>>,
    log_message: F,
}

impl<F: Fn(String)> DenialLog<F> {
    fn refused(&self, to: SocketAddr, reason: &str) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.len() < REPORTED_MAX && reported.insert(to.ip()) {
            (self.log_message)(format!("connection to {to} was not established: {reason}"));
        }
    }
}

async fn connect<F: Fn(String)>(mut stream: TcpStream, servers: &BTreeSet<IpAddr>, denials: &DenialLog<F>) {
    let Ok(destination) = stream.local_addr() else { return };
    let is_dns = destination.ip() == IpAddr::V4(RESOLVER);
    let refused = if is_dns { None } else { deny_reason(destination.ip(), servers, is_own) };
    let connected = match refused {
        Some(reason) => {
            denials.refused(destination, reason);
            None
        }
        None => {
            let to = if is_dns { resolvers() } else { vec![destination] };
            tokio::time::timeout(CONNECT_TIMEOUT, first_success(&to, TcpStream::connect)).await.ok().and_then(Result::ok)
        }
    };
    match connected {
        // Either side may disconnect at any time.
        Some(mut upstream) => drop(copy_bidirectional(&mut stream, &mut upstream).await),
        // Reset the connection, as a host that refuses it would.
        None => drop(stream.set_zero_linger()),
    }
}

/// Returns the first successful result. Each address is tried shortly after the previous one, which may still succeed.
async fn first_success<T, F: Future<Output = io::Result<T>>>(addresses: &[SocketAddr], attempt: impl Fn(SocketAddr) -> F) -> io::Result<T> {
    let mut attempts = Vec::new();
    for (n, to) in (0u32..).zip(addresses) {
        let response = attempt(*to);
        attempts.push(Box::pin(async move {
            tokio::time::sleep(FALLBACK_DELAY * n).await;
            response.await
        }));
    }
    select_ok(attempts).await.map(|(response, _)| response)
}

async fn query_resolver(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    // Many hosts resolve over IPv6, although builds use only IPv4.
    let any: IpAddr = if resolver.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut response = vec![0; DATAGRAM_MAX];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn build_cannot_reach_the_host_metadata_or_control_plane() {
        let servers = BTreeSet::from(["10.0.0.5".parse().unwrap()]);
        let refused = |address: &str| deny_reason(address.parse().unwrap(), &servers, |own| own.to_string() == "10.0.0.9").is_some();
        for address in ["127.0.0.1", "127.8.8.8", "0.0.0.0", "169.254.169.254", "168.63.129.16", "10.0.0.5", "10.0.0.9", "224.0.0.1", "::1"]
        {
            assert!(refused(address), "{address}");
        }
        for address in ["10.0.0.6", "203.0.113.80", "192.168.1.4"] {
            assert!(!refused(address), "{address}");
        }
        assert!(is_own("127.0.0.1".parse().unwrap()) && !is_own("203.0.113.7".parse().unwrap()));
    }

    #[tokio::test]
    async fn dns_is_forwarded_over_ipv4_and_ipv6() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let resolver = match UdpSocket::bind(address).await {
                Err(_) if address.starts_with('[') => continue, // a host without IPv6
                bound => bound.unwrap(),
            };
            let at = resolver.local_addr().unwrap();
            let response = async {
                let mut query = [0; 8];
                let (length, from) = resolver.recv_from(&mut query).await.unwrap();
                resolver.send_to(&query[..length], from).await.unwrap();
            };
            let (response, ()) = tokio::join!(query_resolver(at, b"who?"), response);
            assert_eq!(response.unwrap(), b"who?", "{address}");
        }
    }

    #[test]
    fn resolvers_are_parsed_from_resolv_conf() {
        let found = resolvers_in("# mine\nnameserver 10.0.0.1\nsearch example\nnameserver\t::1\nnameserver nonsense\n");
        assert_eq!(found, ["10.0.0.1:53", "[::1]:53"].map(|address| address.parse::<SocketAddr>().unwrap()));
        assert_eq!(resolvers_in(""), ["127.0.0.1:53".parse::<SocketAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn next_resolver_is_queried_when_the_first_is_silent() {
        let (silent, other) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let all = [silent.local_addr().unwrap(), other.local_addr().unwrap()];
        let response = async {
            let mut query = [0; 8];
            let (length, from) = other.recv_from(&mut query).await.unwrap();
            other.send_to(&query[..length], from).await.unwrap();
        };
        let (response, ()) = tokio::join!(first_success(&all, |to| query_resolver(to, b"who?")), response);
        assert_eq!(response.unwrap(), b"who?");
    }
}
