//! The gateway: the endpoint to which agents and other servers connect.
//!
//! One QUIC endpoint serves several protocols, selected by ALPN: agents with a certificate, joining hosts with a token,
//! and servers, which are passed on to [`crate::cluster::peers`]. Until a peer has authenticated, it holds one of a bounded
//! number of admission permits and no other resources.
//!
//! ```text
//! incoming -> Admission (global and per-address permits, QUIC Retry when busy) -> TLS handshake
//!    ALPN join  -> join::serve     token -> AdmitNode -> certificate
//!    ALPN agent -> session::serve  handshake: certificate checked against the state -> NodeUp -> Welcome
//!                     sends Desired     (woken by desired::run)
//!                     sends Routing     (proxies::table)
//!                     receives Reports  -> reports::ReportQueue -> Command::Report
//!                     receives Usage    -> usage::UsageCache -> observation
//!                     receives ProxyReports -> proxies::acks -> Command::AckEndpoints; requests
//!                     Ping / Pong       -> LastHeard -> leases -> the leader -> Command::NodeDown
//!    ALPN raft  -> PeerServe::serve
//!    ALPN relay -> relay::serve    another server's request to an agent that is connected here
//! ```
//! Every server accepts sessions as long as it is in contact with a leader. An agent is trusted only about the node
//! named in its certificate.

mod admission;
mod artifacts;
mod calls;
mod desired;
mod discovery;
mod grants;
mod handshake;
mod host_security;
pub mod join;
mod known_keys;
pub mod leases;
mod log_history;
mod observation;
mod otlp;
mod proxies;
mod relay;
mod reports;
mod repositories;
mod requests;
mod servers;
mod session;
pub mod sessions;
mod trust;
pub mod usage;
mod workload_tokens;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use optimus_common::protocol::{ALPN_AGENT, ALPN_JOIN, ALPN_RAFT, ALPN_RELAY};
use optimus_common::{NodeId, Span};
use optimus_host::spawn::restart_on_panic;
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::NoPins;
use optimus_host::transport::{self, HANDSHAKE_TIMEOUT, close};
use optimus_raft::PeerHandler;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, Incoming, VarInt};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::artifacts::Artifacts;
use crate::breakers::Breakers;
use crate::cluster::peers::PeerServe;
use crate::identity::admin_token::AdminToken;
use crate::identity::{Identity, IdentityError};
use crate::store::Store;
use crate::telemetry::Telemetry;
use admission::{Admission, AdmissionPermit};
use futures_util::future::BoxFuture;
use known_keys::KnownKeys;
use leases::Leases;
use sessions::Sessions;

pub use leases::LeaseTransport;

/// Interval between pings to an agent.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// A node that has been silent for this long is down.
pub const LEASE: Duration = Duration::from_secs(5);
/// After the whole cluster starts, nodes have this long to reconnect before they are declared down.
pub const GRACE: Duration = Duration::from_secs(10);
/// How long shutdown waits for sessions to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The gateway's listen address and the settings for joining hosts.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    /// The `host:port` addresses to put in join tokens, preferred one first. If empty, the listen address is used.
    pub advertise: Vec<String>,
    /// The further hosts that the API accepts. Behind NAT, one of them is the server's public address.
    pub allow_hosts: Vec<String>,
    /// The admin token, which is given to joining servers.
    pub admin: AdminToken,
}

/// Error from starting the gateway.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("failed to listen on UDP {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("`{0}` is not an address of the form host:port")]
    Advertise(String),
}

/// State shared by the gateway's tasks.
struct Shared {
    store: Store,
    endpoint: Endpoint,
    identity: Arc<Identity>,
    advertise: Vec<String>,
    allow_hosts: Vec<String>,
    admin: AdminToken,
    admission: Arc<Admission>,
    sessions: Arc<Sessions>,
    reports: reports::ReportQueue,
    /// Serves connections from other servers. If unset, their ALPN negotiation fails.
    peers: Option<Arc<dyn PeerServe>>,
    leases: Arc<Leases>,
    usages: usage::UsageCache,
    recent_usage: observation::RecentUsage,
    host_reports: host_security::Reports,
    /// Receives the observations of the cluster; set at server startup.
    telemetry: OnceLock<Telemetry>,
    /// Set at server startup. The history holds the gateway, so this reference is weak.
    log_history: OnceLock<std::sync::Weak<crate::log_history::LogHistory>>,
    proxies: proxies::Proxies,
    requests: requests::RequestStore,
    relays: relay::Relays,
    relayed_repositories: repositories::RelayLimits,
    /// The artifacts served to agents; set at server startup.
    artifacts: OnceLock<Arc<Artifacts>>,
    breakers: Arc<Breakers>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The server side of all agent connections.
pub struct Gateway {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    local: SocketAddr,
}

impl Gateway {
    /// Binds the UDP port. Nothing is served until [`Gateway::run`].
    pub fn bind(
        store: Store,
        identity: Arc<Identity>,
        config: GatewayConfig,
    ) -> Result<Arc<Self>, GatewayError> {
        Self::bind_with_peers(store, identity, config, None)
    }

