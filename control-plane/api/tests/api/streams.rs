//! Long polls, events and logs.

use std::time::{Duration, Instant};

use optimus_api::WAIT_MAX;
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::state::{Command, DeployItem, EVENTS_KEPT};
use serde_json::{Value, json};

use crate::support::{
    DEADLINE, FakeLogs, TestResponse, TestServer, WEB, chunk, start, until_waiting,
};

#[tokio::test]
async fn every_list_supports_long_polling() {
    let server = crate::users::start_upgraded().await;
    let index = server.get("/v1/nodes").await.json()["index"]
        .as_u64()
        .unwrap();
    // Unrelated changes do not wake the poll, whether they happen before or after the request.
    server.deploy(&["web"]).await;
    let started = Instant::now();
    let waiting = tokio::spawn(
        server
            .request("GET", &format!("/v1/nodes?index={index}&wait=300ms"))
            .send(),
    );
    server.deploy(&["api"]).await;
    let same = TestResponse::read(waiting.await.unwrap().unwrap()).await;
    assert!(
        started.elapsed() >= Duration::from_millis(300) && same.status == 200,
        "{}",
        same.json()
    );

    let first = server.get("/v1/pools").await;
    let index = first.json()["index"].as_u64().unwrap();
    let waiting = tokio::spawn(
        server
            .request("GET", &format!("/v1/pools?index={index}&wait=30s"))
            .send(),
    );
    let tagged = tokio::spawn(
        server
            .request("GET", "/v1/pools?wait=30s")
            .header("if-none-match", first.header("etag"))
            .send(),
    );
    until_waiting(&server, 2).await;
    assert_eq!(
        server
            .put("/v1/pools/default", &json!({"layout": "bin-pack"}))
            .await
            .status,
        200
    );
    for response in [waiting, tagged] {
        let response = TestResponse::read(response.await.unwrap().unwrap()).await;
        assert_eq!(
            response.json()["items"][0]["layout"],
            "bin-pack",
            "{}",
            response.json()
        );
    }
    // A poll with an outdated index returns immediately.
    assert_eq!(
        server
            .get(&format!("/v1/pools?index={index}&wait=30s"))
            .await
            .json()["items"][0]["layout"],
        "bin-pack"
    );
    server
        .get("/v1/pools?wait=1s")
        .await
        .assert_problem(400, "OPT-1101");
    server
        .get("/v1/pools/default?index=1")
        .await
        .assert_problem(400, "OPT-1101");
    server.stop().await;
}

