//! The servers as a cluster: their connections, membership and administration.

pub mod admin;
pub mod announce;
pub mod clock_skew;
pub mod membership;
pub mod peer_link;
pub mod peers;
pub mod rate_limit_sync;
pub mod self_registration;
