//! Handling of stored timestamps that are far in the future.
//!
//! Either the server that stored the timestamp had a wrong clock, or this server has one now. The two cases cannot be
//! distinguished, so nothing waits for such a timestamp, and nothing irreplaceable is discarded because of it.

use optimus_common::{Span, Timestamp};

/// Maximum tolerated difference between the clocks of two servers.
const AHEAD_MAX: Span = Span::secs(3600);

pub(crate) fn is_ahead(at: Timestamp, now: Timestamp) -> bool {
    at > now + AHEAD_MAX
}

/// Returns a stored timestamp, or the epoch ("never") if it is far in the future.
pub(crate) fn known(at: Timestamp, now: Timestamp) -> Timestamp {
    if is_ahead(at, now) { Timestamp(0) } else { at }
}
