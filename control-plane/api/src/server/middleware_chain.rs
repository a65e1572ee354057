//! The middleware that every request passes: request id, in-flight limit, host check, panic recovery, logging, metrics and
//! security headers.

use std::net::{IpAddr, Ipv4Addr};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use futures_util::FutureExt;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use parking_lot::Mutex;
use tower::ServiceExt;

use crate::auth::Principal;
use crate::middleware::analytics::CompletedRequest;
use crate::middleware::concurrency_limit::Permit;
use crate::middleware::ingress::{Forwarded, Scheme};
use crate::middleware::{allowed_hosts, client_ip, compress};
use crate::problem::ApiError;
use crate::request::state::ApiState;
use crate::request::trace::{RequestTrace, truncate_path};

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// Maximum length of a client-supplied request id.
pub const REQUEST_ID_MAX: usize = 64;
/// Paths that skip the host check, because probes and joining hosts use the names of pods and load balancers. They accept no
/// cookie and reveal nothing, so DNS rebinding gains nothing from them.
const ANY_HOST_PATHS: [&str; 4] = [
    "/healthz",
    "/readyz",
    "/v1/join-tokens:exchange",
    "/v2/join-tokens:exchange",
];

/// The remote end of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Peer {
    /// The remote address, and the connection's permit.
    Network(IpAddr, Arc<Mutex<Permit>>),
    /// The host's root user, connected through the Unix socket in the data directory.
    Root(Principal),
}

/// Handles one request. Errors and panics are turned into responses.
pub(crate) async fn handle_request(
    shared: Arc<ApiState>,
    router: Router,
    peer: Peer,
    mut request: Request<Body>,
) -> Response {
    let started = Instant::now();
    let method = request.method().clone();
    let forwarded = Forwarded::extract(request.headers_mut(), || {
        shared.deps.ingress_keys.proxy_token()
    });
    let is_localhost =
        forwarded.is_some() && allowed_hosts::is_for_localhost(request.uri(), request.headers());
    let (client, root) = match (peer, forwarded) {
        (Peer::Network(_, permit), Some(forwarded)) => {
            // A proxy carries many clients' connections, so the limit for one address does not apply to it.
            permit.lock().unassign();
            forwarded.adapt_request(request.headers_mut());
            (forwarded.client, None)
        }
        (Peer::Network(address, _), None) => (
            client_ip::resolve(&shared.proxies, address, request.headers(), || {
                let state = shared.deps.store.state();
                state
                    .ingress
                    .settings
                    .trusted_headers
                    .iter()
                    .any(|name| name == "forwarded")
            }),
            None,
        ),
        (Peer::Root(root), _) => (Ipv4Addr::LOCALHOST.into(), Some(root)),
    };
    let trace = Arc::new(RequestTrace {
        request_id: request_id(&shared, request.headers()),
        path: truncate_path(request.uri().path()).to_owned(),
        client,
        scheme: forwarded.map_or(Scheme::Https, |forwarded| forwarded.scheme),
        root,
        trace_id: trace_id(request.headers()),
        via_mcp: request
            .headers()
            .get(http::header::USER_AGENT)
            .is_some_and(|agent| agent.as_bytes().starts_with(b"optimus-mcp/")),
        route: OnceLock::new(),
        principal: OnceLock::new(),
        rate_status: Mutex::new(None),
        waited: OnceLock::new(),
        in_flight: Mutex::new(None),
    });
    let admitted = admit(&shared, &trace, &request);
    let mut response = match admitted {
        Err(error) => trace.error_response(error),
        Ok(()) => {
            request.extensions_mut().insert(trace.clone());
            request.extensions_mut().insert(router.clone()); // used to dispatch the sub-requests of a batch
            match AssertUnwindSafe(router.oneshot(request))
                .catch_unwind()
                .await
            {
                Ok(Ok(response)) => response,
                Ok(Err(never)) => match never {},
                Err(panic) => {
                    let message = panic_text(panic.as_ref());
                    trace.error_response(ApiError::internal(format!("panic: {message}")))
                }
            }
        }
    };
    // Release the permit once the response head is ready. Streams have their own limit.
    trace.release_permit();
    if method == Method::HEAD {
        // The router already strips the body and sets the length for route responses. This covers errors created here.
        *response.body_mut() = Body::empty();
    }
    add_standard_headers(response.headers_mut(), &trace.request_id);
    if let Some(forwarded) = forwarded {
        forwarded.adapt_response(response.headers_mut(), is_localhost);
    }
    compress::weaken_etag(response.headers_mut());
    if let Some(limit_status) = *trace.rate_status.lock() {
        limit_status.write_headers(response.headers_mut());
    }
    if let Some(id) = &trace.trace_id {
        let span = shared.deps.store.env.new_id().as_u64_pair().1;
        let value = HeaderValue::try_from(format!("00-{id}-{span:016x}-01"))
            .expect("hex digits are a valid header value");
        response.headers_mut().insert(TRACEPARENT, value);
    }
    let route = trace.route.get().copied().unwrap_or("unmatched");
    let status = response.status();
    let took = started.elapsed();
    shared
        .deps
        .metrics
        .observe_request(&method, route, status, took);
    let principal = trace.principal.get().map_or("-", |name| &**name);
    let address;
    let client = match principal {
        "-" | "anonymous" => {
            address = trace.client.to_string();
            address.as_str()
        }
        user => user,
    };
    let waited = trace.waited.get().is_some();
    let request_id = &trace.request_id;
    let completed = CompletedRequest {
        method: &method,
        route,
        status,
        duration: took,
        is_long_poll: waited,
        client,
        request_id,
    };
    shared
        .analytics
        .observe(completed, shared.deps.store.env.clock.now());
    let millis = took.as_secs_f64() * 1000.0;
    let trace_id = trace.trace_id.as_deref();
    if status.is_server_error() {
        tracing::warn!(target: "optimus::request", %method, route, status = status.as_u16(), millis, principal, request_id, trace_id, client = %trace.client, "request");
    } else if method.is_safe() {
        tracing::debug!(target: "optimus::request", %method, route, status = status.as_u16(), millis, principal, request_id, trace_id, client = %trace.client, "request");
    } else {
        tracing::info!(target: "optimus::request", %method, route, status = status.as_u16(), millis, principal, request_id, trace_id, client = %trace.client, "request");
    }
    response
}

