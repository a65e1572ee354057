//! Tests of the sessions of agents that have joined the cluster.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use optimus_agent::link::{AgentIdentity, LinkStatus, join};
use optimus_common::protocol::{
    ALPN_AGENT, ALPN_JOIN, DesiredSetFrame, Hello, LogRequest, Message, Ping, Welcome,
};
use optimus_common::{AllocId, Span, TokenId};
use optimus_control_plane::agent_calls::{AgentCallError, AgentCalls};
use optimus_core::state::Node;
use optimus_host::transport::{FrameReader, FrameWriter};

use super::support::*;

async fn joined(server: &Server, test: &TestEnv, dir: &Path) -> AgentIdentity {
    join(&server.token(1).await, "host-1", dir, &test.env)
        .await
        .unwrap()
}

#[tokio::test]
async fn a_desired_set_reaches_the_node_and_its_report_comes_back() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let first = server.store.place(node);
    let workloads = Arc::new(FakeWorkloads::default());
    workloads.full_statuses.lock().push(status(first, 1));
    let agent = Agent::start(identity, workloads.clone(), &test.env);
    agent.connected().await;
    assert!(server.store.is_up(node));
    assert_eq!(server.store.now().nodes[&node].facts.name, "test-host");
    until("the first desired set arrives", || {
        workloads.ids() == [first]
    })
    .await;
    until("the full report arrives", || {
        server.store.status_of(first).is_some_and(|s| s.seq == 1)
    })
    .await;

    let second = server.store.place(node);
    let placed = Stopwatch::start();
    until("the change is pushed", || workloads.ids().len() == 2).await;
    assert!(
        placed.elapsed() < Duration::from_secs(1),
        "a push must not wait for a timer: {:?}",
        placed.elapsed()
    );
    workloads.report(status(second, 4));
    until("the change is reported", || {
        server.store.status_of(second).is_some_and(|s| s.seq == 4)
    })
    .await;

    // A status change triggers no push, and an older status is ignored.
    let sets = workloads.sets();
    workloads.report(status(second, 3));
    workloads.report(status(first, 2));
    until("the next status is there", || {
        server.store.status_of(first).is_some_and(|s| s.seq == 2)
    })
    .await;
    assert_eq!(server.store.status_of(second).unwrap().seq, 4);
    assert_eq!(
        workloads.sets(),
        sets,
        "a status change must not trigger a push"
    );
    assert_eq!(server.gateway.connected(), [node]);
    until("a recent heartbeat is recorded", || {
        server.gateway.last_heard(node).unwrap() < Span::secs(3)
    })
    .await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn changed_node_facts_are_reported_within_the_session() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    for cpu in [4000, 2000] {
        agent.workloads.cpu.send_replace(cpu);
        until("the server has the new CPU value", || {
            server.store.now().nodes[&node].facts.cpu.0 == cpu
        })
        .await;
    }
    assert_eq!(
        agent.workloads.sessions.load(Ordering::Relaxed),
        1,
        "a facts change must not restart the session"
    );
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn node_can_report_only_its_own_allocations() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let a_dir = tempfile::tempdir().unwrap();
    let b_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let a = joined(&server, &test, a_dir.path()).await;
    let b = joined(&server, &test, b_dir.path()).await;
    let alloc_a = server.store.place(a.node);
    let alloc_b = server.store.place(b.node);
    let liar = Agent::start(a, Arc::new(FakeWorkloads::default()), &test.env);
    liar.workloads.report(status(alloc_b, 9));
    liar.workloads.report(status(alloc_a, 1));
    until("the node's own status is stored", || {
        server.store.status_of(alloc_a).is_some()
    })
    .await;
    assert_eq!(server.store.status_of(alloc_b), None);
    assert_eq!(
        liar.workloads.ids(),
        [alloc_a],
        "a node must receive only its own allocations"
    );
    liar.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn agent_reconnects_after_its_server_restarts() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let address = server.address;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    let store = server.stop().await;
    until("the agent has noticed", || {
        !matches!(*agent.status.borrow(), LinkStatus::Connected { .. })
    })
    .await;
    let alloc = store.place(node);
    let server = Server::start_on(&test, dir.path(), store, address).await;
    let since_restart = Stopwatch::start();
    agent.connected().await;
    until("the change made during the outage arrives", || {
        agent.workloads.ids() == [alloc]
    })
    .await;
    assert!(
        since_restart.elapsed() < Duration::from_secs(5),
        "reconnected after {:?}, which is longer than a lease",
        since_restart.elapsed()
    );
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_silent_node_is_declared_down_and_comes_back_up() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(
        identity.clone(),
        Arc::new(FakeWorkloads::default()),
        &test.env,
    );
    agent.connected().await;
    agent.stop().await;
    // Measure from the last message, which can be well before the agent stopped if stopping waited for the disk.
    let silent = server.gateway.last_heard(node).unwrap().as_duration();
    let stopped_at = Instant::now();
    let watch = Stopwatch::start();
    until("the node is down", || !server.store.is_up(node)).await;
    let took = silent + stopped_at.elapsed();
    let since_stop = watch.elapsed();
    assert!(
        took > Duration::from_secs(4) && since_stop < Duration::from_secs(8),
        "declared down after {took:?}; the lease is 5 s"
    );
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    until("the node is up", || server.store.is_up(node)).await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn removed_node_is_disconnected_with_a_reason() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    let row = server.store.now().nodes[&node].clone();
    server.store.edit(|state| {
        state.nodes.remove(&node);
    });
    let removed = Stopwatch::start();
    until("the agent is refused", || matches!(&*agent.status.borrow(), LinkStatus::Refused { code, .. } if code == "OPT-1202")).await;
    assert!(
        removed.elapsed() < Duration::from_secs(5),
        "cut off after {:?}",
        removed.elapsed()
    );
    // A node registered with a different key is rejected too.
    server.store.edit(|state| {
        state.nodes.insert(
            node,
            Arc::new(Node {
                key_fingerprint: vec![0; 32],
                ..(*row).clone()
            }),
        );
    });
    until(
        "the agent is rejected because of its key",
        || matches!(&*agent.status.borrow(), LinkStatus::Refused { message, .. } if message.contains("key")),
    )
    .await;
    // The agent keeps retrying, so restoring the record is enough.
    server.store.edit(|state| {
        state.nodes.insert(node, row);
    });
    agent.connected().await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn the_newest_session_of_a_node_wins() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let first = Agent::start(
        identity.clone(),
        Arc::new(FakeWorkloads::default()),
        &test.env,
    );
    first.connected().await;
    let mut status = first.status.clone();
    status.borrow_and_update();
    let second = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    // Check this first: the first agent reconnects within moments, and its session is then the newest.
    tokio::time::timeout(WAIT_TIMEOUT, status.changed())
        .await
        .unwrap()
        .unwrap();
    let seen = status.borrow_and_update().clone();
    assert!(
        matches!(&seen, LinkStatus::Disconnected { reason } if reason.contains("newer session")),
        "{seen:?}"
    );
    second.connected().await;
    assert_eq!(server.gateway.connected().len(), 1);
    first.stop().await;
    second.stop().await;
    server.stop().await;
}

