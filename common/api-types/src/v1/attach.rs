//! API types for signalling a running replica and reading its health check results.

use optimus_common::attach::Signal;
pub use optimus_common::model::checks::*;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to send a signal to a replica's main process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SignalRequest {
    pub signal: Signal,
}
