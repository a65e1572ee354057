//! API types for one-click templates and the git repositories that they come from.

use optimus_common::ids::Name;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of `POST /v1/template-sources/{source}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateSourceRequest {
    /// The HTTP or HTTPS clone URL of a public repository.
    pub url: String,
    /// The branch to read. Defaults to the repository's default branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
}

/// A git repository of templates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateSource {
    pub name: Name,
    pub url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
    /// Whether a fetch is waiting or running.
    pub fetching: bool,
    /// Why the last fetch failed. The templates of an earlier fetch from the same URL stay available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The number of templates.
    pub templates: u32,
    /// The commit that the templates were read from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetched_at: Option<Timestamp>,
}

/// An application that can be installed with `POST /v1/compose-files:read`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AppTemplate)]
pub struct Template {
    /// `SOURCE/NAME`
    pub id: String,
    pub source: Name,
    pub name: String,
    pub description: String,
    pub tags: Vec<String>,
    /// What must change, in the template or in this cluster, before the template runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
}