/// Changes the state continuously, so that a newer state is always available.
fn keep_busy(server: &TestServer) -> tokio::task::JoinHandle<()> {
    let store = server.store.clone();
    tokio::spawn(async move {
        loop {
            store
                .propose(Command::AckEvents {
                    subscriber: "root/test".into(),
                    seq: 0,
                })
                .await
                .unwrap();
            tokio::task::yield_now().await;
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_poll_times_out_despite_constant_unrelated_changes() {
    let server = crate::users::start_upgraded().await;
    let index = server.get("/v1/nodes").await.json()["index"]
        .as_u64()
        .unwrap();
    let busy = keep_busy(&server);
    let path = format!("/v1/nodes?index={index}&wait=500ms");
    let response = tokio::time::timeout(DEADLINE / 3, server.get(&path)).await;
    busy.abort();
    assert_eq!(response.expect("the long poll must time out").status, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_poll_ends_on_revocation_despite_constant_unrelated_changes() {
    let server = crate::users::start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let ana = server.create_api_key("ana", json!({})).await;
    let index = server.get("/v1/nodes").await.json()["index"]
        .as_u64()
        .unwrap();
    let busy = keep_busy(&server);
    let path = format!("/v1/nodes?index={index}&wait=60s");
    let waiting = tokio::spawn(server.anonymous("GET", &path).bearer_auth(&ana).send());
    until_waiting(&server, 1).await;
    assert_eq!(
        server
            .put("/v1/users/ana", &json!({"disabled": true}))
            .await
            .status,
        200
    );
    let response = tokio::time::timeout(DEADLINE / 3, waiting).await;
    busy.abort();
    TestResponse::read(
        response
            .expect("the long poll must end after revocation")
            .unwrap()
            .unwrap(),
    )
    .await
    .assert_problem(401, "OPT-1102");
    server.stop().await;
}

#[tokio::test]
async fn a_long_poll_wakes_on_a_change_and_not_before() {
    let server = start().await;
    let deployed = server.deploy(&["web", "api"]).await.json();
    let deployment = deployed["deployments"]
        .as_array()
        .unwrap()
        .iter()
        .find(|d| d["workload"] == "web")
        .unwrap();
    let id = deployment["id"].as_str().unwrap();
    let index = server.store.state().index;

    // Only another workload changes, so the poll returns at its timeout.
    let started = Instant::now();
    let path = format!("/v1/deployments/{id}?index={index}&wait=700ms");
    let (quiet, _) = tokio::join!(server.get(&path), server.place_replica("api", 0));
    assert_eq!(quiet.status, 200);
    assert!(
        started.elapsed() >= Duration::from_millis(700),
        "the poll must not wake for another workload's replica"
    );

    // One of its replicas is placed, so the poll returns immediately.
    let index = server.store.state().index;
    let waiting = tokio::spawn(
        server
            .request(
                "GET",
                &format!("/v1/deployments/{id}?index={index}&wait=30s"),
            )
            .send(),
    );
    let waiting_list = tokio::spawn(
        server
            .request("GET", &format!("/v1/workloads?index={index}&wait=30s"))
            .send(),
    );
    until_waiting(&server, 2).await;
    let started = Instant::now();
    server.place_replica("web", 0).await;
    let woken = TestResponse::read(waiting.await.unwrap().unwrap()).await;
    assert_eq!(woken.status, 200);
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "took {:?}",
        started.elapsed()
    );
    assert!(woken.header("optimus-index").parse::<u64>().unwrap() > index);
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 9}))
        .await;
    assert_eq!(waiting_list.await.unwrap().unwrap().status(), 200);

    // A change from before the request is returned immediately.
    let started = Instant::now();
    assert_eq!(
        server
            .get(&format!("{WEB}?index={index}&wait=30s"))
            .await
            .status,
        200
    );
    assert!(started.elapsed() < Duration::from_secs(5));

    // Long polling by ETag.
    let tag = server.get(WEB).await.header("etag").to_owned();
    let waiting = tokio::spawn(
        server
            .request("GET", &format!("{WEB}?wait=30s"))
            .header("if-none-match", &tag)
            .send(),
    );
    until_waiting(&server, 1).await;
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 3}))
        .await;
    assert_eq!(
        TestResponse::read(waiting.await.unwrap().unwrap())
            .await
            .json()["replicas_desired"],
        3
    );
    const { assert!(WAIT_MAX.as_secs() >= 60) };
    server.stop().await;
}

