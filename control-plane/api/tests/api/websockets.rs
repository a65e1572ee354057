//! The WebSocket `/v1/stream`.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use optimus_api::Limits;
use optimus_api_types::stream::{GapReason, Mode, PROTOCOL, StreamServerMessage};
use optimus_core::state::{EVENTS_KEPT, LEVEL};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::support::{DEADLINE, FakeLogs, TestResponse, TestServer, WEB, chunk, start, start_with};

type Tls = tokio_rustls::client::TlsStream<TcpStream>;

struct Socket(WebSocketStream<Tls>);

impl Socket {
    /// Opens a stream with these headers. Returns the HTTP status if the upgrade is rejected.
    async fn open(
        server: &TestServer,
        query: &str,
        headers: &[(&'static str, &str)],
    ) -> Result<Socket, u16> {
        let mut request = format!("wss://localhost:{}/v1/stream{query}", server.address.port())
            .into_client_request()
            .unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        match client_async(request, server.connect_raw().await).await {
            Ok((socket, _)) => Ok(Socket(socket)),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Opens a stream and completes the `hello` handshake.
    async fn connect(server: &TestServer, hello: Value) -> Socket {
        let bearer = format!("Bearer {}", server.token.expose());
        let mut socket = Socket::open(
            server,
            "",
            &[
                ("authorization", &bearer),
                ("sec-websocket-protocol", PROTOCOL),
            ],
        )
        .await
        .unwrap();
        socket.send_json(hello).await;
        assert!(matches!(
            socket.next().await,
            StreamServerMessage::Welcome { .. }
        ));
        socket
    }

    async fn send_json(&mut self, message: Value) {
        self.0
            .send(Message::text(message.to_string()))
            .await
            .unwrap();
    }

    async fn next(&mut self) -> StreamServerMessage {
        loop {
            match tokio::time::timeout(DEADLINE, self.0.next())
                .await
                .expect("timed out waiting for a message")
                .expect("the stream ended")
                .unwrap()
            {
                Message::Text(text) => {
                    return serde_json::from_str(&text)
                        .unwrap_or_else(|error| panic!("{error}: {text}"));
                }
                Message::Ping(_) | Message::Pong(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Subscribes to a channel and returns the subscription's mode and `seq`.
    async fn subscribe(&mut self, channel: &str, since: Value) -> (Mode, u64) {
        self.send_json(json!({"type": "sub", "channel": channel, "since": since}))
            .await;
        match self.next().await {
            StreamServerMessage::Subscribed { mode, seq, .. } => (mode, seq),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the item keys and the `seq` of the next frame.
    async fn next_keys(&mut self) -> (Vec<String>, u64) {
        loop {
            match self.next().await {
                StreamServerMessage::Snap { items, seq, .. }
                | StreamServerMessage::Ev { items, seq, .. } => {
                    return (items.into_iter().map(|i| i.key).collect(), seq);
                }
                // On a slow machine, a heartbeat may arrive first.
                StreamServerMessage::Bookmark { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

fn hello() -> Value {
    json!({"type": "hello", "client": "test"})
}

#[tokio::test]
async fn channel_sends_a_snapshot_and_then_changes() {
    let server = start().await;
    server.deploy(&["api", "web"]).await;
    let mut socket = Socket::connect(&server, hello()).await;
    assert_eq!(
        socket.subscribe("services", json!("snapshot")).await.0,
        Mode::Snapshot
    );
    assert_eq!(
        socket.next_keys().await.0,
        ["shop/prod/api", "shop/prod/web"]
    );
    server.place_replica("web", 0).await;
    let (keys, seq) = socket.next_keys().await;
    assert_eq!(
        (keys, seq),
        (vec!["shop/prod/web".to_owned()], server.store.state().index)
    );

    // One workload with its replicas.
    socket
        .subscribe("service/shop/prod/web", json!("snapshot"))
        .await;
    let keys = socket.next_keys().await.0;
    assert!(
        keys.len() == 2 && keys[0] == "workload" && keys[1].starts_with("allocation/"),
        "{keys:?}"
    );

    // Unknown channels, missing objects and duplicate subscriptions are errors.
    for (channel, code) in [
        ("servces", "OPT-1104"),
        ("service/shop/prod/wob", "OPT-1104"),
        ("services", "OPT-1109"),
    ] {
        socket
            .send_json(json!({"type": "sub", "channel": channel}))
            .await;
        match socket.next().await {
            StreamServerMessage::Err {
                channel: Some(of),
                problem,
            } => assert_eq!((of.as_str(), problem.code.as_str()), (channel, code)),
            other => panic!("{other:?}"),
        }
    }
    socket
        .send_json(json!({"type": "unsub", "channel": "services"}))
        .await;
    socket.send_json(json!({"type": "ping", "t": 7})).await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Pong { t: 7 }
    ));
    server.stop().await;
}

#[tokio::test]
async fn subscriber_resumes_without_loss_or_duplicates() {
    let server = start().await;
    server.deploy(&["api", "web"]).await;
    let before = server.store.state().index;
    let mut socket = Socket::connect(&server, hello()).await;
    // Events come from the state, so they can be replayed from before the hub started.
    assert_eq!(
        socket
            .subscribe("events", json!({"epoch": 0, "seq": 0}))
            .await,
        (Mode::Replayed, 0)
    );
    let (events, _) = socket.next_keys().await;
    assert_eq!(events.len(), server.store.state().events.len());
    drop(socket);

    server.place_replica("web", 0).await;
    let middle = server.store.state().index;
    server.place_replica("api", 0).await;
    let mut socket = Socket::connect(&server, hello()).await;
    assert_eq!(
        socket
            .subscribe("services", json!({"epoch": 0, "seq": before}))
            .await,
        (Mode::Replayed, before)
    );
    assert_eq!(
        socket.next_keys().await.0,
        ["shop/prod/api", "shop/prod/web"]
    );
    socket
        .send_json(json!({"type": "unsub", "channel": "services"}))
        .await;
    assert_eq!(
        socket
            .subscribe("services", json!({"epoch": 0, "seq": middle}))
            .await,
        (Mode::Replayed, middle)
    );
    assert_eq!(
        socket.next_keys().await.0,
        ["shop/prod/api"],
        "web had not changed since"
    );

    // A position from another epoch may refer to changes that never happened.
    socket.send_json(json!({"type": "sub", "channel": "nodes", "since": {"epoch": 3, "seq": 3_000_000_001_u64}})).await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Subscribed {
            mode: Mode::Snapshot,
            ..
        }
    ));
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Gap {
            reason: GapReason::EpochChanged,
            ..
        }
    ));
    assert_eq!(socket.next_keys().await.0.len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn named_subscriber_receives_events_it_missed() {
    let server = start().await;
    server
        .memory
        .edit(|state| state.cluster.as_mut().unwrap().version = LEVEL);
    let named = json!({"type": "hello", "subscriber": "ci-42"});
    let mut socket = Socket::connect(&server, named.clone()).await;
    assert_eq!(
        socket.subscribe("events", json!("acked")).await.0,
        Mode::Live
    );
    server.deploy(&["web"]).await;
    let (_, seq) = socket.next_keys().await;
    socket.send_json(json!({"type": "ack", "seq": seq})).await;
    socket.send_json(json!({"type": "ping", "t": 1})).await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Pong { .. }
    ));
    drop(socket);
    let persisted = async {
        while server
            .store
            .state()
            .subscribers
            .get("admin/ci-42")
            .is_none_or(|row| row.seq < seq)
        {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(DEADLINE, persisted)
        .await
        .expect("the acknowledgement was not stored");

    server.deploy(&["api"]).await;
    let mut socket = Socket::connect(&server, named).await;
    assert_eq!(
        socket.subscribe("events", json!("acked")).await,
        (Mode::Replayed, seq)
    );
    let (keys, _) = socket.next_keys().await;
    assert!(
        !keys.is_empty()
            && keys
                .iter()
                .all(|key| key.split('/').next().unwrap().parse::<u64>().unwrap() > seq),
        "{keys:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn unauthenticated_and_cross_origin_streams_are_rejected() {
    let server = start().await;
    let bearer = format!("Bearer {}", server.token.expose());
    let protocol = ("sec-websocket-protocol", PROTOCOL);
    let open = async |query: &str, headers: &[(&'static str, &str)]| {
        Socket::open(&server, query, headers).await.map(drop)
    };
    assert_eq!(open("", &[protocol]).await, Err(401));
    assert_eq!(
        open("", &[protocol, ("authorization", "Bearer x")]).await,
        Err(401)
    );
    assert_eq!(
        open(
            "",
            &[
                protocol,
                ("authorization", &bearer),
                ("origin", "https://evil.example")
            ]
        )
        .await,
        Err(403)
    );
    assert_eq!(
        open("", &[("authorization", &bearer)]).await,
        Err(426),
        "no subprotocol"
    );
    server
        .get("/v1/stream")
        .await
        .assert_problem(426, "OPT-1101");

    // A session cookie works only with this server's Origin.
    let code = server.post("/v1/login-codes", &json!({})).await.json()["code"]
        .as_str()
        .unwrap()
        .to_owned();
    let origin = format!("https://localhost:{}", server.address.port());
    let login = server
        .anonymous("POST", "/v1/sessions")
        .header("origin", &origin)
        .json(&json!({ "code": code }));
    let cookie = TestResponse::read(login.send().await.unwrap())
        .await
        .header("set-cookie")
        .split(';')
        .next()
        .unwrap()
        .to_owned();
    assert_eq!(open("", &[protocol, ("cookie", &cookie)]).await, Err(403));
    assert_eq!(
        open("", &[protocol, ("cookie", &cookie), ("origin", &origin)]).await,
        Ok(())
    );

    // A ticket opens exactly one stream.
    let ticket = server.post("/v1/stream-tickets", &json!({})).await;
    assert_eq!(ticket.status, 201);
    let query = format!("?ticket={}", ticket.json()["ticket"].as_str().unwrap());
    assert_eq!(open(&query, &[protocol]).await, Ok(()));
    assert_eq!(open(&query, &[protocol]).await, Err(401));
    server.stop().await;
}

#[tokio::test]
async fn streams_are_limited_per_user() {
    let server = start_with(Limits {
        streams_per_user: 2,
        ..Limits::default()
    })
    .await;
    let first = Socket::connect(&server, hello()).await;
    let _second = Socket::connect(&server, hello()).await;
    let bearer = format!("Bearer {}", server.token.expose());
    let headers = [
        ("authorization", bearer.as_str()),
        ("sec-websocket-protocol", PROTOCOL),
    ];
    assert_eq!(
        Socket::open(&server, "", &headers).await.map(drop),
        Err(429)
    );
    drop(first);
    let permit_released = async {
        while Socket::open(&server, "", &headers).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(DEADLINE, permit_released)
        .await
        .expect("closing a stream must release its permit");
    server.stop().await;
}

#[tokio::test]
async fn stalled_subscriber_gets_coalesced_updates() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let mut socket = Socket::connect(&server, hello()).await;
    socket
        .subscribe("service/shop/prod/web", json!("snapshot"))
        .await;
    let (_, first) = socket.next_keys().await;
    // Produce more changes than the server and the network buffer while the client reads nothing.
    let mut at = first;
    for copies in 0..400 {
        at = server
            .post(
                "/v1/projects/shop/envs/prod/workloads/web:scale",
                &json!({"copies": 1 + copies % 2}),
            )
            .await
            .json()["index"]
            .as_u64()
            .unwrap();
    }
    // However the changes are split into frames, the last has the latest state and no frame repeats an item.
    let mut last = first;
    while last < at {
        let (keys, seq) = socket.next_keys().await;
        assert!(
            seq > last && keys.iter().filter(|key| *key == "workload").count() <= 1,
            "{keys:?} at {seq} after {last}"
        );
        last = seq;
    }
    server.stop().await;
}

#[tokio::test]
async fn disconnecting_from_a_log_stream_releases_its_permit() {
    let server = start_with(Limits {
        waiters: 1,
        ..Limits::default()
    })
    .await;
    server.deploy(&["web"]).await;
    let replica = server.place_replica("web", 0).await;
    server
        .agents
        .outputs
        .lock()
        .insert(replica, FakeLogs::Lines(vec![(1000, "one")]));
    let mut socket = Socket::connect(&server, hello()).await;
    assert_eq!(
        socket
            .subscribe("logs/shop/prod/web", json!("snapshot"))
            .await
            .0,
        Mode::Live
    );
    assert_eq!(socket.next_keys().await.0, ["line"]);
    assert_eq!(
        server.get(&format!("{WEB}/logs")).await.status,
        503,
        "the log stream must hold the only permit"
    );

    // Write logs until every buffer between the replica and the stalled client is full.
    let sender = server.agents.open.lock()[0].1.clone();
    let long = "x".repeat(256 << 10);
    let mut at = 2000;
    while let Ok(sent) = tokio::time::timeout(
        Duration::from_secs(1),
        sender.send(chunk(&[(at, long.as_str())])),
    )
    .await
    {
        sent.unwrap();
        at += 1;
    }
    drop(socket);
    let permit_released = async {
        while server.get(&format!("{WEB}/logs")).await.status != 200 {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(DEADLINE, permit_released)
        .await
        .expect("disconnecting must release the permit");
    server.stop().await;
}

#[tokio::test]
async fn max_hz_limits_the_update_rate() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let mut socket = Socket::connect(&server, hello()).await;
    socket
        .send_json(json!({"type": "sub", "channel": "services", "since": "now", "max_hz": 4}))
        .await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Subscribed {
            mode: Mode::Live,
            ..
        }
    ));
    let started = std::time::Instant::now();
    for copies in 4..30 {
        assert_eq!(
            server
                .post(&format!("{WEB}:scale"), &json!({"copies": copies}))
                .await
                .status,
            200
        );
    }
    let mut frames = 0;
    loop {
        let StreamServerMessage::Ev { items, .. } = socket.next().await else {
            continue;
        };
        frames += 1;
        if items.iter().any(|item| {
            item.data
                .as_ref()
                .is_some_and(|row| row["replicas_desired"] == 29)
        }) {
            break;
        }
    }
    assert!(
        frames <= 2 + started.elapsed().as_millis() / 250,
        "{frames} frames in {:?}",
        started.elapsed()
    );
    socket
        .send_json(json!({"type": "sub", "channel": "nodes", "max_hz": 0}))
        .await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Err { .. }
    ));
    server.stop().await;
}

#[tokio::test]
async fn expired_events_are_reported_as_a_gap() {
    let server = start().await;
    server.memory.edit(|state| {
        // Simulate more events than are retained.
        let row = state.events.get_min().unwrap().1.clone();
        for n in 0..EVENTS_KEPT as u32 {
            state.events.insert((100, n), row.clone());
        }
        state.events = state
            .events
            .range((100, 0)..)
            .map(|(position, row)| (*position, row.clone()))
            .collect();
        state.index = 100;
    });
    let mut socket = Socket::connect(&server, hello()).await;
    server.deploy(&["web"]).await;
    socket
        .send_json(json!({"type": "sub", "channel": "events", "since": {"epoch": 0, "seq": 5}}))
        .await;
    assert!(matches!(
        socket.next().await,
        StreamServerMessage::Subscribed { .. }
    ));
    match socket.next().await {
        StreamServerMessage::Gap {
            from: 5,
            to: 100,
            reason: GapReason::Expired,
            ..
        } => {}
        other => panic!("{other:?}"),
    }
    server.stop().await;
}

#[tokio::test]
async fn shutdown_sends_bye() {
    let server = start().await;
    let mut socket = Socket::connect(&server, hello()).await;
    server.shutdown.cancel();
    match socket.next().await {
        StreamServerMessage::Bye { retry_ms, .. } => assert!(retry_ms >= 500),
        other => panic!("{other:?}"),
    }
    drop(socket);
    server.stop().await;
}

#[tokio::test]
async fn denied_deployment_channel_does_not_name_its_environment() {
    let (server, key) = crate::isolation::with_staging_developer().await;
    let deployed = server.deploy(&["web"]).await.json();
    let bearer = format!("Bearer {key}");
    let headers = [
        ("authorization", bearer.as_str()),
        ("sec-websocket-protocol", PROTOCOL),
    ];
    let mut socket = Socket::open(&server, "", &headers).await.unwrap();
    socket.send_json(hello()).await;
    socket.next().await;
    let channel = format!(
        "deployment/{}",
        deployed["deployments"][0]["id"].as_str().unwrap()
    );
    socket
        .send_json(json!({"type": "sub", "channel": channel}))
        .await;
    let StreamServerMessage::Err { problem, .. } = socket.next().await else {
        panic!("the subscription must be denied")
    };
    assert_eq!(problem.status, 403);
    assert!(!problem.detail.contains("prod"), "{}", problem.detail);
}
