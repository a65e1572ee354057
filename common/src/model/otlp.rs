//! The progress of a node's OTLP export.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::time::Timestamp;

/// A node's progress in exporting one signal. The counts are of log lines or data points, since the export was enabled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpSignalStatus {
    /// Accepted by the receiver.
    pub sent: u64,
    /// Refused by the receiver, deleted by log rotation before they were sent, or, for metrics, not deliverable.
    pub dropped: u64,
    /// Log lines on disk that have not been sent yet. Always 0 for metrics.
    pub pending: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_sent_at: Option<Timestamp>,
    /// When requests started failing. Unset if the last request succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<Timestamp>,
    /// The most recent error or cause of dropped data. It remains after the export has recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error_at: Option<Timestamp>,
}

/// A node's progress in exporting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpProgress {
    pub logs: OtlpSignalStatus,
    pub metrics: OtlpSignalStatus,
}
