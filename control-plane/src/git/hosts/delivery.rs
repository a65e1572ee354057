//! Verifies and parses webhook deliveries.

use http::HeaderMap;
use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use optimus_insight::notifications::text::one_line;
use ring::hmac;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;

use super::PullRequest;
use crate::git::{is_commit_id, is_ref_name};

const ID_MAX: usize = 64;

/// An authenticated webhook delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The host's id for the delivery. The signature does not cover it.
    pub id: Option<String>,
    pub event: HostEvent,
}

/// The change that a delivery reports. Deliveries can be late or repeated, so the host's current state may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostEvent {
    /// A branch or tag was pushed. `git_ref` is a valid full name, and `commit` is `None` if the ref was deleted.
    Push {
        git_ref: String,
        commit: Option<String>,
    },
    /// A pull request was opened, reopened, closed or merged, or has new commits.
    PullRequest(PullRequest),
    /// A ping, or an event that pipelines do not use.
    Ignored,
}

/// Why a delivery was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    #[error("the webhook signature is missing or does not match the secret")]
    BadSignature,
    /// The signature is valid, so the sender may see the cause.
    #[error("invalid webhook payload: {0}")]
    Malformed(&'static str),
}

/// Verifies a delivery and then parses it. The caller limits the size of `body`.
///
/// # Errors
/// Every delivery for a plain git host has a bad signature.
pub fn read_delivery(
    host: GitHostKind,
    secret: &SecretValue,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Delivery, DeliveryError> {
    let header = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| headers.get(*name)?.to_str().ok())
    };
    let is_signed = |signature: Option<&str>| {
        signature.is_some_and(|signature| is_signature_valid(secret, signature, body))
    };
    let (is_authentic, event, id) = match host {
        GitHostKind::Github => (
            is_signed(
                header(&["x-hub-signature-256"]).and_then(|value| value.strip_prefix("sha256=")),
            ),
            header(&["x-github-event"]),
            header(&["x-github-delivery"]),
        ),
        GitHostKind::Gitea => (
            is_signed(header(&["x-gitea-signature", "x-forgejo-signature"])),
            header(&["x-gitea-event", "x-forgejo-event"]),
            header(&["x-gitea-delivery", "x-forgejo-delivery"]),
        ),
        // GitLab sends the secret itself. Comparing hashes hides its length.
        GitHostKind::Gitlab => (
            header(&["x-gitlab-token"]).is_some_and(|token| {
                Sha256::digest(token)[..]
                    .ct_eq(&Sha256::digest(secret.reveal())[..])
                    .into()
            }),
            header(&["x-gitlab-event"]),
            header(&["idempotency-key", "x-gitlab-event-uuid"]),
        ),
        GitHostKind::Git => (false, None, None),
    };
    if !is_authentic {
        return Err(DeliveryError::BadSignature);
    }
    let event = match event.ok_or(DeliveryError::Malformed("the event header is missing"))? {
        "push" | "Push Hook" | "Tag Push Hook" => push_event(&parse_payload(body)?)?,
        "pull_request" | "Merge Request Hook" => pull_request_event(host, &parse_payload(body)?)?,
        _ => HostEvent::Ignored,
    };
    Ok(Delivery {
        id: id.map(|id| one_line(id, ID_MAX)),
        event,
    })
}

/// Checks a hexadecimal HMAC-SHA256 of the body in constant time.
fn is_signature_valid(secret: &SecretValue, signature: &str, body: &[u8]) -> bool {
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret.reveal().as_bytes()),
        body,
    );
    let expected: String = tag
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    expected.as_bytes().ct_eq(signature.as_bytes()).into()
}

/// Accepts JSON, and the form encoding that GitHub's settings page selects by default.
fn parse_payload(body: &[u8]) -> Result<Value, DeliveryError> {
    let form = || {
        form_urlencoded::parse(body)
            .find(|(name, _)| name == "payload")
            .and_then(|(_, json)| serde_json::from_str(&json).ok())
    };
    serde_json::from_slice(body)
        .ok()
        .or_else(form)
        .ok_or(DeliveryError::Malformed("the body is not JSON"))
}

fn push_event(payload: &Value) -> Result<HostEvent, DeliveryError> {
    let commit_id = |value: &Value| {
        value
            .as_str()
            .filter(|id| is_commit_id(id))
            .map(str::to_owned)
    };
    let git_ref = payload["ref"]
        .as_str()
        .filter(|name| is_ref_name(name))
        .ok_or(DeliveryError::Malformed("`ref` is not a ref name"))?;
    let after = commit_id(&payload["after"])
        .ok_or(DeliveryError::Malformed("`after` is not a commit id"))?;
    let is_tag = git_ref.starts_with("refs/tags/");
    if !is_tag && !git_ref.starts_with("refs/heads/") {
        return Ok(HostEvent::Ignored);
    }
    let is_deleted = after.bytes().all(|digit| digit == b'0');
    // For an annotated tag, `after` is the id of the tag object.
    let tagged = commit_id(&payload["checkout_sha"])
        .or_else(|| commit_id(&payload["head_commit"]["id"]))
        .filter(|_| is_tag);
    Ok(HostEvent::Push {
        git_ref: git_ref.to_owned(),
        commit: (!is_deleted).then_some(tagged.unwrap_or(after)),
    })
}

fn pull_request_event(host: GitHostKind, payload: &Value) -> Result<HostEvent, DeliveryError> {
    let attributes = if host == GitHostKind::Gitlab {
        &payload["object_attributes"]
    } else {
        payload
    };
    let is_relevant = match attributes["action"].as_str().unwrap_or_default() {
        "opened" | "reopened" | "synchronize" | "synchronized" | "closed" | "open" | "reopen"
        | "close" | "merge" => true,
        // GitLab reports every edit as an update, and adds `oldrev` if there are new commits.
        "update" => attributes["oldrev"].is_string(),
        _ => false,
    };
    if !is_relevant {
        return Ok(HostEvent::Ignored);
    }
    let request = PullRequest::from_payload(host, payload);
    request
        .map(HostEvent::PullRequest)
        .ok_or(DeliveryError::Malformed(
            "the pull request has no number, state or head commit",
        ))
}
