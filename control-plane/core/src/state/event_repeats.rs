//! Counts the repeated events of an unstable replica, so that a crash loop adds few events.
//!
//! Recorded events never change, because streams and webhooks deliver each event once. Repeats are instead counted here
//! and recorded later, as one new event for each kind and cause.

use std::mem::discriminant;

use optimus_common::{Reason, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{EventDetail, EventKind};
use crate::future_timestamps::zero_if_future;

/// Number of events of a series that are recorded individually: about five restarts.
pub const EVENT_BURST: u32 = 15;
/// A series ends after this time without an event.
const SERIES_GAP: Span = Span::secs(600);
/// Time for which repeats are counted before they are recorded. It doubles each time, up to the maximum.
const INTERVAL_FIRST: Span = Span::secs(60);
const INTERVAL_MAX: Span = Span::secs(3600);

/// A series of events of one allocation, which starts with a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventSeries {
    pub subject: String,
    /// State index of the newest event.
    pub last_index: u64,
    last_at: Timestamp,
    events: u32,
    interval: Span,
    interval_ends: Timestamp,
    /// The repeats not recorded yet, in the order of their last occurrence. One entry for each kind and cause.
    pending: Vec<RepeatedEvent>,
}

/// The newest of `count` similar events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedEvent {
    pub kind: EventKind,
    pub detail: EventDetail,
    pub reason: Option<Reason>,
    pub at: Timestamp,
    pub count: u32,
}

impl EventSeries {
    pub fn new(subject: &str, at: Timestamp) -> Self {
        let subject = subject.to_owned();
        EventSeries {
            subject,
            last_index: 0,
            last_at: at,
            events: 0,
            interval: INTERVAL_FIRST,
            interval_ends: at,
            pending: vec![],
        }
    }

    pub fn has_ended(&self, now: Timestamp) -> bool {
        now >= self.last_at + SERIES_GAP
    }

    /// Returns the repeats that are not recorded yet, oldest first.
    pub fn pending(&self) -> &[RepeatedEvent] {
        &self.pending
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns when the pending repeats must be recorded, if there are any.
    pub fn due_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.has_pending().then(|| {
            zero_if_future(
                self.interval_ends.min(self.last_at + SERIES_GAP),
                now + INTERVAL_MAX,
            )
        })
    }

    /// Adds an event to the series. Returns the event if it must be recorded individually.
    pub fn add(&mut self, index: u64, mut event: RepeatedEvent) -> Option<RepeatedEvent> {
        self.last_index = index;
        self.last_at = event.at;
        self.events = self.events.saturating_add(1);
        if self.events <= EVENT_BURST {
            return Some(event);
        }
        if self.pending.is_empty() {
            self.interval_ends = event.at + self.interval;
        }
        let cause = |event: &RepeatedEvent| {
            (
                event.kind,
                event
                    .reason
                    .as_ref()
                    .map(|reason| discriminant(reason.root_cause())),
            )
        };
        if let Some(position) = self
            .pending
            .iter()
            .position(|other| cause(other) == cause(&event))
        {
            event.count = event
                .count
                .saturating_add(self.pending.remove(position).count);
        }
        self.pending.push(event);
        None
    }

    /// Removes and returns the pending repeats, and lengthens the next interval.
    pub fn take_pending(&mut self) -> Vec<RepeatedEvent> {
        self.interval = Span((self.interval.0 * 2).min(INTERVAL_MAX.0));
        std::mem::take(&mut self.pending)
    }
}
