//! API types that explain why a replica cannot be placed.

use optimus_common::reason::InfeasibleReason;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Workload;

/// The scheduling checks that a pending replica fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacementFailures {
    /// At most 100 failed checks of the 10 nodes that come closest to fitting. Permanent failures come first.
    pub checks: Vec<PlacementFailure>,
    /// The number of failed checks that are not listed.
    pub omitted: u32,
}

/// One failed scheduling check. The text fields are for display; `detail` has the exact values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacementFailure {
    /// The node's name. Unset for a quota, which applies to all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The name of the check, such as `memory` or `constraint`.
    pub check: String,
    /// What the replica requires, such as `64 GiB`.
    pub needed: String,
    /// What is available: the unreserved amount of a resource, or otherwise the node's value.
    pub free: String,
    /// The missing amount. Unset if the check has no amount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<String>,
    /// Whether the check would still fail if all other replicas stopped and the node were up and uncordoned.
    pub permanent: bool,
    pub detail: InfeasibleReason,
}

impl Workload {
    /// Returns whether the workload or its running deployment reports a replica that the scheduler cannot place.
    pub fn is_unschedulable(&self) -> bool {
        let running = self
            .deployment
            .as_ref()
            .filter(|deployment| !deployment.phase.is_final());
        self.reason
            .iter()
            .chain(running.and_then(|deployment| deployment.reason.as_ref()))
            .any(|reason| reason.detail.is_unschedulable())
    }
}
