//! Timeouts, concurrency limits and malformed input.

use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_api::Limits;
use optimus_common::Timestamp;
use optimus_core::state::{
    ApplyResult, BackupRow, Command, RecoveryPoint, SecretScope, WrappedDataKey,
};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{
    DEADLINE, NODE, TestResponse, TestServer, WEB, key, project, start, start_with, until_waiting,
};

#[tokio::test]
async fn slow_requests_time_out() {
    // Long enough for normal handshakes on a busy machine.
    let short = Duration::from_secs(2);
    let limits = Limits {
        request: short,
        header: short,
        handshake: short,
        ..Limits::default()
    };
    let server = start_with(limits).await;
    // The store hangs.
    server
        .memory
        .hangs
        .store(true, std::sync::atomic::Ordering::Relaxed);
    server
        .get("/v1/status")
        .await
        .assert_problem(504, "OPT-1108");
    // The body never arrives.
    let mut slow = server.connect_raw().await;
    let head = format!(
        "POST /v1/deploy HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\ncontent-length: 10\r\nconnection: close\r\n\r\n{{",
        server.token.expose()
    );
    slow.write_all(head.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let _ = tokio::time::timeout(DEADLINE, slow.read_to_end(&mut response))
        .await
        .expect("the server must time out a missing body");
    assert!(String::from_utf8_lossy(&response).contains("OPT-1108"));
    // The headers never end.
    let mut slow = server.connect_raw().await;
    slow.write_all(b"GET /v1/version HTTP/1.1\r\nhost: lo")
        .await
        .unwrap();
    let _ = tokio::time::timeout(DEADLINE, slow.read_to_end(&mut Vec::new()))
        .await
        .expect("the server must time out incomplete headers");
    // The TLS handshake never begins.
    let mut silent = tokio::net::TcpStream::connect(server.address)
        .await
        .unwrap();
    let _ = tokio::time::timeout(DEADLINE, silent.read_to_end(&mut Vec::new()))
        .await
        .expect("the server must time out a missing TLS handshake");
    server.stop().await;
}

#[tokio::test]
async fn overloaded_server_returns_503_and_recovers() {
    let limits = Limits {
        in_flight: 1,
        waiters: 1,
        request: Duration::from_secs(2),
        ..Limits::default()
    };
    let server = start_with(limits).await;
    server.deploy(&["web"]).await;
    let index = server.store.state().index;
    // A long poll holds a waiter permit, not an in-flight permit.
    let waiting = tokio::spawn(
        server
            .request("GET", &format!("{WEB}?index={index}&wait=30s"))
            .send(),
    );
    until_waiting(&server, 1).await;
    assert_eq!(server.get(WEB).await.status, 200);
    let full = server.get(&format!("{WEB}?index={index}&wait=30s")).await;
    full.assert_problem(503, "OPT-1113");
    assert_eq!(full.header("retry-after"), "1");
    server
        .get("/v1/events?follow=true")
        .await
        .assert_problem(503, "OPT-1113");
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 4}))
        .await;
    assert_eq!(waiting.await.unwrap().unwrap().status(), 200);
    assert_eq!(
        server
            .get(&format!("{WEB}?index={index}&wait=30s"))
            .await
            .status,
        200
    );

    server
        .memory
        .hangs
        .store(true, std::sync::atomic::Ordering::Relaxed);
    let hanging = tokio::spawn(server.request("GET", "/v1/status").send());
    let started = Instant::now();
    while TestResponse::read(server.anonymous("GET", "/healthz").send().await.unwrap())
        .await
        .status
        != 503
    {
        assert!(
            started.elapsed() < DEADLINE,
            "the in-flight limit was never reached"
        );
    }
    TestResponse::read(hanging.await.unwrap().unwrap())
        .await
        .assert_problem(504, "OPT-1108");
    assert_eq!(
        TestResponse::read(server.anonymous("GET", "/healthz").send().await.unwrap())
            .await
            .status,
        200
    );
    server.stop().await;
}

