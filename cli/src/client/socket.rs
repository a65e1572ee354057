//! WebSocket connection to a replica. Each message is a channel number followed by bytes; see
//! [`optimus_common::attach`].

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use optimus_common::attach::{AttachExit, channel};
use reqwest::{StatusCode, Url, header};
use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{self, Message};

/// Idle timeout. The server sends a message at least every 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A byte stream to the server: TLS or a Unix socket.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send + Sync {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Transport for T {}

type Stream = WebSocketStream<Box<dyn Transport>>;

pub struct ReplicaSender(SplitSink<Stream, Message>);
pub struct ReplicaReceiver(SplitStream<Stream>);

/// A message received from a replica.
#[derive(Debug)]
pub enum ReplicaMessage {
    Data(u8, bytes::Bytes),
    End(AttachExit),
}

/// The reason a WebSocket could not be opened.
pub enum OpenError {
    Refused {
        status: StatusCode,
        request_id: String,
        body: Vec<u8>,
    },
    /// There was no verified connection, so nothing was sent.
    NotConnected(String),
    Broken(String),
}

fn broken(error: impl std::fmt::Display) -> OpenError {
    OpenError::Broken(error.to_string())
}

fn not_connected(error: impl std::fmt::Display) -> OpenError {
    OpenError::NotConnected(error.to_string())
}

/// Opens the WebSocket. If `local` is set, connects through that root socket on the server's host instead of TLS.
pub async fn open(
    url: &Url,
    ca_pem: &str,
    token: &str,
    local: Option<&Path>,
    connect_timeout: Duration,
) -> Result<(ReplicaSender, ReplicaReceiver), OpenError> {
    let (stream, scheme): (Box<dyn Transport>, _) = match local {
        Some(socket) => (
            Box::new(UnixStream::connect(socket).await.map_err(broken)?),
            "ws",
        ),
        None => match tokio::time::timeout(connect_timeout, connect(url, ca_pem)).await {
            Ok(Ok(stream)) => (Box::new(stream), "wss"),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(not_connected("the connection timed out")),
        },
    };
    let mut address = url.clone();
    address
        .set_scheme(scheme)
        .map_err(|()| broken("the address is not https://"))?;
    let mut request = address.as_str().into_client_request().map_err(broken)?;
    let value = format!("Bearer {token}").parse().map_err(broken)?;
    request.headers_mut().insert(header::AUTHORIZATION, value);
    match tokio_tungstenite::client_async(request, stream).await {
        Ok((socket, _)) => {
            let (sink, source) = socket.split();
            Ok((ReplicaSender(sink), ReplicaReceiver(source)))
        }
        Err(tungstenite::Error::Http(response)) => {
            let request_id = response
                .headers()
                .get("x-request-id")
                .and_then(|id| id.to_str().ok())
                .unwrap_or_default()
                .to_owned();
            Err(OpenError::Refused {
                status: response.status(),
                request_id,
                body: response.into_body().unwrap_or_default(),
            })
        }
        Err(error) => Err(broken(error)),
    }
}

async fn connect(url: &Url, ca_pem: &str) -> Result<TlsStream<TcpStream>, OpenError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate.map_err(broken)?).map_err(broken)?;
    }
    // Without ALPN the connection uses HTTP/1.1, the only version that can be upgraded.
    let tls = rustls::ClientConfig::builder_with_provider(optimus_host::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or(443);
    let host = host.trim_matches(['[', ']']).to_owned();
    let stream = TcpStream::connect((&*host, port))
        .await
        .map_err(not_connected)?;
    let _ = stream.set_nodelay(true); // a failure only costs latency
    let name = ServerName::try_from(host).map_err(broken)?;
    TlsConnector::from(Arc::new(tls))
        .connect(name, stream)
        .await
        .map_err(not_connected)
}

impl ReplicaSender {
    /// Sends a chunk. An empty chunk on [`channel::INPUT`] closes the input.
    pub async fn send(&mut self, channel: u8, bytes: &[u8]) -> Result<(), String> {
        let mut message = Vec::with_capacity(1 + bytes.len());
        message.push(channel);
        message.extend_from_slice(bytes);
        self.0
            .send(Message::Binary(message.into()))
            .await
            .map_err(|error| error.to_string())
    }
}

impl ReplicaReceiver {
    /// Returns the next message. Cancel-safe. The error describes how the connection broke.
    pub async fn next(&mut self) -> Result<ReplicaMessage, String> {
        loop {
            let message = match tokio::time::timeout(IDLE_TIMEOUT, self.0.next()).await {
                Ok(Some(Err(tungstenite::Error::Io(error))))
                    if error.kind() == std::io::ErrorKind::UnexpectedEof =>
                {
                    let cause = "the server closed the connection; it has stopped, or your access was revoked";
                    return Err(cause.to_owned());
                }
                Ok(Some(message)) => message.map_err(|error| error.to_string())?,
                Ok(None) => return Err("the connection to the server was lost".to_owned()),
                Err(_) => {
                    return Err(format!(
                        "no data from the server for {}s",
                        IDLE_TIMEOUT.as_secs()
                    ));
                }
            };
            let Message::Binary(mut message) = message else {
                continue;
            };
            if message.is_empty() {
                continue;
            }
            let channel = message.split_to(1)[0];
            if channel == channel::END {
                return serde_json::from_slice(&message)
                    .map(ReplicaMessage::End)
                    .map_err(|error| {
                        format!("cannot parse the exit status from the server: {error}")
                    });
            }
            return Ok(ReplicaMessage::Data(channel, message));
        }
    }
}