/// Applies the in-flight limit, the host check and the per-address rate limit. Root is exempt.
fn admit(shared: &ApiState, trace: &RequestTrace, request: &Request<Body>) -> Result<(), ApiError> {
    if trace.root.is_some() {
        return Ok(());
    }
    *trace.in_flight.lock() = Some(shared.in_flight.try_acquire()?);
    let is_api_domain = |host: &str| {
        shared
            .deps
            .store
            .state()
            .ingress
            .settings
            .api_domain
            .as_deref()
            == Some(host)
    };
    if !ANY_HOST_PATHS.contains(&request.uri().path()) {
        shared.hosts.check(
            request.uri(),
            request.headers(),
            trace.scheme,
            is_api_domain,
        )?;
    }
    trace.check_address_rate(shared)
}

/// Extracts the trace id from `traceparent: 00-TRACE-SPAN-FLAGS`.
fn trace_id(headers: &HeaderMap) -> Option<String> {
    let mut parts = headers.get(TRACEPARENT)?.to_str().ok()?.split('-');
    let version = parts.next()?;
    let id = parts.next()?;
    let span = parts.next()?;
    let hex = |text: &str, length: usize| {
        text.len() == length
            && text
                .bytes()
                .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
            && text.bytes().any(|b| b != b'0')
    };
    (version.len() == 2 && version != "ff" && hex(id, 32) && hex(span, 16)).then(|| id.to_owned())
}

/// Returns the client's request id if it is safe for logs and headers, and generates one otherwise.
fn request_id(shared: &ApiState, headers: &HeaderMap) -> String {
    headers
        .get(REQUEST_ID)
        .and_then(|value| value.to_str().ok())
        .filter(|id| is_valid_request_id(id))
        .map_or_else(|| shared.deps.store.env.new_id().to_string(), str::to_owned)
}

fn is_valid_request_id(id: &str) -> bool {
    (1..=REQUEST_ID_MAX).contains(&id.len())
        && id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("unknown")
}

fn add_standard_headers(headers: &mut HeaderMap, request_id: &str) {
    let id =
        HeaderValue::from_str(request_id).unwrap_or_else(|_| HeaderValue::from_static("unknown"));
    headers.insert(REQUEST_ID, id);
    for (name, value) in [
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
        (
            CONTENT_SECURITY_POLICY,
            "default-src 'none'; frame-ancestors 'none'",
        ),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
    ] {
        // Keep existing values: console pages set their own policy.
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn trace_id_requires_a_valid_traceparent() {
        let parse = |value: &str| {
            trace_id(&HeaderMap::from_iter([(
                TRACEPARENT,
                HeaderValue::from_str(value).unwrap(),
            )]))
        };
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(
            parse(&format!("00-{id}-00f067aa0ba902b7-01")).as_deref(),
            Some(id)
        );
        let zeros = format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32));
        for bad in [
            "",
            "00",
            "00-xyz-00f067aa0ba902b7-01",
            &zeros,
            &format!("ff-{id}-00f067aa0ba902b7-01"),
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn unsafe_request_ids_are_rejected() {
        assert!(is_valid_request_id("ci-42_a.b"));
        for bad in [
            "",
            "a b",
            "a\nb",
            "é",
            "<script>",
            &"a".repeat(REQUEST_ID_MAX + 1),
        ] {
            assert!(!is_valid_request_id(bad), "{bad}");
        }
    }
}
