//! The I/O shell of the control plane: the [`store::Store`] and the services that work on it.
//!
//! `optimus-core` makes the decisions, and this crate carries them out. `optimus-api` serves it over HTTP, and
//! `optimus-server` starts both.

pub mod agent_calls;
pub mod artifacts;
pub mod breakers;
pub mod bucket_admin;
pub mod cluster;
pub mod council;
pub mod custom_ca;
pub mod diagnosis;
pub mod egress_policy;
pub mod federation;
pub mod filter;
pub mod gateway;
pub mod git;
pub mod identity;
pub mod leader;
pub mod log_history;
pub mod metric_registry;
pub mod recovery;
pub mod store;
pub mod telemetry;

// The shared test doubles refer to this crate by name.
#[cfg(test)]
extern crate self as optimus_control_plane;
#[cfg(test)]
#[path = "../../tests/support/doubles/memory_network.rs"]
mod memory_network;
#[cfg(test)]
#[path = "../../tests/support/doubles/memory_store.rs"]
mod memory_store;
