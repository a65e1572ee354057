//! The reconciler's plan: one batch of placements, stops and deployment steps.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{AllocId, DeploymentId, NodeId, Reason, WorkloadKey};
use serde::{Deserialize, Serialize};

/// A batch of the reconciler's decisions. Placements are checked again by the same `fits` when the plan is applied.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub place: Vec<Placement>,
    pub stop: Vec<(AllocId, Reason)>,
    /// Ended allocations whose records can be dropped.
    pub forget: Vec<AllocId>,
    pub deployments: Vec<DeploymentStep>,
    /// Workloads marked for removal whose last replica is gone.
    pub remove: Vec<WorkloadKey>,
    /// Allocations to update in place to another release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adopt: Vec<(AllocId, u64)>,
    /// Allocations to remove from routing before they are stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drain: Vec<AllocId>,
    /// Allocations to move to another node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub migrate: Vec<AllocId>,
    /// Placements that share the reservation of the allocation that they will replace, as pairs of new and old.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub share: Vec<(AllocId, AllocId)>,
}

impl Plan {
    /// Removes the steps that servers at `version` do not support. They are decided again after the upgrade.
    pub fn downgrade_to(&mut self, version: u32) {
        self.deployments.retain(|step| step.level() <= version);
    }

    pub fn is_empty(&self) -> bool {
        self == &Plan::default()
    }
}

/// The assignment of a new allocation to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    pub alloc: AllocId,
    pub key: WorkloadKey,
    pub index: u32,
    pub release: u64,
    pub node: NodeId,
    pub ports: Vec<(String, u16)>,
}

/// A change to a deployment, decided by the reconciler.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DeploymentStep {
    /// More replicas are ready than at any earlier time in this deployment.
    Progress {
        id: DeploymentId,
        ready: u32,
    },
    Succeed {
        id: DeploymentId,
    },
    /// Rolls back if there is a stable release. Otherwise the replicas are left for inspection.
    Fail {
        id: DeploymentId,
        reason: Reason,
    },
    /// All replicas of the previous release are running again.
    RolledBack {
        id: DeploymentId,
    },
    /// Moves the deployment to another phase.
    #[serde(rename = "Enter")]
    EnterPhase {
        id: DeploymentId,
        from: DeploymentPhase,
        to: DeploymentPhase,
        step: u32,
        weight: Option<u32>,
        /// The return to an earlier phase is not a relapse, because a replica is migrating, was lost with its node, or
        /// was added.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        excused: bool,
    },
    /// Promotes the healthy new release.
    Promote {
        id: DeploymentId,
    },
    /// Records why the deployment may not start yet.
    Hold {
        id: DeploymentId,
        reason: Reason,
    },
    /// Starts a held deployment.
    Admit {
        id: DeploymentId,
    },
    /// Ends a held deployment that timed out or whose build failed.
    #[serde(rename = "Lapse")]
    Expire {
        id: DeploymentId,
        reason: Reason,
    },
    /// Records that nodes do not have the image or artifact yet.
    #[serde(rename = "Lack")]
    AwaitPrefetch {
        id: DeploymentId,
        reason: Reason,
    },
    /// The held deployment now waits only for its build.
    Build {
        id: DeploymentId,
    },
    /// Records what a server has seen of a release.
    Judge {
        key: WorkloadKey,
        release: u64,
        finding: crate::state::ReleaseFinding,
    },
    /// Stores the result of a held deployment's rehearsal.
    Rehearsed {
        id: DeploymentId,
        report: std::sync::Arc<optimus_common::model::rehearsal::RehearsalReport>,
    },
    /// Requests the backups that a held deployment waits for.
    BackUp {
        id: DeploymentId,
    },
    /// Records what the site of a deployment that has succeeded answers to its host name.
    Visited {
        id: DeploymentId,
        visit: optimus_common::first_answer::Visit,
    },
}
