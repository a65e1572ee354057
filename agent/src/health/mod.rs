//! Readiness and liveness checks.
//!
//! [`check`] performs one check, bounded in time and size. [`probe_state`] is pure: it turns results into a verdict
//! (thresholds, grace period) and schedules the next check. [`prober`] is the loop that connects them, and [`results`]
//! keeps the latest results.

pub mod check;
mod first_request;
mod grpc;
pub mod probe_state;
pub mod prober;
pub mod results;
mod tls;
