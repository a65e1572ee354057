//! The reasons for which lines can be missing, in a user's words.

use optimus_api_types::v1::LogGap;
use optimus_common::{Span, Timestamp, WorkloadKey};

/// Why lines are, or may be, missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GapReason {
    Expired(Span),
    Evicted,
    Purged,
    /// Holds the name of the replica, or of the node for an access log.
    Rotated(String),
    NodeRemoved(String),
    /// These hold the name of the node.
    NodeUnreachable(String),
    Behind(String),
    OldAgent(String),
    ServersUnreachable,
    ServersReplaced,
    Unreadable,
    /// The number of requests.
    Unlogged(u64),
    Timeout,
    TooMany,
}

impl GapReason {
    pub fn code(&self) -> &'static str {
        match self {
            GapReason::Expired(_) => "expired",
            GapReason::Evicted => "evicted",
            GapReason::Purged => "purged",
            GapReason::Rotated(_) => "rotated",
            GapReason::NodeRemoved(_) => "node_removed",
            GapReason::NodeUnreachable(_) => "node_unreachable",
            GapReason::Behind(_) => "behind",
            GapReason::OldAgent(_) => "old_agent",
            GapReason::ServersUnreachable => "servers_unreachable",
            GapReason::ServersReplaced => "servers_replaced",
            GapReason::Unreadable => "unreadable",
            GapReason::Unlogged(_) => "unlogged",
            GapReason::Timeout => "timeout",
            GapReason::TooMany => "more",
        }
    }

    fn explanation(&self) -> String {
        match self {
            GapReason::Expired(age) => format!("were deleted, because they are kept for {age} (`logs.age`)"),
            GapReason::Evicted => "were deleted to free space; raise the servers' `--log-history-size`, or free their disks".into(),
            GapReason::Purged => "were purged by an administrator".into(),
            GapReason::Rotated(name) => format!("may be missing: the log of {name} was rotated before it was stored"),
            GapReason::NodeRemoved(name) => format!("may be missing: the node that held the log of {name} was removed"),
            GapReason::NodeUnreachable(node) => format!("may be missing: node {node} is not responding"),
            GapReason::Behind(node) => format!("are incomplete: node {node} has lines that are not stored yet"),
            GapReason::OldAgent(node) => format!("are missing: upgrade the agent of node {node} to store its logs"),
            GapReason::ServersUnreachable => "may be missing: two or more servers did not respond".into(),
            GapReason::ServersReplaced => "may be missing: the servers that stored them were removed or restored".into(),
            GapReason::Unreadable => "may be missing: a server could not read them".into(),
            GapReason::Unlogged(count) => format!("lack {count} requests that exceeded the access log's rate limit"),
            GapReason::Timeout => "were not read in time; choose a shorter range".into(),
            GapReason::TooMany => "are left out, because the answer is at its size limit; narrow the search".into(),
        }
    }
}

pub fn describe_gap(
    reason: &GapReason,
    workload: Option<&WorkloadKey>,
    from: Option<Timestamp>,
    to: Option<Timestamp>,
) -> LogGap {
    let of = workload.map(|key| format!(" of {key}")).unwrap_or_default();
    let range = match (from, to) {
        (Some(from), Some(to)) => format!(" from {from} to {to}"),
        (Some(from), None) => format!(" after {from}"),
        (None, Some(to)) => format!(" up to {to}"),
        (None, None) => String::new(),
    };
    LogGap {
        reason: reason.code().to_owned(),
        message: format!("logs{of}{range} {}", reason.explanation()),
        environment: workload.map(|key| key.environment.clone()),
        workload: workload.map(|key| key.workload.clone()),
        allocation: None,
        from,
        to,
    }
}
