//! Reads a remote's branches and tags without fetching them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::workspace::{KNOWN_HOSTS, Workspace};
use super::{Git, GitError, Remote, is_commit_id};

const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const REF_NAME_MAX: usize = 255;

/// The refs of a remote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteRefs {
    /// The short name, such as `main`. An empty repository has none.
    pub default_branch: Option<String>,
    /// Commit ids by full ref name, such as `refs/heads/main` or `refs/tags/v1`. Annotated tags are peeled.
    pub refs: BTreeMap<String, String>,
}

/// Whether `text` is a full ref name by the rules of `git check-ref-format`. Such a name cannot be read as an option, a
/// pattern or a refspec with a destination.
pub fn is_ref_name(text: &str) -> bool {
    text.starts_with("refs/")
        && text.len() <= REF_NAME_MAX
        && !(text.contains("..") || text.contains("@{") || text.ends_with('.'))
        && !text.contains(|c: char| c.is_control() || " ~^:?*[\\".contains(c))
        && text
            .split('/')
            .all(|part| !(part.is_empty() || part.starts_with('.') || part.ends_with(".lock")))
}

/// Parses the output of `git ls-remote --symref`. Refs with invalid names are left out.
fn parse_refs(output: &str) -> RemoteRefs {
    let mut found = RemoteRefs::default();
    for (value, name) in output.lines().filter_map(|line| line.split_once('\t')) {
        // A tag's peeled line follows the tag's own line, and replaces it.
        let name = name.strip_suffix("^{}").unwrap_or(name);
        if let ("HEAD", Some(target)) = (name, value.strip_prefix("ref: ")) {
            found.default_branch = target
                .strip_prefix("refs/heads/")
                .filter(|_| is_ref_name(target))
                .map(str::to_owned);
        } else if is_commit_id(value) && is_ref_name(name) {
            found.refs.insert(name.to_owned(), value.to_owned());
        }
    }
    found
}

impl Git {
    /// Returns the default branch, and all branches and tags.
    pub async fn list_refs(&self, remote: &Remote) -> Result<RemoteRefs, GitError> {
        let mut found = self
            .ls_remote(remote, &["HEAD", "refs/heads/*", "refs/tags/*"])
            .await?;
        // Git matches a pattern against the end of a name.
        found
            .refs
            .retain(|name, _| name.starts_with("refs/heads/") || name.starts_with("refs/tags/"));
        Ok(found)
    }

    /// Returns the commit that a full ref name points to now, or `None` if the ref does not exist.
    pub async fn resolve_ref(
        &self,
        remote: &Remote,
        name: &str,
    ) -> Result<Option<String>, GitError> {
        if !is_ref_name(name) {
            return Err(GitError::Invalid(format!(
                "{name:?} is not a valid ref name"
            )));
        }
        Ok(self
            .ls_remote(remote, &[name, &format!("{name}^{{}}")])
            .await?
            .refs
            .remove(name))
    }

    /// Returns the key that an SSH host presents, to be pinned as [`Remote::known_hosts`] (trust on first use). It needs
    /// no access to the repository.
    pub async fn scan_known_hosts(&self, remote: &Remote) -> Result<String, GitError> {
        let workspace = Workspace::new(
            &Remote::new(remote.url.clone(), remote.host),
            self.allow_loopback,
        )
        .await?;
        let listed = workspace
            .run_remote(&["ls-remote", "--", &workspace.url, "HEAD"], LIST_TIMEOUT)
            .await;
        let known = tokio::fs::read_to_string(workspace.path(KNOWN_HOSTS))
            .await
            .unwrap_or_default();
        match known.lines().next() {
            Some(line) => Ok(line.to_owned()),
            None => Err(listed.err().unwrap_or_else(|| {
                GitError::Invalid("the repository URL does not use SSH".into())
            })),
        }
    }

    /// Creates a workspace for a remote whose identity can be verified.
    pub(super) async fn workspace(&self, remote: &Remote) -> Result<Workspace, GitError> {
        if remote.url.is_ssh() && remote.known_hosts.is_none() {
            return Err(GitError::Invalid(
                "the connection has no SSH host key; connect the repository again".into(),
            ));
        }
        Workspace::new(remote, self.allow_loopback).await
    }

    async fn ls_remote(&self, remote: &Remote, patterns: &[&str]) -> Result<RemoteRefs, GitError> {
        let workspace = self.workspace(remote).await?;
        let mut args = vec!["ls-remote", "--symref", "--", workspace.url.as_str()];
        args.extend(patterns);
        let output = workspace.run_remote(&args, LIST_TIMEOUT).await?;
        Ok(parse_refs(&String::from_utf8_lossy(&output)))
    }
}
