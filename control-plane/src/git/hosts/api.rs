//! The calls to a host's REST API: commit statuses, comments, webhooks, deploy keys and pull requests.

use http::Method;
use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use optimus_insight::notifications::text::one_line;
use serde_json::{Value, json};

use super::PullRequest;
use super::transport::Reply;
use crate::git::{Git, GitError, Remote, is_commit_id};

/// The largest page that Gitea serves by default.
const PAGE_SIZE: usize = 50;
const PAGES_MAX: usize = 10;
/// GitHub rejects a longer status description.
const DESCRIPTION_MAX: usize = 140;
/// GitLab rejects a status with a longer link.
const GITLAB_URL_MAX: usize = 255;

/// The state of a commit status. Each host gets its closest equivalent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitState {
    /// Queued, or waiting for approval.
    Pending,
    Running,
    Success,
    Failure,
    Cancelled,
}

/// A status to show on a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitStatus {
    /// The name of the check, such as `optimus/shop`. A status replaces the earlier one with the same context.
    pub context: String,
    pub state: CommitState,
    /// It is shortened to the length that all hosts accept.
    pub description: String,
    /// The page that the status links to. It is omitted if it is too long for the host.
    pub url: Option<String>,
    /// The short name of the branch or tag, by which GitLab chooses a pipeline.
    pub ref_name: Option<String>,
}

/// The REST API of one repository. Reading a public repository needs no token.
#[derive(Debug, Clone)]
pub struct HostApi {
    git: Git,
    remote: Remote,
    /// The URL of the repository's resource.
    base: String,
}

impl Git {
    /// Returns the repository's REST API, or `None` for a plain git host.
    pub fn host_api(&self, remote: &Remote) -> Option<HostApi> {
        let default = remote.url.default_api_url(remote.host)?;
        let api = remote
            .api_url
            .as_deref()
            .unwrap_or(&default)
            .trim_end_matches('/');
        let path = remote.url.path();
        let base = if remote.host == GitHostKind::Gitlab {
            // If GitLab is served under a subpath, an HTTP clone URL starts with it, but the project's path does not.
            let subpath = api
                .strip_suffix("api/v4")
                .and_then(|root| root.splitn(4, '/').nth(3))
                .filter(|_| !remote.url.is_ssh());
            let project = subpath
                .and_then(|subpath| path.strip_prefix(subpath))
                .unwrap_or(path);
            format!("{api}/projects/{}", project.replace('/', "%2F"))
        } else {
            let owner_and_name = path
                .rmatch_indices('/')
                .nth(1)
                .map_or(path, |(at, _)| &path[at + 1..]);
            format!("{api}/repos/{owner_and_name}")
        };
        Some(HostApi {
            git: self.clone(),
            remote: remote.clone(),
            base,
        })
    }

    /// Determines the kind of host from its name, or else by querying the version route of each kind with the
    /// remote's token. Any other host, or one that does not respond, is plain git. `remote.host` is ignored.
    pub async fn detect_host(&self, remote: &Remote) -> GitHostKind {
        if let Some(host) = remote.url.known_host() {
            return host;
        }
        for (host, route, field) in [
            (GitHostKind::Gitea, "version", "version"),
            (GitHostKind::Gitlab, "version", "version"),
            (GitHostKind::Github, "meta", "installed_version"),
        ] {
            let api = remote
                .api_url
                .clone()
                .or_else(|| remote.url.default_api_url(host))
                .unwrap_or_default();
            let api = api.trim_end_matches('/');
            if api.ends_with("/v4") != (host == GitHostKind::Gitlab) {
                continue;
            }
            match self
                .call(
                    &Remote {
                        host,
                        ..remote.clone()
                    },
                    Method::GET,
                    &format!("{api}/{route}"),
                    None,
                )
                .await
            {
                Ok(reply) if reply.json[field].is_string() => return host,
                Err(GitError::Unavailable(_)) => break,
                _ => {}
            }
        }
        GitHostKind::Git
    }
}

impl HostApi {
    /// Whether there is a token, which every call that changes something requires.
    pub fn has_token(&self) -> bool {
        self.remote.token.is_some()
    }

