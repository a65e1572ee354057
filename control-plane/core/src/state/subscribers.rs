//! Stored positions of named event subscribers, so that they can resume later at any server.

use optimus_common::{Span, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of subscribers.
pub const SUBSCRIBERS_MAX: usize = 1000;
/// A subscriber that is silent for longer can be removed. The events that it missed were evicted long before.
pub const SUBSCRIBER_KEPT_FOR: Span = Span::secs(30 * 24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriber {
    /// The subscriber has acknowledged all events up to this index.
    pub seq: u64,
    pub at: Timestamp,
}
