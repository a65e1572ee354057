//! API types for `GET /v1/analytics`: recent request statistics of one server's API.

use std::collections::BTreeMap;

use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One server's request statistics for the last 30 to 60 minutes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Analytics {
    /// The responding server. Each server keeps its own statistics.
    pub server: u64,
    pub since: Timestamp,
    pub requests: u64,
    /// Error responses by kind: `malformed`, `denied`, `not_found`, `conflict`, `limited`, `unavailable` or `fault`.
    pub errors: BTreeMap<String, u64>,
    /// Statistics per route, ordered by total time spent, highest first.
    pub routes: Vec<RouteStats>,
    /// The slowest requests, slowest first.
    pub slowest: Vec<SlowRequest>,
    /// The clients with the most requests, identified by credential, or by address if unauthenticated.
    pub clients: Vec<ClientStats>,
    /// The number of open WebSocket connections.
    pub streams: u64,
    /// The circuit breakers that are not closed, for peers that failed to respond.
    pub breakers: Vec<BreakerView>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RouteFigures)]
pub struct RouteStats {
    pub method: String,
    /// The route, such as `/v1/workloads`. `console` covers the console's files, and `unmatched` covers unknown paths.
    pub route: String,
    pub requests: u64,
    pub errors: BTreeMap<String, u64>,
    /// Median time to the response headers, in milliseconds. Percentiles are accurate to one eighth.
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SlowRequest {
    pub at: Timestamp,
    pub method: String,
    pub route: String,
    pub status: u16,
    pub ms: f64,
    pub client: String,
    /// Identifies the request in the server's log.
    pub request_id: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClientFigures)]
pub struct ClientStats {
    pub client: String,
    pub requests: u64,
    pub errors: u64,
}

/// A circuit breaker that is not closed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BreakerView {
    /// The peer that the breaker guards, such as `leader/3` or `agent/ID`.
    pub of: String,
    /// `open`: no requests are sent. `half-open`: one probe request is allowed.
    pub state: String,
}
