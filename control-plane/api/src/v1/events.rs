//! Cluster events, as pages of the retained window or as a stream.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::header::ACCEPT;
use optimus_api_types::v1::{Event, PAGE_DEFAULT, Page};
use optimus_common::Name;
use optimus_control_plane::filter::Filter;
use optimus_control_plane::store::Store;
use optimus_core::grants::event_scope;
use optimus_core::state::{self, EVENTS_KEPT, State};
use optimus_insight::view;

use super::reads;
use crate::auth::{Permission, Principal, Scope};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::ndjson::{self, HEARTBEAT_INTERVAL, NDJSON, NdjsonWriter};
use crate::stream::is_before_window;

/// Maximum number of events per stream chunk.
const BATCH_SIZE: usize = 500;
/// Changes closer together than this are sent together.
const COALESCE_WINDOW: Duration = Duration::from_millis(20);

reads! {
    EventsQuery pages {
        /// Return only events after this state index. By default, returns the newest page, or searches all retained
        /// events if `filter` or `order_by` is given.
        pub since: Option<u64>,
        /// Stream further events as they happen (NDJSON).
        #[serde(default)]
        pub follow: bool,
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// Start with at most this many of the newest events. They are counted before `filter` is applied.
        pub tail: Option<usize>,
    }
}

/// The caller, and the scope that it selected.
struct Reader {
    principal: Principal,
    project: Option<Name>,
    environment: Option<Name>,
}

/// Position of an event: its state index and its number within that log entry.
type EventPosition = (u64, u32);

/// List events, oldest first. Returns pages, or a stream with `follow` or `Accept: application/x-ndjson`.
///
/// A stream sends a blank line after every 10 s of silence and also accepts `filter`. To resume, set `since` to the
/// last index whose events were all received. Returns 410 if the events after `since` are no longer retained.
#[utoipa::path(get, path = "/v1/events", tag = "events", operation_id = "list_events", params(EventsQuery),
    responses((status = 200, content((Page<Event> = "application/json"), (Event = "application/x-ndjson")))))]
pub(crate) async fn list_events(ctx: Ctx) -> Result<Response, ApiError> {
    let query: EventsQuery = ctx.query()?;
    let scope = format!(
        "events {:?} {:?} {:?}",
        query.since, query.project, query.environment
    );
    let request = query.page_of(&ctx, scope)?;
    let after = request.after.as_deref().map(parse_position).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let gap = match (after, query.since) {
        (Some(place), _) => is_evicted_after(&state, place).then_some(place.0),
        (None, Some(since)) => is_before_window(&state, since).then_some(since),
        (None, None) => None,
    };
    if let Some(since) = gap {
        return Err(events_gone_error(&state, since));
    }
    let reader = Reader {
        principal: ctx.principal().clone(),
        project: query.project.clone(),
        environment: query.environment.clone(),
    };
    let streamed = query.follow
        || ctx
            .parts
            .headers
            .get(ACCEPT)
            .and_then(|value| value.to_str().ok())
            .is_some_and(|v| v.contains(NDJSON));
    let start = match (after, query.since) {
        (Some(place), _) => place,
        (None, Some(since)) => (since, u32::MAX),
        (None, None) if request.is_filtered_or_sorted() || query.tail.is_some() => (0, 0),
        (None, None) => before_newest(&state, &reader, request.size),
    };
    let start = match query.tail.filter(|_| after.is_none()) {
        Some(count) => start.max(before_newest(&state, &reader, count)),
        None => start,
    };
    if !streamed {
        let rows = visible_events_after(&state, &reader, start);
        let page = request.list(
            state.index,
            rows,
            |event| format!("{}/{}", event.index, event.n),
            |event| Some(view::event(event)),
        )?;
        return ctx.page(&page);
    }
    let filter = request.only_filter().ok_or_else(|| {
        ApiError::bad_request("query: order_by and fields are not supported when streaming")
    })?;
    let filter = filter.cloned();
    let place = ctx.begin_wait()?;
    let store = ctx.store().clone();
    let follow = query.follow;
    let index = state.index;
    let request_id = ctx.trace.request_id.clone();
    Ok(ndjson::respond(&ctx, index, place, move |lines| {
        stream_events(
            lines,
            store,
            state,
            (reader, filter),
            start,
            follow,
            request_id,
        )
    }))
}

