//! Handling of stored timestamps that are far in the future.
//!
//! Either the server that stored the timestamp had a wrong clock, or this server has one now. The two cases cannot be
//! distinguished, so nothing waits for such a timestamp, and nothing irreplaceable is discarded because of it.
//!
//! | Timestamp | Behaviour when it is far in the future |
//! |---|---|
//! | Job schedules | Runs continue from the next scheduled time after now. The high-water mark is kept, so nothing runs twice if the current clock turns out to be behind. |
//! | Schedules of backups, restore drills, checks and backup replication; a backup run waiting for its node | Treated as unset |
//! | Back-off after a failed run, the wait for a run's first placement, a port found in use by another program, the rebalancing interval | Treated as elapsed |
//! | `min_ready`, bake time, a slot's back-off, the wait for routers, a lost node's grace period, builds, release commands | Treated as elapsed. The threshold is 30 s instead of an hour, because most of these waits are short. |
//! | Deployment deadline | Restarts from now |
//! | Last contact with routers and subscribers; approved CLI logins | Treated as long ago |
//! | Idempotency records, unreferenced artifacts | Kept while there is space, then evicted first |
//! | Recovery points | Kept, but not counted by the retention policy |
//! | Drain deadline | Kept. The deadline stops replicas that have no replacement, so early is worse than late. Requesting the drain again sets a new deadline. |
//! | Pending approvals; expiry of sessions, API keys and join tokens | Kept. A user can approve, revoke or remove them. |
//!
//! A job that retains few runs may run again for a scheduled time that a wrong clock had triggered early.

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
