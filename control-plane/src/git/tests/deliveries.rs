//! Signatures and payloads of webhook deliveries.

use http::HeaderMap;
use optimus_common::model::pipelines::GitHostKind::{self, Gitea, Github, Gitlab};
use ring::hmac;
use serde_json::{Value, json};

use super::{COMMIT, secret};
use crate::git::hosts::{DeliveryError, HostEvent, PullRequest, read_delivery};

const SECRET: &str = "It's a Secret to Everybody";

fn headers(host: GitHostKind, event: &str, key: &str, body: &[u8]) -> HeaderMap {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), body);
    let hex = tag
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<Vec<_>>()
        .concat();
    let (event_header, signature_header, signature) = match host {
        Github => (
            "x-github-event",
            "x-hub-signature-256",
            format!("sha256={hex}"),
        ),
        Gitea => ("x-gitea-event", "x-gitea-signature", hex),
        _ => ("x-gitlab-event", "x-gitlab-token", key.to_owned()),
    };
    let mut headers = HeaderMap::new();
    headers.insert(event_header, event.parse().unwrap());
    headers.insert(signature_header, signature.parse().unwrap());
    headers
}

fn read(host: GitHostKind, event: &str, body: impl ToString) -> Result<HostEvent, DeliveryError> {
    let body = body.to_string().into_bytes();
    read_delivery(
        host,
        &secret(SECRET),
        &headers(host, event, SECRET, &body),
        &body,
    )
    .map(|delivery| delivery.event)
}

fn read_request(host: GitHostKind, payload: &Value) -> PullRequest {
    match read(
        host,
        if host == Gitlab {
            "Merge Request Hook"
        } else {
            "pull_request"
        },
        payload,
    ) {
        Ok(HostEvent::PullRequest(request)) => request,
        other => panic!("{other:?}"),
    }
}

fn github_payload(action: &str, state: &str) -> Value {
    json!({ "action": action, "number": 7, "pull_request": {
        "id": 900, "number": 7, "state": state, "title": "Fix\nit", "user": { "login": "dev" },
        "html_url": "https://git.example/acme/shop/pull/7",
        "head": { "ref": "fix", "sha": COMMIT, "repo": { "id": 1 } },
        "base": { "ref": "main", "sha": "f".repeat(40), "repo": { "id": 1 } },
    }})
}

fn gitlab_payload(action: &str, state: &str) -> Value {
    json!({ "object_kind": "merge_request", "user": { "username": "dev" }, "object_attributes": {
        "id": 900, "iid": 7, "action": action, "state": state, "title": "Fix\nit", "url": "https://git.example/acme/shop/pull/7",
        "source_branch": "fix", "target_branch": "main", "source_project_id": 1, "target_project_id": 1, "last_commit": { "id": COMMIT },
    }})
}

#[test]
fn signature_matches_the_example_in_githubs_documentation() {
    let mut headers = HeaderMap::new();
    headers.insert("x-github-event", "ping".parse().unwrap());
    headers.insert("x-github-delivery", "delivery-1".parse().unwrap());
    headers.insert(
        "x-hub-signature-256",
        "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
            .parse()
            .unwrap(),
    );
    let delivery = read_delivery(Github, &secret(SECRET), &headers, b"Hello, World!").unwrap();
    assert_eq!(
        (delivery.id.as_deref(), delivery.event),
        (Some("delivery-1"), HostEvent::Ignored)
    );
}

#[test]
fn forged_deliveries_are_rejected_before_parsing() {
    let body = b"not JSON";
    let is_rejected = |host, headers: HeaderMap| {
        read_delivery(host, &secret(SECRET), &headers, body) == Err(DeliveryError::BadSignature)
    };
    for host in [Github, Gitea, Gitlab] {
        assert!(
            is_rejected(host, HeaderMap::new())
                && is_rejected(host, headers(host, "push", "another secret", body)),
            "{host:?}"
        );
        assert!(
            is_rejected(GitHostKind::Git, headers(host, "push", SECRET, body)),
            "{host:?}"
        );
        assert!(
            matches!(
                read(host, "push", "not JSON"),
                Err(DeliveryError::Malformed(_))
            ),
            "{host:?}"
        );
    }
    for host in [Github, Gitea] {
        assert!(
            is_rejected(host, headers(host, "push", SECRET, b"another body")),
            "{host:?}"
        );
        assert!(
            is_rejected(host, headers(Gitlab, "push", SECRET, body)),
            "{host:?}"
        );
    }
}

