//! Stored template sources. The templates themselves are in an artifact.

use optimus_common::Timestamp;
use optimus_common::artifact::Digest;
use serde::{Deserialize, Serialize};

pub const TEMPLATE_SOURCES_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateSource {
    pub url: String,
    pub branch: Option<String>,
    /// The index at which a fetch was requested, until that fetch has ended.
    pub requested: Option<u64>,
    /// Why the last fetch failed.
    pub error: Option<String>,
    /// The result of the last successful fetch.
    pub catalog: Option<TemplateCatalog>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateCatalog {
    /// The artifact that holds the templates.
    pub digest: Digest,
    pub commit: String,
    pub templates: u32,
    pub fetched_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TemplateSourceChange {
    /// Adds or replaces a source, and requests a fetch.
    Set {
        url: String,
        branch: Option<String>,
    },
    /// Ends the fetch that was requested at index `requested`.
    Fetched {
        requested: u64,
        result: Result<TemplateCatalog, String>,
    },
    Remove,
}