#[tokio::test]
async fn events_come_as_pages_and_as_a_stream() {
    let server = start().await;
    for name in ["web", "api", "db"] {
        server.deploy(&[name]).await;
    }
    let all = server.get("/v1/events?since=0").await.json();
    let events = all["items"].as_array().unwrap();
    assert!(events.len() >= 4, "{all}");
    assert!(events.is_sorted_by_key(|event| (event["index"].as_u64(), event["n"].as_u64())));
    let newest = server.get("/v1/events?page_size=2").await.json();
    assert_eq!(
        newest["items"].as_array().unwrap()[..],
        events[events.len() - 2..]
    );
    // A filter searches all retained events.
    let found = server
        .get("/v1/events?page_size=1&order_by=index%20desc&filter=subject%20%3A%20%22web%22")
        .await
        .json();
    let last_of_web = events
        .iter()
        .rfind(|event| event["subject"].as_str().unwrap().contains("web"))
        .unwrap();
    assert_eq!(found["items"][0]["index"], last_of_web["index"], "{found}");
    let streamed = server
        .request("GET", "/v1/events?since=0&filter=subject%20%3A%20%22web%22")
        .header("accept", "application/x-ndjson");
    let streamed = TestResponse::read(streamed.send().await.unwrap()).await;
    let lines: Vec<Value> = streamed
        .bytes
        .split(|b| *b == b'\n')
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect();
    let of_web: Vec<Value> = events
        .iter()
        .filter(|event| event["subject"].as_str().unwrap().contains("web"))
        .cloned()
        .collect();
    assert_eq!(lines, of_web);
    let mut paged = Vec::new();
    let mut token = String::new();
    loop {
        let page = server
            .get(&format!(
                "/v1/events?since=0&page_size=1&page_token={token}"
            ))
            .await
            .json();
        paged.extend(page["items"].as_array().unwrap().clone());
        match page["next_page_token"].as_str() {
            Some(next) => token = next.into(),
            None => break,
        }
    }
    assert_eq!(&paged, events);

    let since = server.store.state().index;
    let mut stream = server
        .request("GET", &format!("/v1/events?since={since}&follow=true"))
        .header("accept", "application/x-ndjson")
        .send()
        .await
        .unwrap();
    assert_eq!(stream.headers()["content-type"], "application/x-ndjson");
    server.deploy(&["cache"]).await;
    let line = next_line(&mut stream, &mut Vec::new()).await;
    assert_eq!(line["subject"], "shop/prod/cache");
    drop(stream);

    let once = server
        .request("GET", "/v1/events?since=0")
        .header("accept", "application/x-ndjson")
        .send()
        .await
        .unwrap();
    let text = once.text().await.unwrap();
    assert_eq!(text.lines().count(), events.len() + 1, "{text}");

    server.memory.edit(|state| {
        let (_, event) = state
            .events
            .get_max()
            .map(|(key, event)| (*key, event.clone()))
            .unwrap();
        state.events.clear();
        for n in 0..EVENTS_KEPT as u64 {
            let mut event = (*event).clone();
            event.index = 1000 + n;
            event.n = 0;
            state.events.insert((1000 + n, 0), event.into());
        }
        state.index = 1000 + EVENTS_KEPT as u64;
    });
    server
        .get("/v1/events?since=5")
        .await
        .assert_problem(410, "OPT-1114");
    assert_eq!(
        server.get("/v1/events?since=999").await.status,
        200,
        "there is no gap if the next event is the oldest retained one"
    );
    server.stop().await;
}

/// Returns the stream's next line that is not a heartbeat.
async fn next_line(stream: &mut reqwest::Response, rest: &mut Vec<u8>) -> Value {
    loop {
        if let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            if line.len() > 1 {
                return serde_json::from_slice(&line).unwrap();
            }
            continue;
        }
        let bytes = tokio::time::timeout(DEADLINE, stream.chunk())
            .await
            .expect("timed out waiting for a line")
            .unwrap();
        rest.extend_from_slice(&bytes.expect("the stream ended"));
    }
}

