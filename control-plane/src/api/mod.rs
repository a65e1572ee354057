//! The REST API (`/v1`), served over TLS.
//!
//! Each connection ([`server`]) passes its requests through `middleware` (request id, limits, host check, panic
//! recovery, logging). The router then picks a route from the table in [`routes`] and checks its permission. The
//! handler (`v1`) either responds from a state snapshot or proposes a command. The API makes no decisions: `apply`
//! does, and the core crate renders the views.

mod access;
mod allowed_hosts;
mod analytics;
mod client_ip;
mod compress;
mod concurrency_limit;
mod console;
mod context;
#[cfg(test)]
mod contract;
mod filter;
mod idempotency;
mod json;
mod list_options;
mod logs;
mod merge;
mod middleware;
mod ndjson;
pub mod openapi;
mod paging;
mod preconditions;
pub mod problem;
mod projection;
mod rate_limit;
pub mod routes;
pub mod server;
mod sort_key;
pub mod stream;
pub mod v1;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Cidr;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use console::is_built as console_is_built;
pub(crate) use filter::Filter;
pub use json::{BODY_MAX, DEPTH_MAX};
pub use server::{RootSocket, SOCKET_FILE, serve};
pub use watch::WAIT_MAX;

use crate::agent_calls::AgentCalls;
use crate::artifacts::Artifacts;
use crate::auth::Auth;
use crate::breakers::{self, Breakers};
use crate::cluster_admin::ClusterAdmin;
use crate::identity::SecretBox;
use crate::join_tokens::JoinTokens;
use crate::metrics::Metrics;
use crate::sources::Sources;
use crate::store::Store;
use crate::webhooks::WebhookSender;
use allowed_hosts::AllowedHosts;
use analytics::Analytics;
use concurrency_limit::ConcurrencyLimiter;
use rate_limit::RateLimiter;
use stream::{Hub, Streams};

/// Maximum number of requests in flight; further ones get 503. One user may hold half of them.
pub const IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of concurrent long polls and NDJSON streams; further ones get 503. One user may hold half of them.
pub const WAITERS_MAX: usize = 1024;

/// Maximum number of concurrent exports; further ones get 503. Each holds the serialized state in memory, and briefly
/// another 128 MiB if a passphrase is used.
pub const EXPORTS_MAX: usize = 1;

/// Limits of one API server. Production uses the defaults; tests use smaller values.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// [`server::CONNECTIONS_MAX`]
    pub connections: usize,
    /// [`server::CONNECTIONS_PER_ADDRESS`]
    pub connections_per_address: usize,
    /// [`IN_FLIGHT_MAX`]
    pub in_flight: usize,
    /// [`WAITERS_MAX`]
    pub waiters: usize,
    /// [`stream::STREAMS_MAX`]
    pub streams: usize,
    /// [`stream::STREAMS_PER_USER`]
    pub streams_per_user: usize,
    /// [`server::HANDSHAKE_TIMEOUT`]
    pub handshake: Duration,
    /// [`server::HEADER_TIMEOUT`]
    pub header: Duration,
    /// [`routes::REQUEST_TIMEOUT`]
    pub request: Duration,
    /// [`rate_limit::USER_RATE`]; 0 disables the limit.
    pub user_rate: u32,
    /// [`rate_limit::ADDRESS_RATE`]; 0 disables the limit.
    pub address_rate: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections: server::CONNECTIONS_MAX,
            connections_per_address: server::CONNECTIONS_PER_ADDRESS,
            in_flight: IN_FLIGHT_MAX,
            waiters: WAITERS_MAX,
            streams: stream::STREAMS_MAX,
            streams_per_user: stream::STREAMS_PER_USER,
            handshake: server::HANDSHAKE_TIMEOUT,
            header: server::HEADER_TIMEOUT,
            request: routes::REQUEST_TIMEOUT,
            user_rate: rate_limit::USER_RATE,
            address_rate: rate_limit::ADDRESS_RATE,
        }
    }
}

/// Listeners, TLS settings and limits of the API server.
pub struct ApiConfig {
    /// TCP listeners, already bound by the caller.
    pub listeners: Vec<TcpListener>,
    /// Unix socket for the host's root user.
    pub root: Option<RootSocket>,
    /// Certificate and protocol versions. The API server sets ALPN itself.
    pub tls: Arc<rustls::ServerConfig>,
    /// Allowed host names (or `name:port`), in addition to `localhost`, loopback and the listen addresses.
    pub allowed_hosts: Vec<String>,
    /// Proxies whose forwarding headers are trusted to identify the client.
    pub trusted_proxies: Vec<Cidr>,
    pub limits: Limits,
}

/// The services that the API depends on.
#[derive(Clone)]
pub struct ApiDeps {
    pub store: Store,
    pub agents: Arc<dyn AgentCalls>,
    pub auth: Arc<Auth>,
    pub joins: Arc<dyn JoinTokens>,
    pub cluster: Arc<dyn ClusterAdmin>,
    pub secrets: Arc<dyn SecretBox>,
    pub artifacts: Arc<Artifacts>,
    /// Metrics registry, shared with other components.
    pub metrics: Arc<Metrics>,
    /// Circuit breakers for calls to the leader and to agents.
    pub breakers: Arc<Breakers>,
    /// Sends test deliveries to webhooks.
    pub webhooks: WebhookSender,
    pub sources: Option<Sources>,
}

/// State shared by all requests of one API server.
pub(crate) struct ApiState {
    pub deps: ApiDeps,
    pub hosts: AllowedHosts,
    pub proxies: Vec<Cidr>,
    pub rates: RateLimiter,
    pub analytics: Analytics,
    pub in_flight: ConcurrencyLimiter,
    pub waiters: ConcurrencyLimiter,
    /// Permits for running exports.
    pub exports: Arc<Semaphore>,
    pub streams: Streams,
    /// Audit entries that have no accompanying state change.
    pub audit_buffer: access::AuditBuffer,
    pub limits: Limits,
    pub shutdown: CancellationToken,
}

impl ApiState {
    fn new(
        mut deps: ApiDeps,
        hosts: AllowedHosts,
        proxies: Vec<Cidr>,
        limits: Limits,
        shutdown: CancellationToken,
    ) -> Result<Self, prometheus::Error> {
        deps.breakers.register(deps.metrics.registry())?;
        deps.store = breakers::guarded(&deps.store, deps.breakers.clone());
        let hub = Arc::new(Hub::new(deps.store.clone(), deps.agents.clone(), deps.metrics.registry())?);
        Ok(ApiState {
            deps,
            hosts,
            proxies,
            rates: RateLimiter::new(limits.user_rate, limits.address_rate),
            analytics: Analytics::default(),
            streams: Streams::new(hub, limits.streams, limits.streams_per_user),
            in_flight: ConcurrencyLimiter::with_half_per_user("requests", limits.in_flight),
            waiters: ConcurrencyLimiter::with_half_per_user("long polls and streams", limits.waiters),
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            audit_buffer: access::AuditBuffer::default(),
            limits,
            shutdown,
        })
    }
}
