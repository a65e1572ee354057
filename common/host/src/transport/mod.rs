//! The QUIC transport for agents and servers: tuning, limits, and reading and writing frames.
//!
//! The flow control windows use a quarter of the idle memory of quinn's defaults and are large enough for a desired
//! set. An idle stream holds no buffer, because a server has thousands of them.

mod drivers;
mod socket;
mod stateless_reset;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::codec::{self, DecodeError, FRAME_HEAD, FRAME_MAX};
use optimus_common::protocol::{Message, PeerRejection};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClosedStream, ConnectionError, EndpointConfig, ReadError, RecvStream, SendStream,
    TransportConfig, VarInt, WriteError,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use self::drivers::PinnedRuntime;
pub use self::stateless_reset::server_endpoint;

/// Interval between keep-alive packets.
pub const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// A connection that receives nothing for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout from the first packet to the end of the handshake, and again from there to the first frame.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum frame size before the peer has authenticated, including its hello frame.
pub const HELLO_FRAME_MAX: usize = 256 << 10;
/// Maximum concurrent streams from an agent to a server: its own stream, artifact downloads, and three for each backup
/// operation on a repository hosted by another node. Further streams wait.
pub const STREAMS_TO_SERVER: u32 = 16;
/// Maximum concurrent streams from a server to one agent, for log requests and attach sessions. Further streams wait.
pub const STREAMS_TO_AGENT: u32 = 96;
/// Maximum pending handshakes. Beyond this, quinn drops the packets of new connections.
pub const INCOMING_MAX: usize = 1024;

const STREAM_WINDOW: u32 = 256 << 10;
/// The sum of all stream windows, so that unread log streams with full windows cannot block the control stream. It uses
/// memory only while data is buffered.
const CONNECTION_WINDOW: u32 = (STREAMS_TO_AGENT + STREAMS_TO_SERVER + 1) * STREAM_WINDOW;
const SEND_WINDOW: u64 = 1 << 20;
/// Initial round-trip estimate for agents. A lost first packet is resent after three times this, so an agent that
/// connects while its server is starting gets through soon afterwards.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Maximum payload read at once. It also caps a frame's initial buffer, whatever length the frame claims.
const READ_CHUNK_SIZE: usize = 64 << 10;

/// Keep-alive interval between servers.
pub const PEER_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Idle timeout between servers. Callers waiting for a response detect a failure sooner.
pub const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent agent requests that one server relays through another. Further requests wait.
pub const RELAY_STREAMS: u32 = 64;
/// Maximum concurrent calls from one server to another. Further calls wait.
pub const PEER_STREAMS: u32 = 128;
/// Initial round-trip estimate between servers, which are close together. A lost first packet is resent after three
/// times this.
const PEER_INITIAL_RTT: Duration = Duration::from_millis(20);
/// Initial congestion window. It lets a batch of entries go out within two round trips on a new connection. A larger
/// one overflows the receiver's socket buffer.
const PEER_INITIAL_WINDOW: u64 = 64 << 10;
/// Send buffer limit per peer server. It must fit the bodies of all calls that can be in flight, or a snapshot could
/// fill it and delay heartbeats. It uses memory only while data is buffered.
const PEER_SEND_WINDOW: u64 = 256 << 20;

/// Application close codes. The accompanying reason text is human-readable.
pub mod close {
    /// Normal close.
    pub const DONE: u32 = 0;
    /// The peer was rejected. The reason text is `CODE message`.
    pub const REFUSED: u32 = 1;
    /// The peer violated the protocol.
    pub const PROTOCOL: u32 = 2;
    /// A newer session of the same node replaced this one.
    pub const REPLACED: u32 = 3;
    /// This side is shutting down, or is currently not the right server to connect to.
    pub const GOING_AWAY: u32 = 4;
    /// Nothing was received from the peer for longer than the lease.
    pub const SILENT: u32 = 5;
}

/// An end of a connection between an agent and a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Server,
    Agent,
}

/// An agent's resource usage stream, plus one to replace it.
const UNI_STREAMS_TO_SERVER: u32 = 2;

/// An error from setting up QUIC.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("the TLS configuration is not compatible with QUIC")]
    Tls(#[source] quinn::crypto::rustls::NoInitialCipherSuite),
    #[error("failed to open UDP {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
}

/// Returns the transport configuration for `side`.
pub fn transport_config(side: Side) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(SEND_WINDOW)
        .max_concurrent_bidi_streams(VarInt::from_u32(match side {
            Side::Server => STREAMS_TO_SERVER,
            Side::Agent => STREAMS_TO_AGENT,
        }))
        .max_concurrent_uni_streams(VarInt::from_u32(match side {
            Side::Server => UNI_STREAMS_TO_SERVER,
            Side::Agent => 0,
        }))
        .datagram_receive_buffer_size(None)
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(
            IDLE_TIMEOUT
                .try_into()
                .expect("10 s is a valid QUIC idle timeout"),
        ));
    Arc::new(config)
}