#[tokio::test]
async fn logs_of_all_replicas_merge_in_time_order() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let a = server.place_replica("web", 0).await;
    let b = server.place_replica("web", 1).await;
    let unreachable = server.place_replica("web", 2).await;
    {
        let mut outputs = server.agents.outputs.lock();
        outputs.insert(a, FakeLogs::Lines(vec![(1000, "a1"), (3000, "a2")]));
        outputs.insert(b, FakeLogs::Lines(vec![(2000, "b1"), (4000, "b2")]));
    }
    let lines = |response: &TestResponse| -> Vec<Value> {
        String::from_utf8_lossy(&response.bytes)
            .lines()
            .map(|l| serde_json::from_str(l).unwrap())
            .collect()
    };
    let response = server
        .get(&format!("{WEB}/logs?tail=10&since=1970-01-01T00:00:00Z"))
        .await;
    assert_eq!(response.header("content-type"), "application/x-ndjson");
    let all = lines(&response);
    assert_eq!(
        all[0]["stream"], "optimus",
        "a replica on an unreachable node must get a notice: {all:?}"
    );
    assert_eq!(all[0]["replica"], "web-2");
    assert_eq!(
        all[1..]
            .iter()
            .map(|line| line["text"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ["a1", "b1", "a2", "b2"]
    );
    assert_eq!(all[1]["replica"], "web-0");
    assert!(
        server
            .agents
            .log_requests
            .lock()
            .iter()
            .all(|request| request.tail == Some(10) && request.since.is_some() && !request.follow)
    );
    let one = server.get(&format!("{WEB}/logs?copy=web-1")).await;
    assert_eq!(lines(&one).len(), 2);
    assert_eq!(all[1]["release"], 1);
    let first = server.get(&format!("{WEB}/logs?release=1")).await;
    assert_eq!(lines(&first).len(), all.len());
    server
        .get(&format!("{WEB}/logs?release=2"))
        .await
        .assert_problem(404, "OPT-1104");

    server
        .get(&format!("{WEB}/logs?copy=web-2"))
        .await
        .assert_problem(503, "OPT-2004");
    server
        .agents
        .outputs
        .lock()
        .insert(unreachable, FakeLogs::Refuse(AgentCallError::TimedOut));
    server
        .get(&format!("{WEB}/logs?copy=2"))
        .await
        .assert_problem(504, "OPT-1108");
    server
        .get(&format!("{WEB}/logs?copy=web-9"))
        .await
        .assert_problem(404, "OPT-1104");
    server
        .get(&format!("{WEB}/logs?since=yesterday"))
        .await
        .assert_problem(400, "OPT-1101");
    server.stop().await;
}

#[tokio::test]
async fn followed_logs_add_new_replicas_and_reopen_broken_streams() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let first = server.place_replica("web", 0).await;
    server
        .agents
        .outputs
        .lock()
        .insert(first, FakeLogs::Lines(vec![(1000, "one")]));
    let mut stream = server
        .request("GET", &format!("{WEB}/logs?follow=true"))
        .send()
        .await
        .unwrap();
    let mut rest = Vec::new();
    assert_eq!(next_line(&mut stream, &mut rest).await["text"], "one");

    let second = server.place_replica("web", 1).await;
    server
        .agents
        .outputs
        .lock()
        .insert(second, FakeLogs::Lines(vec![(2000, "two")]));
    // The node may not have the new replica at the first request. The server then sends a notice.
    let line = loop {
        let line = next_line(&mut stream, &mut rest).await;
        if line["stream"] != "optimus" {
            break line;
        }
    };
    assert_eq!(
        (&line["replica"], &line["text"]),
        (&json!("web-1"), &json!("two"))
    );

    // The first replica's stream breaks. It is reopened and resumes where it stopped.
    server
        .agents
        .outputs
        .lock()
        .insert(first, FakeLogs::Lines(vec![(1000, "one"), (3000, "three")]));
    server
        .agents
        .open
        .lock()
        .retain(|(alloc, _)| *alloc != first);
    assert_eq!(next_line(&mut stream, &mut rest).await["text"], "three");

    let sender = server
        .agents
        .open
        .lock()
        .iter()
        .find(|(alloc, _)| *alloc == second)
        .unwrap()
        .1
        .clone();
    sender.send(chunk(&[(4000, "four")])).await.unwrap();
    assert_eq!(next_line(&mut stream, &mut rest).await["text"], "four");

    // A followed stream does not block shutdown.
    server.stop().await;
}

