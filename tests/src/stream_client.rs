//! A client for the `/v1/stream` WebSocket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::{SinkExt, StreamExt};
use optimus_api_types::stream::{PROTOCOL, StreamServerMessage};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// Timeout for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Read buffer size. It is small because one process runs thousands of clients.
const BUFFER: usize = 4096;

/// The TLS configuration and token for opening streams. Cheap to clone.
#[derive(Clone)]
pub struct StreamAccess {
    tls: Arc<rustls::ClientConfig>,
    bearer: String,
}

/// One open stream.
pub struct Stream(WebSocketStream<tokio_rustls::client::TlsStream<TcpStream>>);

impl StreamAccess {
    /// # Errors
    /// Fails if the CA certificate cannot be parsed.
    pub fn new(ca_pem: &str, token: &str) -> anyhow::Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            roots.add(certificate.context("the CA is not PEM")?)?;
        }
        let tls = rustls::ClientConfig::builder_with_provider(optimus_host::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            tls: Arc::new(tls),
            bearer: format!("Bearer {token}"),
        })
    }

    /// Opens a stream and completes the hello handshake.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the client.
    pub async fn open(&self, server: SocketAddr) -> anyhow::Result<Stream> {
        tokio::time::timeout(OPEN_TIMEOUT, self.open_now(server))
            .await
            .context("no stream in time")?
    }

    async fn open_now(&self, server: SocketAddr) -> anyhow::Result<Stream> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        let name = ServerName::from(server.ip());
        let tls = tokio_rustls::TlsConnector::from(self.tls.clone())
            .connect(name, socket)
            .await?;
        let mut request = format!("wss://{server}/v1/stream").into_client_request()?;
        request
            .headers_mut()
            .insert("authorization", self.bearer.parse()?);
        request
            .headers_mut()
            .insert("sec-websocket-protocol", PROTOCOL.parse()?);
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER)
            .write_buffer_size(0);
        let (socket, _) =
            tokio_tungstenite::client_async_with_config(request, tls, Some(config)).await?;
        let mut stream = Stream(socket);
        stream
            .send_json(&json!({"type": "hello", "client": "optimus-tests"}))
            .await?;
        match stream.next().await? {
            StreamServerMessage::Welcome { .. } => Ok(stream),
            other => bail!("no welcome, but {other:?}"),
        }
    }
}

impl Stream {
    /// # Errors
    /// Fails if the connection is broken.
    pub async fn send_json(&mut self, message: &Value) -> anyhow::Result<()> {
        Ok(self.0.send(Message::text(message.to_string())).await?)
    }

    /// Waits for the next message, without a timeout.
    ///
    /// # Errors
    /// Fails if the connection is broken or closed.
    pub async fn next(&mut self) -> anyhow::Result<StreamServerMessage> {
        Ok(serde_json::from_str(&self.text().await?)?)
    }

    /// Like [`next`](Self::next), but returns the unparsed text.
    ///
    /// # Errors
    /// Fails if the connection is broken or closed.
    pub async fn text(&mut self) -> anyhow::Result<tokio_tungstenite::tungstenite::Utf8Bytes> {
        loop {
            match self.0.next().await.context("the stream has ended")?? {
                Message::Text(text) => return Ok(text),
                Message::Close(_) => bail!("the stream was closed"),
                _ => {}
            }
        }
    }
}
