//! API types for signalling a running replica and reading its health check results.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::attach::Signal;
use crate::time::{Span, Timestamp};

/// A request to send a signal to a replica's main process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SignalRequest {
    pub signal: Signal,
}

/// A replica's recent health check results, oldest first. The agent keeps the last 50 since it started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckResults {
    pub items: Vec<CheckResult>,
}

/// The result of one health check probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckResult {
    pub at: Timestamp,
    /// Either `readiness` or `liveness`.
    pub check: String,
    /// The probe that was run, for example `GET http://127.0.0.1:20001/healthz`.
    pub asked: String,
    pub good: bool,
    /// The truncated response, for example `HTTP 500: no database`.
    pub answer: String,
    pub took: Span,
}
