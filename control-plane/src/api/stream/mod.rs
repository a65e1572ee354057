//! `GET /v1/stream`: one WebSocket that carries all live updates.
//!
//! ```text
//!   applied ──► hub ── diff of each log entry ──► channel feed: one frame, encoded once
//!                │                                   │ wakes
//!                └── change log ◄── if far behind ── socket: tracks the client's position
//! ```
//! Nothing is queued per client. A client has a position in the replicated log, and receives the changes since that
//! position when it is ready to read. A slow client gets larger steps that report each object once, and a stalled
//! client costs one frame. Because a position is a log index, a client can resume on any server.

mod channel;
mod feed;
mod hub;
mod metrics;
mod render;
mod socket;
mod tickets;

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::extract::ws::WebSocketUpgrade;
use axum::response::Response;
use http::header::{AUTHORIZATION, COOKIE, ORIGIN};
use http::{HeaderMap, HeaderValue, StatusCode};
use optimus_common::api::stream::{PROTOCOL, StreamTicket};
use optimus_common::reason::code;
use serde::Deserialize;
use tokio_util::task::TaskTracker;
use utoipa::IntoParams;

pub(crate) use hub::Hub;
pub(crate) use tickets::Tickets;

use super::concurrency_limit::ConcurrencyLimiter;
use super::context::Ctx;
use super::problem::ApiError;

/// Maximum number of open streams; further ones get 503.
pub const STREAMS_MAX: usize = 16_384;
/// Maximum number of open streams per user; further ones get 429. A browser needs one for all its tabs.
pub const STREAMS_PER_USER: usize = 32;
/// Maximum number of subscriptions per stream.
pub const SUBSCRIPTIONS_MAX: usize = 100;
/// Maximum size of a client message, in bytes.
pub const MESSAGE_MAX: usize = 16 * 1024;
/// Read buffer size per connection. It is small because clients are many and send little.
const READ_BUFFER: usize = 1024;
/// The query parameter that holds a ticket.
const TICKET: &str = "ticket";

/// State shared by the WebSocket streams of one server.
pub(crate) struct Streams {
    pub hub: Arc<Hub>,
    pub tickets: Tickets,
    pub tasks: TaskTracker,
    limiter: ConcurrencyLimiter,
}

impl Streams {
    pub fn new(hub: Arc<Hub>, streams: usize, per_user: usize) -> Self {
        Streams {
            hub,
            tickets: Tickets::default(),
            tasks: TaskTracker::new(),
            limiter: ConcurrencyLimiter::new("streams", streams, per_user),
        }
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "documents the parameter; it is read before the credential is checked")]
pub(crate) struct StreamQuery {
    /// A ticket from `POST /v1/stream-tickets`, for clients that cannot send headers.
    pub ticket: Option<String>,
}

/// Open a WebSocket that multiplexes channels: `fleet`, `services`, `service/…`, `deployment/…`, `nodes`, `events`,
/// `metrics/…`, `logs/…`.
///
/// The subprotocol is `optimus.v1+json`. The messages are described in `docs/reference/stream.md`.
#[utoipa::path(get, path = "/v1/stream", tag = "events", operation_id = "stream", params(StreamQuery),
    responses((status = 101, description = "The connection is a WebSocket now."),
        (status = 426, description = "The request does not ask for a WebSocket of our subprotocol.", body = optimus_common::api::v1::Problem,
            content_type = "application/problem+json")))]
pub(crate) async fn stream(mut ctx: Ctx) -> Result<Response, ApiError> {
    let _: StreamQuery = ctx.query()?;
    // A browser sends the cookie no matter which site opens the socket. Only the Origin, which was already validated,
    // identifies the site, so it is required.
    let by_cookie = !ctx.parts.headers.contains_key(AUTHORIZATION) && ctx.trace.root.is_none();
    if by_cookie && !ctx.parts.headers.contains_key(ORIGIN) {
        return Err(crate::auth::AuthError::MissingOrigin.into());
    }
    let upgrade = WebSocketUpgrade::from_request_parts(&mut ctx.parts, &()).await.map_err(|reason| upgrade_required(reason.body_text()))?;
    let upgrade = upgrade.protocols([PROTOCOL]);
    if upgrade.selected_protocol().is_none() {
        return Err(upgrade_required(format!("Sec-WebSocket-Protocol does not name `{PROTOCOL}`")));
    }
    let permit = ctx.shared.streams.limiter.try_acquire_for(ctx.principal().name())?;
    let tasks = ctx.shared.streams.tasks.clone();
    let reader = socket::StreamClient::new(&ctx, credential_headers(&ctx.parts.headers));
    let upgrade = upgrade.read_buffer_size(READ_BUFFER).write_buffer_size(0).max_message_size(MESSAGE_MAX).max_frame_size(MESSAGE_MAX);
    Ok(upgrade.on_upgrade(move |socket| {
        tasks.track_future(async move {
            let _permit = permit;
            reader.run(socket).await;
        })
    }))
}

fn upgrade_required(reason: String) -> ApiError {
    let mut error = ApiError::new(StatusCode::UPGRADE_REQUIRED, code::BAD_REQUEST, reason.trim_end_matches(['.', '\n']).to_owned());
    error.upgrade = Some("websocket");
    error.hint("open a WebSocket with the subprotocol `optimus.v1+json`; GET /v1/events streams events without one")
}

/// Returns the request's authentication headers.
fn credential_headers(headers: &HeaderMap) -> HeaderMap {
    let mut kept = HeaderMap::new();
    for name in [AUTHORIZATION, COOKIE] {
        for value in headers.get_all(&name) {
            kept.append(name.clone(), value.clone());
        }
    }
    kept
}

/// Create a ticket that opens one stream on this server within 30 s, for clients that cannot send headers.
#[utoipa::path(post, path = "/v1/stream-tickets", tag = "events", operation_id = "create_stream_ticket",
    responses((status = 201, body = StreamTicket)))]
pub(crate) async fn create_stream_ticket(mut ctx: Ctx) -> Result<Response, ApiError> {
    super::v1::actions::read_empty_body(&mut ctx).await?;
    let env = &ctx.store().env;
    let ticket = ctx.shared.streams.tickets.issue(credential_headers(&ctx.parts.headers), env.clock.now(), &*env.entropy);
    let mut response = ctx.json(ctx.store().state().index, &ticket)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// If a stream request carries a ticket, replaces the request's credential with the one that the ticket stands for.
///
/// An unknown, used or expired ticket is replaced by an invalid credential, so that authentication fails.
pub(crate) fn redeem_ticket(
    streams: &Streams,
    request: &mut http::Request<axum::body::Body>,
    now: optimus_common::Timestamp,
) -> Result<(), ApiError> {
    let is_stream = |path: &str| path.rsplit_once('/').is_some_and(|(version, last)| last == "stream" && version.matches('/').count() == 1);
    let Some(query) = request.uri().query().filter(|_| is_stream(request.uri().path())) else { return Ok(()) };
    let Some((_, ticket)) = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == TICKET) else { return Ok(()) };
    // A ticket together with an Authorization header is ambiguous, so the ticket is treated as invalid.
    let known = if request.headers().contains_key(AUTHORIZATION) { None } else { streams.tickets.redeem(&ticket, now) };
    let headers = request.headers_mut();
    headers.remove(COOKIE);
    match known {
        Some(credential) => headers.extend(credential),
        // Fail like any other wrong credential, so that guessing is throttled.
        None => {
            headers.insert(AUTHORIZATION, HeaderValue::from_static("Bearer no-such-ticket"));
        }
    }
    Ok(())
}
