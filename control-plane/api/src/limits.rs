//! Limits on connections, requests and streams.

use std::time::Duration;

use crate::middleware::rate_limit;
use crate::stream;

/// Maximum number of open connections. Further ones wait in the kernel's accept queue.
pub const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of connections from one address (for IPv6, one /64); further ones are closed. Trusted proxies are
/// exempt, because they carry other clients' connections. WebSockets have their own limits.
pub const CONNECTIONS_PER_ADDRESS: usize = CONNECTIONS_MAX / 4;
/// Time limit for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for receiving a request's headers. Also the idle timeout of HTTP/1.1 connections.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a handler to start its response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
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
    /// [`CONNECTIONS_MAX`]
    pub connections: usize,
    /// [`CONNECTIONS_PER_ADDRESS`]
    pub connections_per_address: usize,
    /// [`IN_FLIGHT_MAX`]
    pub in_flight: usize,
    /// [`WAITERS_MAX`]
    pub waiters: usize,
    /// [`stream::STREAMS_MAX`]
    pub streams: usize,
    /// [`stream::STREAMS_PER_USER`]
    pub streams_per_user: usize,
    /// [`HANDSHAKE_TIMEOUT`]
    pub handshake: Duration,
    /// [`HEADER_TIMEOUT`]
    pub header: Duration,
    /// [`REQUEST_TIMEOUT`]
    pub request: Duration,
    /// [`rate_limit::USER_RATE`]; 0 disables the limit.
    pub user_rate: u32,
    /// [`rate_limit::ADDRESS_RATE`]; 0 disables the limit.
    pub address_rate: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections: CONNECTIONS_MAX,
            connections_per_address: CONNECTIONS_PER_ADDRESS,
            in_flight: IN_FLIGHT_MAX,
            waiters: WAITERS_MAX,
            streams: stream::STREAMS_MAX,
            streams_per_user: stream::STREAMS_PER_USER,
            handshake: HANDSHAKE_TIMEOUT,
            header: HEADER_TIMEOUT,
            request: REQUEST_TIMEOUT,
            user_rate: rate_limit::USER_RATE,
            address_rate: rate_limit::ADDRESS_RATE,
        }
    }
}
