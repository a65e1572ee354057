//! Tests against loopback stand-ins for the traits of particular S3 servers, and for credentials endpoints.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use optimus_common::backup::{RoleEndpoint, S3Credentials};
use optimus_common::secret::SecretValue;
use optimus_common::time::Span;
use parking_lot::Mutex;

use super::*;

/// Starts an HTTP server and returns its URL. `respond` gets the head of each request in lower case, and its body.
fn serve(mut respond: impl FnMut(&str, String) -> (u16, String) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut head = String::new();
            while stream.read_line(&mut head).unwrap() > 2 {}
            let head = head.to_lowercase();
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body).unwrap();
            let (status, body) = respond(&head, String::from_utf8(body).unwrap());
            write!(
                stream.get_mut(),
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
        }
    });
    url
}

fn secret(text: &str) -> SecretValue {
    SecretValue::new(text.to_owned()).unwrap()
}

fn key(token: Option<&str>) -> S3Credentials {
    S3Credentials::Key {
        id: secret("id"),
        secret: secret("secret"),
        token: token.map(secret),
    }
}

fn location(endpoint: String, credentials: S3Credentials) -> S3Location {
    S3Location {
        endpoint,
        region: "auto".into(),
        bucket: "backups".into(),
        prefix: "shop/".into(),
        credentials,
    }
}

fn storage(endpoint: String, credentials: S3Credentials) -> S3Storage {
    S3Storage::new(&location(endpoint, credentials), Throttle::new(None)).unwrap()
}

fn object_store(endpoint: String) -> objects::ObjectStore {
    objects::ObjectStore::open(&location(endpoint, key(None)), 0).unwrap()
}

/// A bucket that serves requests with this session token, and rejects all others as expired.
fn bucket_accepting(token: &'static str) -> String {
    serve(move |head, _| {
        let is_accepted = head.contains(&format!("x-amz-security-token={token}&"));
        if is_accepted {
            (200, "content".into())
        } else {
            (400, "<Error><Code>ExpiredToken</Code></Error>".into())
        }
    })
}

fn credentials_document(number: u64, expires_at: Timestamp) -> String {
    format!(
        r#"{{"Code":"Success","AccessKeyId":"id","SecretAccessKey":"secret","Token":"token{number}","Expiration":"{expires_at}"}}"#
    )
}

#[test]
fn listing_is_read_in_any_namespace() {
    for namespace in [
        " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
        " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"",
        "",
    ] {
        let endpoint = serve(move |head, _| {
            let (name, rest) = if head.contains("continuation-token=next") {
                ("b", "<IsTruncated>false</IsTruncated>")
            } else {
                (
                    "a",
                    "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>",
                )
            };
            let object = format!(
                "<Contents><Key>shop/keys/{name}</Key><Generation>1</Generation><Size>7</Size></Contents>"
            );
            (
                200,
                format!(
                    "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult{namespace}>{rest}{object}</ListBucketResult>"
                ),
            )
        });
        assert_eq!(
            storage(endpoint, key(None)).list_prefix("keys/").unwrap(),
            [("a".to_owned(), 7), ("b".to_owned(), 7)],
            "{namespace}"
        );
    }
    assert!(
        parse_listing(b"<html></html>").is_err(),
        "another document must not pass for an empty bucket"
    );
}

#[test]
fn truncated_listing_without_a_token_is_continued_or_fails() {
    let list = |supports_start_after: bool| {
        let endpoint = serve(move |head, _| {
            let is_last = supports_start_after && head.contains("start-after=");
            let (name, is_truncated) = (if is_last { "b" } else { "a" }, !is_last);
            let page = format!(
                "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>\
                 <Contents><Key>shop/keys/{name}</Key><Size>7</Size></Contents></ListBucketResult>"
            );
            (200, page)
        });
        object_store(endpoint).list("keys/")
    };
    assert_eq!(list(true).unwrap(), ["a", "b"]);
    let error = list(false).unwrap_err().to_string();
    assert!(error.contains("listing is truncated"), "{error}");
}

#[test]
fn object_is_created_once_whatever_the_server_does_with_the_condition() {
    // The status for a conditional write to an existing object. 200 ignores the condition.
    for status in [412, 200, 400, 501] {
        let mut stored = None::<String>;
        let endpoint = serve(move |head, body| {
            let is_refused = status > 200 && (status != 412 || stored.is_some());
            if head.contains("if-none-match") && is_refused {
                return (status, String::new());
            }
            if head.starts_with("put") {
                stored = Some(body);
            }
            stored
                .clone()
                .map_or((404, String::new()), |content| (200, content))
        });
        let objects = object_store(endpoint.clone());
        let storage = storage(endpoint, key(None));
        let write = |content: &'static str| {
            storage.write(Kind::Config, &Id::default(), vec![Bytes::from(content)])
        };
        write("first").unwrap();
        write("first").unwrap();
        let refused = write("second").unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists, "{status}");
        assert_eq!(storage.read(Kind::Config, &Id::default()).unwrap(), "first");
        let is_enforced = objects.refuses_overwrite("config", "first".into());
        assert_eq!(is_enforced.unwrap(), status == 412);
    }
}

