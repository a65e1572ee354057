//! Server-to-server RPC: [`PeerTransport`] over QUIC with mTLS. It shares the agents' port and is selected by
//! [`ALPN_RAFT`].
//!
//! ```text
//! RaftNode --> QuicPeers::call --> link (one connection per peer, dialed on first use, redialed when it goes silent)
//!                                    |  kind, length, body / status, length, body: on a new stream, or a reused one for appends
//! RaftNode <-- PeerHandler <-- serve (certificate checked before the first byte, membership on every call)
//! ```
//! Each direction has its own connection, so peers need not agree on who dials. A large body never delays a small one:
//! a stream carries one call at a time, streams have priorities, and the send window fits them all.
//!
//! This module never interprets a request, and never retries one that is not idempotent.
//!
//! A reused stream carries one call at a time, and only after a complete response. The caller's membership is checked on every
//! request.

mod hints;
mod link;
mod serve;
mod wire;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_common::protocol::ALPN_RAFT;
use optimus_host::tls::{self, ExpectedServer, TlsError};
use optimus_host::transport::{self, SetupError, close};
use optimus_raft::{Peer, PeerError, PeerRpc, PeerTransport};
use parking_lot::{Mutex, MutexGuard};
use quinn::{Endpoint, VarInt};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::identity::PeerSettings;
use link::Link;

pub use hints::AddressHints;
pub(crate) use serve::refuse;
pub use serve::{PeerServe, PeerServer};
pub use wire::{BODY_MAX, SNAPSHOT_CHUNK_MAX};

/// Maximum number of peers that one server calls. A cluster has five servers, and a few more during membership changes.
pub const LINKS_MAX: usize = 32;
/// How long shutdown waits for connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Error from preparing the configuration for dialing a peer.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("failed to prepare TLS")]
    Tls(#[from] TlsError),
    #[error("failed to prepare QUIC")]
    Quic(#[from] SetupError),
}

/// The QUIC transport to the other servers.
pub struct QuicPeers {
    settings: PeerSettings,
    endpoint: Endpoint,
    hints: Arc<AddressHints>,
    /// The runtime on which links are created and driven, regardless of which task makes the first call.
    runtime: Handle,
    links: Mutex<BTreeMap<u64, (Arc<Link>, CancellationToken)>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl fmt::Debug for QuicPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicPeers(server {})", self.settings.server)
    }
}

impl QuicPeers {
    /// Creates a transport with its own UDP socket, on the caller's runtime. Sharing the agents' socket would let a
    /// flood of agent traffic push peers' responses out of the receive buffer, and one task would read for both.
    ///
    /// # Errors
    /// [`SetupError::Bind`] if the socket cannot be bound.
    pub fn new(settings: PeerSettings) -> Result<Arc<Self>, SetupError> {
        Ok(Self::with_endpoint(settings, transport::client_endpoint()?))
    }

    /// Creates a transport that dials from `endpoint`.
    pub fn with_endpoint(settings: PeerSettings, endpoint: Endpoint) -> Arc<Self> {
        let links = Mutex::default();
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        Arc::new(QuicPeers {
            settings,
            endpoint,
            hints: Arc::default(),
            runtime: Handle::current(),
            links,
            tasks,
            stop,
        })
    }

    /// Returns the addresses at which peers are looked for if they do not respond at their registered ones.
    pub fn hints(&self) -> &Arc<AddressHints> {
        &self.hints
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<u64, (Arc<Link>, CancellationToken)>> {
        self.links.lock()
    }

    fn link(&self, peer: &Peer) -> Result<Arc<Link>, PeerError> {
        let mut links = self.links();
        if let Some((link, _)) = links.get(&peer.id) {
            return Ok(link.clone());
        }
        let unreachable = |why: String| Err(PeerError::NotSent(why));
        if self.stop.is_cancelled() {
            return unreachable("this server is stopping".to_owned());
        }
        // Drop the links to removed members whenever a new link is created.
        let pins = &self.settings.pins;
        links.retain(|id, (_, stop)| {
            let member = pins.server_key(*id).is_some();
            if !member {
                stop.cancel();
            }
            member
        });
        if links.len() >= LINKS_MAX {
            return unreachable(format!(
                "the limit of {LINKS_MAX} peer connections has been reached"
            ));
        }
        let config = match self.client_config(peer.id) {
            Ok(config) => config,
            Err(error) => {
                return unreachable(optimus_host::telemetry::ErrorChain(&error).to_string());
            }
        };
        let link = Link::new(
            peer,
            self.endpoint.clone(),
            config,
            self.hints.clone(),
            self.settings.env.clone(),
        );
        let stop = self.stop.child_token();
        self.tasks
            .spawn_on(link.clone().run(stop.clone()), &self.runtime);
        links.insert(peer.id, (link.clone(), stop));
        Ok(link)
    }

    fn client_config(&self, server: u64) -> Result<quinn::ClientConfig, LinkError> {
        let PeerSettings {
            cluster,
            server: _,
            roots,
            certificate,
            pins,
            env,
        } = &self.settings;
        let expected = ExpectedServer {
            cluster: *cluster,
            server,
        };
        let tls = tls::peer_client(
            roots,
            expected,
            certificate.clone(),
            pins.clone(),
            ALPN_RAFT,
            &env.clock,
        )?;
        Ok(transport::peer_config(tls)?)
    }

    /// Notes that server `id` has just connected to this one, so a pending dial to it can be retried immediately.
    pub fn on_peer_connected(&self, id: u64) {
        if let Some((link, _)) = self.links().get(&id) {
            link.on_peer_connected();
        }
    }

    /// Closes all connections and waits for their tasks. Later calls fail.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.links().clear();
    }

    /// Like [`close`](Self::close), but also closes the UDP socket. Do not use with a shared endpoint.
    pub async fn close_endpoint(&self) {
        self.close().await;
        self.endpoint.close(
            VarInt::from_u32(close::GOING_AWAY),
            b"the server is stopping",
        );
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await; // on timeout, the peers notice later
    }
}

impl PeerTransport for QuicPeers {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        match self.link(&to) {
            Ok(link) => Box::pin(async move { link.call(&to.addr, kind, body, ttl).await }),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    fn round_trip(&self) -> Duration {
        self.links()
            .values()
            .filter_map(|(link, _)| link.round_trip())
            .max()
            .unwrap_or_default()
    }
}
