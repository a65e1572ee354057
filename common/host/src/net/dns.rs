//! Forwards the DNS queries of an isolated network to the host's resolvers.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;

/// Address of the DNS resolver inside an isolated network. From a range that no real host uses (RFC 2544).
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 53);
/// Maximum concurrent DNS queries. Others are dropped, and the client retries.
const DNS_QUERIES_MAX: usize = 256;
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next resolver is also queried.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of resolvers used, as in libc.
const RESOLVERS_MAX: usize = 3;
/// Maximum size of a DNS query or response.
const DATAGRAM_MAX: usize = 4096;

pub const DNS_PORT: u16 = 53;

/// Opens a non-blocking socket for queries. During an upgrade, the old and the new proxy both hold the address.
pub fn bind(address: Ipv4Addr) -> io::Result<std::net::UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddr::from((address, DNS_PORT)))?;
    Ok(socket.into())
}

/// Forwards the queries that arrive on `socket` until the future is dropped.
pub async fn forward(socket: UdpSocket) -> Infallible {
    serve(socket, |_| None).await
}

/// Like [`forward`], except for the queries to which `answer` has a response.
pub async fn serve(socket: UdpSocket, answer: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Infallible {
    let socket = Arc::new(socket);
    let mut queries = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        if let Some(response) = answer(&buffer[..length]) {
            let _ = socket.send_to(&response, from).await; // the client retries
            continue;
        }
        while queries.try_join_next().is_some() {}
        if queries.len() >= DNS_QUERIES_MAX {
            continue;
        }
        let query = buffer[..length].to_vec();
        let socket = Arc::clone(&socket);
        queries.spawn(async move {
            if let Ok(Ok(response)) = tokio::time::timeout(
                DNS_TIMEOUT,
                first_success(&resolvers(), |to| query_resolver(to, &query)),
            )
            .await
            {
                let _ = socket.send_to(&response, from).await; // the client retries
            }
        });
    }
}

/// Opens the host's side of a relayed connection. One to [`RESOLVER`] (DNS over TCP) goes to the host's resolvers.
pub async fn connect_outbound(destination: SocketAddr) -> io::Result<TcpStream> {
    let addresses = if destination.ip() == RESOLVER {
        resolvers()
    } else {
        vec![destination]
    };
    first_success(&addresses, TcpStream::connect).await
}

/// The host's DNS resolvers from `/etc/resolv.conf`, in priority order. Never empty.
pub fn resolvers() -> Vec<SocketAddr> {
    resolvers_in(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn resolvers_in(text: &str) -> Vec<SocketAddr> {
    let named = text.lines().filter_map(|line| {
        line.strip_prefix("nameserver")?
            .trim()
            .parse::<IpAddr>()
            .ok()
    });
    let found: Vec<SocketAddr> = named
        .take(RESOLVERS_MAX)
        .map(|name| SocketAddr::new(name, 53))
        .collect();
    if found.is_empty() {
        vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 53))]
    } else {
        found
    }
}

/// Returns the first successful result. Each address is tried shortly after the previous one, which may still succeed.
async fn first_success<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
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
    let any: IpAddr = if resolver.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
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
        let found = resolvers_in(
            "# mine\nnameserver 10.0.0.1\nsearch example\nnameserver\t::1\nnameserver nonsense\n",
        );
        assert_eq!(
            found,
            ["10.0.0.1:53", "[::1]:53"].map(|address| address.parse::<SocketAddr>().unwrap())
        );
        assert_eq!(
            resolvers_in(""),
            ["127.0.0.1:53".parse::<SocketAddr>().unwrap()]
        );
    }

    #[tokio::test]
    async fn next_resolver_is_queried_when_the_first_is_silent() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let other = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let all = [silent.local_addr().unwrap(), other.local_addr().unwrap()];
        let response = async {
            let mut query = [0; 8];
            let (length, from) = other.recv_from(&mut query).await.unwrap();
            other.send_to(&query[..length], from).await.unwrap();
        };
        let (response, ()) = tokio::join!(
            first_success(&all, |to| query_resolver(to, b"who?")),
            response
        );
        assert_eq!(response.unwrap(), b"who?");
    }
}
