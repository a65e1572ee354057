//! The result of applying a command.

use optimus_common::{DeploymentId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::CommandError;

/// The result of applying a command. A rejection is an ordinary value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResult {
    /// The command took effect at `index`.
    Done { index: u64 },
    /// The state was already as requested.
    Unchanged { index: u64 },
    Deployed {
        index: u64,
        deployments: Vec<DeploymentId>,
        unchanged: Vec<WorkloadKey>,
    },
    /// The command was rejected and had no effect.
    Refused(CommandError),
}
