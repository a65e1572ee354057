//! The phases of a build.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The phase of a build. `waiting`: no node is free yet. `working`: running on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BuildPhase {
    Waiting,
    Working,
    Succeeded,
    Failed,
    /// The build is no longer needed.
    Cancelled,
}

impl BuildPhase {
    pub fn is_final(self) -> bool {
        self > BuildPhase::Working
    }

    pub fn as_str(self) -> &'static str {
        match self {
            BuildPhase::Waiting => "waiting",
            BuildPhase::Working => "working",
            BuildPhase::Succeeded => "succeeded",
            BuildPhase::Failed => "failed",
            BuildPhase::Cancelled => "cancelled",
        }
    }
}
