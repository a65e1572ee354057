//! The data that is collected about a request while it is handled.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};

use axum::response::Response;
use parking_lot::Mutex;

use crate::auth::Principal;
use crate::middleware::concurrency_limit::Permit;
use crate::middleware::ingress::Scheme;
use crate::middleware::rate_limit::{RateLimitKey, RateLimitStatus};
use crate::problem::ApiError;
use crate::request::state::ApiState;

/// Maximum number of path characters in logs and errors. Paths are untrusted and may be long.
const PATH_DISPLAY_MAX: usize = 200;

/// Truncates a path or path segment for display.
pub(crate) fn truncate_path(path: &str) -> &str {
    let end = path
        .char_indices()
        .nth(PATH_DISPLAY_MAX)
        .map_or(path.len(), |(at, _)| at);
    &path[..end]
}

/// Per-request data: created by the middleware, filled in during routing and read for the request log.
#[derive(Debug)]
pub(crate) struct RequestTrace {
    pub request_id: String,
    /// Truncated to [`PATH_DISPLAY_MAX`] characters.
    pub path: String,
    /// Client IP, taking trusted proxies into account.
    pub client: IpAddr,
    /// The scheme that the client used. It is HTTPS unless the request came through the ingress.
    pub scheme: Scheme,
    /// Set for the host's root user and for in-process requests. They need no credential and bypass every limit that
    /// other clients can exhaust. The principal's permissions still apply.
    pub root: Option<Principal>,
    /// W3C trace id, if the client sent one.
    pub trace_id: Option<String>,
    /// Whether the client identifies itself as `optimus mcp`. This only labels audit records, and grants nothing.
    pub via_mcp: bool,
    pub route: OnceLock<&'static str>,
    pub principal: OnceLock<Arc<str>>,
    /// The client's remaining rate limit, for the response headers.
    pub rate_status: Mutex<Option<RateLimitStatus>>,
    /// Set if the client asked the handler to wait (long poll or stream).
    pub waited: OnceLock<()>,
    /// The in-flight permit. A handler that waits for long releases it.
    pub in_flight: Mutex<Option<Permit>>,
}

impl RequestTrace {
    /// Creates the trace for a request that this server sends to itself as `principal`.
    pub fn in_process(principal: Principal, request_id: String, path: &str) -> Self {
        RequestTrace {
            request_id,
            path: truncate_path(path).to_owned(),
            client: Ipv4Addr::LOCALHOST.into(),
            scheme: Scheme::Https,
            root: Some(principal),
            trace_id: None,
            via_mcp: false,
            route: OnceLock::new(),
            principal: OnceLock::new(),
            rate_status: Mutex::new(None),
            waited: OnceLock::new(),
            in_flight: Mutex::new(None),
        }
    }

    /// Creates the trace for sub-request `n` of a batch.
    pub fn for_subrequest(batch: &RequestTrace, n: usize, path: &str) -> Self {
        RequestTrace {
            request_id: format!("{}.{n}", batch.request_id),
            path: truncate_path(path).to_owned(),
            client: batch.client,
            scheme: batch.scheme,
            root: batch.root.clone(),
            trace_id: batch.trace_id.clone(),
            via_mcp: batch.via_mcp,
            route: OnceLock::new(),
            principal: OnceLock::new(),
            rate_status: Mutex::new(None),
            waited: OnceLock::new(),
            in_flight: Mutex::new(None),
        }
    }

    /// Assigns the in-flight permit to `user`, so that one user cannot hold all permits.
    pub fn assign_user(&self, shared: &ApiState, user: &Arc<str>) -> Result<(), ApiError> {
        // A sub-request of a batch has no permit of its own.
        self.in_flight
            .lock()
            .as_mut()
            .map_or(Ok(()), |permit| shared.in_flight.assign(permit, user))
    }

    /// Builds the response that reports `error` for this request.
    pub fn error_response(&self, error: ApiError) -> Response {
        error.into_response(&self.request_id, &self.path, self.trace_id.as_deref())
    }

    /// Releases the in-flight permit.
    pub fn release_permit(&self) {
        drop(self.in_flight.lock().take());
    }

    pub fn check_address_rate(&self, shared: &ApiState) -> Result<(), ApiError> {
        if self.root.is_some() {
            Ok(())
        } else {
            self.check_rate(shared, RateLimitKey::address(self.client))
        }
    }

    /// Counts the request against the rate limit of `key`.
    pub fn check_rate(&self, shared: &ApiState, key: RateLimitKey) -> Result<(), ApiError> {
        let counted = shared
            .rates
            .try_acquire(key, shared.deps.store.env.clock.monotonic());
        let (status, error) = match counted {
            Ok(status) => (status, None),
            Err((error, status)) => (Some(status), Some(error)),
        };
        if let Some(new) = status {
            let mut status = self.rate_status.lock();
            *status = Some(status.map_or(new, |old| old.tighter(new)));
        }
        error.map_or(Ok(()), Err)
    }
}