    /// Like [`Gateway::bind`], but also accepts other servers and passes their connections to `peers`.
    pub fn bind_with_peers(
        store: Store,
        identity: Arc<Identity>,
        config: GatewayConfig,
        peers: Option<Arc<dyn PeerServe>>,
    ) -> Result<Arc<Self>, GatewayError> {
        let listen = |source| GatewayError::Listen {
            address: config.listen,
            source,
        };
        let quic = match &peers {
            Some(peers) => {
                identity.quic_server_with_peers(KnownKeys::new(peers.pins(), store.clone()))?
            }
            None => identity.quic_server(KnownKeys::new(Arc::new(NoPins), store.clone()))?,
        };
        let endpoint = transport::server_endpoint(quic, config.listen, &identity.reset_secret())
            .map_err(listen)?;
        let local = endpoint.local_addr().map_err(listen)?;
        let advertise = if config.advertise.is_empty() {
            vec![local.to_string()]
        } else {
            config.advertise
        };
        if let Some(bad) = advertise
            .iter()
            .find(|a| !optimus_common::join_token::is_host_port(a))
        {
            return Err(GatewayError::Advertise(bad.clone()));
        }
        let breakers = Arc::new(Breakers::new(store.env.clock.clone()));
        let sessions = Arc::<Sessions>::default();
        let stop = CancellationToken::new();
        let leases = Leases::new(store.clone(), sessions.clone(), stop.clone());
        let requests = requests::RequestStore::new(identity.server(), store.env.clock.now());
        let shared = Shared {
            store,
            endpoint: endpoint.clone(),
            identity,
            advertise,
            allow_hosts: config.allow_hosts,
            admin: config.admin,
            admission: Admission::new(),
            relayed_repositories: repositories::RelayLimits::default(),
            sessions,
            reports: reports::ReportQueue::default(),
            peers,
            leases,
            usages: usage::UsageCache::default(),
            recent_usage: observation::RecentUsage::default(),
            host_reports: host_security::Reports::default(),
            telemetry: OnceLock::new(),
            log_history: OnceLock::new(),
            proxies: proxies::Proxies::default(),
            requests,
            relays: relay::Relays::default(),
            artifacts: OnceLock::new(),
            breakers,
            tasks: TaskTracker::new(),
            stop,
        };
        Ok(Arc::new(Gateway {
            shared: Arc::new(shared),
            endpoint,
            local,
        }))
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The circuit breakers for requests to agents. Other components share them for their own requests.
    pub fn breakers(&self) -> Arc<Breakers> {
        self.shared.breakers.clone()
    }

    /// Sets the transport to the leader. Without one, this server is assumed to be the only one. Only the first call
    /// has an effect.
    pub fn set_peers(&self, peers: Arc<dyn LeaseTransport>) {
        self.shared.leases.set_peers(peers);
    }

    /// Sets the artifact store; without it, agents are served no artifacts. Only the first call has an effect.
    pub fn set_artifacts(&self, artifacts: Arc<Artifacts>) {
        let _ = self.shared.artifacts.set(artifacts);
    }

    /// Sets the destination of this server's observations. Only the first call has an effect.
    pub fn set_telemetry(&self, telemetry: Telemetry) {
        let _ = self.shared.telemetry.set(telemetry);
    }

    /// Returns the handler of other servers' lease reports, for
    /// [`RaftNode::set_handler`](optimus_raft::RaftNode::set_handler).
    pub fn lease_handler(&self) -> Arc<dyn PeerHandler> {
        self.shared.leases.handler()
    }

    /// Returns the other server that holds a node's session, if any. Only the leader knows this.
    pub fn holder(&self, node: NodeId) -> Option<u64> {
        self.shared.leases.holder(node)
    }

    /// Returns the nodes that have a session on this server.
    pub fn connected(&self) -> Vec<NodeId> {
        self.shared.sessions.connected()
    }

    /// Returns how long ago this server last heard from a node.
    pub fn last_heard(&self, node: NodeId) -> Option<Span> {
        let at = self.shared.sessions.last_heard(node)?;
        Some(
            self.shared
                .store
                .env
                .clock
                .monotonic()
                .saturating_sub(at)
                .into(),
        )
    }

    /// Serves until `shutdown`; then closes all sessions and waits for their tasks.
    pub fn run(&self, shutdown: CancellationToken) -> BoxFuture<'_, ()> {
        // Boxed, so that the gateway is compiled in this crate and not in each caller.
        Box::pin(self.serve(shutdown))
    }