#[tokio::test]
async fn followed_logs_include_the_last_lines_of_a_replica_that_ended_while_its_stream_was_broken()
{
    use optimus_common::protocol::{AllocStatus, Phase};

    let server = start().await;
    server.deploy(&["web"]).await;
    let replica = server.place_replica("web", 0).await;
    server
        .agents
        .outputs
        .lock()
        .insert(replica, FakeLogs::Lines(vec![(1000, "one")]));
    let mut stream = server
        .request("GET", &format!("{WEB}/logs?follow=true"))
        .send()
        .await
        .unwrap();
    let mut rest = Vec::new();
    assert_eq!(
        next_line(&mut stream, &mut rest).await["allocation"],
        replica.to_string()
    );

    let node = server.store.state().allocs[&replica].node;
    let stopped = AllocStatus {
        seq: 1,
        phase: Phase::Stopped,
        ..AllocStatus::unknown(replica)
    };
    let plan = optimus_core::state::Plan {
        stop: vec![(replica, optimus_common::Reason::StopRequested)],
        ..Default::default()
    };
    server.store.propose(Command::Plan(plan)).await.unwrap();
    server
        .store
        .propose(Command::Report {
            node,
            statuses: vec![stopped],
            gone: vec![],
        })
        .await
        .unwrap();
    assert!(server.store.state().allocs[&replica].has_ended());
    server.agents.outputs.lock().insert(
        replica,
        FakeLogs::Lines(vec![(1000, "one"), (1000, "last")]),
    );
    server.agents.open.lock().clear();
    assert_eq!(next_line(&mut stream, &mut rest).await["text"], "last");
    server.stop().await;
}

#[tokio::test]
async fn idle_streams_send_heartbeats() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let since = server.store.state().index;
    let first_chunk = async |path: String| {
        let mut stream = server.request("GET", &path).send().await.unwrap();
        tokio::time::timeout(DEADLINE, stream.chunk())
            .await
            .expect("timed out waiting for a heartbeat")
            .unwrap()
    };
    let (events, logs) = tokio::join!(
        first_chunk(format!("/v1/events?since={since}&follow=true")),
        first_chunk(format!("{WEB}/logs?follow=true"))
    );
    assert_eq!(events.as_deref(), Some(b"\n".as_slice()));
    assert_eq!(logs.as_deref(), Some(b"\n".as_slice()));
    server.stop().await;
}

#[tokio::test]
async fn events_are_selected_by_scope_and_count() {
    let server = start().await;
    server.deploy(&["web"]).await;
    server.deploy(&["api"]).await;
    for (query, subjects) in [
        (
            "project=shop&environment=prod&tail=1",
            vec!["shop/prod/api"],
        ),
        ("since=0&tail=1", vec!["shop/prod/api"]),
        ("project=sho", vec![]),
        ("environment=staging", vec![]),
        ("tail=0", vec![]),
    ] {
        let page = server.get(&format!("/v1/events?{query}")).await.json();
        let found: Vec<_> = page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|event| event["subject"].as_str().unwrap())
            .collect();
        assert_eq!(found, subjects, "{query}");
    }
    server.stop().await;
}

#[tokio::test]
async fn access_log_is_not_read_beyond_its_retention() {
    use optimus_common::spec::WorkloadSpec;
    use optimus_common::{DeploymentId, Span};

    use crate::support::{NODE, key, spec};

    let server = crate::users::start_upgraded().await;
    let store = &server.store;
    let mut facts = store.state().nodes[&NODE].facts.clone();
    facts.proxy = Some(Default::default());
    store
        .propose(Command::NodeUp { node: NODE, facts })
        .await
        .unwrap();
    // The API would refuse a retention that is short enough for a test.
    let age = Span(1);
    let mut spec: WorkloadSpec = serde_json::from_value(spec()).unwrap();
    spec.logs.age = Some(age);
    let items = vec![DeployItem {
        key: key("web"),
        spec: spec.into(),
        source: None,
        file: None,
        deployment: DeploymentId(store.env.new_id()),
        provenance: Default::default(),
    }];
    store.propose(Command::Deploy { items }).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;

    let oldest = store.env.clock.now() - age;
    server.get(&format!("{WEB}/logs?access=true")).await;
    let since = server.agents.log_requests.lock().last().unwrap().since;
    assert!(since >= Some(oldest), "{since:?}");
    server.stop().await;
}