/// Builds a server's QUIC configuration from its TLS configuration.
pub fn server_config(tls: rustls::ServerConfig) -> Result<quinn::ServerConfig, SetupError> {
    let crypto = QuicServerConfig::try_from(tls).map_err(SetupError::Tls)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(transport_config(Side::Server))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(64 << 10) // fits a ClientHello; the rest of the handshake arrives after accept
        .incoming_buffer_size_total(16 << 20);
    Ok(config)
}

/// Builds an agent's QUIC configuration from its TLS configuration.
pub fn client_config(tls: rustls::ClientConfig) -> Result<quinn::ClientConfig, SetupError> {
    let crypto = QuicClientConfig::try_from(tls).map_err(SetupError::Tls)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport_config(Side::Agent));
    Ok(config)
}

/// Builds the QUIC configuration for dialling another server.
pub fn peer_config(tls: rustls::ClientConfig) -> Result<quinn::ClientConfig, SetupError> {
    inter_server_config(tls, 4 * STREAM_WINDOW, 64 * STREAM_WINDOW)
}

/// Like [`peer_config`], for relayed requests. An unread response fills only its own window and does not block others.
pub fn relay_config(tls: rustls::ClientConfig) -> Result<quinn::ClientConfig, SetupError> {
    inter_server_config(tls, STREAM_WINDOW, RELAY_STREAMS * STREAM_WINDOW)
}

