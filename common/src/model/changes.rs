//! The kinds of change to an environment.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The command that made a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// A deploy, a push or a promotion.
    Deploy,
    /// A change of settings or limits.
    Edit,
    /// A new version of a secret.
    Rotate,
    Rollback,
    Retry,
    Restart,
    Scale,
}

impl ChangeKind {
    /// Returns whether the workload keeps its code, settings and secrets. Such changes never affect a rollback.
    pub fn is_routine(self) -> bool {
        matches!(self, ChangeKind::Restart | ChangeKind::Scale)
    }
}