    /// Sets a status on a commit. Repeating the call is harmless.
    pub async fn post_status(&self, commit: &str, status: &CommitStatus) -> Result<(), GitError> {
        if !is_commit_id(commit) {
            return Err(GitError::Invalid(format!(
                "{commit:?} is not a full commit id"
            )));
        }
        let state = match (status.state, self.is_gitlab()) {
            (CommitState::Running, true) => "running",
            (CommitState::Pending | CommitState::Running, _) => "pending",
            (CommitState::Success, _) => "success",
            (CommitState::Failure, true) => "failed",
            (CommitState::Failure, false) => "failure",
            (CommitState::Cancelled, true) => "canceled",
            (CommitState::Cancelled, false) => "error",
        };
        // GitHub rejects characters of four bytes, such as emoji.
        let description = one_line(
            &status.description.replace(|c: char| c.len_utf8() == 4, "?"),
            DESCRIPTION_MAX,
        );
        let mut body = json!({ "state": state, "description": description });
        body[if self.is_gitlab() { "name" } else { "context" }] = json!(status.context);
        if let Some(url) = status
            .url
            .as_ref()
            .filter(|url| !self.is_gitlab() || url.len() <= GITLAB_URL_MAX)
        {
            body["target_url"] = json!(url);
        }
        if self.is_gitlab() {
            if let Some(name) = &status.ref_name {
                body["ref"] = json!(name);
            }
            if let Some(pipeline) = self.unfinished_pipeline(commit, status).await? {
                body["pipeline_id"] = json!(pipeline);
            }
        }
        match self
            .call(Method::POST, &format!("statuses/{commit}"), Some(&body))
            .await
        {
            // GitLab refuses to repeat an unfinished state, or to go from running back to pending.
            Err(GitError::Invalid(message)) if message.contains("Cannot transition status") => {
                Ok(())
            }
            // GitLab attaches a status to a pipeline or a branch that has the commit. A fork's commit may have neither.
            Err(GitError::NotFound(message)) if message.contains("References for commit") => {
                Err(GitError::NotFound(format!(
                    "GitLab rejected the status because commit {commit} is on no branch of the repository"
                )))
            }
            result => result.map(drop),
        }
    }

    /// Returns the GitLab pipeline in which this status is still pending or running. By default, GitLab would update the
    /// commit's newest pipeline, and an earlier one would run for ever. Unlike a stored ID, the lookup also works after a
    /// lost response.
    async fn unfinished_pipeline(
        &self,
        commit: &str,
        status: &CommitStatus,
    ) -> Result<Option<u64>, GitError> {
        let name: String = form_urlencoded::byte_serialize(status.context.as_bytes()).collect();
        let query = format!("repository/commits/{commit}/statuses?name={name}&");
        let read = |job: Value| {
            let is_unfinished = matches!(job["status"].as_str(), Some("pending" | "running"));
            let is_same_ref = status
                .ref_name
                .as_ref()
                .is_none_or(|name| job["ref"] == *name);
            job["pipeline_id"]
                .as_u64()
                .filter(|_| is_unfinished && is_same_ref)
        };
        match self.list(&query, read).await {
            Err(error) if error.is_transient() => Err(error),
            // Posting the status reports a permanent error more precisely.
            found => Ok(found.unwrap_or_default().into_iter().max()),
        }
    }

    /// Registers a webhook for pushes and pull requests, and returns its id. It replaces webhooks with the same URL.
    pub async fn register_webhook(&self, url: &str, secret: &SecretValue) -> Result<u64, GitError> {
        for hook in self.list("hooks?", Some).await? {
            let target = if self.is_gitlab() {
                &hook["url"]
            } else {
                &hook["config"]["url"]
            };
            if let Some(id) = hook["id"].as_u64().filter(|_| target.as_str() == Some(url)) {
                self.remove_webhook(id).await?;
            }
        }
        let secret = secret.reveal();
        let events = ["push", "pull_request"];
        let config = json!({ "url": url, "content_type": "json", "secret": secret });
        let body = match self.remote.host {
            GitHostKind::Gitlab => {
                json!({ "url": url, "token": secret, "push_events": true, "tag_push_events": true, "merge_requests_events": true })
            }
            GitHostKind::Gitea => {
                json!({ "type": "gitea", "active": true, "events": events, "config": config })
            }
            GitHostKind::Github | GitHostKind::Git => {
                json!({ "name": "web", "active": true, "events": events, "config": config })
            }
        };
        self.create("hooks", &body).await
    }

    /// Removes a webhook. It succeeds if the webhook no longer exists.
    pub async fn remove_webhook(&self, id: u64) -> Result<(), GitError> {
        self.remove("hooks", id).await
    }

    /// Adds a read-only deploy key, and returns its id.
    pub async fn add_deploy_key(&self, title: &str, public_key: &str) -> Result<u64, GitError> {
        let body = if self.is_gitlab() {
            json!({ "title": title, "key": public_key, "can_push": false })
        } else {
            json!({ "title": title, "key": public_key, "read_only": true })
        };
        self.create(self.keys_path(), &body).await
    }

