//! The live updates that the WebSocket at `GET /v1/stream` carries.
//!
//! ```text
//!   applied ──► hub ── diff of each log entry ──► channel feed: one frame, encoded once
//!                │                                   │ wakes
//!                └── change log ◄── if far behind ── socket: tracks the client's position
//! ```
//! Nothing is queued per client. A client has a position in the replicated log, and receives the changes since that
//! position when it is ready to read. A slow client gets larger steps that report each object once, and a stalled
//! client costs one frame. Because a position is a log index, a client can resume on any server.

pub(crate) mod channel;
pub(crate) mod feed;
mod hub;
mod metrics;
pub(crate) mod render;
mod tickets;

use std::sync::Arc;

use http::HeaderValue;
use http::header::{AUTHORIZATION, COOKIE};
use optimus_core::state::State;
use tokio_util::task::TaskTracker;

pub(crate) use hub::Hub;
pub(crate) use tickets::Tickets;

use crate::middleware::concurrency_limit::ConcurrencyLimiter;
use crate::problem::ApiError;

/// Maximum number of open streams; further ones get 503.
pub const STREAMS_MAX: usize = 16_384;
/// Maximum number of open streams per user; further ones get 429. A browser needs one for all its tabs.
pub const STREAMS_PER_USER: usize = 32;
/// Maximum number of subscriptions per stream.
pub const SUBSCRIPTIONS_MAX: usize = 100;
/// Maximum size of a client message, in bytes.
pub const MESSAGE_MAX: usize = 16 * 1024;
/// The query parameter that holds a ticket.
const TICKET: &str = "ticket";

/// State shared by the WebSocket streams of one server.
pub(crate) struct Streams {
    pub hub: Arc<Hub>,
    pub tickets: Tickets,
    pub tasks: TaskTracker,
    pub limiter: ConcurrencyLimiter,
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

/// If a stream request carries a ticket, replaces the request's credential with the one that the ticket stands for.
///
/// An unknown, used or expired ticket is replaced by an invalid credential, so that authentication fails.
pub(crate) fn redeem_ticket(
    streams: &Streams,
    request: &mut http::Request<axum::body::Body>,
    now: optimus_common::Timestamp,
) -> Result<(), ApiError> {
    let is_stream = |path: &str| {
        path.rsplit_once('/')
            .is_some_and(|(version, last)| last == "stream" && version.matches('/').count() == 1)
    };
    let Some(query) = request
        .uri()
        .query()
        .filter(|_| is_stream(request.uri().path()))
    else {
        return Ok(());
    };
    let Some((_, ticket)) =
        form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == TICKET)
    else {
        return Ok(());
    };
    // A ticket together with an Authorization header is ambiguous, so the ticket is treated as invalid.
    let redeemed = if request.headers().contains_key(AUTHORIZATION) {
        None
    } else {
        streams.tickets.redeem(&ticket, now)
    };
    let headers = request.headers_mut();
    headers.remove(COOKIE);
    match redeemed {
        Some(credential) => headers.extend(credential),
        // Fail like any other wrong credential, so that guessing is throttled.
        None => {
            headers.insert(
                AUTHORIZATION,
                HeaderValue::from_static("Bearer no-such-ticket"),
            );
        }
    }
    Ok(())
}

/// Returns whether events after `index` may have been evicted.
pub(crate) fn is_before_window(state: &State, index: u64) -> bool {
    if state.events.len() < optimus_core::state::EVENTS_KEPT {
        return false;
    }
    state.events.get_min().is_some_and(|((first, n), _)| {
        index.saturating_add(1) < *first || (index + 1 == *first && *n > 0)
    })
}
