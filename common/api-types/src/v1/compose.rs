//! API types for converting Compose files on the server.

use std::collections::BTreeMap;

use optimus_common::ids::Name;
use optimus_common::secret::SecretValue;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReadFileResponse;

/// The body of `POST /v1/compose-files:read`. With a `template`, `files` are added to the template's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadComposeRequest {
    pub project: Name,
    pub environment: Name,
    /// The text of each file by its relative path: `compose.yaml`, and companions such as `.env` or `template.toml`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// The `id` of a template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Values of variables. They take precedence over `.env`, as the shell's variables do in Docker Compose.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
}

/// A converted Compose project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReadComposeResponse {
    /// The variables that neither the files nor the environment's secrets set, including those that the request sets.
    pub variables: Vec<ComposeVariable>,
    /// The differences from Docker Compose, most serious first.
    pub notes: Vec<ComposeNote>,
    /// The project to deploy. Unset while a required variable has no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ReadFileResponse>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeVariable {
    pub name: String,
    pub required: bool,
    /// Whether the value would be stored as a secret.
    pub secret: bool,
    /// The default as written in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// The message of `${NAME:?message}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// A setting that the conversion dropped or changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeNote {
    pub severity: NoteSeverity,
    /// The location in the file, such as `web.ports`.
    pub location: String,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NoteSeverity {
    /// The application is unlikely to work, or its data is at risk.
    Breaks,
    /// The application runs, but not as it does under Docker Compose.
    Differs,
    /// The application is unlikely to notice.
    Detail,
}

/// A password from the caller's own files or variables. The caller must store it as a secret before the deploy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FoundSecret {
    pub name: String,
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub value: SecretValue,
    /// Whether the environment already has a secret of this name.
    pub exists: bool,
}
