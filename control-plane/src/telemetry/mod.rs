//! Resource usage of nodes and replicas, ingress request counts, their history, and the Prometheus metrics of this server.

pub mod cluster_usage;
mod handle;
mod history;
pub mod metrics;
pub mod observer;
pub mod requests;
pub mod usage;
pub mod workload_usage;

pub use handle::Telemetry;
