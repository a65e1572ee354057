//! Detects a replica that is ready now, but keeps failing its readiness check.

use std::collections::BTreeMap;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Reason, Span, Timestamp};
use optimus_core::state::{Alloc, EventDetail, EventKind, State};

use super::{Health, WorkloadFacts, codes};

/// A replica flaps if it loses its readiness this often within [`WINDOW`].
const LOSSES_MIN: u64 = 3;
const WINDOW: Span = Span::secs(600);
/// A replica has recovered once it has been ready for this long.
const STABLE_AFTER: Span = Span::secs(180);

/// The recent losses of readiness in the event log, by replica name. A summary has its count and its last time.
pub(super) type Losses = BTreeMap<String, Vec<(Timestamp, u32)>>;

pub(super) fn problem(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    // The replicas of a database with a standby are unready whenever they change roles.
    if facts.release.spec.has_standby() {
        return None;
    }
    let alloc = facts
        .replicas()
        .find(|alloc| recent_losses(health, alloc) >= Some(LOSSES_MIN))?;
    Some(Problem::new(
        codes::READINESS_FLAPPING,
        ProblemSeverity::Warning,
        format!(
            "{} is ready now, but keeps failing its readiness check",
            alloc.name()
        ),
        format!("optimus logs {}", alloc.key),
    ))
}

/// Returns `None` unless the replica has only just become ready again.
fn recent_losses(health: &Health<'_>, alloc: &Alloc) -> Option<u64> {
    let Health { state, now, .. } = *health;
    let series = state.event_series.get(&alloc.id)?;
    let ready_since = alloc.status.as_ref()?.ready_since;
    ready_since.filter(|at| alloc.is_ready() && now.since(*at) < STABLE_AFTER)?;
    let logged = health
        .readiness_losses
        .get_or_init(|| logged_losses(state, now))
        .get(series.subject.as_str());
    let losses = series
        .pending()
        .iter()
        .filter(|event| is_loss(event.kind, event.reason.as_ref()))
        .map(|event| (event.at, event.count))
        .chain(logged.into_iter().flatten().copied())
        .filter(|(at, _)| *at > alloc.created_at && now.since(*at) < WINDOW);
    Some(losses.map(|(_, count)| u64::from(count)).sum())
}

fn logged_losses(state: &State, now: Timestamp) -> Losses {
    let mut losses = Losses::new();
    let events = state.events.values().rev();
    for event in events
        .take_while(|event| now.since(event.at) < WINDOW)
        .filter(|event| is_loss(event.kind, event.reason.as_ref()))
    {
        let loss = match &event.detail {
            Some(EventDetail::Repeated { last_at, count, .. }) => (*last_at, *count),
            _ => (event.at, 1),
        };
        losses.entry(event.subject.clone()).or_default().push(loss);
    }
    losses
}

fn is_loss(kind: EventKind, reason: Option<&Reason>) -> bool {
    kind == EventKind::ReplicaNotReady && matches!(reason, Some(Reason::NotReady { .. }))
}
