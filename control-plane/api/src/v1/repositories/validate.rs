//! Validates a request to connect a repository, before the git host is contacted.

use optimus_api_types::pipelines::ConnectRepositoryRequest;
use optimus_common::Span;
use optimus_common::spec::pipeline::{PATTERN_MAX, PATTERNS_MAX};
use optimus_control_plane::egress_policy;
use optimus_control_plane::git::{RemoteUrl, is_ref_name};
use optimus_core::pipelines::authority::TAG_PREFIX;
use optimus_core::state::PREVIEWS_MAX;
use reqwest::Url;

use crate::problem::ApiError;

/// Maximum length of a URL or a directory.
const TEXT_MAX: usize = 512;
const KNOWN_HOSTS_MAX: usize = 8 << 10;
/// Maximum number of environments in a connection's allow list.
const ENVIRONMENTS_MAX: usize = 100;
const AUTHORS_MAX: usize = 100;
const AUTHOR_NAME_MAX: usize = 100;
/// Minimum poll interval and preview lifetime.
const INTERVAL_MIN: Span = Span::secs(1);

/// Validates the request, normalizes its directory and URLs, and returns the clone URL.
pub(super) fn normalize(
    request: &mut ConnectRepositoryRequest,
    allow_loopback: bool,
) -> Result<RemoteUrl, ApiError> {
    let url = RemoteUrl::parse(&request.url).map_err(|error| invalid("url", error))?;
    egress_policy::check_host(url.host(), allow_loopback).map_err(|why| invalid("url", why))?;
    if let Some(api_url) = &mut request.api_url {
        *api_url = base_url("api_url", api_url)?;
        egress_policy::check_url(api_url, allow_loopback).map_err(|why| invalid("api_url", why))?;
    }
    if let Some(webhook_url) = &mut request.webhook_url {
        *webhook_url = base_url("webhook_url", webhook_url)?;
    }
    if let Some(directory) = request.directory.take() {
        let parts: Vec<&str> = directory
            .split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .collect();
        if directory.len() > TEXT_MAX
            || parts.contains(&"..")
            || directory.contains(char::is_control)
        {
            return Err(invalid(
                "directory",
                format!("must be a path inside the repository, of at most {TEXT_MAX} bytes"),
            ));
        }
        request.directory = (!parts.is_empty()).then(|| parts.join("/"));
    }
    if request
        .default_branch
        .as_ref()
        .is_some_and(|branch| !is_ref_name(&format!("refs/heads/{branch}")))
    {
        return Err(invalid("default_branch", "not a valid branch name"));
    }
    if !url.is_ssh() && request.known_hosts.is_some() {
        return Err(invalid(
            "url",
            "host keys require an SSH URL, such as git@HOST:PATH",
        ));
    }
    if request
        .known_hosts
        .as_ref()
        .is_some_and(|keys| keys.trim().is_empty() || keys.len() > KNOWN_HOSTS_MAX)
    {
        return Err(invalid(
            "known_hosts",
            format!("must have 1 to {KNOWN_HOSTS_MAX} bytes"),
        ));
    }
    if request
        .poll_interval
        .is_some_and(|interval| interval < INTERVAL_MIN)
    {
        return Err(invalid(
            "poll_interval",
            format!("must be at least {INTERVAL_MIN}"),
        ));
    }
    if request.environments.len() > ENVIRONMENTS_MAX {
        return Err(invalid(
            "environments",
            format!("must have at most {ENVIRONMENTS_MAX} entries"),
        ));
    }
    if let Some(previews) = &request.previews {
        if !(1..=PREVIEWS_MAX).contains(&previews.max) {
            return Err(invalid(
                "previews.max",
                format!("must be between 1 and {PREVIEWS_MAX}"),
            ));
        }
        if previews.expiry < INTERVAL_MIN {
            return Err(invalid(
                "previews.expiry",
                format!("must be at least {INTERVAL_MIN}"),
            ));
        }
    }
    normalize_allowed_refs(request)?;
    let is_user_name = |name: &String| {
        (1..=AUTHOR_NAME_MAX).contains(&name.len())
            && name
                .chars()
                .all(|c| c.is_alphanumeric() || "-_.[]".contains(c))
    };
    if request.untrusted_authors.len() > AUTHORS_MAX
        || !request.untrusted_authors.iter().all(is_user_name)
    {
        return Err(invalid(
            "untrusted_authors",
            format!(
                "must be at most {AUTHORS_MAX} user names of the git host, such as renovate[bot]"
            ),
        ));
    }
    Ok(url)
}

/// Validates the patterns, and shortens those that are written as full ref names.
fn normalize_allowed_refs(request: &mut ConnectRepositoryRequest) -> Result<(), ApiError> {
    let refuse = |why: String| Err(invalid("allowed_refs", why));
    if request.allowed_refs.len() > ENVIRONMENTS_MAX {
        return refuse(format!("must have at most {ENVIRONMENTS_MAX} environments"));
    }
    for (environment, patterns) in &mut request.allowed_refs {
        if !request.environments.is_empty() && !request.environments.contains(environment) {
            return refuse(format!(
                "{environment} is not one of the allowed environments"
            ));
        }
        if patterns.len() > PATTERNS_MAX
            || patterns.iter().any(|pattern| pattern.len() > PATTERN_MAX)
        {
            return refuse(format!(
                "{environment} can have at most {PATTERNS_MAX} patterns of at most {PATTERN_MAX} bytes"
            ));
        }
        for pattern in patterns {
            if let Some(tag) = pattern.strip_prefix("refs/tags/") {
                *pattern = format!("{TAG_PREFIX}{tag}");
            } else if let Some(branch) = pattern.strip_prefix("refs/heads/") {
                *pattern = branch.to_owned();
            }
            let example = pattern
                .strip_prefix(TAG_PREFIX)
                .unwrap_or(pattern)
                .replace('*', "x");
            if !is_ref_name(&format!("refs/heads/{example}")) {
                return refuse(format!(
                    "{pattern:?} is not a pattern such as main, release/* or tag:v*"
                ));
            }
        }
    }
    Ok(())
}

/// Returns a URL that paths can be appended to. The error does not quote the URL, which may contain a token.
pub(in crate::v1) fn base_url(field: &str, text: &str) -> Result<String, ApiError> {
    let is_base = |url: &Url| {
        let has_extras = !url.username().is_empty()
            || url.password().is_some()
            || url.query().is_some()
            || url.fragment().is_some();
        matches!(url.scheme(), "http" | "https") && !has_extras && url.as_str().len() <= TEXT_MAX
    };
    let url = Url::parse(text).ok().filter(is_base);
    let url = url.ok_or_else(|| {
        invalid(field, format!("must be an HTTP or HTTPS URL of at most {TEXT_MAX} bytes, without credentials or a query"))
    })?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn invalid(field: &str, why: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("`{field}`: {why}"))
}
