//! Handling of stored timestamps that are far in the future.
//!
//! Either the server that stored the timestamp had a wrong clock, or this server has one now. The two cases cannot be
//! distinguished, so nothing waits for such a timestamp, and nothing irreplaceable is discarded because of it.

use optimus_common::{Span, Timestamp};

/// Maximum tolerated difference between the clocks of two servers.
const MAX_CLOCK_SKEW: Span = Span::secs(3600);

pub(crate) fn is_far_future(at: Timestamp, now: Timestamp) -> bool {
    at > now + MAX_CLOCK_SKEW
}

/// Returns a stored timestamp, or the epoch ("never") if it is far in the future.
pub(crate) fn zero_if_future(at: Timestamp, now: Timestamp) -> Timestamp {
    if is_far_future(at, now) {
        Timestamp(0)
    } else {
        at
    }
}

/// A wait that starts further ahead than this comes from a leader whose clock was wrong.
const WAIT_START_SKEW_MAX: Span = Span::secs(30);

/// Returns when a wait that began at `since` ends. A start time from a wrong clock may be hours ahead; such a wait ends
/// now.
pub fn wait_ends_at(since: Timestamp, wait: Span, now: Timestamp) -> Timestamp {
    if since > now + WAIT_START_SKEW_MAX {
        now
    } else {
        since + wait
    }
}
