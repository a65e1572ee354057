//! The HTTP ingress: accepts client connections, terminates TLS and serves HTTP/1.1 and HTTP/2.

mod abandoned;
mod access_line;
mod compress;
mod dot_segments;
mod early_response;
mod forward;
pub mod framing;
mod gate;
mod grpc;
mod handler;
mod headers;
mod health;
mod idle;
mod limits;
mod probes;
pub mod proxy_protocol;
mod request_id;
mod response;
mod scanner;
mod session;
mod site;
mod upgrade;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderValue;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::TlsAcceptor;

use self::framing::FramingFlags;
use self::headers::Origin;
use self::limits::{HEADER_TIMEOUT, IDLE_TIMEOUT, TRUSTED_IDLE_TIMEOUT, WRITE_TIMEOUT_MS};
use crate::shared::Shared;
use crate::upstream::{Socket, Stream, tune};

const ACME_ALPN: &[u8] = b"acme-tls/1";

/// Serves client connections.
pub struct Ingress {
    shared: Arc<Shared>,
    tls: TlsAcceptor,
}

/// The state of one client connection.
struct Connection {
    shared: Arc<Shared>,
    socket: Socket,
    peer: Origin,
    peer_header: HeaderValue,
    framing: Arc<FramingFlags>,
    /// Counts the connection against its listener's limit, also after an upgrade.
    permit: Arc<OwnedSemaphorePermit>,
}

impl Ingress {
    pub fn new(shared: Arc<Shared>) -> Result<Self, rustls::Error> {
        let builder = rustls::ServerConfig::builder_with_provider(optimus_host::tls::provider())
            .with_safe_default_protocol_versions()?;
        let mut tls = builder
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(CertificateResolver(Arc::clone(&shared))));
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), ACME_ALPN.to_vec()];
        tls.ticketer = rustls::crypto::ring::Ticketer::new()?;
        Ok(Ingress {
            shared,
            tls: Arc::new(tls).into(),
        })
    }

    pub async fn serve(
        &self,
        stream: TcpStream,
        is_https: bool,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        let mut stream = tune(stream);
        rustix::net::sockopt::set_tcp_user_timeout(&stream, WRITE_TIMEOUT_MS)?;
        let peer = stream.peer_addr()?.ip().to_canonical();
        let idle_timeout = match self.shared.table.load().is_trusted_proxy(peer) {
            true => TRUSTED_IDLE_TIMEOUT,
            false => IDLE_TIMEOUT,
        };
        let client = client_address(&self.shared, &mut stream, peer).await?;
        let socket = Socket::new(stream);
        let stream = match is_https {
            true => {
                // Boxed, so that an established connection does not keep the handshake's memory.
                let stream =
                    tokio::time::timeout(HEADER_TIMEOUT, Box::pin(self.tls.accept(socket.clone())))
                        .await??;
                if stream.get_ref().1.alpn_protocol() == Some(ACME_ALPN) {
                    return Ok(()); // the certificate was the answer
                }
                Stream::new(stream, None)
            }
            false => Stream::new(socket.clone(), None),
        };
        let connection = Connection {
            shared: Arc::clone(&self.shared),
            socket,
            peer: Origin { client, is_https },
            peer_header: headers::address_value(client),
            framing: Arc::default(),
            permit: Arc::new(permit),
        };
        session::serve(stream, Arc::new(connection), idle_timeout).await
    }
}

/// Returns the address of a connection's client. It reads the PROXY protocol header if the peer must send one.
pub async fn client_address(
    shared: &Shared,
    stream: &mut TcpStream,
    peer: IpAddr,
) -> io::Result<IpAddr> {
    let has_header = {
        let table = shared.table.load();
        table.settings.proxy_protocol && table.is_trusted_proxy(peer)
    };
    if !has_header {
        return Ok(peer);
    }
    Ok(
        tokio::time::timeout(HEADER_TIMEOUT, proxy_protocol::read_client(stream))
            .await??
            .unwrap_or(peer),
    )
}

/// Chooses the certificate by server name. The handshake fails if there is none.
struct CertificateResolver(Arc<Shared>);

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let table = self.0.table.load();
        let host = hello.server_name();
        match hello
            .alpn()
            .is_some_and(|protocols| protocols.eq([ACME_ALPN]))
        {
            true => table
                .challenges
                .get(host?)
                .map(|(_, certificate)| Arc::clone(certificate)),
            false => table.certificate_for(host),
        }
    }
}

impl std::fmt::Debug for CertificateResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateResolver")
    }
}
