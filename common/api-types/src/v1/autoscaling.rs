//! API types for autoscaling.

pub use optimus_common::model::autoscaling::*;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;

/// The autoscaler's status for one service. The targets and schedules are in the workload's `spec.autoscale`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AutoscaleStatus {
    /// The lowest replica count, without schedules.
    pub min: u32,
    /// The highest replica count.
    pub max: u32,
    /// Whether the service is scaled to zero. Its phase is `ready`, and the next request starts it.
    pub idle: bool,
    /// The latest change of the replica count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_decision: Option<ScaleDecision>,
    /// The reason why the replica count does not follow the load. Unset if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<ScaleHold>,
    /// The scheduler's reason for a hold of `quota` or `capacity`, as of the start of the hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<ReasonView>,
    /// The range with the hold or the latest decision, in one line.
    pub summary: String,
}
