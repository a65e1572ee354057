//! Lists the repositories that a token can read.

use http::Method;
use optimus_common::model::pipelines::GitHostKind;

use super::api::unexpected;
use crate::git::{Git, GitError, Remote};

/// The largest page that any of the hosts serves.
const PAGE_SIZE_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryPage {
    /// Paths such as `acme/shop`. They are untrusted text.
    pub names: Vec<String>,
    pub has_next_page: bool,
}

impl Git {
    /// Returns a page of the repositories of the token's user, starting at 1. `remote` can be any repository's URL on
    /// the host.
    pub async fn list_repositories(
        &self,
        remote: &Remote,
        page: u32,
    ) -> Result<RepositoryPage, GitError> {
        let (query, field) = match remote.host {
            GitHostKind::Github => ("user/repos?per_page=100", "full_name"),
            GitHostKind::Gitea => ("user/repos?limit=50", "full_name"),
            GitHostKind::Gitlab => (
                "projects?membership=true&simple=true&order_by=id&per_page=100",
                "path_with_namespace",
            ),
            GitHostKind::Git => {
                return Err(GitError::Invalid(
                    "a plain git host has no list of repositories".into(),
                ));
            }
        };
        let api = (remote.api_url.clone()).or_else(|| remote.url.default_api_url(remote.host));
        let url = format!("{}/{query}&page={page}", api.unwrap_or_default());
        let reply = self.call(remote, Method::GET, &url, None).await?;
        let found = reply.json.as_array().ok_or_else(|| unexpected("a list"))?;
        let names = found.iter().filter_map(|json| json[field].as_str());
        Ok(RepositoryPage {
            names: names.take(PAGE_SIZE_MAX).map(str::to_owned).collect(),
            has_next_page: reply.has_next_page,
        })
    }
}