/// Simulates a cloned disk: both hosts have the key, and nothing on either shows which is the real node.
#[tokio::test]
async fn clone_of_a_connected_host_is_rejected() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let first = Agent::start(
        identity.clone(),
        FakeWorkloads::exclusive("first"),
        &test.env,
    );
    first.connected().await;
    let clone = Agent::start(
        identity.clone(),
        FakeWorkloads::exclusive("second"),
        &test.env,
    );
    let why = clone.refused().await;
    assert!(
        why.contains("test-host") && why.contains("is already connected with this node's identity"),
        "{why}"
    );
    let clone_events = || {
        server
            .store
            .now()
            .events
            .values()
            .filter(|event| {
                event
                    .render_message()
                    .contains("another host with this node's identity")
            })
            .count()
    };
    assert_eq!(clone_events(), 1);
    // The original keeps its session. When it leaves, the clone does not take over automatically, because it has
    // stopped retrying.
    assert_eq!(first.workloads.sessions.load(Ordering::Relaxed), 1);
    first.stop().await;
    until("the node is down", || !server.store.is_up(identity.node)).await;
    assert_eq!(
        (
            clone_events(),
            clone.workloads.sessions.load(Ordering::Relaxed)
        ),
        (1, 0)
    );
    clone.stop().await;
    let clone = Agent::start(identity, FakeWorkloads::exclusive("second"), &test.env);
    clone.connected().await;
    clone.stop().await;
    server.stop().await;
}

