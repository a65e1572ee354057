//! Long polling: `?index=N&wait=30s` responds once the requested resource has changed since index N.
//!
//! A rendered view has no index of its own. Changes between N and now are detected from the retained events, and
//! changes during the wait by comparing the rendered response. A client that needs exact detection sends its ETag in
//! `If-None-Match`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::header::ETAG;
use http::{HeaderMap, StatusCode};
use optimus_common::{Span, WorkloadKey};
use optimus_control_plane::store::Store;
use optimus_core::state::State;
use tokio::sync::watch::Receiver;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::access;
use super::context::{Ctx, OPTIMUS_INDEX, etag};
use crate::middleware::concurrency_limit::Permit;
use crate::problem::ApiError;
use crate::stream::is_before_window;

/// Maximum duration of a long poll. Longer waits are capped.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
/// Wait duration if `index` is given without `wait`.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(30);
/// Changes closer together than this are checked together.
const COALESCE_INTERVAL: Duration = Duration::from_millis(20);
/// After re-rendering a response, pause for this multiple of the rendering time. In a busy cluster, a long poll on a
/// large list then uses at most a quarter of a CPU.
const BACKOFF_FACTOR: u32 = 3;

/// The parameters of a long poll.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LongPoll {
    pub index: Option<u64>,
    pub limit: Duration,
}

/// Parses `index` and `wait`. Returns `None` if the request is not a long poll.
pub(crate) fn parse_long_poll(
    index: Option<u64>,
    wait: Option<Span>,
    headers: &HeaderMap,
) -> Result<Option<LongPoll>, ApiError> {
    let limit = wait.map_or(WAIT_DEFAULT, Span::as_duration).min(WAIT_MAX);
    match (index, wait) {
        (None, None) => Ok(None),
        (None, Some(_)) if !headers.contains_key(http::header::IF_NONE_MATCH) => Err(
            ApiError::bad_request("query: wait requires index=N or an If-None-Match header"),
        ),
        (index, _) => Ok(Some(LongPoll { index, limit })),
    }
}

/// Waits until the output of `render` changes or the wait expires, and returns the state to respond from.
pub(crate) async fn wait_for_change(
    ctx: &Ctx,
    state: Arc<State>,
    wait: LongPoll,
    matches_subject: impl Fn(&str) -> bool,
    render: impl Fn(&State) -> Result<Vec<u8>, ApiError>,
) -> Result<Arc<State>, ApiError> {
    let tag = etag(&render(&state)?);
    let client_is_current = match (ctx.if_none_match(), wait.index) {
        (Some(_), _) => ctx.matches_if_none_match(&tag),
        (None, Some(index)) => !changed_since(&state, index, matches_subject),
        (None, None) => false,
    };
    if !client_is_current {
        return Ok(state);
    }
    let mut changes = StateChanges::new(ctx, wait.limit)?;
    let mut state = state;
    while let Some(newest) = changes.next(state.index).await? {
        state = newest;
        if etag(&render(&state)?) != tag {
            break;
        }
    }
    Ok(state)
}

/// Long-polls a list whose handler does not wait itself, by calling the handler after every state change until the page
/// differs.
pub(crate) async fn poll_list(ctx: Ctx, wait: LongPoll) -> Result<Response, ApiError> {
    let call_handler = |state: Option<Arc<State>>| (ctx.route.handler)(ctx.clone_with_state(state));
    let tag = |response: &Response| response.headers().get(ETAG).cloned();
    let mut response = call_handler(None).await?;
    let index = response
        .headers()
        .get(OPTIMUS_INDEX)
        .and_then(|index| index.to_str().ok()?.parse::<u64>().ok());
    // Responses that are not pages are returned as they are.
    let Some(mut last_index) = index.filter(|_| tag(&response).is_some()) else {
        return Ok(response);
    };
    let client_is_current = match (ctx.if_none_match(), wait.index) {
        (Some(_), _) => response.status() == StatusCode::NOT_MODIFIED,
        (None, Some(index)) if index >= last_index => true,
        (None, Some(index)) => {
            let earlier_state = ctx
                .store()
                .states_after(index.saturating_sub(1))
                .into_iter()
                .next()
                .filter(|state| state.index == index);
            match earlier_state {
                Some(earlier_state) => {
                    tag(&call_handler(Some(earlier_state)).await?) == tag(&response)
                }
                None => false, // the state at that index is no longer retained
            }
        }
        (None, None) => false,
    };
    if !client_is_current {
        return Ok(response);
    }
    let mut changes = StateChanges::new(&ctx, wait.limit)?;
    while let Some(state) = changes.next(last_index).await? {
        last_index = state.index;
        let before = tag(&response);
        response = call_handler(Some(state)).await?;
        if tag(&response) != before {
            break;
        }
    }
    Ok(response)
}

