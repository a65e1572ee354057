//! The files that a node keeps after the replica that wrote them has ended.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::unsaved_files::UnsavedPath;
use crate::time::{Span, Timestamp};

/// The time for which a node keeps the files, unless it lacks the space.
pub const KEPT_FOR: Span = Span::secs(7 * 24 * 3600);

/// The files that one run of a replica has written outside its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptFiles {
    pub id: String,
    /// The replica's name, such as `web-0`.
    pub replica: String,
    pub release: u64,
    pub ended_at: Timestamp,
    /// The number of files, including caches and logs.
    pub files: u64,
    pub bytes: u64,
    /// The most important paths, evident data first.
    pub paths: Vec<UnsavedPath>,
    /// Whether some files could not be kept.
    pub partial: bool,
}

/// Tells the reader of a message about a restart where the written files are.
pub fn kept_files_note(key: &crate::WorkloadKey) -> String {
    format!(
        "files written outside volumes are kept for a week; list them with `optimus cp --kept {key}`"
    )
}