/// Older agents keep retrying after this rejection.
#[tokio::test]
async fn retrying_cloned_host_causes_one_event_per_hour() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let first = Agent::start(
        identity.clone(),
        FakeWorkloads::exclusive("first"),
        &test.env,
    );
    first.connected().await;
    for (later, clone_events) in [(Span(0), 1), (Span(0), 1), (HOUR, 2)] {
        test.advance(later);
        let clone = Agent::start(
            identity.clone(),
            FakeWorkloads::exclusive("second"),
            &test.env,
        );
        clone.refused().await;
        clone.stop().await;
        let events = server.store.now().events;
        assert_eq!(
            events
                .values()
                .filter(|event| event
                    .render_message()
                    .contains("another host with this node's identity"))
                .count(),
            clone_events
        );
    }
    first.stop().await;
    server.stop().await;
}

/// The node rebooted before it was marked down, or its previous agent was unreachable. Either way, a replica from the
/// previous boot may still run briefly.
#[tokio::test]
async fn new_boot_gets_no_lease_until_the_previous_lease_expires() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let first = Agent::start(
        identity.clone(),
        FakeWorkloads::exclusive("first"),
        &test.env,
    );
    let leases = |agent: &Agent| agent.workloads.leases.lock().clone();
    until("the first boot has a lease", || !leases(&first).is_empty()).await;
    let first_workloads = first.workloads.clone();
    first.stop().await;
    let second = Agent::start(identity, FakeWorkloads::exclusive("second"), &test.env);
    second.connected().await;
    let (_, first_expiry) = *first_workloads.leases.lock().last().unwrap();
    until("the second boot has a lease", || {
        !leases(&second).is_empty()
    })
    .await;
    assert!(
        leases(&second)[0].0 >= first_expiry,
        "the leases overlap: {:?}, {first_expiry:?}",
        leases(&second)[0]
    );
    second.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn no_lease_is_granted_after_the_quorum_is_lost() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let agent = Agent::start(identity, FakeWorkloads::exclusive("first"), &test.env);
    let last_lease = || agent.workloads.leases.lock().last().copied();
    until("the node has a lease", || last_lease().is_some()).await;

    let mut status = agent.status.clone();
    status.mark_unchanged();
    server.store.has_quorum.store(false, Ordering::Relaxed);
    let lost_at = test.env.clock.monotonic();
    until("the session is closed", || status.has_changed().unwrap()).await;
    let (_, expiry) = last_lease().unwrap();
    assert!(
        expiry <= lost_at + optimus_common::lease::LEASE,
        "the quorum was lost at {lost_at:?}, but the lease lasts until {expiry:?}"
    );

    server.store.has_quorum.store(true, Ordering::Relaxed);
    until("the lease is renewed", || last_lease().unwrap().1 > expiry).await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn server_without_a_leader_disconnects_its_agents() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    server.store.lead(false);
    until("the session is closed", || {
        server.gateway.connected().is_empty()
    })
    .await;
    until(
        "the agent reports that there is no leader",
        || matches!(&*agent.status.borrow(), LinkStatus::Disconnected { reason } if reason.contains("lead")),
    )
    .await;
    server.store.lead(true);
    agent.connected().await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn certificates_are_renewed_at_half_life_and_after_their_expiry() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let mut identity = joined(&server, &test, node_dir.path()).await;
    for (age, what) in [
        (13, "past half its life"),
        (26, "expired"),
        (29 * 24, "expired for weeks"),
    ] {
        test.advance(Span(age * HOUR.0));
        let before = identity.not_after;
        let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
        agent.connected().await;
        let stored = || AgentIdentity::open(node_dir.path()).unwrap().unwrap();
        until("the renewed certificate is stored", || {
            stored().not_after > before
        })
        .await;
        agent.stop().await;
        identity = stored();
        assert!(identity.not_after > test.env.clock.now(), "{what}");
        assert_eq!(
            server.store.now().nodes[&identity.node].certificate_expires_at,
            identity.not_after
        );
    }
    // Beyond the grace period, renewal is rejected. The server was also off, and issues itself a new certificate at
    // startup.
    let server = server
        .restart_after(&test, dir.path(), Span(402 * 24 * HOUR.0))
        .await;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    until("the agent is refused", || matches!(&*agent.status.borrow(), LinkStatus::Refused { message, .. } if message.contains("expired")))
        .await;
    agent.stop().await;
    server.stop().await;
}

