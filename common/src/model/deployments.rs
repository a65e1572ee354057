//! The phases of a deployment.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The phase of a deployment. Phases advance in this order, skipping those that the strategy does not use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeploymentPhase {
    /// Not started, because the environment is protected or frozen. The previous release runs unaffected.
    Held,
    /// The release is being built. Nothing has been changed yet.
    Building,
    /// Checking preconditions, waiting for dependencies and running the release command. Nothing has been changed yet.
    Preparing,
    /// Waiting for capacity to place a replica.
    #[serde(alias = "running")]
    Placing,
    /// Replicas are starting.
    Starting,
    /// Replicas are running and must become healthy.
    Health,
    /// Traffic is shifting to the new release.
    Shifting,
    /// The new release has its share of traffic and must stay healthy for the bake time.
    Baking,
    /// Waiting for promotion, or replacing the previous release.
    Promoting,
    #[serde(rename = "done", alias = "succeeded")]
    Succeeded,
    /// Failed, and not rolled back.
    Failed,
    /// Failed or aborted, and rolling back to the previous release.
    RollingBack,
    /// The previous release is running again.
    RolledBack,
    Superseded,
    Cancelled,
}

impl DeploymentPhase {
    /// Returns whether the deployment has ended.
    pub fn is_final(self) -> bool {
        use DeploymentPhase::*;
        matches!(
            self,
            Succeeded | Failed | RolledBack | Superseded | Cancelled
        )
    }

    /// Returns whether the deployment is still progressing towards the new release.
    pub fn is_forward(self) -> bool {
        !self.is_final() && self != DeploymentPhase::RollingBack
    }

    /// Returns the human-readable name, such as `rolling back`.
    pub fn as_str(self) -> &'static str {
        use DeploymentPhase::*;
        match self {
            Held => "held",
            Building => "building",
            Preparing => "preparing",
            Placing => "placing",
            Starting => "starting",
            Health => "health",
            Shifting => "shifting",
            Baking => "baking",
            Promoting => "promoting",
            Succeeded => "done",
            Failed => "failed",
            RollingBack => "rolling back",
            RolledBack => "rolled back",
            Superseded => "superseded",
            Cancelled => "cancelled",
        }
    }
}