#[tokio::test]
async fn one_user_cannot_hold_all_permits() {
    let server = start_with(Limits {
        waiters: 4,
        ..Limits::default()
    })
    .await
    .upgraded()
    .await;
    server.deploy(&["web"]).await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let ana = server.create_api_key("ana", json!({})).await;
    let index = server.store.state().index;
    let wait = |time: &str| format!("{WEB}?index={index}&wait={time}");
    let waiting: Vec<_> = (0..2)
        .map(|_| tokio::spawn(server.request("GET", &wait("30s")).send()))
        .collect();
    // Wait for both polls, or the next request of the same user could take one of their permits.
    until_waiting(&server, 2).await;
    server
        .get(&wait("1ms"))
        .await
        .assert_problem(429, "OPT-1113");
    assert_eq!(
        server.request_as(&ana, "GET", &wait("1ms")).await.status,
        200,
        "the other half of the permits must stay available to other users"
    );
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 4}))
        .await;
    for poll in waiting {
        assert_eq!(poll.await.unwrap().unwrap().status(), 200);
    }
    server.stop().await;
}

/// Gives `web` a backup, whose download the fake node keeps open until it is cancelled.
pub async fn seed_backup(server: &TestServer) -> &'static str {
    let environment = Some(SecretScope::for_workload(&key("web")));
    let data_key = WrappedDataKey {
        id: vec![1],
        key_sealed: vec![1],
        root_key: vec![],
    };
    let password = Command::SetBackupKey {
        environment,
        sealed: b"password".to_vec(),
        data_key,
        replace: false,
    };
    let applied = server.store.propose(password).await.unwrap();
    assert!(!matches!(applied, ApplyResult::Refused(_)), "{applied:?}");
    let point = RecoveryPoint {
        snapshot: "ab12cd34".into(),
        at: Timestamp(1000),
        reported_at: Timestamp(1000),
        node: NODE,
        to: None,
        volumes: vec![],
        directories: vec![],
        files: 1,
        bytes: 1,
        stored_bytes: 1,
        frozen: None,
        skipped_files: 0,
        continuous: false,
        copy_of: None,
    };
    let row = BackupRow {
        points: vec![Arc::new(point)],
        ..BackupRow::default()
    };
    server
        .memory
        .edit(|state| drop(state.backups.insert(key("web"), Arc::new(row))));
    "ab12cd34"
}

#[tokio::test]
async fn backup_download_holds_a_permit_and_aborts_on_revocation() {
    let server = start_with(Limits {
        waiters: 1,
        ..Limits::default()
    })
    .await
    .upgraded()
    .await;
    server.deploy(&["web"]).await;
    let download = json!({"backup": seed_backup(&server).await, "path": "/data"});
    server.add_user("ana", &[("operator", None, None)]).await;
    let ana = server.create_api_key("ana", json!({})).await;
    let path = format!("{WEB}:download-backup");
    let mut file = server
        .anonymous("POST", &path)
        .bearer_auth(&ana)
        .json(&download)
        .send()
        .await
        .unwrap();
    assert_eq!(file.status(), 200);
    assert_eq!(
        file.chunk().await.unwrap().as_deref(),
        Some(b"the beginning".as_slice())
    );
    server
        .post(&path, &download)
        .await
        .assert_problem(503, "OPT-1113");

    assert_eq!(
        server
            .put("/v1/users/ana", &json!({"disabled": true}))
            .await
            .status,
        200
    );
    let rest = tokio::time::timeout(DEADLINE, file.chunk())
        .await
        .expect("the download must end after revocation");
    assert!(
        rest.is_err(),
        "an aborted download must end with an error, or it would look complete"
    );
    server.stop().await;
}

