//! Reads pull requests and merge requests from webhook payloads and API responses.

use optimus_common::model::pipelines::GitHostKind;
use optimus_insight::notifications::text::one_line;
use serde_json::Value;

use crate::git::is_commit_id;

const TEXT_MAX: usize = 200;
const URL_MAX: usize = 512;

/// A pull request, or a merge request on GitLab. Its texts are untrusted, shortened and without control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullRequest {
    pub number: u64,
    /// False once it is closed or merged.
    pub is_open: bool,
    /// The head commit. It may be empty if the request is not open.
    pub commit: String,
    /// The ref of the head commit in the connected repository, such as `refs/pull/7/head`.
    pub git_ref: String,
    /// The short name of the source branch, for display.
    pub branch: String,
    /// The short name of the target branch.
    pub base_branch: String,
    /// True unless the commits are known to come from a branch of the connected repository.
    pub is_fork: bool,
    pub title: String,
    /// The author's user name. GitLab's deliveries name the user who caused the event instead.
    pub author: String,
    /// The request's page on the host. It is always an HTTP or HTTPS URL.
    pub url: Option<String>,
}

fn text(value: &Value) -> String {
    one_line(value.as_str().unwrap_or_default(), TEXT_MAX)
}

fn web_url(value: &Value) -> Option<String> {
    let url = reqwest::Url::parse(value.as_str()?).ok()?;
    (matches!(url.scheme(), "http" | "https") && url.as_str().len() <= URL_MAX).then(|| url.into())
}

fn is_same_id(a: &Value, b: &Value) -> bool {
    a.is_u64() && a == b
}

impl PullRequest {
    /// Returns `None` if a required field is missing.
    pub(super) fn from_json(host: GitHostKind, json: &Value) -> Option<Self> {
        let request = if host == GitHostKind::Gitlab {
            Self::from_gitlab(json)
        } else {
            Self::from_github(json)
        }?;
        (is_commit_id(&request.commit) || !request.is_open).then_some(request)
    }

    /// Gitea uses the same fields.
    fn from_github(json: &Value) -> Option<Self> {
        let number = json["number"].as_u64()?;
        let head = &json["head"];
        let base = &json["base"];
        let branch = text(&head["ref"]);
        // With Gitea's AGit flow, a user without write access opens a request that has no fork and no branch.
        let has_branch = !branch.starts_with("refs/") && json["flow"].as_u64().unwrap_or(0) == 0;
        Some(PullRequest {
            number,
            is_open: json["state"].as_str()? == "open",
            commit: text(&head["sha"]),
            git_ref: format!("refs/pull/{number}/head"),
            branch,
            base_branch: text(&base["ref"]),
            is_fork: !(has_branch && is_same_id(&head["repo"]["id"], &base["repo"]["id"])),
            title: text(&json["title"]),
            author: text(&json["user"]["login"]),
            url: web_url(&json["html_url"]),
        })
    }

    /// The API and the deliveries use different names for the commit and the URL.
    fn from_gitlab(json: &Value) -> Option<Self> {
        let number = json["iid"].as_u64()?;
        Some(PullRequest {
            number,
            // A request is locked while a merge is attempted.
            is_open: matches!(json["state"].as_str()?, "opened" | "locked"),
            commit: text(json.get("sha").unwrap_or(&json["last_commit"]["id"])),
            git_ref: format!("refs/merge-requests/{number}/head"),
            branch: text(&json["source_branch"]),
            base_branch: text(&json["target_branch"]),
            is_fork: !is_same_id(&json["source_project_id"], &json["target_project_id"]),
            title: text(&json["title"]),
            author: text(&json["author"]["username"]),
            url: web_url(json.get("web_url").unwrap_or(&json["url"])),
        })
    }

    /// Reads the request in a delivery's payload.
    pub(super) fn from_payload(host: GitHostKind, payload: &Value) -> Option<Self> {
        if host == GitHostKind::Gitlab {
            Some(PullRequest {
                author: text(&payload["user"]["username"]),
                ..Self::from_json(host, &payload["object_attributes"])?
            })
        } else {
            Self::from_json(host, &payload["pull_request"])
        }
    }
}
