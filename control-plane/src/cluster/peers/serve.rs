//! The server side of peer RPC: authenticates the caller, checks its membership and runs one task per stream.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::ClusterId;
use optimus_host::tls::{PeerIdentity, PinnedKeys, Role};
use optimus_host::transport::{self, PEER_STREAMS, close};
use optimus_raft::{PeerHandler, PeerRpc};
use parking_lot::{Mutex, MutexGuard};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use rustls_pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::QuicPeers;
use super::wire::{self, BODY_MAX, SNAPSHOT_CHUNK_MAX, StreamError};
use crate::identity::PeerSettings;

/// Maximum number of connections per peer. A peer uses one, but may have more while it redials. The oldest is closed
/// first.
const CONNECTIONS_MAX: usize = 4;
/// Timeout for reading the rest of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// A larger body counts against [`LARGE_BODY_BUDGET_KIB`] until its request is handled.
const LARGE_BODY: usize = 256 << 10;
/// Total size of the large bodies held at once per connection, in KiB. Further ones wait.
const LARGE_BODY_BUDGET_KIB: usize = 2 * BODY_MAX / 1024;

/// Serves connections from other servers.
pub trait PeerServe: Send + Sync + 'static {
    /// Serves an accepted connection with ALPN `optimus-raft/1` until it closes.
    fn serve(&self, connection: Connection) -> BoxFuture<'static, ()>;

    /// The members' pinned keys, for verifying certificates in the handshake.
    fn pins(&self) -> Arc<dyn PinnedKeys>;

    /// Returns the id of the member at the other end, or the reason that it is not a member.
    fn identify(&self, connection: &Connection) -> Result<u64, String>;
}

/// [`PeerServe`] for any [`PeerHandler`]; cheap to clone.
#[derive(Clone)]
pub struct PeerServer(Arc<Shared>);

struct Shared {
    cluster: ClusterId,
    server: u64,
    pins: Arc<dyn PinnedKeys>,
    handler: Arc<dyn PeerHandler>,
    peers: Option<Arc<QuicPeers>>,
    connections: Mutex<BTreeMap<u64, VecDeque<Connection>>>,
    tasks: TaskTracker,
    runtime: Handle,
}

impl fmt::Debug for PeerServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerServer(server {})", self.0.server)
    }
}

impl PeerServer {
    /// `handler` handles the requests, on the caller's runtime. `peers`, if given, is notified when a peer connects.
    pub fn new(
        settings: &PeerSettings,
        handler: Arc<dyn PeerHandler>,
        peers: Option<Arc<QuicPeers>>,
    ) -> Self {
        PeerServer(Arc::new(Shared {
            cluster: settings.cluster,
            server: settings.server,
            pins: settings.pins.clone(),
            handler,
            peers,
            connections: Mutex::default(),
            tasks: TaskTracker::new(),
            runtime: Handle::current(),
        }))
    }

    /// Closes all peer connections and waits up to `timeout` for accepted requests to finish. Returns whether they did.
    pub async fn close(&self, timeout_after: Duration) -> bool {
        for connection in self.0.connections().values().flatten() {
            connection.close(
                VarInt::from_u32(close::GOING_AWAY),
                b"the server is stopping",
            );
        }
        self.0.tasks.close();
        tokio::time::timeout(timeout_after, self.0.tasks.wait())
            .await
            .is_ok()
    }
}

impl PeerServe for PeerServer {
    fn serve(&self, connection: Connection) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        let runtime = shared.runtime.clone();
        Box::pin(async move {
            let served = AbortOnDropHandle::new(runtime.spawn(shared.serve(connection))).await;
            if let Err(error) = served {
                tracing::error!(%error, "peer connection task failed");
            }
        })
    }

    fn pins(&self) -> Arc<dyn PinnedKeys> {
        self.0.pins.clone()
    }

    fn identify(&self, connection: &Connection) -> Result<u64, String> {
        self.0.identify(connection)
    }
}

