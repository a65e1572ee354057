//! Handles one request: routes it, applies the route's policy, forwards it and records the result.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use http::header::{self, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use optimus_common::routing::PROXY_TOKEN_HEADER;

use super::Connection;
use super::access_line::AccessLine;
use super::dot_segments::has_parent_segment;
use super::forward::forward;
use super::gate::{self, Revocation};
use super::grpc;
use super::headers::{self, Origin};
use super::health;
use super::limits::{self, LINGER_TIMEOUT, Limit, REQUEST_HEAD_MAX};
use super::request_id::RequestId;
use super::response::{ResponseBody, error, text};
use super::site::{self, ResponseFilter};
use crate::shared::Shared;
use crate::table::Table;
use crate::table::backend::{Backend, Endpoint, log_time};
use crate::table::body::{ClientBody, RequestBody};
use crate::upstream::Attempts;

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
const ROBOTS_TAG: HeaderName = HeaderName::from_static("x-robots-tag");
/// Maximum number of access log lines between two collections, which the agent makes once a second. Further requests
/// are only counted.
const ACCESS_LOG_MAX: usize = 5000;
/// The status that is logged if the client leaves before the response, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// A request that matched a route.
struct Routed {
    /// The route's entry in `ingress.ports`.
    port: Option<optimus_common::Name>,
    backend: Arc<Backend>,
    origin: Origin,
    authority: Authority,
    prefix_length: usize,
    /// The token to present, if the backend is the API.
    api_token: Option<HeaderValue>,
    is_trusted_peer: bool,
    /// Whether search engines must not index the host.
    is_noindex: bool,
    request_id: RequestId,
    user_agent: Option<HeaderValue>,
}

impl Routed {
    fn user_agent(&self) -> &[u8] {
        self.user_agent.as_ref().map_or(b"", HeaderValue::as_bytes)
    }
}

/// Logs a request as abandoned if it is dropped before [`Self::disarm`]. hyper drops the handler when the client leaves.
struct AbandonGuard<'a> {
    shared: &'a Shared,
    routed: &'a Routed,
    request: Option<(&'a Method, &'a Uri)>,
    started: Instant,
    endpoint: Option<Endpoint>,
}

impl AbandonGuard<'_> {
    /// Returns the replica that was tried last.
    fn disarm(&mut self) -> Option<Endpoint> {
        self.request = None;
        self.endpoint.take()
    }
}

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request
            && let Ok(status) = StatusCode::from_u16(CLIENT_CLOSED_REQUEST)
        {
            // The request is not counted, because it is evidence of neither a failure nor a success.
            record(
                self.shared,
                self.routed,
                request,
                status,
                self.endpoint.as_ref(),
                self.started,
                false,
            );
        }
    }
}

