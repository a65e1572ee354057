//! What an environment remembers between deploys: its Compose files, and whether its images have newer versions.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::Timestamp;
use optimus_common::spec::ComposeSource;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackRecord {
    /// Unset until a deploy has recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<StackOrigin>,
    /// The last check of each tag that a workload uses.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, ImageCheck>,
}

/// How an environment was last deployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackOrigin {
    Compose(ComposeSource),
    /// A project file, or a detected application, has replaced the Compose files of its directory.
    ProjectFile,
}

/// The result of asking a registry for a tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageCheck {
    pub at: Timestamp,
    /// The IDs of the releases' images that the tag no longer stood for.
    pub outdated: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackChange {
    Deployed(StackOrigin),
    /// Without `digests`, the check failed, and the previous result stays.
    ImageChecked {
        reference: String,
        digests: Vec<String>,
    },
}
