//! Counts requests by their client or user agent, in bounded memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::latency::Latency;
use crate::access::Request;

/// At this number of senders, the least active half is forgotten. A sender that matters is soon counted again.
const TRACKED_MAX: usize = 4000;

/// The requests of one client or user agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SenderStats {
    pub count: u64,
    pub client_errors: u64,
    pub server_errors: u64,
    pub latency: Latency,
}

#[derive(Debug, Clone, Default)]
pub struct SenderTable(BTreeMap<String, SenderStats>);

impl SenderTable {
    pub fn add(&mut self, sender: &str, request: &Request<'_>) {
        if !self.0.contains_key(sender) {
            if self.0.len() >= TRACKED_MAX {
                self.0 = std::mem::take(self)
                    .busiest(TRACKED_MAX / 2)
                    .into_iter()
                    .collect();
            }
            self.0.insert(sender.to_owned(), SenderStats::default());
        }
        if let Some(stats) = self.0.get_mut(sender) {
            stats.count += 1;
            stats.client_errors += u64::from((400..500).contains(&request.status));
            stats.server_errors += u64::from((500..600).contains(&request.status));
            stats.latency.record(request.duration_ms);
        }
    }

    /// Returns the `count` senders with the most requests, in descending order.
    pub fn busiest(self, count: usize) -> Vec<(String, SenderStats)> {
        let mut senders = Vec::from_iter(self.0);
        senders.sort_by_key(|(_, stats)| Reverse(stats.count));
        senders.truncate(count);
        senders
    }
}
