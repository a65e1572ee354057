//! The I/O shell of the control plane: consensus, leader loops, agent gateway and HTTP API.
//!
//! `optimus-core` makes the decisions, and this crate carries them out.

pub mod agent_calls;
pub mod announce;
pub mod api;
pub mod artifacts;
pub mod auth;
pub mod backups;
pub mod breakers;
pub mod builds;
pub mod cluster_admin;
pub mod consensus;
pub mod federation;
pub mod fetches;
pub mod gateway;
pub mod identity;
pub mod join_tokens;
pub mod leader;
pub mod membership;
pub mod memory_store;
pub mod metrics;
mod outbound;
pub mod peer_link;
pub mod peers;
pub mod raft;
pub mod rate_shares;
pub mod rescue;
pub mod rotation;
pub mod server;
pub mod server_clock;
pub mod sources;
pub mod store;
pub mod webhooks;
