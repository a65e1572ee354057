//! Handlers that open the WebSocket of live updates. [`crate::stream`] produces the updates.

mod socket;

use axum::extract::FromRequestParts;
use axum::extract::ws::WebSocketUpgrade;
use axum::response::Response;
use http::header::{AUTHORIZATION, COOKIE, ORIGIN};
use http::{HeaderMap, StatusCode};
use optimus_api_types::stream::{PROTOCOL, StreamTicket};
use optimus_common::reason::code;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::stream::MESSAGE_MAX;

/// Read buffer size per connection. It is small because clients are many and send little.
const READ_BUFFER: usize = 1024;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "documents the parameter; it is read before the credential is checked"
)]
pub(crate) struct StreamQuery {
    /// A ticket from `POST /v1/stream-tickets`, for clients that cannot send headers.
    pub ticket: Option<String>,
}

/// Open a WebSocket that multiplexes channels: `fleet`, `services`, `service/…`, `deployment/…`, `nodes`, `events`,
/// `metrics/…`, `logs/…`.
///
/// The subprotocol is `optimus.v1+json`. The messages are described in `docs/reference/stream.md`.
#[utoipa::path(get, path = "/v1/stream", tag = "events", operation_id = "stream", params(StreamQuery),
    responses((status = 101, description = "The connection was upgraded to a WebSocket."),
        (status = 426, description = "The request is not a WebSocket upgrade with the supported subprotocol.", body = optimus_api_types::v1::Problem,
            content_type = "application/problem+json")))]
pub(crate) async fn stream(mut ctx: Ctx) -> Result<Response, ApiError> {
    let _: StreamQuery = ctx.query()?;
    // A browser sends the cookie no matter which site opens the socket. Only the Origin, which was already validated,
    // identifies the site, so it is required.
    let by_cookie = !ctx.parts.headers.contains_key(AUTHORIZATION) && ctx.trace.root.is_none();
    if by_cookie && !ctx.parts.headers.contains_key(ORIGIN) {
        return Err(crate::auth::AuthError::MissingOrigin.into());
    }
    let upgrade = WebSocketUpgrade::from_request_parts(&mut ctx.parts, &())
        .await
        .map_err(|reason| upgrade_required(reason.body_text()))?;
    let upgrade = upgrade.protocols([PROTOCOL]);
    if upgrade.selected_protocol().is_none() {
        return Err(upgrade_required(format!(
            "Sec-WebSocket-Protocol must include `{PROTOCOL}`"
        )));
    }
    let permit = ctx
        .shared
        .streams
        .limiter
        .try_acquire_for(ctx.principal().name())?;
    let tasks = ctx.shared.streams.tasks.clone();
    let client = socket::StreamClient::new(&ctx, credential_headers(&ctx.parts.headers));
    let upgrade = upgrade
        .read_buffer_size(READ_BUFFER)
        .write_buffer_size(0)
        .max_message_size(MESSAGE_MAX)
        .max_frame_size(MESSAGE_MAX);
    Ok(upgrade.on_upgrade(move |socket| {
        tasks.track_future(async move {
            let _permit = permit;
            client.run(socket).await;
        })
    }))
}

fn upgrade_required(reason: String) -> ApiError {
    let mut error = ApiError::new(
        StatusCode::UPGRADE_REQUIRED,
        code::BAD_REQUEST,
        reason.trim_end_matches(['.', '\n']).to_owned(),
    );
    error.upgrade = Some("websocket");
    error.hint("open a WebSocket with the subprotocol `optimus.v1+json`; GET /v1/events streams events without one")
}

/// Returns the request's authentication headers.
fn credential_headers(headers: &HeaderMap) -> HeaderMap {
    let mut credential = HeaderMap::new();
    for name in [AUTHORIZATION, COOKIE] {
        for value in headers.get_all(&name) {
            credential.append(name.clone(), value.clone());
        }
    }
    credential
}

/// Create a ticket that opens one stream on this server within 30 s, for clients that cannot send headers.
#[utoipa::path(post, path = "/v1/stream-tickets", tag = "events", operation_id = "create_stream_ticket",
    responses((status = 201, body = StreamTicket)))]
pub(crate) async fn create_stream_ticket(mut ctx: Ctx) -> Result<Response, ApiError> {
    crate::v1::actions::read_empty_body(&mut ctx).await?;
    let env = &ctx.store().env;
    let ticket = ctx.shared.streams.tickets.issue(
        credential_headers(&ctx.parts.headers),
        env.clock.now(),
        &*env.entropy,
    );
    let mut response = ctx.json(ctx.store().state().index, &ticket)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}
