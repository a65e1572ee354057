//! The node agent: runs the allocations that the control plane assigns to one host.
//!
//! The agent never makes placement decisions, and it keeps workloads running while the control plane is unreachable.

pub mod agent;
pub mod alloc;
pub mod attach;
pub mod backup;
pub mod builds;
pub mod data_dir;
mod database;
pub mod driver;
mod handlers;
pub mod health;
pub mod host_security;
pub mod isolation;
pub mod ledger;
pub mod link;
pub mod logs;
pub mod manager;
pub mod metrics;
pub mod network;
pub mod node;
pub mod otlp;
pub mod proxy;
pub mod runtime;
pub mod scrape;
pub mod storage;
pub mod systemd;
pub mod teardown;
#[doc(hidden)]
pub mod toolchains;