/// Yields new states while a request waits for a change.
struct StateChanges {
    store: Store,
    applied: Receiver<u64>,
    deadline: Instant,
    /// Time at which the previous state was returned to the caller.
    yielded_at: Option<Instant>,
    shutdown: CancellationToken,
    revoked: Pin<Box<dyn Future<Output = ()> + Send>>,
    _permit: Permit,
}

impl StateChanges {
    fn new(ctx: &Ctx, limit: Duration) -> Result<Self, ApiError> {
        let store = ctx.store().clone();
        Ok(StateChanges {
            _permit: ctx.begin_wait()?,
            applied: store.applied(),
            store,
            deadline: Instant::now() + limit,
            yielded_at: None,
            shutdown: ctx.shared.shutdown.clone(),
            revoked: Box::pin(access::wait_until_revoked(
                ctx.shared.clone(),
                ctx.authorized.clone(),
            )),
        })
    }

    /// Returns the state once its index differs from `index`, or `None` when the wait ends.
    async fn next(&mut self, index: u64) -> Result<Option<Arc<State>>, ApiError> {
        if let Some(last_yield) = self.yielded_at {
            tokio::select! {
                () = tokio::time::sleep_until(self.deadline.min(Instant::now() + BACKOFF_FACTOR * last_yield.elapsed())) => {}
                () = self.shutdown.cancelled() => return Ok(None),
                // Check revocation here too: if a newer state is always available, the `select!` below is never
                // reached.
                () = &mut self.revoked => return Err(revoked_error()),
            }
        }
        // Check the deadline explicitly, because newer but irrelevant states may keep arriving.
        while Instant::now() < self.deadline {
            // The receiver may have missed an earlier change, so check the state before waiting.
            self.applied.mark_unchanged();
            let newest = self.store.state();
            if newest.index != index {
                self.yielded_at = Some(Instant::now());
                return Ok(Some(newest));
            }
            tokio::select! {
                () = tokio::time::sleep_until(self.deadline) => return Ok(None),
                () = self.shutdown.cancelled() => return Ok(None),
                () = &mut self.revoked => return Err(revoked_error()),
                changed = self.applied.changed() => if changed.is_err() { return Ok(None) },
            }
            tokio::time::sleep(COALESCE_INTERVAL).await;
        }
        Ok(None)
    }
}

fn revoked_error() -> ApiError {
    ApiError::unauthenticated(
        "your credential or permissions changed while the request was waiting",
        "retry the request",
    )
}

/// Returns whether a matching event occurred after `index`, or may have been evicted since.
fn changed_since(state: &State, index: u64, matches_subject: impl Fn(&str) -> bool) -> bool {
    if index >= state.index {
        return false;
    }
    if is_before_window(state, index) {
        return true;
    }
    state
        .events
        .range((index + 1, 0)..)
        .any(|(_, event)| matches_subject(&event.subject))
        || state
            .event_series
            .values()
            .any(|series| series.last_index > index && matches_subject(&series.subject))
}

/// Returns whether an event's subject is the workload or one of its replicas (`shop/prod/web`, `shop/prod/web-0`).
pub(crate) fn is_about(subject: &str, key: &WorkloadKey) -> bool {
    let key = key.to_string();
    let Some(rest) = subject.strip_prefix(key.as_str()) else {
        return false;
    };
    rest.is_empty()
        || rest
            .strip_prefix('-')
            .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Name;

    use super::*;

    #[test]
    fn replica_subjects_match_only_their_workload() {
        let name = |text: &str| Name::new(text).unwrap();
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("web"),
        };
        assert!(is_about("shop/prod/web", &key));
        assert!(is_about("shop/prod/web-12", &key));
        for other in [
            "shop/prod/web-",
            "shop/prod/web-api",
            "shop/prod/webs",
            "shop/prod/web-api-0",
            "node/web",
        ] {
            assert!(!is_about(other, &key), "{other}");
        }
    }
}
