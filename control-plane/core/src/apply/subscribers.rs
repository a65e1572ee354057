//! Applies the acknowledgements of event subscribers.

use super::*;
use crate::future_timestamps::zero_if_future;
use crate::state::{SUBSCRIBER_KEPT_FOR, SUBSCRIBERS_MAX, Subscriber};

impl Applier<'_> {
    /// Advances a subscriber's position. It never moves backward, because acknowledgements may arrive late.
    pub(super) fn ack_events(&mut self, subscriber: String, seq: u64) -> ApplyResult {
        let at = self.at;
        let subscribers = &mut self.state.subscribers;
        if !subscribers.contains_key(&subscriber) && subscribers.len() >= SUBSCRIBERS_MAX {
            retain(subscribers, |_, row| {
                at.since(zero_if_future(row.at, at)) < SUBSCRIBER_KEPT_FOR
            });
            if subscribers.len() >= SUBSCRIBERS_MAX {
                return too_many("subscribers", SUBSCRIBERS_MAX as u64);
            }
        }
        let seq = subscribers
            .get(&subscriber)
            .map_or(seq, |row| row.seq.max(seq));
        subscribers.insert(subscriber, Subscriber { seq, at });
        self.done()
    }
}