pub async fn handle(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let is_http1 = request.version() != Version::HTTP_2;
    let is_grpc = grpc::is_call(request.version(), request.headers());
    // The framing guard lingers for HTTP/1, and gRPC clients expect the reset.
    let linger = (!is_http1 && !is_grpc).then_some(LINGER_TIMEOUT);
    let request = request.map(|body| ClientBody::new(body, linger));
    let refusal = check_head(&connection, &request).map(Box::new);
    let is_refused = refusal.is_some();
    // The framing guard cannot follow a chunked body, so it could not check the next request.
    let is_last = is_refused || request.headers().contains_key(header::TRANSFER_ENCODING);
    let routed = match refusal {
        Some(refusal) => Err(refusal),
        None => route(&connection, &connection.shared.table.load(), &request),
    };
    let mut response = match routed {
        // Load balancers send any Host header, or none. The future is boxed so that other requests do not carry it.
        _ if !is_refused && request.uri().path() == health::PATH => {
            Box::pin(health::respond(&connection.shared)).await
        }
        Ok(routed) => {
            let is_private = routed.backend.is_private();
            let filter = ResponseFilter::new(&routed.backend, &request, routed.origin.is_https);
            let mut response = serve(&connection, &routed, request).await;
            // The filter runs later, so that `ingress.headers` can remove these headers.
            routed.request_id.add_to_response(response.headers_mut());
            if routed.is_noindex {
                let noindex = HeaderValue::from_static("noindex");
                response.headers_mut().append(ROBOTS_TAG, noindex);
            }
            let mut response = match filter {
                Some(filter) => filter.apply(response),
                None => response,
            };
            if is_private {
                gate::forbid_shared_caching(response.headers_mut());
            }
            response
        }
        Err(response) => *response,
    };
    if is_grpc {
        grpc::convert_error(&mut response);
    }
    let refuses_upload =
        !response.status().is_success() && connection.framing.is_uploading.load(Ordering::Relaxed);
    if is_http1
        && (is_last || refuses_upload || connection.shared.replaced.is_cancelled())
        && response.status() != StatusCode::SWITCHING_PROTOCOLS
    {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Returns the refusal if the request's head exceeds a limit or its framing is ambiguous.
fn check_head(
    connection: &Connection,
    request: &Request<ClientBody>,
) -> Option<Response<ResponseBody>> {
    let exceeded = match request.version() {
        Version::HTTP_2 => {
            limits::are_too_large(request.headers(), REQUEST_HEAD_MAX).then_some(Limit::RequestHead)
        }
        _ => connection.framing.exceeded.get().copied(),
    };
    if let Some(limit) = exceeded {
        return Some(error(limit.status(), &limit.to_string()));
    }
    let is_ambiguous = connection.framing.is_ambiguous.load(Ordering::Relaxed);
    is_ambiguous.then(|| error(StatusCode::BAD_REQUEST, "the request's length is ambiguous"))
}

/// Finds the request's route, or returns the response that the proxy gives itself.
fn route(
    connection: &Connection,
    table: &Table,
    request: &Request<ClientBody>,
) -> Result<Routed, Box<Response<ResponseBody>>> {
    if request.method() == Method::CONNECT {
        return Err(Box::new(error(
            StatusCode::METHOD_NOT_ALLOWED,
            "CONNECT is not supported",
        )));
    }
    let authority = authority(request).ok_or_else(|| {
        error(
            StatusCode::BAD_REQUEST,
            "the request needs exactly one valid Host header",
        )
    })?;
    let host = normalize(authority.host());
    let path = request.uri().path();
    if has_parent_segment(path) {
        return Err(Box::new(error(
            StatusCode::BAD_REQUEST,
            "the request's path has a `..` segment",
        )));
    }
    if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
        && let Some((challenge, _)) = table
            .challenges
            .get(&*host)
            .filter(|(challenge, _)| challenge.token == token)
    {
        return Err(Box::new(text(
            StatusCode::OK,
            challenge.key_authorization.clone(),
        )));
    }
    let (prefix, backend) = table
        .routes
        .find(&host, path)
        .ok_or_else(|| error(StatusCode::NOT_FOUND, "no service has this host and path"))?;
    let origin = headers::origin(request.headers(), connection.peer, |address| {
        table.is_trusted_proxy(address)
    });
    let https_port = connection.shared.https_port.load(Ordering::Relaxed);
    // Without a certificate, a redirect would lead to an error.
    if !origin.is_https && https_port != 0 && table.certificates.get(&host).is_some() {
        // A client that used the default port is behind a port mapping, if this proxy's port is another.
        let port = if authority.port().is_some() && https_port != 443 {
            format!(":{https_port}")
        } else {
            String::new()
        };
        let location = format!(
            "https://{host}{port}{}",
            request
                .uri()
                .path_and_query()
                .map_or("/", |target| target.as_str())
        );
        let mut response = text(StatusCode::PERMANENT_REDIRECT, "");
        response
            .headers_mut()
            .extend(HeaderValue::try_from(location).map(|location| (header::LOCATION, location)));
        return Err(Box::new(response));
    }
    if prefix.is_empty()
        && let Some(redirect) =
            site::redirect(backend, &host, &authority, request.uri(), origin.is_https)
    {
        return Err(Box::new(redirect));
    }
    let api = table
        .settings
        .api
        .as_ref()
        .filter(|_| backend.service.is_none());
    let port = (backend.service.as_ref())
        .and_then(|service| service.policy.port_for(service.all_routes(), &host, prefix));
    let is_noindex = (backend.service.as_ref()).is_some_and(|service| service.is_noindex(&host));
    Ok(Routed {
        is_noindex,
        port: port.cloned(),
        backend: Arc::clone(backend),
        origin,
        prefix_length: prefix.len(),
        api_token: api.and_then(|api| HeaderValue::from_bytes(&api.token.0).ok()),
        is_trusted_peer: table.is_trusted_proxy(connection.peer.client),
        request_id: RequestId::for_request(request.headers()),
        user_agent: request.headers().get(header::USER_AGENT).cloned(),
        authority,
    })
}

fn authority(request: &Request<ClientBody>) -> Option<Authority> {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let (first, None) = (hosts.next(), hosts.next()) else {
        return None;
    };
    let authority = request
        .uri()
        .authority()
        .cloned()
        .or_else(|| Authority::try_from(first?.as_bytes()).ok())?;
    (!authority.as_str().contains('@')).then_some(authority)
}

fn normalize(host: &str) -> Cow<'_, str> {
    let host = host.strip_suffix('.').unwrap_or(host);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    }
}