#[test]
fn setting_that_cannot_be_read_is_unknown() {
    let risks = |status: u16, body: &'static str| {
        let risks = object_store(serve(move |_, _| (status, body.to_owned()))).risks();
        (risks.is_versioned, risks.has_expiry)
    };
    let denied = "<Error><Code>AccessDenied</Code></Error>";
    assert_eq!(risks(403, denied), (None, None));
    assert_eq!(risks(200, "<ListBucketResult/>"), (None, None));
    let other_format =
        "<LifecycleConfiguration><Rule><Action><Delete/></Action></Rule></LifecycleConfiguration>";
    assert_eq!(risks(200, other_format), (None, None));
    let no_rules = "<Error><Code>NoSuchLifecycleConfiguration</Code></Error>";
    assert_eq!(risks(404, no_rules), (None, Some(false)));
    assert_eq!(
        risks(200, "<VersioningConfiguration/>"),
        (Some(false), None)
    );
}

#[test]
fn session_token_is_signed_and_its_expiry_is_explained() {
    let endpoint = bucket_accepting("fresh");
    assert_eq!(
        storage(endpoint.clone(), key(Some("fresh")))
            .get("config", None)
            .unwrap(),
        "content"
    );
    let error = storage(endpoint, key(Some("stale")))
        .get("config", None)
        .unwrap_err()
        .to_string();
    assert!(error.contains("the session token has expired"), "{error}");
}

#[test]
fn download_timeout_allows_the_minimum_rate_at_any_size() {
    assert_eq!(response::download_timeout(0), response::REQUEST_TIMEOUT);
    assert_eq!(
        response::download_timeout(16 << 20),
        response::REQUEST_TIMEOUT + Duration::from_secs(256)
    );
}

#[test]
fn imdsv2_credentials_are_cached_and_renewed_before_they_expire() {
    let start = Timestamp(1_800_000_000_000);
    let mut issued = 0;
    let url = serve(move |head, _| {
        if head.starts_with("put /latest/api/token ")
            && head.contains("x-aws-ec2-metadata-token-ttl-seconds: ")
        {
            (200, "session".into())
        } else if !head.contains("x-aws-ec2-metadata-token: session") {
            (401, String::new())
        } else if head.starts_with("get /latest/meta-data/iam/security-credentials/ ") {
            (200, "backups\n".into())
        } else if head.starts_with("get /latest/meta-data/iam/security-credentials/backups ")
            && issued < 2
        {
            issued += 1;
            (
                200,
                credentials_document(issued, start + Span::secs(3600 * issued)),
            )
        } else {
            (404, String::new())
        }
    });
    let storage = storage(
        bucket_accepting("none"),
        S3Credentials::Role(RoleEndpoint::Ec2 { url }),
    );
    let get = |minutes: u64| {
        storage
            .credentials
            .get(&storage.runtime, start + Span::secs(60 * minutes))
    };
    // The renewal at minute 118 fails, while the second credentials are still valid.
    for (minutes, token) in [
        (0, "token1"),
        (50, "token1"),
        (57, "token2"),
        (118, "token2"),
    ] {
        assert_eq!(
            get(minutes).unwrap().token(),
            Some(token),
            "minute {minutes}"
        );
    }
    let error = get(121).unwrap_err();
    assert!(
        error.kind() == io::ErrorKind::PermissionDenied
            && error.to_string().contains("check that the host has a role"),
        "{error}"
    );
}

#[test]
fn container_credentials_are_replaced_when_the_bucket_rejects_them() {
    let dir = tempfile::tempdir().unwrap();
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, "pod-token\n").unwrap();
    let heads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&heads);
    let url = serve(move |head, _| {
        let mut seen = seen.lock();
        seen.push(head.to_owned());
        (
            200,
            credentials_document(seen.len() as u64, wall_time() + Span::secs(3600)),
        )
    });
    let endpoint = RoleEndpoint::Container {
        url: format!("{url}/v1/credentials"),
        token: None,
        token_file: Some(token_file),
    };
    assert_eq!(
        storage(bucket_accepting("token2"), S3Credentials::Role(endpoint))
            .get("config", None)
            .unwrap(),
        "content"
    );
    let heads = heads.lock();
    assert_eq!(heads.len(), 2);
    assert!(
        heads
            .iter()
            .all(|head| head.starts_with("get /v1/credentials ")
                && head.contains("authorization: pod-token\r\n")),
        "{heads:?}"
    );
}
