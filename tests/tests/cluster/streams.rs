//! Tests that a `/v1/stream` client resumes on another server when its server dies.

use std::time::Duration;

use optimus_api_types::stream::{StreamServerMessage, epoch_of};
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;
use optimus_tests::stream_client::StreamAccess;
use serde_json::{Value, json};

use crate::{CLUSTER_LOCK, seed};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of times the client's server is killed.
const DEATHS: usize = 3;

/// Reads events from `server`, starting at `since`, until the stream breaks or reaches `upto`.
async fn follow(
    access: &StreamAccess,
    server: std::net::SocketAddr,
    since: &mut u64,
    upto: u64,
    received: &mut Vec<String>,
) {
    let Ok(mut stream) = access.open(server).await else {
        return;
    };
    let since_now = json!({"epoch": epoch_of(*since), "seq": *since});
    if stream
        .send_json(&json!({"type": "sub", "channel": "events", "since": since_now}))
        .await
        .is_err()
    {
        return;
    }
    while *since < upto {
        match stream.next().await {
            Ok(StreamServerMessage::Ev { seq, items, .. }) => {
                received.extend(items.into_iter().map(|item| item.key));
                *since = seq;
            }
            Ok(StreamServerMessage::Bookmark { seq }) => *since = (*since).max(seq),
            Ok(StreamServerMessage::Gap { .. }) => panic!("unexpected gap: no events have expired"),
            Ok(_) => {}
            Err(_) => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_resumes_on_another_server_without_gaps_or_duplicates() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::behind_proxies(3, seed("streams")).await;
    let access = cluster.api.stream_access().expect("credentials");
    let start_index = cluster
        .api
        .get(0, "/v1/status", REQUEST_TIMEOUT)
        .await
        .expect("an answer")
        .index
        .expect("an index");
    let mut since = start_index;
    let mut received = Vec::new();
    for death in 0..DEATHS {
        let server = death % 3;
        let address = cluster.api.address(server);
        let writer = cluster.api.clone();
        let from = (server + 1) % 3;
        let next = (server + 2) % 3;
        // Generate events through another server while the client's server is killed.
        let write = async {
            for n in 0..30 {
                let body = json!({"ttl": "1h", "uses": 1});
                let key = format!("streams-{death}-{n}");
                while !matches!(writer.post(from, "/v1/join-tokens", &key, &body, REQUEST_TIMEOUT).await, Ok(response) if response.is_success())
                {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                if n == 10 {
                    cluster.servers[server].kill();
                }
            }
        };
        tokio::join!(
            write,
            follow(&access, address, &mut since, u64::MAX, &mut received)
        );
        let upto = cluster
            .api
            .get(next, "/v1/status", REQUEST_TIMEOUT)
            .await
            .expect("an answer")
            .index
            .expect("an index");
        let rest = follow(
            &access,
            cluster.api.address(next),
            &mut since,
            upto,
            &mut received,
        );
        tokio::time::timeout(WAIT_TIMEOUT, rest)
            .await
            .expect("the stream did not catch up");
        cluster.start_server(server);
        cluster.wait_ready(server).await;
        cluster.wait_voters(3).await;
    }
    // Compare with the events recorded in the state.
    let mut stored = Vec::new();
    let mut page = String::new();
    loop {
        let response = cluster
            .api
            .get(
                0,
                &format!("/v1/events?since={start_index}&page_size=1000{page}"),
                REQUEST_TIMEOUT,
            )
            .await
            .expect("an answer");
        assert!(response.is_success(), "{}", response.body);
        let items = response.body["items"].as_array().expect("items").clone();
        stored.extend(
            items
                .iter()
                .filter(|event| event["index"].as_u64() <= Some(since))
                .map(|event| format!("{}/{}", event["index"], event["n"])),
        );
        match &response.body["next_page_token"] {
            Value::String(token) => page = format!("&page_token={token}"),
            _ => break,
        }
    }
    assert!(
        stored.len() >= 30 * DEATHS,
        "too few events: {}",
        stored.len()
    );
    assert_eq!(received, stored);
}
