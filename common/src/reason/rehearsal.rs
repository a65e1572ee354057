//! The faults that a rehearsal of a release command can find.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The reason why a rehearsal stops a deploy. It has no text from the workload or its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RehearsalFault {
    #[error("the rehearsal could not run")]
    NotRun,
    #[error("the release command failed on a copy of the data")]
    CommandFailed,
    #[error("the release command locked a table for too long on a copy of the data")]
    LongLock,
    #[error("the current release breaks on the new schema")]
    BreaksCurrentRelease,
    /// The rehearsal cannot show that nothing needs them, and no rollback brings their data back.
    #[error("the release command drops or renames a table or a column")]
    DropsData,
}

impl RehearsalFault {
    /// Returns whether a user can deploy despite the fault.
    pub fn is_acceptable(self) -> bool {
        matches!(self, Self::BreaksCurrentRelease | Self::DropsData)
    }
}
