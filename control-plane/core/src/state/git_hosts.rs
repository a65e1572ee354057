//! The access tokens that are stored once for each git host, and the grants that let projects use them.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::model::pipelines::GitHostKind;
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Repository, SecretKey, SecretScope, SecretVersion, State, WrappedDataKey};

pub const GIT_HOSTS_MAX: usize = 50;
/// Maximum number of projects with a grant on one host.
pub const GIT_GRANTS_MAX: usize = 1000;
/// Maximum number of repositories and patterns in one grant.
pub const GRANTED_REPOSITORIES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitHost {
    /// The host's website, without a trailing slash.
    pub url: String,
    pub kind: GitHostKind,
    pub api_url: String,
    /// It is encrypted under [`GitHost::secret_key`].
    pub token: Arc<SecretVersion>,
    /// The repositories for which each project may use the token: names, `OWNER/*` or `*`.
    pub grants: BTreeMap<Name, Vec<String>>,
    pub changed_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GitHostChange {
    /// Stores a token. The grants are kept unless `url` changes.
    Set {
        url: String,
        kind: GitHostKind,
        api_url: String,
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
    },
    /// Replaces a project's grant. An empty list revokes it.
    Grant {
        project: Name,
        repositories: Vec<String>,
    },
    Remove,
}

impl GitHost {
    pub fn secret_key(name: &Name) -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("git host {name} token"),
        }
    }

    /// Returns the name of the repository at a normalized URL, such as `acme/shop`, if it is on this host. A name that
    /// the host could read as another one is refused.
    pub fn repository_at<'u>(&self, url: &'u str) -> Option<&'u str> {
        let path = url.strip_prefix(&self.url)?.strip_prefix('/')?;
        let path = path.strip_suffix('/').unwrap_or(path);
        let name = (path.strip_suffix(".git/info/lfs"))
            .or_else(|| path.strip_suffix(".git"))
            .unwrap_or(path);
        let depth = name.split('/').count();
        let has_depth = depth == 2 || (depth > 2 && self.kind == GitHostKind::Gitlab);
        (has_depth && name.split('/').all(is_path_segment)).then_some(name)
    }

    /// Returns whether a project may send the token to a normalized URL.
    pub fn allows(&self, project: &Name, url: &str) -> bool {
        let Some((name, patterns)) = self.repository_at(url).zip(self.grants.get(project)) else {
            return false;
        };
        let name = name.to_ascii_lowercase();
        patterns.iter().any(|pattern| {
            let pattern = pattern.to_ascii_lowercase();
            match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => name == pattern,
            }
        })
    }
}

/// Returns whether a text is a repository's name, `OWNER/*` or `*`.
pub fn is_repository_pattern(pattern: &str) -> bool {
    const LENGTH_MAX: usize = 255;
    let (owner, last) = pattern.rsplit_once('/').unwrap_or_default();
    let is_name = owner.split('/').all(is_path_segment) && (last == "*" || is_path_segment(last));
    pattern == "*" || (is_name && pattern.len() <= LENGTH_MAX)
}

fn is_path_segment(segment: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !matches!(segment, "" | "." | "..") && segment.bytes().all(is_plain)
}

impl State {
    /// Returns the git host whose token a project may use for a normalized URL.
    pub fn granted_git_host(&self, project: &Name, url: &str) -> Option<(&Name, &Arc<GitHost>)> {
        let mut hosts = self.git_hosts.iter();
        hosts.find(|(_, host)| host.allows(project, url))
    }

    /// Returns the git host whose token a connection uses, because it has none of its own.
    pub fn git_host_of(&self, repository: &Repository) -> Option<(&Name, &Arc<GitHost>)> {
        self.granted_git_host(&repository.project, &repository.settings.url)
            .filter(|_| repository.credentials.token.is_none())
    }

    /// Returns whether commit statuses and comments can be sent to a connection's git host.
    pub fn can_write_to_host(&self, repository: &Repository) -> bool {
        repository.settings.host != GitHostKind::Git
            && (repository.credentials.token.is_some() || self.git_host_of(repository).is_some())
    }
}
