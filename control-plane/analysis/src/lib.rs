//! The statistics behind autoscaling and the Council: pure functions of a time series.
//!
//! Times are in milliseconds. `scripts/bench council` replays public traces through these functions.
#![forbid(unsafe_code)]

pub mod anomaly;
mod robust;
mod sample;
pub mod scaling;
pub mod sizing;
pub mod trend;

pub use sample::{DAY, HOUR, MINUTE, Sample};
