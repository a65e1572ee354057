//! Webhook delivery. The leader sends each webhook its matching events in order, retrying until they are accepted.
//! An event that the webhook rejects is dropped, so that it does not block the later ones.
//!
//! Each webhook's cursor is in the replicated state, so a new leader resumes from it. An unresponsive webhook is
//! retried with growing backoff and does not delay the others.

pub(crate) mod send;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::log_filter;
use optimus_api_types::v1::Event;
use optimus_common::model::webhooks::WebhookFormat;
use optimus_common::{Name, workload_text};
use optimus_core::state::{Command, EVENTS_KEPT, State, Webhook, WebhookChange};
use optimus_insight::view;

pub use send::{WebhookSender, host};

use super::delivery::outcome::DeliveryError;
use super::delivery::{Channel, DeliveryState, DeliveryTask, MAX_POLL_INTERVAL, Step};
use crate::breakers::{Breakers, Downstream};
use crate::filter::Filter;
use crate::store::Store;

/// Pause after a failed attempt while the breaker is still closed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this many log entries without a matching event, the cursor is committed anyway. Otherwise a new leader would
/// consider those events missed.
const CHECKPOINT_EVERY: u64 = 1000;

/// A position in the event log: the log index and the event's number within that entry.
type EventCursor = (u64, u32);

/// This leader's position in the event log for one webhook.
pub struct WebhookProgress {
    filter: Option<Filter>,
    /// All events up to here were delivered or filtered out.
    cursor: EventCursor,
    /// Whether an event was dropped since the last delivery.
    has_dropped: bool,
}

/// The result of a delivery attempt.
pub struct Attempt {
    up_to: EventCursor,
    events: usize,
    outcome: Result<(), DeliveryError>,
}

/// The rules for delivering events to webhooks.
pub struct WebhookChannel {
    sender: WebhookSender,
    breakers: Arc<Breakers>,
}

/// The leader task that delivers events to webhooks.
pub type WebhookTask = DeliveryTask<WebhookChannel>;

impl WebhookTask {
    pub fn new(sender: WebhookSender, breakers: Arc<Breakers>) -> Self {
        Self::with_channel(WebhookChannel { sender, breakers })
    }
}

impl Channel for WebhookChannel {
    const NAME: &'static str = "webhooks";
    /// Events within this time are delivered together, since one deploy produces several.
    const COALESCE: Duration = Duration::from_millis(500);
    const BATCH: usize = 100;
    type Row = Webhook;
    type Progress = WebhookProgress;
    type Attempt = Attempt;

    fn targets(state: &State) -> BTreeMap<Name, Arc<Webhook>> {
        state
            .webhooks
            .iter()
            .map(|(name, hook)| (name.clone(), hook.clone()))
            .collect()
    }

    fn revision(hook: &Webhook) -> u64 {
        hook.revision
    }

    fn resume(hook: &Webhook) -> WebhookProgress {
        WebhookProgress {
            // The filter was validated when it was set.
            filter: Filter::parse(&hook.filter).ok(),
            cursor: hook.cursor,
            has_dropped: hook
                .dropped
                .as_ref()
                .is_some_and(|dropped| Some(dropped.last_at) > hook.last_delivered_at),
        }
    }

    async fn next_step(
        &self,
        store: &Store,
        state: &Arc<State>,
        name: &Name,
        hook: &Arc<Webhook>,
        delivery: &mut DeliveryState<WebhookProgress>,
    ) -> Step<Attempt> {
        let now = store.env.clock.monotonic();
        let cursor = delivery.progress.cursor;
        let filter = delivery.progress.filter.as_ref();
        let (mut events, mut up_to) = next_batch(state, hook, filter, cursor, delivery.limit.get());
        let fitting = if hook.format == WebhookFormat::Text {
            send::events_in_one_text(&events)
        } else {
            events.len()
        };
        if fitting < events.len() {
            (events, up_to) = next_batch(state, hook, filter, cursor, fitting);
        }
        if events.is_empty() {
            delivery.limit.reset();
            delivery.progress.cursor = up_to;
            if up_to.0.saturating_sub(hook.cursor.0) > CHECKPOINT_EVERY {
                commit_progress(store, name, hook.revision, up_to, None, false).await;
            }
            return Step::Wait(MAX_POLL_INTERVAL);
        }
        if let Err(pause) = self
            .breakers
            .try_acquire(&Downstream::Webhook(name.clone()))
        {
            delivery.not_before = now + pause;
            return Step::Wait(pause);
        }
        let expired = state.events.len() >= EVENTS_KEPT
            && state
                .events
                .get_min()
                .is_some_and(|(first, _)| *first > cursor);
        let missed = expired || delivery.progress.has_dropped;
        let count = events.len();
        let sender = self.sender.clone();
        let state = state.clone();
        let name = name.clone();
        let hook = hook.clone();
        let at = store.env.clock.now();
        Step::Send(Box::pin(async move {
            let outcome = sender
                .send(&state, (&name, &*hook), events, missed, at)
                .await;
            Attempt {
                up_to,
                events: count,
                outcome,
            }
        }))
    }

