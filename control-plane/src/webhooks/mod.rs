//! Webhook delivery. The leader sends each webhook its matching events in order, retrying until they are accepted.
//!
//! Each webhook's cursor is in the replicated state, so a new leader resumes from it. An unresponsive webhook is
//! retried with growing backoff and does not delay the others.

mod send;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::Name;
use optimus_common::api::v1::Event;
use optimus_core::state::{Command, EVENTS_KEPT, State, Webhook, WebhookChange};
use optimus_core::view;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use send::{Sender, host};

use crate::api::Filter;
use crate::breakers::{Breakers, Downstream};
use crate::store::Store;

/// Maximum number of events per delivery.
const BATCH: usize = 100;
/// Events within this time are delivered together, since one deploy produces several.
const COALESCE: Duration = Duration::from_millis(500);
/// Maximum time between passes.
const LOOK_AT_LEAST_EVERY: Duration = Duration::from_secs(5);
/// Pause after a failed attempt while the breaker is still closed.
const PAUSE: Duration = Duration::from_secs(1);
/// After this many log entries without a matching event, the cursor is committed anyway. Otherwise a new leader would
/// consider those events missed.
const NOTED_EVERY: u64 = 1000;

/// A position in the event log: the log index and the event's number within that entry.
type Place = (u64, u32);

/// This leader's in-memory delivery state for one webhook.
struct Held {
    revision: u64,
    filter: Option<Filter>,
    /// All events up to here were delivered or filtered out.
    at: Place,
    /// Earliest time of the next attempt, on the monotonic clock.
    not_before: Duration,
    is_busy: bool,
}

/// The result of a delivery attempt.
struct Tried {
    name: Name,
    revision: u64,
    up_to: Place,
    outcome: Result<(), String>,
}

/// Runs until `shutdown`.
pub async fn run(store: Store, sender: Sender, breakers: Arc<Breakers>, shutdown: CancellationToken) {
    let mut applied = store.applied();
    let mut held = BTreeMap::new();
    let mut tries: JoinSet<Tried> = JoinSet::new();
    loop {
        applied.mark_unchanged();
        if store.status().is_leader {
            look(&store, &sender, &breakers, &mut held, &mut tries).await;
        } else {
            forget(&breakers, &mut held, |_, _| false);
            tries.abort_all();
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                store.env.clock.sleep(COALESCE).await;
            }
            Some(ended) = tries.join_next() => match ended {
                Ok(tried) => settle(&store, &breakers, &mut held, tried).await,
                Err(error) if error.is_panic() => {
                    tracing::error!(%error, "telling a webhook broke down");
                    // The failed task is unknown, so retry all deliveries in flight.
                    tries.abort_all();
                    forget(&breakers, &mut held, |_, _| false);
                    store.env.clock.sleep(PAUSE).await;
                }
                Err(_) => {}
            },
            () = store.env.clock.sleep(next_look(&held, store.env.clock.monotonic())) => {}
        }
    }
}

/// Returns the time until the next retry is due.
fn next_look(held: &BTreeMap<Name, Held>, now: Duration) -> Duration {
    let pauses = held.values().map(|held| held.not_before.saturating_sub(now)).filter(|pause| !pause.is_zero());
    pauses.min().unwrap_or(LOOK_AT_LEAST_EVERY).min(LOOK_AT_LEAST_EVERY)
}

/// Returns a webhook's next events after `at`, and the position up to which the log was scanned.
fn next(state: &State, filter: Option<&Filter>, at: Place) -> (Vec<Event>, Place) {
    let (mut events, mut up_to) = (Vec::new(), at);
    for (place, row) in state.events.range((std::ops::Bound::Excluded(at), std::ops::Bound::Unbounded)) {
        let event = view::event(row);
        let wanted = |filter: &Filter| serde_json::to_value(&event).is_ok_and(|event| filter.matches(&event));
        if filter.is_none_or(wanted) {
            events.push(event);
        }
        up_to = *place;
        if events.len() >= BATCH {
            break;
        }
    }
    (events, up_to)
}

/// Drops the state and breaker of every webhook that `stays` rejects, so that a new URL or a new leader starts afresh.
fn forget(breakers: &Breakers, held: &mut BTreeMap<Name, Held>, stays: impl Fn(&Name, &Held) -> bool) {
    for (name, _) in held.extract_if(.., |name, held| !stays(name, held)) {
        breakers.forget(&Downstream::Webhook(name));
    }
}

async fn look(store: &Store, sender: &Sender, breakers: &Breakers, held: &mut BTreeMap<Name, Held>, tries: &mut JoinSet<Tried>) {
    let state = store.state();
    forget(breakers, held, |name, held| state.webhooks.get(name).is_some_and(|hook| hook.revision == held.revision));
    let now = store.env.clock.monotonic();
    for (name, hook) in &state.webhooks {
        let held = held.entry(name.clone()).or_insert_with(|| begin(hook));
        if held.is_busy || now < held.not_before {
            continue;
        }
        let (events, up_to) = next(&state, held.filter.as_ref(), held.at);
        if events.is_empty() {
            held.at = up_to;
            if up_to.0.saturating_sub(hook.told.0) > NOTED_EVERY {
                tell(store, name, hook.revision, up_to, None, false).await;
            }
            continue;
        }
        if let Err(pause) = breakers.ask(&Downstream::Webhook(name.clone())) {
            held.not_before = now + pause;
            continue;
        }
        held.is_busy = true;
        let missed = state.events.len() >= EVENTS_KEPT && state.events.get_min().is_some_and(|(first, _)| *first > held.at);
        let (sender, state, name, hook, at) = (sender.clone(), state.clone(), name.clone(), hook.clone(), store.env.clock.now());
        tries.spawn(async move {
            let outcome = sender.send(&state, (&name, &*hook), events, missed, at).await;
            Tried { revision: hook.revision, name, up_to, outcome }
        });
    }
}

fn begin(hook: &Webhook) -> Held {
    // The filter was validated when it was set.
    let filter = Filter::parse(&hook.filter).ok();
    Held { revision: hook.revision, filter, at: hook.told, not_before: Duration::ZERO, is_busy: false }
}

async fn settle(store: &Store, breakers: &Breakers, held: &mut BTreeMap<Name, Held>, tried: Tried) {
    let Tried { name, revision, up_to, outcome } = tried;
    let Some(held) = held.get_mut(&name).filter(|held| held.revision == revision) else { return };
    let now = store.env.clock.monotonic();
    held.is_busy = false;
    breakers.tell(&Downstream::Webhook(name.clone()), outcome.is_ok());
    match outcome {
        Ok(()) => {
            held.at = up_to;
            tell(store, &name, revision, up_to, None, true).await;
        }
        Err(why) => {
            held.not_before = now + PAUSE;
            let known = store.state().webhooks.get(&name).is_some_and(|hook| hook.failing.as_ref().is_some_and(|(_, known)| *known == why));
            if !known {
                tracing::warn!(webhook = %name, why, "a webhook does not take what it is told");
                tell(store, &name, revision, up_to, Some(why), true).await;
            }
        }
    }
}

async fn tell(store: &Store, name: &Name, revision: u64, told: Place, failed: Option<String>, tried: bool) {
    let change = WebhookChange::Told { name: name.clone(), revision, told, failed, tried };
    if let Err(error) = store.propose_leading(Command::Webhook(change)).await {
        // The webhook may receive some events twice.
        tracing::debug!(webhook = %name, %error, "how far a webhook was told is not noted this time");
    }
}