fn inter_server_config(
    tls: rustls::ClientConfig,
    stream_window: u32,
    window: u32,
) -> Result<quinn::ClientConfig, SetupError> {
    let crypto = QuicClientConfig::try_from(tls).map_err(SetupError::Tls)?;
    let mut congestion = quinn::congestion::CubicConfig::default();
    congestion.initial_window(PEER_INITIAL_WINDOW);
    let mut transport = TransportConfig::default();
    transport
        .congestion_controller_factory(Arc::new(congestion))
        .stream_receive_window(VarInt::from_u32(stream_window))
        .receive_window(VarInt::from_u32(window))
        .send_window(PEER_SEND_WINDOW)
        .max_concurrent_bidi_streams(VarInt::from_u32(0)) // only the dialling side opens streams
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .initial_rtt(PEER_INITIAL_RTT)
        .keep_alive_interval(Some(PEER_KEEP_ALIVE))
        .max_idle_timeout(Some(
            PEER_IDLE_TIMEOUT
                .try_into()
                .expect("3 s is a valid QUIC idle timeout"),
        ));
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Opens a client endpoint, dual-stack if the host supports it. Its connections are driven on the caller's runtime.
pub fn client_endpoint() -> Result<quinn::Endpoint, SetupError> {
    let v4 = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
    let socket = bind_dual_stack().or_else(|_| UdpSocket::bind(v4));
    let endpoint = socket.and_then(|socket| {
        quinn::Endpoint::new(
            EndpointConfig::default(),
            None,
            socket,
            PinnedRuntime::current()?,
        )
    });
    endpoint.map_err(|source| SetupError::Bind {
        address: v4,
        source,
    })
}

fn bind_dual_stack() -> std::io::Result<UdpSocket> {
    let socket = rustix::net::socket_with(
        AddressFamily::INET6,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    sockopt::set_ipv6_v6only(&socket, false)?;
    rustix::net::bind(
        &socket,
        &SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
    )?;
    Ok(socket.into())
}

/// An error from reading or writing a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the stream ended inside a frame")]
    CutOff,
    #[error("frame of {length} bytes exceeds the limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error("the peer sent an invalid frame")]
    Decode(#[from] DecodeError),
    #[error("failed to read from the stream")]
    Read(#[from] ReadError),
    #[error("failed to write to the stream")]
    Write(#[from] WriteError),
    #[error("the stream was closed")]
    Closed(#[from] ClosedStream),
}

impl FrameError {
    /// Returns true for a protocol violation by the peer, and false for a broken stream or connection.
    pub fn is_violation(&self) -> bool {
        match self {
            FrameError::CutOff | FrameError::TooLong { .. } | FrameError::Decode(_) => true,
            FrameError::Read(_) | FrameError::Write(_) | FrameError::Closed(_) => false,
        }
    }

    /// Returns the underlying connection error, if the connection was lost.
    pub fn connection(&self) -> Option<&ConnectionError> {
        match self {
            FrameError::Read(ReadError::ConnectionLost(e))
            | FrameError::Write(WriteError::ConnectionLost(e)) => Some(e),
            _ => None,
        }
    }
}

/// Reads frames from a stream.
#[derive(Debug)]
pub struct FrameReader {
    stream: RecvStream,
    limit: usize,
}

impl FrameReader {
    /// Creates a reader that accepts payloads of up to `limit` bytes.
    pub fn new(stream: RecvStream, limit: usize) -> Self {
        FrameReader {
            stream,
            limit: limit.min(FRAME_MAX),
        }
    }

    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit.min(FRAME_MAX);
    }

    /// Reads the next message, or `None` at the end of the stream. Not cancel-safe: a frame may be partly read.
    pub async fn next(&mut self) -> Result<Option<Message>, FrameError> {
        let mut head = [0u8; FRAME_HEAD];
        let mut filled = 0;
        while filled < FRAME_HEAD {
            match self.stream.read(&mut head[filled..]).await? {
                Some(n) => filled += n,
                None if filled == 0 => return Ok(None),
                None => return Err(FrameError::CutOff),
            }
        }
        let (kind, version, length) = codec::frame_head(head)?;
        if length > self.limit {
            return Err(FrameError::TooLong {
                length,
                limit: self.limit,
            });
        }
        // Grow the buffer as data arrives, so that a peer must send 8 MiB to make us allocate 8 MiB.
        let mut payload = Vec::with_capacity(length.min(READ_CHUNK_SIZE));
        while payload.len() < length {
            match self
                .stream
                .read_chunk((length - payload.len()).min(READ_CHUNK_SIZE), true)
                .await?
            {
                Some(chunk) => payload.extend_from_slice(&chunk.bytes),
                None => return Err(FrameError::CutOff),
            }
        }
        Ok(Some(Message::decode(kind, version, &payload)?))
    }

    /// Returns the stream, to read the raw data after the last frame.
    pub fn into_stream(self) -> RecvStream {
        self.stream
    }

    /// Asks the peer to stop sending.
    pub fn stop(&mut self) {
        let _ = self.stream.stop(VarInt::from_u32(close::DONE)); // fails only if the stream has already ended
    }
}

/// Writes frames to a stream.
#[derive(Debug)]
pub struct FrameWriter {
    stream: SendStream,
}

impl FrameWriter {
    pub fn new(stream: SendStream) -> Self {
        FrameWriter { stream }
    }

    /// Sends a message, waiting if the peer applies backpressure. Not cancel-safe.
    pub async fn send(&mut self, message: impl Into<Message>) -> Result<(), FrameError> {
        self.send_encoded(&message.into().encode()).await
    }

    /// Sends an already encoded frame.
    pub async fn send_encoded(&mut self, frame: &[u8]) -> Result<(), FrameError> {
        let length = frame.len().saturating_sub(4);
        if length > FRAME_MAX {
            return Err(FrameError::TooLong {
                length,
                limit: FRAME_MAX,
            });
        }
        self.stream.write_all(frame).await?;
        Ok(())
    }

    /// Returns the stream, to write raw data after the last frame.
    pub fn into_stream(self) -> SendStream {
        self.stream
    }

    /// Finishes the stream. Data already written is still delivered.
    pub fn finish(&mut self) -> Result<(), FrameError> {
        Ok(self.stream.finish()?)
    }

    /// Resolves when the peer stops the stream or has received all of a finished stream.
    pub async fn stopped(&self) {
        let _ = self.stream.stopped().await; // a lost connection also ends the wait
    }
}

/// Sends a rejection, waits briefly for its delivery, and closes the connection with the same reason.
pub async fn refuse(
    connection: &quinn::Connection,
    writer: Option<&mut FrameWriter>,
    refused: PeerRejection,
) {
    const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
    let text = format!("{} {}", refused.code, refused.message);
    if let Some(writer) = writer {
        let sent = async {
            writer.send(refused).await?;
            writer.finish()?;
            writer.stopped().await;
            Ok::<_, FrameError>(())
        };
        let _ = tokio::time::timeout(DELIVERY_TIMEOUT, sent).await; // the close below carries the same reason
    }
    connection.close(VarInt::from_u32(close::REFUSED), text.as_bytes());
}

/// Returns a human-readable description of why a connection closed or failed to open.
pub fn describe_connection_error(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(frame) => {
            let text: String = String::from_utf8_lossy(&frame.reason)
                .chars()
                .filter(|c| !c.is_control())
                .take(512)
                .collect();
            if text.is_empty() {
                format!("closed by the peer, code {}", frame.error_code)
            } else {
                text
            }
        }
        ConnectionError::ConnectionClosed(frame) => {
            match describe_tls_alert(u64::from(frame.error_code)) {
                Some(text) => format!("the peer refused the handshake: {text}"),
                None => format!("refused by the peer: {frame}"),
            }
        }
        ConnectionError::TransportError(e) => e.reason.clone(),
        ConnectionError::TimedOut => "connection timed out".to_owned(),
        other => other.to_string(),
    }
}

/// Describes the TLS alert in a QUIC error code (RFC 9001, section 4.8).
fn describe_tls_alert(code: u64) -> Option<&'static str> {
    Some(match code.checked_sub(0x100)? {
        42 => "bad certificate",
        43 => "unsupported certificate",
        44 => "certificate revoked",
        45 => "certificate expired or not yet valid (check both clocks)",
        46 => "certificate not acceptable",
        48 => "certificate from a different cluster (unknown CA)",
        51 => "invalid certificate signature (from a different cluster)",
        112 => "unrecognized server name",
        116 => "certificate required",
        120 => "no common protocol (is it an Optimus server of this version?)",
        _ => return None,
    })
}