#[test]
fn pushes_name_the_ref_and_its_commit() {
    let push = |name: &str, commit: Option<&str>| {
        Ok(HostEvent::Push {
            git_ref: name.to_owned(),
            commit: commit.map(str::to_owned),
        })
    };
    let branch = json!({ "ref": "refs/heads/main", "after": COMMIT });
    for (host, event) in [(Github, "push"), (Gitea, "push"), (Gitlab, "Push Hook")] {
        assert_eq!(
            read(host, event, &branch),
            push("refs/heads/main", Some(COMMIT))
        );
        assert_eq!(
            read(
                host,
                event,
                json!({ "ref": "refs/heads/old", "after": "0".repeat(40) })
            ),
            push("refs/heads/old", None)
        );
        assert!(read(host, event, json!({ "ref": "--all", "after": COMMIT })).is_err());
        assert!(
            read(
                host,
                event,
                json!({ "ref": "refs/heads/main", "after": "HEAD" })
            )
            .is_err()
        );
    }
    let tag =
        json!({ "ref": "refs/tags/v1", "after": "a".repeat(40), "head_commit": { "id": COMMIT } });
    assert_eq!(
        read(Github, "push", tag),
        push("refs/tags/v1", Some(COMMIT))
    );
    let tag = json!({ "ref": "refs/tags/v1", "after": "a".repeat(40), "checkout_sha": COMMIT });
    assert_eq!(
        read(Gitlab, "Tag Push Hook", tag),
        push("refs/tags/v1", Some(COMMIT))
    );
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("payload", &branch.to_string())
        .finish();
    assert_eq!(
        read(Github, "push", form),
        push("refs/heads/main", Some(COMMIT))
    );
}

#[test]
fn pull_requests_are_read_alike_from_every_host() {
    let open = PullRequest {
        number: 7,
        is_open: true,
        commit: COMMIT.into(),
        git_ref: "refs/pull/7/head".into(),
        branch: "fix".into(),
        base_branch: "main".into(),
        is_fork: false,
        title: "Fix it".into(),
        author: "dev".into(),
        url: Some("https://git.example/acme/shop/pull/7".into()),
    };
    assert_eq!(
        read_request(Github, &github_payload("synchronize", "open")),
        open
    );
    assert_eq!(
        read_request(Gitea, &github_payload("synchronized", "open")),
        open
    );
    let merge_request = PullRequest {
        git_ref: "refs/merge-requests/7/head".into(),
        ..open
    };
    assert_eq!(
        read_request(Gitlab, &gitlab_payload("open", "opened")),
        merge_request
    );
    assert!(!read_request(Github, &github_payload("closed", "closed")).is_open);
    assert!(!read_request(Gitlab, &gitlab_payload("merge", "merged")).is_open);

    assert_eq!(
        read(Github, "pull_request", github_payload("labeled", "open")),
        Ok(HostEvent::Ignored)
    );
    let mut update = gitlab_payload("update", "opened");
    assert_eq!(
        read(Gitlab, "Merge Request Hook", &update),
        Ok(HostEvent::Ignored)
    );
    update["object_attributes"]["oldrev"] = json!("a".repeat(40));
    assert_eq!(read_request(Gitlab, &update), merge_request);
}

#[test]
fn request_is_a_fork_unless_its_branch_is_in_the_repository() {
    let edited = |host, pointer: &str, value: Value| {
        let mut payload = if host == Gitlab {
            gitlab_payload("open", "opened")
        } else {
            github_payload("opened", "open")
        };
        *payload.pointer_mut(pointer).unwrap() = value;
        read_request(host, &payload)
    };
    assert!(edited(Github, "/pull_request/head/repo/id", json!(2)).is_fork);
    assert!(
        edited(Github, "/pull_request/head/repo", Value::Null).is_fork,
        "the fork was deleted"
    );
    assert!(
        edited(Gitea, "/pull_request/head/ref", json!("refs/pull/7/head")).is_fork,
        "the request uses the AGit flow"
    );
    assert!(edited(Gitlab, "/object_attributes/source_project_id", json!(2)).is_fork);
    assert_eq!(
        edited(
            Github,
            "/pull_request/html_url",
            json!("javascript:void(0)")
        )
        .url,
        None
    );
}
