//! Tests of the link between one caller and one server.

use super::*;
use crate::cluster::peers::link::Link;
use crate::cluster::peers::{BODY_MAX, SNAPSHOT_CHUNK_MAX};

type Calls = Vec<tokio::task::JoinHandle<Result<Bytes, PeerError>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_of_any_size_round_trip_over_one_connection() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let one = fixture.caller(1);
    for length in [0, 1, 4, 5, 1200, 70_000, (256 << 10) + 1, 5 << 20] {
        let body: Bytes = (0..length)
            .map(|i| (i * 7 % 251) as u8)
            .collect::<Vec<_>>()
            .into();
        let response = one
            .call(two.peer(), PeerRpc::Append, body.clone(), TTL)
            .await
            .unwrap();
        assert!(
            response == body,
            "{length} bytes came back as {}",
            response.len()
        );
    }
    let refused = one
        .call(two.peer(), PeerRpc::Transfer, Bytes::new(), TTL)
        .await;
    assert_eq!(refused, Err(PeerError::Refused("not today".to_owned())));
    assert!(
        echo.calls.lock().iter().all(|(from, _)| *from == 1),
        "the caller must be identified by its certificate"
    );
    until("all calls used one connection", || two.used() == 1).await;
    one.close_endpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_is_too_long_is_refused_before_it_is_sent() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let one = fixture.caller(1);
    for (kind, length) in [
        (PeerRpc::Append, BODY_MAX + 1),
        (PeerRpc::Snapshot, SNAPSHOT_CHUNK_MAX + 1),
    ] {
        let refused = one
            .call(two.peer(), kind, vec![0; length].into(), TTL)
            .await;
        assert!(matches!(refused, Err(PeerError::Refused(_))), "{refused:?}");
    }
    one.call(
        two.peer(),
        PeerRpc::Snapshot,
        vec![0; SNAPSHOT_CHUNK_MAX].into(),
        TTL,
    )
    .await
    .unwrap();
    assert_eq!(echo.calls(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_calls_at_once_share_one_dial() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    let calls: Calls = (0..300)
        .map(|_| {
            let one = one.clone();
            let peer = two.peer();
            tokio::spawn(async move { append(&one, &peer, "all at once").await })
        })
        .collect();
    for call in calls {
        assert_eq!(call.await.unwrap().unwrap(), "all at once");
    }
    until("all calls used one connection", || two.used() == 1).await;
}

/// Reads a stream's next request, whose body is a short string.
async fn read_request(receive: &mut quinn::RecvStream) -> String {
    let mut head = [0; 5];
    receive.read_exact(&mut head).await.unwrap();
    let mut body = vec![0; usize::from(head[1])];
    receive.read_exact(&mut body).await.unwrap();
    String::from_utf8(body).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_reuse_a_stream_and_late_responses_are_discarded() {
    let fixture = Fixture::new();
    let (runtime, endpoint) = listen(&fixture.settings(2, fixture.server(2)), None, &[2; 32]);
    let peer = Peer {
        id: 2,
        addr: endpoint.local_addr().unwrap().to_string(),
    };
    let one = fixture.caller(1);
    let call = |body: &'static str, ttl: Duration| {
        let one = one.clone();
        let peer = peer.clone();
        tokio::spawn(async move {
            one.call(
                peer,
                PeerRpc::Append,
                Bytes::from_static(body.as_bytes()),
                ttl,
            )
            .await
        })
    };
    let first = call("first", TTL);
    let connection = endpoint.accept().await.unwrap().await.unwrap();
    let (mut send, mut receive) = connection.accept_bi().await.unwrap();
    assert_eq!(read_request(&mut receive).await, "first");
    send.write_all(&[0, 1, 0, 0, 0, b'1']).await.unwrap();
    assert_eq!(first.await.unwrap().unwrap(), "1");

    let second = call("second", Duration::from_secs(1));
    assert_eq!(read_request(&mut receive).await, "second");
    assert_eq!(second.await.unwrap(), Err(PeerError::Timeout));
    let _ = send.write_all(&[0, 1, 0, 0, 0, b'2']).await; // the caller may have stopped it already

    let third = call("third", TTL);
    let (mut send, mut receive) = connection.accept_bi().await.unwrap();
    assert_eq!(read_request(&mut receive).await, "third");
    send.write_all(&[0, 1, 0, 0, 0, b'3']).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap(), "3");
    runtime.shutdown_background();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_responses_do_not_trigger_a_redial() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    append(&one, &two.peer(), "first").await.unwrap();
    for _ in 0..6 {
        let late = one
            .call(
                two.peer(),
                PeerRpc::Propose,
                Bytes::from_static(b"never answered"),
                Duration::from_millis(100),
            )
            .await;
        assert_eq!(late, Err(PeerError::Timeout));
    }
    assert_eq!(
        append(&one, &two.peer(), "still there").await.unwrap(),
        "still there"
    );
    until(
        "one connection is used, because the peer acknowledged every packet",
        || two.used() == 1,
    )
    .await;
}

