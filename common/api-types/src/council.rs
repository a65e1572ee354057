//! API types for the Council's recommendations and for self-healing.

use std::collections::BTreeMap;

use optimus_common::ids::{NodeId, WorkloadKey};
pub use optimus_common::model::council::*;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::v1::ActionResponse;

/// A recommendation of the Council.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Recommendation {
    pub id: u64,
    /// Changes whenever the Council revises the recommendation.
    pub revision: u64,
    /// For display: `shop/prod/web`, `node/host-1` or `cluster`.
    pub subject: String,
    /// Set if the subject is a workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<WorkloadKey>,
    /// Set if the subject is a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    pub status: RecommendationStatus,
    pub created_at: Timestamp,
    /// The time of the snapshot from which the evidence was taken.
    pub deliberated_at: Timestamp,
    /// The time of the last change of status.
    pub changed_at: Timestamp,
    #[serde(flatten)]
    pub deliberation: Deliberation,
    /// The changed lines of the project file, each starting with `- ` or `+ `.
    pub diff: Vec<String>,
    /// The predicted outcome of the action, in one sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prediction: Option<String>,
    /// How to update the project, so that the next deploy does not undo the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_update: Option<String>,
    /// Why an open action is not applied automatically, although its mode is `auto`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_automatic: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snoozed_until: Option<Timestamp>,
    /// The reason that a user gave for dismissing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dismiss_reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<AppliedAction>,
}

/// A request to apply, override or dismiss a recommendation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecommendationRequest {
    /// Refuse the request unless the recommendation still has this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// One line of at most 500 bytes. Overriding a veto requires it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The response to applying a recommendation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ApplyRecommendationResponse {
    pub recommendation: Recommendation,
    /// The deployment that makes the change.
    pub action: ActionResponse,
}

/// A request to hide a recommendation for a while.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnoozeRequest {
    /// `0s` reopens a snoozed or dismissed recommendation.
    pub duration: Span,
}

/// The result of deliberating again on a recommendation's stored snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CouncilReplay {
    /// Whether `replayed` equals `stored`. They differ only if an upgrade has changed the minds' rules.
    pub identical: bool,
    pub stored: Deliberation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replayed: Option<Deliberation>,
    pub snapshot: CouncilSnapshot,
}

/// The result of a requested deliberation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CouncilRound {
    /// The number of subjects that were considered.
    pub subjects: u32,
    /// The number of recommendations that were opened or revised.
    pub recorded: u32,
    pub withdrawn: u32,
}

/// The cluster-wide state of the Council.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CouncilStatus {
    /// Set while all automatic actions are paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_since: Option<Timestamp>,
    /// The weight of each mind's vote, in thousandths.
    pub weights: BTreeMap<Mind, u32>,
}