    /// Removes a deploy key. It succeeds if the key no longer exists.
    pub async fn remove_deploy_key(&self, id: u64) -> Result<(), GitError> {
        self.remove(self.keys_path(), id).await
    }

    /// Returns up to 500 open pull requests. The list can miss one, so use [`HostApi::pull_request`] to confirm that a
    /// request has closed.
    pub async fn open_pull_requests(&self) -> Result<Vec<PullRequest>, GitError> {
        let query = if self.is_gitlab() {
            "merge_requests?state=opened&"
        } else {
            "pulls?state=open&"
        };
        let host = self.remote.host;
        self.list(query, move |json| PullRequest::from_json(host, &json))
            .await
    }

    /// Returns the current state of a pull request.
    pub async fn pull_request(&self, number: u64) -> Result<PullRequest, GitError> {
        let collection = if self.is_gitlab() {
            "merge_requests"
        } else {
            "pulls"
        };
        let reply = self
            .call(Method::GET, &format!("{collection}/{number}"), None)
            .await?;
        PullRequest::from_json(self.remote.host, &reply.json)
            .ok_or_else(|| unexpected("a pull request with a head commit"))
    }

    /// Writes the one comment on a pull request that starts with `marker`, and returns its ID. Without a known ID, the
    /// comment is searched for first, because the response that created it may have been lost.
    pub async fn write_comment(
        &self,
        number: u64,
        known: Option<u64>,
        marker: &str,
        text: &str,
    ) -> Result<u64, GitError> {
        let (comments, order) = if self.is_gitlab() {
            (format!("merge_requests/{number}/notes"), "sort=asc&")
        } else {
            (format!("issues/{number}/comments"), "")
        };
        let own = |json: Value| {
            json["id"].as_u64().filter(|_| {
                json["body"]
                    .as_str()
                    .is_some_and(|body| body.starts_with(marker))
            })
        };
        let existing = match known {
            Some(id) => Some(id),
            None => self
                .list(&format!("{comments}?{order}"), own)
                .await?
                .first()
                .copied(),
        };
        let body = json!({ "body": format!("{marker}\n{text}") });
        if let Some(id) = existing {
            let (method, path) = if self.is_gitlab() {
                (Method::PUT, format!("{comments}/{id}"))
            } else {
                (Method::PATCH, format!("issues/comments/{id}"))
            };
            match self.call(method, &path, Some(&body)).await {
                // A user has deleted the comment.
                Err(GitError::NotFound(_)) => {}
                result => return result.map(|_| id),
            }
        }
        self.create(&comments, &body).await
    }

    fn is_gitlab(&self) -> bool {
        self.remote.host == GitHostKind::Gitlab
    }

    fn keys_path(&self) -> &'static str {
        if self.is_gitlab() {
            "deploy_keys"
        } else {
            "keys"
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Reply, GitError> {
        if method != Method::GET && !self.has_token() {
            return Err(GitError::Denied(
                "the connection has no access token for the host's API".into(),
            ));
        }
        self.git
            .call(&self.remote, method, &format!("{}/{path}", self.base), body)
            .await
    }

    /// Reads the pages of a list. `query` ends with `?` or `&`.
    async fn list<T>(
        &self,
        query: &str,
        read: impl Fn(Value) -> Option<T>,
    ) -> Result<Vec<T>, GitError> {
        let size_parameter = if self.remote.host == GitHostKind::Gitea {
            "limit"
        } else {
            "per_page"
        };
        let mut items = Vec::new();
        for page in 1..=PAGES_MAX {
            let reply = self
                .call(
                    Method::GET,
                    &format!("{query}{size_parameter}={PAGE_SIZE}&page={page}"),
                    None,
                )
                .await?;
            let Value::Array(found) = reply.json else {
                return Err(unexpected("a list"));
            };
            items.extend(found.into_iter().filter_map(&read).take(PAGE_SIZE));
            if !reply.has_next_page {
                break;
            }
        }
        Ok(items)
    }

    async fn create(&self, collection: &str, body: &Value) -> Result<u64, GitError> {
        self.call(Method::POST, collection, Some(body)).await?.json["id"]
            .as_u64()
            .ok_or_else(|| unexpected("an id"))
    }

    async fn remove(&self, collection: &str, id: u64) -> Result<(), GitError> {
        match self
            .call(Method::DELETE, &format!("{collection}/{id}"), None)
            .await
        {
            Ok(_) | Err(GitError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn unexpected(expected: &str) -> GitError {
    GitError::Invalid(format!(
        "the host's API did not return {expected}; check the kind of host and the API URL"
    ))
}