    async fn serve(&self, shutdown: CancellationToken) {
        let shared = &self.shared;
        self.spawn_supervised("desired sets", desired::run);
        self.spawn_supervised("reports", reports::run);
        self.spawn_supervised("observation", observation::run);
        self.spawn_supervised("routing table", proxies::table::run);
        self.spawn_supervised("service wake-ups", proxies::wake::run);
        self.spawn_supervised("proxy acknowledgements", proxies::acks::run);
        // Start serving before the first session, so that the earliest sessions count towards leases.
        shared
            .leases
            .serving_since(shared.store.env.clock.monotonic(), &shared.store.status());
        self.spawn_supervised("leases", |shared| {
            leases::expiry_loop(shared.leases.clone())
        });
        self.spawn_supervised("lease reports", |shared| {
            leases::report_loop(shared.leases.clone())
        });
        tracing::info!(address = %self.local, "waiting for agents");
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                incoming = self.endpoint.accept() => match incoming {
                    Some(incoming) => self.admit(incoming),
                    None => break,
                },
            }
        }
        shared.stop.cancel();
        self.endpoint.close(
            VarInt::from_u32(close::GOING_AWAY),
            b"the server is stopping",
        );
        shared.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, shared.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                tasks = shared.tasks.len(),
                "timed out waiting for agent sessions to close"
            );
        }
        // Lets the close frames go out; connections linger briefly to answer late packets.
        let _ = tokio::time::timeout(Duration::from_millis(200), self.endpoint.wait_idle()).await;
    }

    /// Runs a background loop, restarting it if necessary, until the gateway stops.
    fn spawn_supervised<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        run: impl Fn(Arc<Shared>) -> F + Send + 'static,
    ) {
        let shared = self.shared.clone();
        let task_shared = self.shared.clone();
        let start = move || run(task_shared.clone());
        self.shared.tasks.spawn(async move {
            restart_on_panic(name, &*shared.store.env.clock, &shared.stop, start).await
        });
    }

    /// Accepts, retries or refuses an incoming connection without blocking.
    fn admit(&self, incoming: Incoming) {
        let shared = &self.shared;
        let address = incoming.remote_address();
        if shared.admission.is_busy()
            && !incoming.remote_address_validated()
            && incoming.may_retry()
        {
            // A sender with a spoofed address never sees the Retry packet, and no state is kept for it.
            let _ = incoming.retry(); // `may_retry` was true
            return;
        }
        let Some(permit) = shared.admission.try_acquire(address.ip()) else {
            tracing::debug!(%address, "connection refused: too many handshakes");
            incoming.refuse();
            return;
        };
        let connecting = match incoming.accept() {
            Ok(connecting) => connecting,
            Err(error) => {
                tracing::debug!(%address, %error, "connection not accepted");
                return;
            }
        };
        let stop = shared.stop.clone();
        let shared = shared.clone();
        self.shared.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = serve(shared, connecting, address, permit) => {}
            }
        });
    }
}

/// Serves one connection from its handshake until it closes.
async fn serve(
    shared: Arc<Shared>,
    connecting: quinn::Connecting,
    address: SocketAddr,
    permit: AdmissionPermit,
) {
    let connection: Connection = match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            // This includes certificates from other clusters and long-expired ones.
            tracing::warn!(%address, reason = %transport::describe_connection_error(&error), "connection refused in the handshake");
            return;
        }
        Err(_) => {
            tracing::debug!(%address, "handshake timed out");
            return;
        }
    };
    let alpn = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok())
        .and_then(|data| data.protocol);
    match (alpn.as_deref(), &shared.peers) {
        (Some(protocol), _) if protocol == ALPN_AGENT => {
            session::serve(&shared, connection, permit).await
        }
        (Some(protocol), _) if protocol == ALPN_JOIN => {
            join::serve(&shared, connection, permit).await
        }
        (Some(protocol), Some(peers)) if protocol == ALPN_RAFT => {
            drop(permit); // non-members are refused before the first byte is read
            peers.serve(connection).await;
        }
        (Some(protocol), Some(peers)) if protocol == ALPN_RELAY => {
            drop(permit);
            relay::serve(&shared, &**peers, connection).await;
        }
        // rustls rejects a handshake without a common ALPN; this arm guards against that changing.
        _ => connection.close(VarInt::from_u32(close::PROTOCOL), b"no common protocol"),
    }
}

/// Logs a disconnect caused by the agent or the network.
fn log_disconnect(address: SocketAddr, node: NodeId, error: &transport::FrameError) {
    match error.connection() {
        Some(lost) => {
            tracing::info!(%node, %address, reason = %transport::describe_connection_error(lost), "agent disconnected")
        }
        None if error.is_violation() => {
            tracing::warn!(%node, %address, error = %ErrorChain(error), "agent violated the protocol")
        }
        None => tracing::info!(%node, %address, error = %ErrorChain(error), "agent disconnected"),
    }
}
