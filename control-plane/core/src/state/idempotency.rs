//! Stored results of requests, so that a retry takes effect only once.  There are two kinds of request ID. A request
//! with an `Idempotency-Key` may be retried for a day, at any server. Evicting its result early would break that
//! guarantee, so a sender that exceeds its limit gets an error instead. All other requests are retried only by the
//! servers themselves, within seconds, so the oldest of their results are evicted.

use std::sync::Arc;

use optimus_common::ids::RequestId;
use optimus_common::{Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{ApplyResult, State};
use crate::future_timestamps::is_far_future;

/// The stored result of a request, returned for its retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    pub at: Timestamp,
    pub index: u64,
    /// Digest of the request body, to detect a different body under the same key.
    pub digest: Vec<u8>,
    /// The result of the first attempt.
    #[serde(rename = "answer")]
    pub result: ApplyResult,
}

/// Number of results kept for requests without an idempotency key.
pub const REQUESTS_KEPT: usize = 10_000;
/// Maximum number of results kept for one sender's idempotency keys. A deploy's result also counts once per workload.
pub const IDEMPOTENCY_KEYS_PER_SENDER_MAX: u64 = 50_000;
/// Maximum number of results kept for the idempotency keys of all senders.
pub const IDEMPOTENCY_KEYS_MAX: usize = 200_000;
/// Time for which results are kept for retries.
pub const REQUEST_KEPT_FOR: Span = Span::secs(24 * 3600);

/// The prefix shared by the IDs of all of a sender's keyed requests.
pub(super) type SenderPrefix = [u8; 6];

/// Derives the request ID from an idempotency key. The ID is the same on every server and differs between senders.
pub fn idempotent_request_id(sender: &str, key: &str) -> RequestId {
    let mut bytes = [0u8; 16];
    bytes[..6].copy_from_slice(
        &blake3::derive_key("optimus 2026-12-22 senders of keys", sender.as_bytes())[..6],
    );
    // A sender's name never contains a NUL.
    bytes[6..].copy_from_slice(
        &blake3::derive_key(
            "optimus 2026-12-22 keys of requests",
            format!("{sender}\0{key}").as_bytes(),
        )[..10],
    );
    RequestId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// Returns the sender prefix if the ID was derived from an idempotency key.
pub(super) fn sender(id: RequestId) -> Option<SenderPrefix> {
    let bytes = id.0.as_bytes();
    (id.0.get_version_num() == 8)
        .then(|| [bytes[0], bytes[1], bytes[2], bytes[3], bytes[4], bytes[5]])
}

/// Returns how much a result counts toward its sender's limit.
pub(super) fn weight(result: &ApplyResult) -> u64 {
    match result {
        ApplyResult::Deployed {
            deployments,
            unchanged,
            ..
        } => 1 + (deployments.len() + unchanged.len()) as u64,
        _ => 1,
    }
}

impl State {
    /// Returns whether one more result can be kept for the guaranteed time.
    pub(crate) fn can_store_result(&self, id: RequestId) -> bool {
        let used = sender(id).map(|sender| {
            self.indexes
                .keyed_weight
                .get(&sender)
                .copied()
                .unwrap_or_default()
        });
        used.is_none_or(|used| {
            used < IDEMPOTENCY_KEYS_PER_SENDER_MAX
                && self.indexes.keyed.len() < IDEMPOTENCY_KEYS_MAX
        })
    }

    pub(crate) fn store_result(&mut self, id: RequestId, record: IdempotencyRecord) {
        self.indexes.index_result(id, &record);
        self.requests.insert(id, Arc::new(record));
    }

    /// Evicts expired results, and the oldest unkeyed ones over the limit. The expiry of a result with a far-future
    /// timestamp is unknown, so it is evicted only while there is no space for `next`.
    pub(crate) fn evict_results(&mut self, at: Timestamp, next: Option<RequestId>) {
        for keyed in [false, true] {
            loop {
                let rows = if keyed {
                    &self.indexes.keyed
                } else {
                    &self.indexes.requests
                };
                let Some(&(index, id)) = rows.get_min() else {
                    break;
                };
                let stored = self.requests.get(&id).cloned();
                let is_expired =
                    stored
                        .as_ref()
                        .is_none_or(|record| match is_far_future(record.at, at) {
                            true => keyed && next.is_some_and(|next| !self.can_store_result(next)),
                            false => at.since(record.at) >= REQUEST_KEPT_FOR,
                        });
                if !is_expired && (keyed || rows.len() <= REQUESTS_KEPT) {
                    break;
                }
                self.indexes.unindex_result((index, id), stored.as_deref());
                self.requests.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idempotency_keys_are_scoped_to_sender() {
        assert_eq!(
            idempotent_request_id("admin", "k"),
            idempotent_request_id("admin", "k")
        );
        assert_ne!(
            idempotent_request_id("admin", "k"),
            idempotent_request_id("adminx", "k")
        );
        assert_ne!(
            idempotent_request_id("a", "b"),
            idempotent_request_id("a", "c")
        );
        assert_eq!(
            sender(idempotent_request_id("a", "b")),
            sender(idempotent_request_id("a", "c"))
        );
        assert_ne!(
            sender(idempotent_request_id("a", "b")),
            sender(idempotent_request_id("b", "b"))
        );
        assert_eq!(sender(RequestId(uuid::Uuid::from_u128(1))), None);
    }
}