async fn serve(
    connection: &Connection,
    routed: &Routed,
    mut request: Request<ClientBody>,
) -> Response<ResponseBody> {
    let shared = &connection.shared;
    let backend = &routed.backend;
    let started = Instant::now();
    let method = request.method().clone();
    let uri = request.uri().clone();
    let finish = |response: Response<ResponseBody>, endpoint: Option<&Endpoint>| {
        record(
            shared,
            routed,
            (&method, &uri),
            response.status(),
            endpoint,
            started,
            true,
        );
        response
    };
    if routed
        .backend
        .policy
        .denies(routed.origin.client, routed.user_agent())
    {
        // A blocked client says nothing about the service's health.
        let status = StatusCode::FORBIDDEN;
        record(
            shared,
            routed,
            (&method, &uri),
            status,
            None,
            started,
            false,
        );
        return error(status, "this client is blocked");
    }
    if let Some(refusal) = check_policy(routed, &request, started) {
        return finish(refusal, None);
    }
    let admitted = gate::admit(
        shared,
        backend,
        routed.origin,
        &routed.authority,
        routed.prefix_length,
        &request,
    );
    let admitted =
        admitted.and_then(|admission| site::check_maintenance(backend).map(|()| admission));
    let admission = match admitted {
        Ok(admission) => admission,
        Err(reply) => {
            // Login and maintenance responses say nothing about the service's health.
            record(
                shared,
                routed,
                (&method, &uri),
                reply.status(),
                None,
                started,
                false,
            );
            return *reply;
        }
    };
    let known_key = backend
        .policy
        .sticky
        .then(|| headers::sticky_key(request.headers()))
        .flatten();
    let sticky_key = backend
        .policy
        .sticky
        .then(|| known_key.unwrap_or_else(rand::random));
    let protocol = headers::requested_upgrade(request.headers())
        .filter(|_| request.version() == Version::HTTP_11);
    let client_upgrade = protocol.is_some().then(|| hyper::upgrade::on(&mut request));
    let Some(mut request) = rewrite(connection, routed, request, protocol) else {
        return finish(
            error(StatusCode::BAD_REQUEST, "the request target is invalid"),
            None,
        );
    };
    admission.rewrite_request(request.headers_mut());
    let volume = address_upload(backend, &mut request);
    let port = volume.as_ref().or(routed.port.as_ref());

    let mut revocation = Revocation::watch(shared, &admission);
    let attempts = Attempts::new(Arc::clone(backend), sticky_key, started);
    let mut guard = AbandonGuard {
        shared,
        routed,
        request: Some((&method, &uri)),
        started,
        endpoint: None,
    };
    let forwarded = tokio::select! {
        biased;
        forwarded = forward(shared, attempts, port, request, &mut guard.endpoint) => Some(forwarded),
        () = &mut revocation => None,
    };
    let endpoint = guard.disarm();
    let mut response = match forwarded {
        None => return finish(gate::revoked(), None),
        Some(Ok(response)) => response,
        Some(Err(failure)) => {
            return finish(error(failure.status, &failure.reason), endpoint.as_ref());
        }
    };
    let switched_to = (response.status() == StatusCode::SWITCHING_PROTOCOLS)
        .then(|| response.headers().get(header::UPGRADE).cloned());
    headers::remove_hop_by_hop(response.headers_mut());
    if let Some(switched_to) = switched_to {
        let (Some(protocol), Some(client_upgrade)) = (switched_to, client_upgrade) else {
            return finish(
                error(
                    StatusCode::BAD_GATEWAY,
                    "the service switched protocols unasked",
                ),
                endpoint.as_ref(),
            );
        };
        headers::set_upgrade(response.headers_mut(), protocol);
        connection
            .framing
            .is_upgraded
            .store(true, Ordering::Relaxed);
        let replica_upgrade = hyper::upgrade::on(&mut response);
        let socket = connection.socket.clone();
        let guards = (
            Arc::clone(&connection.permit),
            Arc::clone(&backend.activity.upgrades),
        );
        shared.connections.spawn(async move {
            if let Ok((client, replica)) = tokio::try_join!(client_upgrade, replica_upgrade) {
                tokio::select! {
                    biased;
                    () = revocation => socket.abort(),
                    () = super::upgrade::relay(client, socket.clone(), replica) => {}
                }
            }
            drop(guards);
        });
    } else {
        response.body_mut().revocation = revocation;
    }
    if let (Some(key), None) = (sticky_key, known_key) {
        headers::set_sticky_key(response.headers_mut(), key, routed.origin.is_https);
    }
    // hyper would answer in the replica's version, and HTTP/1.0 has no keep-alive.
    *response.version_mut() = Version::HTTP_11;
    finish(response.map(ResponseBody::Replica), endpoint.as_ref())
}