/// Creates a caller whose connections to `peer` have no idle timeout. If it reaches a restarted server, then its link
/// has detected the dead connection by other means.
fn caller_without_idle_timeout(fixture: &Fixture, peer: &Peer) -> Arc<QuicPeers> {
    let caller = fixture.caller(1);
    let mut transport = quinn::TransportConfig::default();
    transport.max_idle_timeout(None);
    let mut config = caller.client_config(peer.id).unwrap();
    config.transport_config(Arc::new(transport));
    let link = Link::new(
        peer,
        caller.endpoint.clone(),
        config,
        Arc::default(),
        caller.settings.env.clone(),
    );
    let stop = caller.stop.child_token();
    caller.tasks.spawn(link.clone().run(stop.clone()));
    caller.links().insert(peer.id, (link, stop));
    caller
}

/// Repeats short calls, as a leader does, until one succeeds.
async fn until_answered(from: &Arc<QuicPeers>, to: &Peer) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while from
        .call(
            to.clone(),
            PeerRpc::Append,
            Bytes::from_static(b"beat"),
            Duration::from_millis(100),
        )
        .await
        .is_err()
    {
        assert!(Instant::now() < deadline, "not reached within 20 s");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_server_is_reconnected_soon_after_restart() {
    let fixture = Fixture::new();
    let mut two = fixture.start(2, Arc::new(Echo::default()));
    let one = caller_without_idle_timeout(&fixture, &two.peer());
    for downtime_ms in [0, 30, 150, 400, 1500] {
        let peer = two.peer();
        until_answered(&one, &peer).await;
        let (settings, addr) = two.kill();
        // The caller keeps calling while the server is down.
        let back = Instant::now() + Duration::from_millis(downtime_ms);
        while Instant::now() < back {
            let _ = one
                .call(
                    peer.clone(),
                    PeerRpc::Append,
                    Bytes::new(),
                    Duration::from_millis(100).min(back - Instant::now()),
                )
                .await;
        }
        two = TestServer::start(settings, Arc::new(Echo::default()), Some(addr));
        until_answered(&one, &peer).await;
        assert!(
            two.accepted() > 0,
            "the restarted server answered, after {downtime_ms} ms away"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connection_is_redialed_before_the_idle_timeout() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let peer = two.peer();
    let one = caller_without_idle_timeout(&fixture, &peer);
    until_answered(&one, &peer).await;
    let (settings, addr) = two.kill();
    let server = PeerServer::new(&settings, Arc::new(Echo::default()), None);
    let two = TestServer::serve_with(settings, server, Some(addr), &[99; 32]);
    until_answered(&one, &peer).await;
    assert!(two.accepted() > 0, "the restarted server answered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_waits_for_a_server_that_is_about_to_start() {
    let fixture = Fixture::new();
    let (settings, addr) = fixture.start(2, Arc::new(Echo::default())).kill();
    let one = fixture.caller(1);
    let peer = Peer {
        id: 2,
        addr: addr.to_string(),
    };
    let early = one
        .call(
            peer.clone(),
            PeerRpc::Vote,
            Bytes::from_static(b"early"),
            Duration::from_millis(50),
        )
        .await;
    assert_eq!(early, Err(PeerError::Timeout));
    let caller = one.clone();
    let to = peer.clone();
    let call = tokio::spawn(async move { append(&caller, &to, "patient").await });
    let _two = TestServer::start(settings, Arc::new(Echo::default()), Some(addr));
    assert_eq!(call.await.unwrap().unwrap(), "patient");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_moved_is_called_at_its_new_address() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let old = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    append(&one, &old.peer(), "here").await.unwrap();
    let moved = TestServer::start(old.settings.clone(), echo.clone(), None);
    // Calls go to the old address until the new one answers; then all go there.
    until("the new address is used", || {
        echo.calls() > 0 || {
            let one = one.clone();
            let peer = moved.peer();
            tokio::spawn(async move { append(&one, &peer, "there").await });
            false
        }
    })
    .await;
    let before = echo.calls();
    append(&one, &moved.peer(), "there").await.unwrap();
    until("calls arrive at the new address", || echo.calls() > before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_swapped_addresses_are_found_by_their_certificates() {
    let fixture = Fixture::new();
    let echoes = [Arc::new(Echo::default()), Arc::new(Echo::default())];
    let two = fixture.start(2, echoes[0].clone());
    let three = fixture.start(3, echoes[1].clone());
    let one = fixture.caller(1);
    one.hints()
        .set_configured([three.peer().addr, two.peer().addr].into_iter());
    until_answered(
        &one,
        &Peer {
            id: 2,
            addr: three.peer().addr,
        },
    )
    .await;
    assert!(
        echoes[0].calls() > 0 && echoes[1].calls() == 0,
        "only server 2 may receive its calls"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_found_at_the_address_that_it_announced() {
    let fixture = Fixture::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    one.hints().set_announced(2, two.peer().addr);
    let registered = Peer {
        id: 2,
        addr: silent.local_addr().unwrap().to_string(),
    };
    assert_eq!(append(&one, &registered, "moved").await.unwrap(), "moved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_immediately_after_close() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    append(&one, &two.peer(), "first").await.unwrap();
    one.close_endpoint().await;
    assert!(expect_refusal(&one, &two.peer()).await.contains("stopping"));
    assert!(two.server.close(TTL).await);
}

/// Sends 32 MiB in chunks, `at_once` at a time, with concurrent appends. Returns the total time and each append's
/// latency.
async fn appends_beside_a_snapshot(at_once: usize) -> (Duration, Vec<Duration>) {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    append(&one, &two.peer(), "warm").await.unwrap();
    let chunk = Bytes::from(vec![7u8; 4 << 20]);
    let started = Instant::now();
    let senders: Vec<_> = (0..at_once)
        .map(|_| {
            let one = one.clone();
            let peer = two.peer();
            let chunk = chunk.clone();
            tokio::spawn(async move {
                for _ in 0..8 / at_once {
                    let response = one
                        .call(
                            peer.clone(),
                            PeerRpc::Snapshot,
                            chunk.clone(),
                            Duration::from_secs(60),
                        )
                        .await;
                    assert_eq!(response.unwrap().len(), 4 << 20);
                }
            })
        })
        .collect();
    let mut waits = Vec::new();
    while !senders.iter().all(|p| p.is_finished()) {
        let at = Instant::now();
        append(&one, &two.peer(), "beat").await.unwrap();
        waits.push(at.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await; // paces the appends
    }
    for chunk in senders {
        chunk.await.unwrap();
    }
    let all = started.elapsed();
    waits.sort();
    let count = waits.len();
    let median = waits[waits.len() / 2];
    let worst = waits[waits.len() - 1];
    println!(
        "32 MiB there and back, {at_once} parts at once, in {all:?}; {count} appends beside it: median {median:?}, worst {worst:?}"
    );
    (all, waits)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_chunks_do_not_delay_appends() {
    for at_once in [1, 8] {
        let (all, waits) = appends_beside_a_snapshot(at_once).await;
        assert!(
            waits.len() > 3,
            "no append was answered while the snapshot was under way ({all:?})"
        );
        assert!(
            waits[waits.len() / 2] < all / 4,
            "appends wait for the snapshot: {waits:?} of {all:?}"
        );
    }
}
