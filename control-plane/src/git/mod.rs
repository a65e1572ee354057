//! Access to the git repositories that pipelines deploy from.
//!
//! Refs and commits are read with the `git` program, which never runs anything from the repository. [`hosts`] covers
//! the webhooks and REST APIs of GitHub, Gitea and GitLab. All requests follow the egress policy and have time and size
//! limits. Dropping a future kills its `git` process.

mod checkout;
mod deploy_key;
mod history;
pub mod hosts;
mod lfs;
mod lfs_cache;
mod refs;
mod remote_url;
mod submodules;
mod temp_dir;
#[cfg(test)]
mod tests;
mod work_tree;
mod workspace;

use std::sync::{Arc, OnceLock};

use optimus_common::Name;
use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use optimus_core::state::{GitHost, Repository, RepositorySecret, State};
use tokio::sync::Semaphore;

use crate::identity::SecretBox;

pub use checkout::{Checkout, FetchedCommit, SourceBundle};
pub use deploy_key::{DeployKey, generate_webhook_secret};
pub use history::Withdrawal;
pub use optimus_common::commit::is_commit_hash as is_commit_id;
pub use refs::{RemoteRefs, is_ref_name};
pub use remote_url::RemoteUrl;
pub use temp_dir::remove_abandoned_temp_dirs;

/// Maximum number of concurrent fetches by one [`Git`] and its clones. The rest wait.
const FETCHES_MAX: usize = 4;

/// The client for repositories and their hosts. Clones share the HTTP connections and the limit on fetches.
#[derive(Debug, Clone)]
pub struct Git {
    allow_loopback: bool,
    fetches: Arc<Semaphore>,
    /// Created on first use, because many clusters have no repository.
    client: Arc<OnceLock<reqwest::Client>>,
    lfs_cache: Arc<lfs_cache::LfsCache>,
    rate_limits: Arc<hosts::RateLimits>,
}

impl Git {
    /// `allow_loopback` is the same setting as for webhooks.
    pub fn new(allow_loopback: bool) -> Self {
        Git {
            allow_loopback,
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
            client: Arc::default(),
            lfs_cache: Arc::default(),
            rate_limits: Arc::default(),
        }
    }
}

/// A repository and the unsealed credentials for it.
#[derive(Debug, Clone)]
pub struct Remote {
    pub url: RemoteUrl,
    pub host: GitHostKind,
    /// The base URL of the host's REST API. The default is [`RemoteUrl::default_api_url`].
    pub api_url: Option<String>,
    /// The access token for the REST API and for HTTP URLs. A plain git host also accepts `USER:PASSWORD`.
    pub token: Option<SecretValue>,
    /// The private half of a [`DeployKey`], for SSH URLs.
    pub deploy_key: Option<SecretValue>,
    /// The host's pinned SSH keys, in `known_hosts` format. SSH URLs require them; see [`Git::scan_known_hosts`].
    pub known_hosts: Option<String>,
    /// Set if `token` is the stored token of a git host, which only some repositories may receive.
    pub grant: Option<TokenGrant>,
}

/// A project's right to use the stored token of a git host.
#[derive(Debug, Clone)]
pub struct TokenGrant {
    host: Arc<GitHost>,
    project: Name,
}

fn undecryptable(error: impl std::fmt::Display) -> GitError {
    GitError::Local(format!(
        "failed to decrypt the repository's credentials: {error}"
    ))
}

impl Remote {
    /// Creates a remote without credentials.
    pub fn new(url: RemoteUrl, host: GitHostKind) -> Self {
        Remote {
            url,
            host,
            api_url: None,
            token: None,
            deploy_key: None,
            known_hosts: None,
            grant: None,
        }
    }

    /// Returns a remote with the stored token of a git host, which reaches everything that the token does.
    pub fn on_host(
        secrets: &dyn SecretBox,
        state: &State,
        (name, host): (&Name, &GitHost),
        url: RemoteUrl,
    ) -> Result<Self, GitError> {
        let token = secrets.open(state, &GitHost::secret_key(name), &host.token);
        Ok(Remote {
            api_url: Some(host.api_url.clone()),
            token: Some(token.map_err(undecryptable)?),
            ..Remote::new(url, host.kind)
        })
    }

