//! Results of a replica's health checks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::time::{Span, Timestamp};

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
