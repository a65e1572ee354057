//! Resource metrics of the host and its allocations: sampled every second from open file handles, stored locally for
//! hours, and sent to the control plane every few seconds.
//!
//! ```text
//!   sampler ── Reading (totals as the kernel counts them) ──► rates ──► Row (one value per metric) ──► history (chunks in sled)
//!                        └───────────────────────────────────────────► link: newest readings, as deltas
//! ```
//!
//! A **row** holds all metrics of one subject (the host or an allocation) at one time, each with three significant
//! digits. Metrics drive no decisions and may be lost: they are observed state, not desired state.

pub mod bits;
pub mod chunk;
pub mod collector;
pub mod files;
pub mod group;
pub mod history;
pub mod host;
pub mod node_memory;
pub mod rates;
pub mod sled_open;

pub use optimus_common::metric::{Metric, Unit};
