//! The stored state of a change of PostgreSQL's major version. [`crate::databases::upgrade`] has the steps.

use optimus_common::spec::WorkloadSpec;
use optimus_common::{DeploymentId, NodeId, Reason, Timestamp};
use serde::{Deserialize, Serialize};

/// The current or the last attempt to change a database's version, and what earlier ones have left.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Upgrade {
    pub phase: UpgradePhase,
    /// The start of the phase.
    pub since: Timestamp,
    pub from: DatabaseServer,
    pub to: DatabaseServer,
    /// The release that ran before the attempt. All of its releases are derived from this one.
    pub release: u64,
    pub error: Option<Reason>,
    /// The data of the version that was last replaced, until a user removes it.
    pub old_data: Option<OldData>,
    /// The servers that ran before the current one, oldest first.
    pub former: Vec<FormerServer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradePhase {
    /// The database still serves, until its backup operations have ended.
    Waiting,
    Dumping,
    Loading,
    Reverting,
    /// The new version is deployed.
    Succeeded,
    /// The previous version is deployed again, on unchanged data.
    Failed,
}

/// The parts of a spec that depend on the major version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DatabaseServer {
    pub version: String,
    pub image: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OldData {
    pub server: DatabaseServer,
    pub node: NodeId,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FormerServer {
    pub server: DatabaseServer,
    /// The backups up to this time have its data.
    pub until: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum UpgradeChange {
    /// Begins an upgrade to a later major version.
    Start {
        version: String,
        image: Option<String>,
    },
    /// Cancels an upgrade that is in progress, or else begins the return to the old data.
    Revert { deployment: DeploymentId },
    /// Ends `phase`, if it and the database's `release` are still the current ones.
    Advance {
        phase: UpgradePhase,
        release: u64,
        error: Option<Reason>,
        deployment: DeploymentId,
    },
    /// The old data has been deleted.
    OldDataRemoved,
    /// Restarts the database on the minor release that its nodes have.
    Update { deployment: DeploymentId },
}

/// The reason why a database's version cannot change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpgradeError {
    #[error(
        "only PostgreSQL can be upgraded to another major version; move the data with `optimus db dump` and `optimus db import`"
    )]
    OtherEngine,
    #[error("`--to` must be a major version later than {0}")]
    NotLater(String),
    #[error("it runs the image {0}, so pass the image of the new version with `--image`")]
    NeedsImage(String),
    #[error("it runs as a process, which has no image")]
    HasNoImage,
    #[error("its `image` is overridden; put it into the project file and deploy first")]
    ImageOverridden,
    #[error(
        "it is not ready, or a deployment, password rotation or volume move has not ended; see `optimus status`"
    )]
    Busy,
    #[error("it is stopped; start it with `optimus restart`")]
    Stopped,
    #[error("its node {node} cannot run the new version: {cause}")]
    NodeUnfit { node: String, cause: String },
    #[error(
        "its volume still has the data of version {0}; run `optimus db upgrade` with only `--remove-old-data` first"
    )]
    HasOldData(String),
    #[error("it has no data of an earlier version")]
    NoOldData,
    #[error(
        "the old data is on node {0}, which does not run the primary; if it runs the standby, run `optimus db switchover` first"
    )]
    OldDataElsewhere(String),
}

impl UpgradePhase {
    pub fn is_final(self) -> bool {
        matches!(self, UpgradePhase::Succeeded | UpgradePhase::Failed)
    }
}

impl DatabaseServer {
    /// Returns `None` unless the workload is a database.
    pub fn of(spec: &WorkloadSpec) -> Option<Self> {
        Some(DatabaseServer {
            version: spec.database.as_ref()?.version.clone(),
            image: spec.container().map(|container| container.image.clone()),
        })
    }

    /// Returns a number by which major versions of PostgreSQL compare.
    pub fn major(&self) -> u32 {
        self.version.parse().unwrap_or(0)
    }
}

impl Upgrade {
    /// Returns whether the attempt returns to the data of an earlier version.
    pub fn is_revert(&self) -> bool {
        self.to.major() < self.from.major()
    }
}
