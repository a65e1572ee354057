//! The services and the state that all requests share.

use std::sync::Arc;

use bytes::Bytes;
use optimus_common::Cidr;
use optimus_control_plane::agent_calls::AgentCalls;
use optimus_control_plane::artifacts::Artifacts;
use optimus_control_plane::artifacts::sources::Sources;
use optimus_control_plane::breakers::{self, Breakers};
use optimus_control_plane::cluster::admin::ClusterAdmin;
use optimus_control_plane::identity::SecretBox;
use optimus_control_plane::identity::join_tokens::JoinTokens;
use optimus_control_plane::leader::webhooks::WebhookSender;
use optimus_control_plane::store::Store;
use optimus_control_plane::telemetry::Telemetry;
use optimus_control_plane::telemetry::metrics::Metrics;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::access;
use super::ingress_keys::IngressKeys;
use super::route::Route;
use crate::auth::Auth;
use crate::limits::{EXPORTS_MAX, Limits};
use crate::middleware::allowed_hosts::AllowedHosts;
use crate::middleware::analytics::Analytics;
use crate::middleware::concurrency_limit::ConcurrencyLimiter;
use crate::middleware::rate_limit::RateLimiter;
use crate::stream::{Hub, Streams};

/// The services that the API depends on.
#[derive(Clone)]
pub struct ApiDeps {
    pub store: Store,
    pub agents: Arc<dyn AgentCalls>,
    pub auth: Arc<Auth>,
    pub joins: Arc<dyn JoinTokens>,
    pub cluster: Arc<dyn ClusterAdmin>,
    pub secrets: Arc<dyn SecretBox>,
    pub ingress_keys: Arc<dyn IngressKeys>,
    pub artifacts: Arc<Artifacts>,
    /// Metrics registry, shared with other components.
    pub metrics: Arc<Metrics>,
    /// The latest observation of the cluster, and the history of its gauges.
    pub telemetry: Telemetry,
    pub logs: Arc<optimus_control_plane::log_history::LogHistory>,
    /// Circuit breakers for calls to the leader and to agents.
    pub breakers: Arc<Breakers>,
    /// Sends test deliveries to webhooks.
    pub webhooks: WebhookSender,
    pub sources: Option<Sources>,
    /// Unset in tests that use no bucket.
    pub bucket: Option<Arc<dyn optimus_control_plane::bucket_admin::BucketAdmin>>,
    /// Whether this server exports or archives the cluster's state.
    pub writes_snapshots: bool,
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
    /// The route table. It lists the handlers, so they get it from here instead of importing it.
    pub routes: &'static [Route],
    /// Returns the OpenAPI document of an API version, which is generated from the route table.
    pub openapi_document: fn(u8) -> Bytes,
    pub shutdown: CancellationToken,
}

impl ApiState {
    pub fn new(
        mut deps: ApiDeps,
        hosts: AllowedHosts,
        proxies: Vec<Cidr>,
        limits: Limits,
        routes: &'static [Route],
        openapi_document: fn(u8) -> Bytes,
        shutdown: CancellationToken,
    ) -> Result<Self, prometheus::Error> {
        deps.breakers.register(deps.metrics.registry())?;
        deps.store = breakers::guarded(&deps.store, deps.breakers.clone());
        let hub = Arc::new(Hub::new(
            deps.store.clone(),
            deps.agents.clone(),
            deps.telemetry.clone(),
            deps.metrics.registry(),
        )?);
        Ok(ApiState {
            deps,
            hosts,
            proxies,
            rates: RateLimiter::new(limits.user_rate, limits.address_rate),
            analytics: Analytics::default(),
            streams: Streams::new(hub, limits.streams, limits.streams_per_user),
            in_flight: ConcurrencyLimiter::with_half_per_user("requests", limits.in_flight),
            waiters: ConcurrencyLimiter::with_half_per_user(
                "long polls and streams",
                limits.waiters,
            ),
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            audit_buffer: access::AuditBuffer::default(),
            limits,
            routes,
            openapi_document,
            shutdown,
        })
    }
}