/// Returns whether events after this position may have been evicted.
fn is_evicted_after(state: &State, position: EventPosition) -> bool {
    state.events.len() >= EVENTS_KEPT
        && state
            .events
            .get_min()
            .is_some_and(|(first, _)| *first > position)
}

fn events_gone_error(state: &State, since: u64) -> ApiError {
    let first = state
        .events
        .get_min()
        .map_or(state.index, |((index, _), _)| *index);
    ApiError::gone(format!(
        "some events after index {since} are no longer retained; the oldest retained event is at index {first}"
    ))
}

fn parse_position(text: &str) -> Result<EventPosition, ApiError> {
    let parsed = text
        .split_once('/')
        .and_then(|(index, n)| Some((index.parse().ok()?, n.parse().ok()?)));
    parsed.ok_or_else(|| ApiError::bad_request("query: invalid page_token"))
}

fn is_visible(event: &state::Event, reader: &Reader) -> bool {
    let Reader {
        principal,
        project,
        environment,
    } = reader;
    let scope = event_scope(event);
    (project.is_none() || project.as_ref() == scope.project())
        && (environment.is_none() || environment.as_ref() == scope.environment())
        && (principal.may(Permission::Events, &Scope::Everything)
            || principal.may(Permission::Events, &scope))
}

/// Returns the position just before the newest `count` events that `reader` may see.
fn before_newest(state: &State, reader: &Reader, count: usize) -> EventPosition {
    let visible = state
        .events
        .iter()
        .rev()
        .filter(|(_, event)| is_visible(event, reader));
    visible
        .map(|(position, _)| *position)
        .nth(count)
        .unwrap_or((0, 0))
}

fn visible_events_after<'a>(
    state: &'a State,
    reader: &'a Reader,
    position: EventPosition,
) -> impl Iterator<Item = &'a state::Event> {
    let rows = state
        .events
        .range((
            std::ops::Bound::Excluded(position),
            std::ops::Bound::Unbounded,
        ))
        .map(|(_, event)| &**event);
    rows.filter(|event| is_visible(event, reader))
}

async fn stream_events(
    lines: NdjsonWriter,
    store: Store,
    mut state: Arc<State>,
    (reader, filter): (Reader, Option<Filter>),
    mut position: EventPosition,
    follow: bool,
    request_id: String,
) {
    let matches_filter = |event: &Event| {
        let fits = |filter: &Filter| {
            serde_json::to_value(lines.log_access.filtered(event))
                .is_ok_and(|event| filter.matches(&event))
        };
        filter.as_ref().is_none_or(fits)
    };
    let mut applied = store.applied();
    applied.mark_changed(); // the initial snapshot may already be outdated
    let mut last_sent = tokio::time::Instant::now();
    loop {
        loop {
            let mut batch: Vec<Event> = visible_events_after(&state, &reader, position)
                .take(BATCH_SIZE)
                .map(view::event)
                .collect();
            let Some(last) = batch.last() else {
                // The remaining events are not visible to this reader.
                position = state
                    .events
                    .get_max()
                    .map_or(position, |(newest, _)| position.max(*newest));
                break;
            };
            position = (last.index, last.n);
            batch.retain(matches_filter);
            if batch.is_empty() {
                continue;
            }
            if !lines.send(&batch).await {
                return;
            }
            last_sent = tokio::time::Instant::now();
        }
        if !follow {
            return;
        }
        tokio::select! {
            () = lines.ended() => return,
            () = tokio::time::sleep_until(last_sent + HEARTBEAT_INTERVAL) => {
                if !lines.heartbeat().await {
                    return;
                }
                last_sent = tokio::time::Instant::now();
            }
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                tokio::time::sleep(COALESCE_WINDOW).await;
            }
        }
        state = store.state();
        // The reader fell behind the retained window. Report the gap instead of skipping events silently.
        if is_evicted_after(&state, position) {
            let problem = events_gone_error(&state, position.0).problem(&request_id);
            lines.send([&problem]).await;
            return;
        }
    }
}

const _: () = assert!(BATCH_SIZE >= PAGE_DEFAULT);
