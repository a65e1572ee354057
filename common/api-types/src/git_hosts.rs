//! API types for the access tokens that are stored once for each git host, and for the repositories that they reach.

use std::collections::BTreeMap;

use optimus_common::ids::Name;
use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A git host with a stored access token. The token is never returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitHost {
    pub name: Name,
    /// The host's website, such as `https://github.com`.
    pub url: String,
    pub kind: GitHostKind,
    pub api_url: String,
    /// The repositories for which each project may use the token. Only projects that you may deploy are listed.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub grants: BTreeMap<Name, Vec<String>>,
    pub changed_at: Timestamp,
}

/// The request to store or replace a git host's token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GitHostRequest {
    /// The host's website, such as `https://github.com`.
    pub url: String,
    /// By default, the kind of host is detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<GitHostKind>,
    /// The base URL of the host's API. By default, it is derived from `url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_url: Option<String>,
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub token: SecretValue,
}

/// The request to set the repositories for which a project may use a git host's token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GitHostGrantRequest {
    pub project: Name,
    /// Names such as `acme/shop`, or the patterns `acme/*` and `*`. An empty list revokes the grant.
    pub repositories: Vec<String>,
}

/// One page of a git host's repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostedRepositories {
    /// It can be empty although further pages follow.
    pub repositories: Vec<HostedRepository>,
    /// Pass it as `page` to continue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostedRepository {
    /// The path on the host, such as `acme/shop`.
    pub name: String,
    /// The URL to connect.
    pub url: String,
}

/// The branches of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryBranches {
    /// Unset for an empty repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_branch: Option<String>,
    /// The first 2000 names, in alphabetical order.
    pub branches: Vec<String>,
}
