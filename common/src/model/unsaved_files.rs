//! The files that a replica has written into its own directory, which the next replica starts without.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::workload_text::WorkloadText;

/// Files that a replica has created or changed outside its volumes. Caches, logs and temporary files are omitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnsavedPath {
    /// The path, relative to the working directory.
    #[schema(value_type = String)]
    pub path: WorkloadText,
    /// Whether the path is a directory at which a volume can be mounted. Otherwise it is a file among the source files.
    pub is_directory: bool,
    /// The number of files that were found. A large directory may have more.
    pub files: u32,
    /// Set in the answer to a search for evident data. An agent that cannot make that search never sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub is_data: bool,
}