impl Shared {
    fn connections(&self) -> MutexGuard<'_, BTreeMap<u64, VecDeque<Connection>>> {
        self.connections.lock()
    }

    /// Returns the id of the server at the other end. The handshake has already verified its certificate.
    fn identify(&self, connection: &Connection) -> Result<u64, String> {
        let chain = connection
            .peer_identity()
            .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
        let Some(certificate) = chain.as_ref().and_then(|chain| chain.first()) else {
            return Err("servers must present a certificate".to_owned());
        };
        let identity = PeerIdentity::from_certificate(certificate).map_err(|e| e.to_string())?;
        if identity.cluster != self.cluster {
            return Err(format!(
                "the certificate belongs to cluster {}, but this is cluster {}",
                identity.cluster, self.cluster
            ));
        }
        match identity.role {
            Role::Server(number) if number == self.server => Err(format!(
                "the certificate has this server's own ID ({number})"
            )),
            Role::Server(number) => self.check_member(number).map(|()| number),
            role @ Role::Agent(_) => Err(format!(
                "the certificate belongs to {role}, not to a server"
            )),
        }
    }

    fn check_member(&self, number: u64) -> Result<(), String> {
        self.pins.server_key(number).map(drop).ok_or_else(|| {
            format!(
                "server {number} is not a member of this cluster: it was removed, or never joined"
            )
        })
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        let address = connection.remote_address();
        // Authenticate before reading the first byte.
        let from = match self.identify(&connection) {
            Ok(from) => from,
            Err(reason) => return refuse(&connection, &reason),
        };
        let guard = ConnectionGuard::new(self.clone(), from, connection);
        let connection = &guard.connection;
        connection.set_max_concurrent_bi_streams(VarInt::from_u32(PEER_STREAMS));
        tracing::debug!(peer = from, %address, "a peer connected");
        if let Some(peers) = &self.peers {
            peers.on_peer_connected(from);
        }
        // The stream limit is not enough, because an abandoned request frees its stream while it is still being
        // handled.
        let permits = Arc::new(Semaphore::new(PEER_STREAMS as usize));
        let large_body_budget = Arc::new(Semaphore::new(LARGE_BODY_BUDGET_KIB));
        loop {
            let Ok(permit) = permits.clone().acquire_owned().await else {
                return;
            };
            let streams = match connection.accept_bi().await {
                Ok(streams) => streams,
                Err(error) => {
                    tracing::debug!(peer = from, %address, reason = %transport::describe_connection_error(&error), "a peer disconnected");
                    return;
                }
            };
            let shared = self.clone();
            let connection = connection.clone();
            let large_body_budget = large_body_budget.clone();
            self.tasks.spawn(async move {
                let _permit = permit;
                match shared.serve_stream(from, &connection, streams, &large_body_budget).await {
                    Ok(()) => {}
                    Err(StreamError::Violation(what)) => {
                        tracing::warn!(peer = from, %address, error = what, "peer violated the protocol");
                        connection.close(VarInt::from_u32(close::PROTOCOL), what.as_bytes());
                    }
                    Err(fault @ (StreamError::Lost(_) | StreamError::Abandoned)) => {
                        tracing::trace!(peer = from, error = %fault, "peer abandoned the request before the response was sent");
                    }
                }
            });
        }
    }

    /// Serves one stream's requests in sequence.
    async fn serve_stream(
        &self,
        from: u64,
        connection: &Connection,
        (mut send, mut receive): (SendStream, RecvStream),
        large_body_budget: &Arc<Semaphore>,
    ) -> Result<(), StreamError> {
        let first_chunk = tokio::time::timeout(BODY_TIMEOUT, wire::read_first_chunk(&mut receive))
            .await
            .unwrap_or(Err(StreamError::Abandoned))?;
        let mut first_chunk = first_chunk.ok_or_else(wire::truncated_error)?;
        loop {
            if let Err(reason) = self.check_member(from) {
                refuse(connection, &reason);
                return Ok(());
            }
            let read = async {
                let (number, length, rest) = wire::read_head(&mut receive, first_chunk).await?;
                let kind = PeerRpc::try_from(number);
                // An unknown request kind gets an error response, unless it is too large.
                let limit = kind
                    .as_ref()
                    .map_or(SNAPSHOT_CHUNK_MAX, |kind| wire::body_max(*kind));
                if length > limit {
                    return Err(StreamError::Violation(format!(
                        "request {number} of {length} bytes is longer than {limit}"
                    )));
                }
                let reservation = match length {
                    0..=LARGE_BODY => None,
                    _ => {
                        let kib = u32::try_from(length.div_ceil(1024))
                            .map_err(|e| StreamError::Violation(e.to_string()))?;
                        Some(
                            large_body_budget
                                .clone()
                                .acquire_many_owned(kib)
                                .await
                                .map_err(|_| StreamError::Abandoned)?,
                        )
                    }
                };
                let body = wire::read_body(&mut receive, length, rest).await?;
                Ok((kind, body, reservation))
            };
            let (kind, body, reservation) = match tokio::time::timeout(BODY_TIMEOUT, read).await {
                Ok(read) => read?,
                Err(_) => return Err(StreamError::Abandoned),
            };
            let kind = match kind {
                Ok(kind) => kind,
                Err(unknown) => {
                    return wire::reply(&mut send, PeerRpc::Append, Err(unknown), true).await;
                }
            };
            let response = self.handler.handle(from, kind, body).await;
            drop(reservation);
            let last = wire::has_ended(&mut receive)?;
            wire::reply(&mut send, kind, response, last).await?;
            if last {
                return Ok(());
            }
            // A pooled stream may stay idle indefinitely.
            let Some(next) = wire::read_first_chunk(&mut receive).await? else {
                return Ok(());
            };
            first_chunk = next;
        }
    }
}

/// Closes the connection of a caller that is not a member.
pub(crate) fn refuse(connection: &Connection, reason: &str) {
    tracing::warn!(address = %connection.remote_address(), reason, "peer refused");
    connection.close(VarInt::from_u32(close::REFUSED), reason.as_bytes());
}

/// Keeps a connection in the table of served connections, and removes it on drop.
struct ConnectionGuard {
    shared: Arc<Shared>,
    from: u64,
    connection: Connection,
}

impl ConnectionGuard {
    fn new(shared: Arc<Shared>, from: u64, connection: Connection) -> Self {
        {
            let mut connections = shared.connections();
            let peer_connections = connections.entry(from).or_default();
            if peer_connections.len() >= CONNECTIONS_MAX
                && let Some(oldest) = peer_connections.pop_front()
            {
                oldest.close(
                    VarInt::from_u32(close::REPLACED),
                    b"replaced by a newer connection",
                );
            }
            peer_connections.push_back(connection.clone());
        }
        ConnectionGuard {
            shared,
            from,
            connection,
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        // Close explicitly, because idle streams would otherwise keep the connection and its port alive.
        self.connection
            .close(VarInt::from_u32(close::GOING_AWAY), b"no longer served");
        let mut connections = self.shared.connections();
        if let Some(peer_connections) = connections.get_mut(&self.from) {
            peer_connections.retain(|c| c.stable_id() != self.connection.stable_id());
            if peer_connections.is_empty() {
                connections.remove(&self.from);
            }
        }
    }
}