#[tokio::test]
async fn connections_above_the_limit_wait() {
    let server = start_with(Limits {
        connections: 2,
        ..Limits::default()
    })
    .await;
    let first = server.connect_raw().await;
    let _second = server.connect_raw().await;
    let third = tokio::time::timeout(Duration::from_millis(300), server.connect_raw()).await;
    assert!(third.is_err(), "a connection above the limit must wait");
    drop(first);
    let mut third = tokio::time::timeout(DEADLINE, server.connect_raw())
        .await
        .expect("closing a connection must free its permit");
    third
        .write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    let _ = third.read_to_string(&mut answer).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    drop(third);
    server.stop().await;
}

/// A seeded generator of random bytes, so that failures are reproducible.
struct Garbage(u64);

impl Garbage {
    fn next(&mut self) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        self.0 >> 33
    }
    fn bytes(&mut self, max_len: u64) -> Vec<u8> {
        let count = self.next() % max_len;
        (0..count).map(|_| self.next() as u8).collect()
    }
}

#[tokio::test]
async fn malformed_input_does_not_crash_the_server() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let mut garbage = Garbage(0x5eed);
    // Random bytes on the TCP port, before TLS.
    for _ in 0..100 {
        let mut stream = tokio::net::TcpStream::connect(server.address)
            .await
            .unwrap();
        let _ = stream.write_all(&garbage.bytes(2000)).await;
    }
    // Inside TLS: random bytes, and valid requests with mutated bytes.
    let valid = format!(
        "POST /v1/deploy?dry_run=true HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\nidempotency-key: k\r\nconnection: close\r\ncontent-length: {{}}\r\n\r\n",
        server.token.expose()
    );
    let body = project(&["web"]).to_string();
    let valid = format!("{}{body}", valid.replace("{}", &body.len().to_string())).into_bytes();
    let mut answered = 0;
    let mut problems = 0;
    for round in 0..300 {
        let bytes = if round % 5 == 0 {
            garbage.bytes(4000)
        } else {
            let mut bytes = valid.clone();
            for _ in 0..1 + garbage.next() % 6 {
                let at = garbage.next() as usize % bytes.len();
                match garbage.next() % 3 {
                    0 => bytes[at] = garbage.next() as u8,
                    1 => drop(bytes.remove(at)),
                    _ => bytes.insert(at, garbage.next() as u8),
                }
            }
            bytes
        };
        let mut stream = server.connect_raw().await;
        let _ = stream.write_all(&bytes).await;
        let mut response = Vec::new();
        let mut buffer = [0u8; 4096];
        // The server waits for the rest of a truncated request, so use a short read timeout.
        while let Ok(Ok(count)) =
            tokio::time::timeout(Duration::from_millis(300), stream.read(&mut buffer)).await
        {
            if count == 0 {
                break;
            }
            response.extend_from_slice(&buffer[..count]);
            if is_complete_response(&response) {
                break;
            }
        }
        let Some(head) = response.windows(4).position(|window| window == b"\r\n\r\n") else {
            continue;
        };
        answered += 1;
        let head = String::from_utf8_lossy(&response[..head]).to_lowercase();
        let status: u16 = head
            .get(9..12)
            .and_then(|status| status.parse().ok())
            .unwrap_or_else(|| panic!("round {round}: {head}"));
        assert_ne!(
            status,
            500,
            "round {round}: {}",
            String::from_utf8_lossy(&response)
        );
        // The HTTP library itself responds to input that is not HTTP, without a body.
        let by_library = head.contains("content-length: 0") && [400, 414, 431].contains(&status);
        if status >= 400 && !by_library {
            assert!(
                head.contains("application/problem+json"),
                "round {round}: {head}"
            );
            problems += 1;
        }
    }
    assert!(
        answered > 100 && problems > 50,
        "too few responses: {answered} in total, {problems} problem documents"
    );
    assert_eq!(server.get(WEB).await.status, 200);
    let figures = String::from_utf8(server.get("/metrics").await.bytes).unwrap();
    assert!(!figures.contains(r#"status="500""#), "{figures}");
    server.stop().await;
}

fn is_complete_response(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response).to_lowercase();
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .and_then(|n| n.parse::<usize>().ok());
    length.is_some_and(|length| body.len() >= length)
}
