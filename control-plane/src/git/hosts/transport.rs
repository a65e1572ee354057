//! Sends requests to a host's REST API, with limits, without redirects and subject to the egress policy.

use std::sync::Arc;
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, LINK, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode};
use optimus_common::model::pipelines::GitHostKind;
use optimus_insight::notifications::text::one_line;
use reqwest::{Client, redirect};
use serde_json::Value;

use super::rate_limits::quota;
use crate::egress_policy::{FilteringResolver, check_url};
use crate::git::{Git, GitError, Remote};
use crate::leader::webhooks::send::root_cause;

const TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_MAX: usize = 8 << 20;
const MESSAGE_MAX: usize = 200;

/// A successful response.
pub(super) struct Reply {
    /// Null if the body is not JSON.
    pub json: Value,
    pub has_next_page: bool,
}

impl Git {
    pub(in crate::git) fn client(&self) -> Result<&Client, GitError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = Client::builder()
            .dns_resolver(Arc::new(FilteringResolver {
                local: self.allow_loopback,
            }))
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(TIMEOUT)
            .user_agent(concat!("optimus/", env!("CARGO_PKG_VERSION")));
        let built = builder
            .build()
            .map_err(|error| GitError::Local(root_cause(&error)))?;
        Ok(self.client.get_or_init(|| built))
    }

    /// Sends a request with the remote's token, if it has one.
    pub(super) async fn call(
        &self,
        remote: &Remote,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<Reply, GitError> {
        let url = check_url(url, self.allow_loopback)
            .map_err(|why| GitError::Invalid(format!("cannot use the host's API URL: {why}")))?;
        let token = remote.checked_token()?;
        let quota = quota(&url.origin().ascii_serialization(), token);
        if self.rate_limits.is_exceeded(&quota) {
            return Err(GitError::Unavailable(
                "the rate limit of the host's API is exceeded".into(),
            ));
        }
        let mut request = self
            .client()?
            .request(method, url)
            .header(ACCEPT, "application/json");
        if let Some(token) = token {
            let scheme = if remote.host == GitHostKind::Gitea {
                "token"
            } else {
                "Bearer"
            };
            let mut value = HeaderValue::try_from(format!("{scheme} {token}"))
                .expect("a checked token is printable ASCII");
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        let unavailable = |error: reqwest::Error| {
            GitError::Unavailable(format!(
                "failed to reach the host's API: {}",
                root_cause(&error.without_url())
            ))
        };
        let mut response = request.send().await.map_err(unavailable)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unavailable)? {
            if bytes.len() + chunk.len() > RESPONSE_MAX {
                return Err(GitError::Invalid(format!(
                    "the response of the host's API exceeds {RESPONSE_MAX} bytes"
                )));
            }
            bytes.extend_from_slice(&chunk);
        }
        let status = response.status();
        let headers = response.headers();
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if status.is_success() {
            let has_next_page = headers.get_all(LINK).iter().any(|link| {
                link.to_str()
                    .is_ok_and(|link| link.contains(r#"rel="next""#))
            });
            return Ok(Reply {
                json,
                has_next_page,
            });
        }
        let message = error_message(&json);
        // GitHub also reports its rate limits with 403. For a secondary rate limit, the message can be the only sign.
        let is_throttled = headers.contains_key(RETRY_AFTER)
            || headers
                .get("x-ratelimit-remaining")
                .is_some_and(|left| left == "0")
            || message.to_ascii_lowercase().contains("rate limit");
        if status == StatusCode::TOO_MANY_REQUESTS
            || (status == StatusCode::FORBIDDEN && is_throttled)
        {
            self.rate_limits.record(quota, headers);
        }
        let mut cause = format!("the host's API returned {status}");
        if !message.is_empty() {
            let message =
                token.map_or_else(|| message.clone(), |token| message.replace(token, "***"));
            cause = format!("{cause} ({})", one_line(&message, MESSAGE_MAX));
        }
        Err(classify(status, is_throttled, cause))
    }
}

/// Joins the texts of an error response. GitHub puts the causes of a validation error in `errors`, and GitLab makes
/// `message` an object with the causes by field.
fn error_message(json: &Value) -> String {
    let texts = ["message", "error", "errors"]
        .into_iter()
        .filter_map(|field| match &json[field] {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            details => Some(details.to_string()),
        });
    texts.collect::<Vec<_>>().join(": ")
}

fn classify(status: StatusCode, is_throttled: bool, cause: String) -> GitError {
    match status.as_u16() {
        403 if is_throttled => GitError::Unavailable(cause),
        // GitLab returns 409 while another update of the commit's status is in progress.
        408 | 409 | 429 | 500.. => GitError::Unavailable(cause),
        401 | 403 => GitError::Denied(format!("{cause}; check the access token and its scopes")),
        404 => GitError::NotFound(format!(
            "{cause}; check the API URL and the access token's scopes"
        )),
        // GitLab redirects only GET requests for a moved project, and returns 405 for the others.
        300..=399 | 405 => GitError::Invalid(format!(
            "{cause}; if the repository has moved, connect its current URL"
        )),
        _ => GitError::Invalid(cause),
    }
}
