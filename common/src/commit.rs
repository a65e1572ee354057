//! The description of a git commit.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The label that carries a release's commit to its agents. Unlike a variable, a new label restarts no replica.
pub const COMMIT_LABEL: &str = "optimus-commit";
/// The variable that gives builds and replicas their commit.
pub const COMMIT_VARIABLE: &str = "OPTIMUS_COMMIT";
/// Maximum length of the author and of the message of a client's commit.
pub const COMMIT_TEXT_MAX: usize = 200;
/// Maximum number of commits in the history of a request. A live commit that is further back counts as missing.
pub const HISTORY_MAX: usize = 2000;
/// Number of digits to which the hashes in a history may be shortened.
pub const HISTORY_DIGITS: usize = 12;

/// A git commit. The author and the message come from the repository and are untrusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CommitInfo {
    /// The full hash in hexadecimal.
    pub sha: String,
    pub author: String,
    /// The first line of the commit message.
    pub message: String,
    /// The state of the checkout that a client deployed. Unset for the commit of a pipeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_tree: Option<WorkingTree>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkingTree {
    Clean,
    /// The checkout had changes that were not committed.
    Modified,
}

impl CommitInfo {
    /// Returns the first seven digits of the hash.
    pub fn short(&self) -> &str {
        self.sha.get(..7).unwrap_or(&self.sha)
    }

    /// Returns the short hash, and whether what was deployed differs from the commit.
    pub fn label(&self) -> String {
        match self.working_tree {
            Some(WorkingTree::Modified) => format!("{} (modified)", self.short()),
            Some(WorkingTree::Clean) | None => self.short().to_owned(),
        }
    }

    pub fn is_from_pipeline(&self) -> bool {
        self.working_tree.is_none()
    }
}

/// Returns whether `text` is a full SHA-1 or SHA-256 commit hash in lowercase.
pub fn is_commit_hash(text: &str) -> bool {
    matches!(text.len(), 40 | 64)
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