/// After servers and agents were off for a hundred days, all reconnect automatically except the revoked one.
#[tokio::test]
async fn after_a_hundred_days_off_agents_come_back_and_a_revoked_one_does_not() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let revoked_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let revoked = joined(&server, &test, revoked_dir.path()).await;
    let server = server
        .restart_after(&test, dir.path(), Span(100 * 24 * HOUR.0))
        .await;
    server.store.edit(|state| {
        state.nodes.remove(&revoked.node);
    });
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    let refused = Agent::start(revoked, Arc::new(FakeWorkloads::default()), &test.env);
    until("the revoked agent is refused", || {
        matches!(&*refused.status.borrow(), LinkStatus::Refused { .. })
    })
    .await;
    agent.stop().await;
    refused.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_node_that_is_removed_loses_its_session() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    server.store.edit(|state| {
        state.nodes.remove(&node);
    });
    until("the session is closed", || {
        server.gateway.connected().is_empty()
    })
    .await;
    until("the agent is refused", || {
        matches!(&*agent.status.borrow(), LinkStatus::Refused { .. })
    })
    .await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn logs_stream_with_backpressure_and_stop_when_the_reader_leaves() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let node = identity.node;
    let alloc = AllocId(test.env.new_id());
    let request = |alloc, follow| LogRequest {
        alloc,
        since: None,
        tail: None,
        follow,
        grep: None,
    };
    assert_eq!(
        server
            .gateway
            .logs(node, request(alloc, false))
            .await
            .unwrap_err(),
        AgentCallError::NotConnected
    );
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    let error = server
        .gateway
        .logs(node, request(alloc, false))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, AgentCallError::Refused(text) if text.contains(&alloc.to_string())),
        "{error}"
    );

    // With 5 MB of logs and a stalled reader, the agent must not read ahead by more than the flow-control windows.
    const LINES: u32 = 5000;
    *agent.workloads.lines.lock() = Some((alloc, LINES));
    let mut lines = server
        .gateway
        .logs(node, request(alloc, false))
        .await
        .unwrap();
    let sent = || agent.workloads.lines_sent.load(Ordering::Relaxed);
    let mut before = u64::MAX;
    let mut idle_polls = 0;
    while idle_polls < 20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        idle_polls = if sent() == before { idle_polls + 1 } else { 0 };
        before = sent();
    }
    assert!(
        before < 2000,
        "{before} lines were read ahead of a stalled reader"
    );
    // A stalled log stream blocks neither heartbeats nor reports.
    let placed = server.store.place(node);
    until("a push arrives while a log stream is stalled", || {
        agent.workloads.ids() == [placed]
    })
    .await;
    let mut received = 0u32;
    while let Some(chunk) = tokio::time::timeout(WAIT_TIMEOUT, lines.recv())
        .await
        .unwrap()
    {
        for line in chunk.lines {
            assert!(line.text.starts_with(&format!("line {received} ")));
            received += 1;
        }
    }
    assert_eq!(received, LINES);

    // Following an idle log starts immediately, and dropping the stream stops it on the agent.
    *agent.workloads.lines.lock() = Some((alloc, 0));
    let followers = || Arc::strong_count(&agent.workloads.log_followers) - 1;
    let following = server
        .gateway
        .logs(node, request(alloc, true))
        .await
        .unwrap();
    assert_eq!(followers(), 1, "the agent follows");
    drop(following);
    until("the agent has stopped following", || followers() == 0).await;
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn older_generation_is_neither_sent_nor_accepted() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = joined(&server, &test, node_dir.path()).await;
    let alloc = server.store.place(identity.node);
    // The agent holds a desired set that is newer than this server's state.
    let workloads = Arc::new(FakeWorkloads::default());
    let held = server.store.now().index + 5;
    workloads.generation.store(held, Ordering::Relaxed);
    let agent = Agent::start(identity.clone(), workloads.clone(), &test.env);
    agent.connected().await;
    while server.store.now().index < held {
        assert_eq!(
            workloads.sets(),
            0,
            "index {} against {held}",
            server.store.now().index
        );
        server.store.edit(|state| {
            state.tokens.remove(&TokenId(uuid::Uuid::nil()));
        });
    }
    until(
        "the desired set arrives after the server has caught up",
        || workloads.ids() == [alloc],
    )
    .await;
    assert_eq!(workloads.refused.load(Ordering::Relaxed), 0);
    agent.stop().await;

    // If a server sends an older set anyway, the agent keeps its current one and the session stays open.
    let config = server
        .identity
        .quic_server(Arc::new(optimus_host::tls::NoPins))
        .unwrap();
    let address = server.address;
    let cluster = server.identity.cluster();
    let _ = server.stop().await;
    let endpoint = loop {
        match quinn::Endpoint::server(config.clone(), address) {
            Ok(endpoint) => break endpoint,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    let workloads = Arc::new(FakeWorkloads::default());
    let agent = Agent::start(identity, workloads.clone(), &test.env);
    let connection = endpoint.accept().await.unwrap().await.unwrap();
    let (send, receive) = connection.accept_bi().await.unwrap();
    let mut reader = FrameReader::new(receive, 1 << 20);
    let mut writer = FrameWriter::new(send);
    let hello: Hello = match reader.next().await.unwrap() {
        Some(Message::Hello(hello)) => hello,
        other => panic!("{other:?}"),
    };
    assert_eq!(hello.generation, 0);
    writer
        .send(Welcome {
            version: optimus_common::protocol::PROTOCOL.1,
            cluster,
            heartbeat: Span::secs(1),
        })
        .await
        .unwrap();
    writer
        .send(DesiredSetFrame {
            generation: 50,
            allocs: vec![],
        })
        .await
        .unwrap();
    until("the newer set is accepted", || workloads.sets() == 1).await;
    writer
        .send(DesiredSetFrame {
            generation: 49,
            allocs: vec![],
        })
        .await
        .unwrap();
    until("the older set is rejected", || {
        workloads.refused.load(Ordering::Relaxed) == 1
    })
    .await;
    assert_eq!(workloads.generation.load(Ordering::Relaxed), 50);
    writer.send(Ping { n: 77 }).await.unwrap();
    loop {
        match tokio::time::timeout(WAIT_TIMEOUT, reader.next())
            .await
            .unwrap()
            .unwrap()
        {
            Some(Message::ClockPong(pong)) if pong.n == 77 => break,
            Some(Message::Report(report)) => {
                assert!(report.generation == 0 || report.generation == 50)
            }
            other => panic!("{other:?}"),
        }
    }
    agent.stop().await;
}

#[test]
fn agent_and_join_protocols_have_distinct_alpn_ids() {
    assert_ne!(ALPN_AGENT, ALPN_JOIN);
}
