//! API types for the predicted impact of losing a host.

use optimus_common::ids::NodeId;
use optimus_common::time::Span;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of `GET /v1/impact`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ImpactReport {
    /// The hosts that were simulated, the worst outcome first.
    pub hosts: Vec<HostImpact>,
    /// The number of hosts that were not simulated, because the cluster is too large. Request them one by one.
    pub hosts_more: u32,
}

/// What the loss of one host would do now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HostImpact {
    /// The name of the host's node, or of its server if it has no node.
    pub host: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The worst outcome of all affected parts, including those that are not listed.
    pub outcome: ImpactOutcome,
    /// The worst data loss of all affected parts, including those that are not listed.
    pub data_loss: ImpactDataLoss,
    /// The affected parts, the worst first. Anything else keeps serving.
    pub impacts: Vec<Impact>,
    /// The number of affected parts that exceed the limit and are not listed.
    pub impacts_more: u32,
    /// The number of affected parts in environments that you may not view.
    pub impacts_hidden: u32,
}

/// What the loss of a host would do to one part of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Impact {
    pub kind: ImpactKind,
    /// `PROJECT/ENVIRONMENT/NAME` of a workload or a volume, or else the name of the part, such as `control plane`.
    pub subject: String,
    pub outcome: ImpactOutcome,
    /// The estimated length of the pause. Set if the outcome is `pauses`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Span>,
    pub data_loss: ImpactDataLoss,
    /// The longest period of changes that can be lost, if the loss is `recent` and its extent is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_window: Option<Span>,
    /// What would happen, and why.
    pub detail: String,
    /// The setting or command that removes the risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImpactKind {
    ControlPlane,
    Ingress,
    Database,
    Workload,
    /// A volume that no running workload uses. The others are reported with their workloads.
    Volume,
    /// The backups that the host stores for a workload on another host.
    Backups,
    /// Built images and other build artifacts.
    Artifacts,
}

/// The availability of a part after the loss, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImpactOutcome {
    /// It keeps serving.
    Serves,
    /// It keeps serving, with less capacity or protection until the host returns.
    Degraded,
    /// It stops, and recovers automatically.
    Pauses,
    /// It may fail, depending on something that the cluster cannot see, such as a load balancer.
    AtRisk,
    /// It stays down until the host returns or an operator acts.
    Down,
}

/// The data that is lost if the host never returns, or when a failover replaces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImpactDataLoss {
    None,
    /// The latest changes.
    Recent,
    /// All data of a volume or a directory, because it exists nowhere else.
    All,
}

impl Impact {
    /// Returns whether the part would stay down or lose all of its data.
    pub fn is_fatal(&self) -> bool {
        self.outcome == ImpactOutcome::Down || self.data_loss == ImpactDataLoss::All
    }
}
