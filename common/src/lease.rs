//! Lease timing for exclusive replicas: how long one may run without a renewal, and when it may start on another node.
//!
//! ```text
//!  agent   requests at t ───────────► the replica may run until t + LEASE; its runner kills it then, even without the agent
//!  server        receives it at h >= t
//!  leader                 no server hears from the node: marked down at d > h ─── FENCED_AFTER ───► a replacement starts
//! ```
//! Since d is later than any h, and both sides use clocks that count suspend, killing the replica may take up to
//! [`FENCED_AFTER`] minus [`LEASE`]. Clocks on different hosts are never compared.

use std::time::Duration;

/// How long a node's exclusive replicas may run after it sent a lease request that was granted.
pub const LEASE: Duration = Duration::from_secs(8);
/// The time after a node is marked down by which its exclusive replicas are guaranteed to have stopped.
pub const FENCED_AFTER: Duration = Duration::from_secs(10);
/// How often an agent with exclusive replicas renews its lease.
pub const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum remaining lease time for starting a replica.
pub const MIN_LEASE_TO_START: Duration = Duration::from_secs(4);

const _: () = assert!(
    FENCED_AFTER.as_secs() >= LEASE.as_secs() + 2,
    "FENCED_AFTER must leave time to kill a replica after its lease expires"
);
