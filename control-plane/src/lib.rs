//! The I/O shell of the control plane: consensus, leader loops, agent gateway and HTTP API.
//!
//! `optimus-core` makes the decisions, and this crate carries them out.

pub mod agent_calls;
pub mod api;
pub mod artifacts;
pub mod auth;
pub mod backups;
pub mod breakers;
pub mod builds;
pub mod ca_rotation;
pub mod clock_skew;
pub mod cluster_admin;
pub mod consensus;
mod egress_policy;
pub mod federation;
pub mod gateway;
pub mod identity;
pub mod join_tokens;
pub mod leader;
pub mod membership;
pub mod memory_store;
pub mod metrics;
pub mod peer_link;
pub mod peers;
pub mod prefetch;
pub mod raft;
pub mod rate_limit_sync;
pub mod recovery;
pub mod self_registration;
pub mod server;
pub mod sources;
pub mod store;
pub mod webhooks;
