//! Frames for reading an allocation's logs.

use serde::{Deserialize, Serialize};

use crate::ids::AllocId;
use crate::time::Timestamp;

/// Requests the logs of one allocation from an agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogRequest {
    pub alloc: AllocId,
    /// Only lines from this time on.
    pub since: Option<Timestamp>,
    /// Return only this many of the most recent existing lines. 0 means none, and unset means all.
    pub tail: Option<u32>,
    pub follow: bool,
    /// Return only lines that match this pattern. It is not serialized here, but sent in [`LogSearch`].
    #[serde(skip)]
    pub grep: Option<String>,
}

/// A [`LogRequest`] with a search pattern. `tail` counts only matching lines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogSearch {
    pub request: LogRequest,
    pub grep: String,
}

impl From<LogSearch> for LogRequest {
    fn from(LogSearch { request, grep }: LogSearch) -> Self {
        LogRequest {
            grep: Some(grep),
            ..request
        }
    }
}

/// A batch of log lines. The response ends when the stream ends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogChunk {
    pub lines: Vec<LogLine>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub at: Timestamp,
    /// True for stderr, false for stdout.
    pub stderr: bool,
    pub text: String,
}
