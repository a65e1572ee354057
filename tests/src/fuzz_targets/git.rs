//! The fuzz target for webhook deliveries from git hosts.

use http::{HeaderMap, HeaderValue};
use optimus_common::model::pipelines::GitHostKind;
use optimus_common::secret::SecretValue;
use optimus_control_plane::git::hosts::{DeliveryError, HostEvent, read_delivery};
use optimus_control_plane::git::{is_commit_id, is_ref_name};
use ring::hmac;

const SECRET: &str = "webhook-secret";
const TEXT_MAX: usize = 200;

/// Reads a payload as each event of each host. The payload is signed, to reach the code behind that check.
pub fn git_webhook(data: &[u8]) {
    let secret = SecretValue::new(SECRET.to_owned()).expect("the secret must be valid");
    let other_secret =
        SecretValue::new("other-secret".to_owned()).expect("the secret must be valid");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), data);
    let digest: String = tag
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    for (host, signature_header, signature, event_header, events) in [
        (
            GitHostKind::Github,
            "x-hub-signature-256",
            format!("sha256={digest}"),
            "x-github-event",
            ["push", "pull_request"],
        ),
        (
            GitHostKind::Gitea,
            "x-gitea-signature",
            digest,
            "x-gitea-event",
            ["push", "pull_request"],
        ),
        (
            GitHostKind::Gitlab,
            "x-gitlab-token",
            SECRET.to_owned(),
            "x-gitlab-event",
            ["Push Hook", "Merge Request Hook"],
        ),
    ] {
        let mut headers = HeaderMap::new();
        headers.insert(
            signature_header,
            HeaderValue::from_str(&signature).expect("a signature is ASCII"),
        );
        for event in events {
            headers.insert(event_header, HeaderValue::from_static(event));
            match read_delivery(host, &secret, &headers, data) {
                Ok(delivery) => check_event(delivery.event),
                Err(error) => assert_ne!(error, DeliveryError::BadSignature),
            }
        }
        assert_eq!(
            read_delivery(host, &other_secret, &headers, data),
            Err(DeliveryError::BadSignature)
        );
    }
}

/// Checks that refs and commits are safe to pass to git, and that texts are safe to display.
fn check_event(event: HostEvent) {
    match event {
        HostEvent::Push { git_ref, commit } => {
            assert!(is_ref_name(&git_ref), "{git_ref:?}");
            assert!(
                git_ref.starts_with("refs/heads/") || git_ref.starts_with("refs/tags/"),
                "{git_ref:?}"
            );
            assert!(commit.as_deref().is_none_or(is_commit_id), "{commit:?}");
        }
        HostEvent::PullRequest(request) => {
            assert!(is_ref_name(&request.git_ref), "{request:?}");
            assert!(
                is_commit_id(&request.commit) || !request.is_open,
                "{request:?}"
            );
            for text in [
                &request.commit,
                &request.branch,
                &request.base_branch,
                &request.title,
                &request.author,
            ] {
                assert!(
                    text.len() <= TEXT_MAX && !text.contains(char::is_control),
                    "{text:?}"
                );
            }
            if let Some(url) = &request.url {
                assert!(
                    url.starts_with("http://") || url.starts_with("https://"),
                    "{url:?}"
                );
            }
        }
        HostEvent::Ignored => {}
    }
}