    /// Gives a remote without a token that of its git host, if the project may use it for this repository. The API
    /// URL is then the stored one, so that a connection cannot direct the token elsewhere.
    pub fn with_granted_token(
        self,
        secrets: &dyn SecretBox,
        state: &State,
        project: &Name,
    ) -> Result<Self, GitError> {
        let granted = state.granted_git_host(project, &self.url.to_string());
        let Some((name, host)) = granted.filter(|_| self.token.is_none()) else {
            return Ok(self);
        };
        Ok(Remote {
            grant: Some(TokenGrant {
                host: host.clone(),
                project: project.clone(),
            }),
            ..Remote::on_host(secrets, state, (name, host), self.url)?
        })
    }

    /// Unseals the credentials of a stored connection.
    pub fn open(
        secrets: &dyn SecretBox,
        state: &State,
        repository: &Repository,
    ) -> Result<Self, GitError> {
        let open = |secret: RepositorySecret| {
            let opened = repository
                .sealed(secret)
                .map(|(key, version)| secrets.open(state, &key, version))
                .transpose();
            opened.map_err(undecryptable)
        };
        let remote = Remote {
            url: RemoteUrl::parse(&repository.settings.url)?,
            host: repository.settings.host,
            api_url: repository.settings.api_url.clone(),
            token: open(RepositorySecret::Token)?,
            deploy_key: open(RepositorySecret::DeployKey)?,
            known_hosts: repository.credentials.known_hosts.clone(),
            grant: None,
        };
        remote.with_granted_token(secrets, state, &repository.project)
    }

    /// Returns the user name and password for HTTP.
    fn login(&self) -> Result<Option<(&str, &str)>, GitError> {
        Ok(self
            .checked_token()?
            .map(|token| match (self.host, token.split_once(':')) {
                (GitHostKind::Git, Some(login)) => login,
                (GitHostKind::Gitlab, _) => ("oauth2", token),
                _ => ("x-access-token", token),
            }))
    }

    /// Returns the origin of the host's website. An SSH URL lacks its scheme and port, but the API URL may have them.
    fn web_origin(&self) -> String {
        let api = self
            .api_url
            .as_deref()
            .and_then(|url| RemoteUrl::parse(url).ok());
        api.as_ref()
            .filter(|api| self.url.is_ssh() && api.host() == self.url.host())
            .unwrap_or(&self.url)
            .web_origin()
    }

    /// Returns a remote for another URL. It has only the credentials that are meant for that scheme, host and port,
    /// and a stored token only if its grant covers the URL.
    fn with_url(&self, url: RemoteUrl) -> Remote {
        let is_same_host = match url.is_ssh() {
            true => {
                self.url.is_ssh() && url.host() == self.url.host() && url.port() == self.url.port()
            }
            false => url.web_origin() == self.web_origin(),
        };
        let is_granted = (self.grant.as_ref())
            .is_none_or(|grant| grant.host.allows(&grant.project, &url.to_string()));
        if is_same_host && is_granted {
            return Remote {
                url,
                ..self.clone()
            };
        }
        let host = url.known_host().unwrap_or(GitHostKind::Git);
        Remote::new(url, host)
    }

    /// Returns the token, after checking that it fits into an HTTP header and a line of git's credential protocol.
    fn checked_token(&self) -> Result<Option<&str>, GitError> {
        match self.token.as_ref().map(|token| token.reveal().trim()) {
            Some(token)
                if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Err(GitError::Invalid(
                    "the access token must be printable ASCII without spaces".into(),
                ))
            }
            token => Ok(token),
        }
    }
}

/// A failed request to a repository or its host. The message is one line for the user, and contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GitError {
    /// The host is down, slow or rate limiting. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The host rejected the credentials, or its SSH host key has changed.
    #[error("{0}")]
    Denied(String),
    /// The repository, ref, commit, directory or pull request does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The input or the repository's content cannot be used, for example because it is too large.
    #[error("{0}")]
    Invalid(String),
    /// A problem on this server, such as a missing `git` program or a full disk.
    #[error("{0}")]
    Local(String),
}

impl GitError {
    /// Whether the same request may succeed later without a change by the user.
    pub fn is_transient(&self) -> bool {
        matches!(self, GitError::Unavailable(_))
    }
}

impl From<std::io::Error> for GitError {
    fn from(error: std::io::Error) -> Self {
        GitError::Local(format!(
            "failed to run git in the server's temporary directory: {error}"
        ))
    }
}