/// Returns the refusal if the route's policy does not admit the request.
fn check_policy(
    routed: &Routed,
    request: &Request<ClientBody>,
    now: Instant,
) -> Option<Response<ResponseBody>> {
    let backend = &routed.backend;
    let client = routed.origin.client;
    if !backend.allows_client(client) {
        return Some(error(StatusCode::FORBIDDEN, "your address is not allowed"));
    }
    if let Err(wait) = backend.check_rate(client, request.uri().path(), now) {
        let mut response = error(StatusCode::TOO_MANY_REQUESTS, "the rate limit is exceeded");
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, (wait.as_secs() + 1).into());
        return Some(response);
    }
    let limit = backend.policy.max_body?;
    (request.body().size_hint().lower() > limit.0).then(|| {
        error(
            StatusCode::PAYLOAD_TOO_LARGE,
            &format!("the request body exceeds ingress.max_body ({limit})"),
        )
    })
}

/// Converts the request to the form that replicas receive: HTTP/2 for gRPC, and HTTP/1.1 for everything else.
fn rewrite(
    connection: &Connection,
    routed: &Routed,
    request: Request<ClientBody>,
    upgrade: Option<HeaderValue>,
) -> Option<Request<RequestBody>> {
    let (mut head, body) = request.into_parts();
    let policy = &routed.backend.policy;
    let headers = &mut head.headers;
    let is_grpc = grpc::is_call(head.version, headers);
    let accepts_trailers = is_grpc || headers::accepts_trailers(headers);
    let host = HeaderValue::from_str(routed.authority.as_str()).ok()?;
    headers::remove_hop_by_hop(headers);
    // hyper answers `Expect: 100-continue` when the body is first read.
    headers.remove(header::EXPECT);
    headers::set_forwarded(
        headers,
        &connection.peer_header,
        routed.is_trusted_peer,
        &connection.shared.table.load().settings.trusted_headers,
        routed.origin,
        &host,
    );
    routed.request_id.set_on_request(headers);
    if let Some(token) = &routed.api_token {
        headers.insert(PROXY_TOKEN_HEADER, token.clone());
    }

    let mut target = head.uri.path_and_query()?.clone();
    if policy.strip_prefix && routed.prefix_length > 0 {
        let (prefix, rest) = target.as_str().split_at_checked(routed.prefix_length)?;
        headers.insert(headers::FORWARDED_PREFIX, prefix.parse().ok()?);
        target = format!("/{}", rest.strip_prefix('/').unwrap_or(rest))
            .parse()
            .ok()?;
    }
    if accepts_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if is_grpc {
        head.uri = Uri::builder()
            .scheme("http")
            .authority(routed.authority.clone())
            .path_and_query(target)
            .build()
            .ok()?;
    } else {
        headers.insert(header::HOST, host);
        headers::join_cookies(headers);
        if body.size_hint().exact().is_none() && !body.is_end_stream() {
            headers.insert(
                header::TRANSFER_ENCODING,
                HeaderValue::from_static("chunked"),
            );
        }
        if let Some(protocol) = upgrade {
            headers::set_upgrade(headers, protocol);
        }
        head.uri = target.into();
        head.version = Version::HTTP_11;
    }
    Some(Request::from_parts(
        head,
        RequestBody::new(body, policy.max_body.map(|limit| limit.0)),
    ))
}

/// If a rewritten request is for a file of `ingress.uploads`, makes its path relative to the volume, and returns that volume.
fn address_upload(
    backend: &Backend,
    request: &mut Request<RequestBody>,
) -> Option<optimus_common::Name> {
    let file = backend.policy.uploaded_file(request.uri().path())?;
    if !matches!(*request.method(), Method::GET | Method::HEAD)
        || request.version() == Version::HTTP_2
    {
        return None;
    }
    *request.uri_mut() = file.path.parse().ok()?;
    Some(file.volume)
}

/// Counts a request and adds it to the access log.
fn record(
    shared: &Shared,
    routed: &Routed,
    (method, uri): (&Method, &Uri),
    status: StatusCode,
    endpoint: Option<&Endpoint>,
    started: Instant,
    is_counted: bool,
) {
    let backend = &routed.backend;
    let replica = endpoint.and_then(Endpoint::replica);
    let latency = started.elapsed();
    let line = (backend.policy.access_log
        && shared.logged.fetch_add(1, Ordering::Relaxed) < ACCESS_LOG_MAX)
        .then(|| {
            let line = AccessLine {
                client: routed.origin.client,
                method: method.as_str(),
                host: routed.authority.host(),
                path: uri.path(),
                status,
                latency,
                replica,
                request_id: routed.request_id.as_str(),
                user_agent: routed.user_agent(),
            };
            (log_time(), line.format())
        });
    let mut records = backend.activity.records.lock();
    if is_counted {
        records.retries.on_request();
        records
            .counts
            .entry(replica.map(|replica| replica.alloc))
            .or_default()
            .record(status.as_u16(), latency);
    }
    records.unlogged += u64::from(backend.policy.access_log && line.is_none());
    records.access_log.extend(line);
}
