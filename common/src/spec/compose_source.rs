//! What an environment remembers about the Compose files that it was deployed from.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The Compose files and env files of a deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ComposeSource {
    /// Identifies the directory of the first Compose file. It ends with `/`, or with `:` for a repository's root.
    pub directory: String,
    /// The Compose files in the order of merging, relative to the directory.
    pub files: Vec<String>,
    /// The files that replace `.env`, relative to the directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env_files: Vec<String>,
    /// Whether the files were found by their default names, so that an override file added later is merged too.
    pub has_default_files: bool,
    /// Whether the deploy ignored an `optimus.toml`. Only one that was added later replaces the Compose files.
    pub ignores_project_file: bool,
}

impl ComposeSource {
    /// Maximum number of Compose files and env files together.
    pub const FILES_MAX: usize = 64;
    /// Maximum length of the directory and of each path.
    pub const PATH_MAX: usize = 1024;

    /// Returns whether the source names a file, and stays within the bounds.
    pub fn is_valid(&self) -> bool {
        let mut paths = self
            .files
            .iter()
            .chain(&self.env_files)
            .chain([&self.directory]);
        !self.files.is_empty()
            && self.files.len() + self.env_files.len() <= Self::FILES_MAX
            && paths.all(|path| (1..=Self::PATH_MAX).contains(&path.len()))
    }
}

/// The routes of a running service for which its file asks for no authentication and no allow-list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct OpenRoutes {
    pub domains: Vec<String>,
    /// Whether the service is served under the cluster's base domain.
    pub default_url: bool,
}
