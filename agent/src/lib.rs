//! The node agent: runs the allocations that the control plane assigns to one host.
//!
//! The agent never makes placement decisions, and it keeps workloads running while the control plane is unreachable.

pub mod agent;
pub mod alloc;
pub mod artifacts;
pub mod attach;
pub mod backup;
pub mod builds;
pub mod conditions;
pub mod config_files;
pub mod devices;
pub mod driver;
pub mod fingerprint;
pub mod health;
pub mod isolation;
pub mod launcher;
pub mod ledger;
pub mod link;
pub mod logs;
pub mod manager;
pub mod metrics;
pub mod node_config;
mod nvml;
pub mod ports;
#[doc(hidden)]
pub mod testing;
pub mod volumes;
pub mod workloads;
