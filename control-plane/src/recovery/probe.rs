//! Probes whether another server is still up, without being a member of its cluster.

use std::future::Future;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::Pin;
use std::time::Duration;

use optimus_raft::Peer;

/// Checks whether a server is reachable.
pub trait ServerProbe: Send + Sync {
    /// Returns true if anything responds at the server's address. Implementations enforce their own timeout.
    fn is_reachable(&self, peer: &Peer) -> Pin<Box<dyn Future<Output = bool> + Send + '_>>;
}

/// Probes with a QUIC packet of an unsupported version. Every QUIC server responds with a version negotiation packet,
/// before any certificate or key is involved.
#[derive(Debug, Clone, Copy)]
pub struct QuicProbe {
    /// Number of attempts, since a datagram may be lost.
    pub tries: u32,
    /// Timeout for each attempt.
    pub wait: Duration,
}

impl Default for QuicProbe {
    fn default() -> Self {
        Self {
            tries: 4,
            wait: Duration::from_millis(500),
        }
    }
}

/// A datagram below this size is not answered (RFC 9000, 14.1).
const INITIAL_MIN: usize = 1200;
/// A version reserved to provoke a negotiation (RFC 9000, 15).
const NO_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];
const CONNECTION_ID: [u8; 8] = *b"optimus?";

impl ServerProbe for QuicProbe {
    fn is_reachable(&self, peer: &Peer) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        let probe = *self;
        let addr = peer.addr.clone();
        Box::pin(async move {
            let resolved = tokio::task::spawn_blocking(move || {
                addr.to_socket_addrs().map(Iterator::collect::<Vec<_>>)
            })
            .await;
            let Ok(Ok(addresses)) = resolved else {
                return false;
            };
            for address in addresses {
                for _ in 0..probe.tries {
                    if probe.probe_once(address).await.unwrap_or(false) {
                        return true;
                    }
                }
            }
            false
        })
    }
}

impl QuicProbe {
    async fn probe_once(&self, to: SocketAddr) -> std::io::Result<bool> {
        let any: SocketAddr = if to.is_ipv4() {
            ([0, 0, 0, 0], 0).into()
        } else {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = tokio::net::UdpSocket::bind(any).await?;
        socket.connect(to).await?;
        socket.send(&packet()).await?;
        let mut response = [0; 2048];
        match tokio::time::timeout(self.wait, socket.recv(&mut response)).await {
            Ok(Ok(n)) => Ok(is_negotiation(&response[..n])),
            // The host refused the packet (nothing is listening), or there was no response.
            Ok(Err(_)) | Err(_) => Ok(false),
        }
    }
}

fn packet() -> Vec<u8> {
    let mut packet = vec![0xc0];
    packet.extend_from_slice(&NO_VERSION);
    for id in [CONNECTION_ID, CONNECTION_ID] {
        packet.push(id.len() as u8);
        packet.extend_from_slice(&id);
    }
    packet.resize(INITIAL_MIN, 0);
    packet
}

/// Whether `response` is a version negotiation packet (version 0) that echoes the probe's connection id.
fn is_negotiation(response: &[u8]) -> bool {
    response.len() > 14
        && response[0] & 0x80 != 0
        && response[1..5] == [0; 4]
        && response[5] as usize == 8
        && response[6..14] == CONNECTION_ID
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn peer(addr: String) -> Peer {
        Peer { id: 2, addr }
    }

    #[tokio::test]
    async fn only_a_quic_server_counts_as_reachable() {
        let certificate = rcgen::generate_simple_self_signed(vec!["localhost".into()]).unwrap();
        let key =
            rustls_pki_types::PrivateKeyDer::Pkcs8(certificate.signing_key.serialize_der().into());
        let tls = rustls::ServerConfig::builder_with_provider(optimus_host::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.cert.der().clone()], key)
            .unwrap();
        let tls = quinn::crypto::rustls::QuicServerConfig::try_from(tls).unwrap();
        let config = quinn::ServerConfig::with_crypto(std::sync::Arc::new(tls));
        let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = endpoint.local_addr().unwrap();
        let probe = QuicProbe {
            tries: 3,
            wait: Duration::from_millis(500),
        };
        assert!(probe.is_reachable(&peer(addr.to_string())).await);
        assert!(
            probe
                .is_reachable(&peer(format!("localhost:{}", addr.port())))
                .await
        );
        endpoint.close(0u32.into(), b"");
        drop(endpoint);

        // Neither a silent socket nor an echo socket counts as a server.
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let quick_probe = QuicProbe {
            tries: 1,
            wait: Duration::from_millis(200),
        };
        assert!(
            !quick_probe
                .is_reachable(&peer(silent.local_addr().unwrap().to_string()))
                .await
        );
        let echo = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = echo.local_addr().unwrap().to_string();
        let echoing = tokio::spawn(async move {
            let mut bytes = [0; 2048];
            let (n, from) = echo.recv_from(&mut bytes).await.unwrap();
            echo.send_to(&bytes[..n], from).await.unwrap();
        });
        assert!(!quick_probe.is_reachable(&peer(to)).await);
        echoing.await.unwrap();
        assert!(
            !quick_probe
                .is_reachable(&peer("no.such.host.invalid:1".into()))
                .await
        );
    }
}