    async fn finish(
        &self,
        store: &Store,
        name: &Name,
        delivery: &mut DeliveryState<WebhookProgress>,
        attempt: Attempt,
    ) {
        let Attempt {
            up_to,
            events,
            outcome,
        } = attempt;
        let revision = delivery.revision;
        let now = store.env.clock.monotonic();
        self.breakers.record(
            &Downstream::Webhook(name.clone()),
            !matches!(outcome, Err(DeliveryError::Unavailable { .. })),
        );
        // Only permanent failures back off here. The breaker paces the retries of other failures.
        delivery.backoff = match &outcome {
            Err(
                error @ DeliveryError::Unavailable {
                    is_permanent: true, ..
                },
            ) => error.backoff(delivery.backoff),
            _ => Duration::ZERO,
        };
        match outcome {
            Ok(()) => {
                delivery.progress.cursor = up_to;
                delivery.progress.has_dropped = false;
                delivery.limit.grow();
                commit_progress(store, name, revision, up_to, None, true).await;
            }
            Err(DeliveryError::Rejected(reason) | DeliveryError::Partial(reason)) => {
                if !delivery.limit.split(events) {
                    delivery.progress.cursor = up_to;
                    delivery.progress.has_dropped = true;
                    tracing::warn!(webhook = %name, reason, "webhook rejected an event; dropping it");
                    commit_drop(store, name, revision, up_to, reason).await;
                }
            }
            Err(DeliveryError::Unavailable {
                reason: why,
                retry_after,
                ..
            }) => {
                delivery.not_before = now + RETRY_DELAY.max(retry_after).max(delivery.backoff);
                let known = store.state().webhooks.get(name).is_some_and(|hook| {
                    hook.failing
                        .as_ref()
                        .is_some_and(|(_, known)| *known == why)
                });
                if !known {
                    tracing::warn!(webhook = %name, why, "webhook delivery failed");
                    commit_progress(store, name, revision, up_to, Some(why), true).await;
                }
            }
        }
    }

    /// Resets the breaker, so that a new URL or a new leader starts afresh.
    fn forget(&self, name: &Name) {
        self.breakers.reset(&Downstream::Webhook(name.clone()));
    }
}

/// Returns a webhook's next events after `at`, and the position up to which the log was scanned.
fn next_batch(
    state: &State,
    hook: &Webhook,
    filter: Option<&Filter>,
    at: EventCursor,
    limit: usize,
) -> (Vec<Event>, EventCursor) {
    let mut events = Vec::new();
    let mut up_to = at;
    for (position, row) in state
        .events
        .range((std::ops::Bound::Excluded(at), std::ops::Bound::Unbounded))
    {
        let mut event = view::event(row);
        // The text is hidden before the filter runs, because a match would reveal it too.
        if !hook.include_logs {
            workload_text::hide(&mut event.message);
            event.reason = event
                .reason
                .and_then(|reason| log_filter::hide_all(&reason).ok());
        }
        let wanted = |filter: &Filter| {
            serde_json::to_value(&event).is_ok_and(|event| filter.matches(&event))
        };
        if filter.is_none_or(wanted) {
            events.push(event);
        }
        up_to = *position;
        if events.len() >= limit {
            break;
        }
    }
    (events, up_to)
}

async fn commit_drop(
    store: &Store,
    name: &Name,
    revision: u64,
    cursor: EventCursor,
    reason: String,
) {
    let change = WebhookChange::Dropped {
        name: name.clone(),
        revision,
        cursor,
        reason,
    };
    if let Err(error) = store.propose_as_leader(Command::Webhook(change)).await {
        tracing::debug!(webhook = %name, %error, "failed to record a dropped event");
    }
}

async fn commit_progress(
    store: &Store,
    name: &Name,
    revision: u64,
    cursor: EventCursor,
    failed: Option<String>,
    attempted: bool,
) {
    let change = WebhookChange::Progress {
        name: name.clone(),
        revision,
        cursor,
        failed,
        attempted,
    };
    if let Err(error) = store.propose_as_leader(Command::Webhook(change)).await {
        // The webhook may receive some events twice.
        tracing::debug!(webhook = %name, %error, "failed to record webhook delivery progress");
    }
}
