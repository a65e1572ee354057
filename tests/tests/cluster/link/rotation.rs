//! Tests of CA rotation with agents that are connected, offline or newly joining, and of clock skew of several hours.

use std::path::Path;
use std::sync::Arc;

use optimus_agent::link::{AgentIdentity, JoinError, LinkStatus, join, join_or_open};
use optimus_common::join_token::Role;
use optimus_common::{Span, Timestamp, TokenId};
use optimus_control_plane::leader::ca_rotation::CaRotationTask;
use optimus_control_plane::leader::driver;
use optimus_control_plane::store::Store;
use optimus_core::state::{ApplyResult, Command, EventKind, LEVEL, RotationPhase, ServerFacts};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::support::*;

const DAY: Span = Span(24 * HOUR.0);

/// A server that also runs the tasks which update its identity from the state and advance CA rotations.
struct RotatingServer {
    server: Server,
    store: Store,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl RotatingServer {
    fn follow(server: Server, test: &TestEnv) -> Self {
        let store = Store::new(server.store.clone(), test.env.clone());
        let stop = CancellationToken::new();
        let tasks = vec![
            tokio::spawn({
                let identity = server.identity.clone();
                let store = store.clone();
                let stop = stop.clone();
                async move { identity.run(store, stop).await }
            }),
            tokio::spawn(driver::run(
                store.clone(),
                CaRotationTask::default(),
                stop.clone(),
            )),
        ];
        RotatingServer {
            server,
            store,
            stop,
            tasks,
        }
    }

    async fn start(test: &TestEnv, dir: &Path) -> Self {
        let server = Server::start(test, dir).await;
        let rotating = Self::follow(server, test);
        let facts = ServerFacts {
            name: "s1".into(),
            address: "h:1".into(),
            api: "h:2".into(),
            version: "1".into(),
            level: LEVEL,
        };
        let key_fingerprint = rotating.server.identity.key_fingerprint().to_vec();
        rotating
            .propose_ok(Command::AdmitServer {
                token: None,
                server: facts,
                key_fingerprint,
            })
            .await;
        rotating
    }

    async fn propose_ok(&self, command: Command) {
        let applied = self.store.propose(command).await.unwrap();
        assert!(matches!(applied, ApplyResult::Done { .. }), "{applied:?}");
    }

    async fn end(self) -> Server {
        self.stop.cancel();
        for task in self.tasks {
            task.await.unwrap();
        }
        self.server
    }

    fn phase(&self) -> Option<RotationPhase> {
        self.server
            .store
            .now()
            .cluster
            .unwrap()
            .authorities
            .rotation
            .map(|r| r.phase)
    }

    fn signing(&self) -> u32 {
        self.server.store.now().cluster.unwrap().authorities.signing
    }
}

#[tokio::test]
async fn ca_rotation_works_for_connected_offline_and_joining_agents() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let awake_dir = tempfile::tempdir().unwrap();
    let asleep_dir = tempfile::tempdir().unwrap();
    let new_dir = tempfile::tempdir().unwrap();
    let late_dir = tempfile::tempdir().unwrap();
    let cluster = RotatingServer::start(&test, dir.path()).await;
    let old_token = cluster.server.token(5).await;
    let awake = join(&old_token, "awake", awake_dir.path(), &test.env)
        .await
        .unwrap();
    let asleep = join(&old_token, "asleep", asleep_dir.path(), &test.env)
        .await
        .unwrap();
    let awake_node = awake.node;
    let asleep_node = asleep.node;
    let awake = Agent::start(awake, Arc::new(FakeWorkloads::default()), &test.env);
    awake.connected().await;
    let first_ca = cluster.server.identity.ca_der();

    cluster
        .propose_ok(
            cluster
                .server
                .identity
                .next_ca(&cluster.server.store.now(), DAY)
                .unwrap(),
        )
        .await;
    until("the new CA signs", || cluster.signing() == 1).await;
    assert_ne!(cluster.server.identity.ca_der(), first_ca);
    until(
        "the connected agent has a certificate from the new CA",
        || {
            let row = cluster.server.store.now().nodes[&awake_node].clone();
            (row.ca_trusted, row.ca_signer) == (1, 1)
        },
    )
    .await;
    assert!(matches!(
        &*awake.status.borrow(),
        LinkStatus::Connected { .. }
    ));
    assert_eq!(
        cluster.phase(),
        Some(RotationPhase::Sign),
        "the offline node must block the rotation"
    );
    let why = optimus_core::ca_rotation::explain_rotation(&cluster.server.store.now()).unwrap();
    assert!(
        why.contains("; 1 node still holds a certificate of the old CA: asleep; "),
        "{why}"
    );

    // Tokens of both CAs admit nodes.
    let new = join(&old_token, "new", new_dir.path(), &test.env)
        .await
        .unwrap();
    let late = join(
        &cluster.server.token(1).await,
        "late",
        late_dir.path(),
        &test.env,
    )
    .await
    .unwrap();
    let agents = [new, late]
        .map(|identity| Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env));
    for agent in &agents {
        agent.connected().await;
    }
    awake.stop().await;

    // Eighty days later, in the middle of the rotation, the server restarts and the offline agent returns.
    let server = cluster
        .end()
        .await
        .restart_after(&test, dir.path(), Span(80 * DAY.0))
        .await;
    let cluster = RotatingServer::follow(server, &test);
    let asleep = Agent::start(asleep, Arc::new(FakeWorkloads::default()), &test.env);
    let awake = AgentIdentity::open(awake_dir.path()).unwrap().unwrap();
    let awake = Agent::start(awake, Arc::new(FakeWorkloads::default()), &test.env);
    asleep.connected().await;
    awake.connected().await;
    until("the old CA is dropped", || cluster.phase().is_none()).await;
    assert_eq!(cluster.server.store.now().nodes[&asleep_node].ca_signer, 1);
    until("the server trusts the new CA alone", || {
        cluster.server.identity.trusted().len() == 1
    })
    .await;
    assert_eq!(cluster.server.identity.trusted().len(), 1);

    // An agent restarted from disk, with the old token still on its command line, is the same node of the same cluster.
    asleep.stop().await;
    let restarted = join_or_open(Some(&old_token), "asleep", asleep_dir.path(), &test.env)
        .await
        .unwrap();
    assert_eq!(restarted.node, asleep_node);
    let restarted = Agent::start(restarted, Arc::new(FakeWorkloads::default()), &test.env);
    restarted.connected().await;
    // The old token admits no new node: its CA is gone, and it has expired.
    let stranger_dir = tempfile::tempdir().unwrap();
    assert!(matches!(
        join(&old_token, "stranger", stranger_dir.path(), &test.env).await,
        Err(JoinError::Token(_) | JoinError::WrongCluster { .. })
    ));
    for agent in [restarted, awake].into_iter().chain(agents) {
        agent.stop().await;
    }
    cluster.end().await.stop().await;
}

#[tokio::test]
async fn offline_node_renews_after_one_rotation_but_must_rejoin_after_two() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let cluster = RotatingServer::start(&test, dir.path()).await;
    let token = cluster.server.token(3).await;
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut nodes = vec![];
    for (n, dir) in dirs.iter().enumerate() {
        nodes.push(
            join(&token, &format!("host-{n}"), dir.path(), &test.env)
                .await
                .unwrap(),
        );
    }
    let [once, twice, removed] = <[AgentIdentity; 3]>::try_from(nodes).unwrap();
    cluster
        .propose_ok(Command::RemoveNode { node: removed.node })
        .await;
    let rotate = async |to: u32| {
        cluster
            .propose_ok(
                cluster
                    .server
                    .identity
                    .next_ca(&cluster.server.store.now(), DAY)
                    .unwrap(),
            )
            .await;
        until("the new CA signs", || cluster.signing() == to).await;
        assert_eq!(
            cluster.phase(),
            Some(RotationPhase::Sign),
            "offline nodes must keep the rotation in the signing phase"
        );
        test.advance(DAY);
        cluster
            .propose_ok(Command::RotationWaited {
                number: to,
                phase: RotationPhase::Sign,
                waited: DAY,
            })
            .await;
        until("the overlap is over", || cluster.phase().is_none()).await;
        until("the server trusts the new CA alone", || {
            cluster.server.identity.trusted().len() == 1
        })
        .await;
    };
    rotate(1).await;
    assert_eq!(cluster.server.store.now().nodes[&once.node].ca_signer, 0);

    // The node's certificate is from a CA that is no longer trusted, and the node trusts only that CA.
    let node = once.node;
    let agent = Agent::start(once, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    until("the node's certificate is from the new CA", || {
        cluster.server.store.now().nodes[&node].ca_signer == 1
    })
    .await;
    let removed_agent = Agent::start(removed, Arc::new(FakeWorkloads::default()), &test.env);
    let why = removed_agent.refused().await;
    assert!(why.contains("unknown CA"), "{why}");
    removed_agent.stop().await;

    agent.stop().await;
    rotate(2).await;
    let agent = Agent::start(
        AgentIdentity::open(dirs[0].path()).unwrap().unwrap(),
        Arc::new(FakeWorkloads::default()),
        &test.env,
    );
    agent.connected().await;
    let lost = Agent::start(twice, Arc::new(FakeWorkloads::default()), &test.env);
    let why = lost.refused().await;
    assert!(
        why.contains("rotated more than once while this node was offline"),
        "{why}"
    );
    for agent in [agent, lost] {
        agent.stop().await;
    }
    cluster.end().await.stop().await;
}

#[tokio::test]
async fn aborted_rotation_does_not_affect_agents() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = RotatingServer::start(&test, dir.path()).await;
    // An admitted server that never connects blocks the announce phase.
    let id = TokenId(test.env.new_id());
    let expires_at = Timestamp(u64::MAX);
    cluster
        .propose_ok(Command::CreateToken {
            id,
            secret_hash: vec![1; 32],
            expires_at,
            uses: 1,
            role: Role::Server,
        })
        .await;
    let facts = ServerFacts {
        name: "s2".into(),
        address: "h:3".into(),
        api: "h:4".into(),
        version: "1".into(),
        level: LEVEL,
    };
    cluster
        .propose_ok(Command::AdmitServer {
            token: Some(id),
            server: facts,
            key_fingerprint: vec![2; 32],
        })
        .await;
    let identity = join(
        &cluster.server.token(1).await,
        "host-1",
        node_dir.path(),
        &test.env,
    )
    .await
    .unwrap();
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    cluster
        .propose_ok(
            cluster
                .server
                .identity
                .next_ca(&cluster.server.store.now(), DAY)
                .unwrap(),
        )
        .await;
    until("the agent trusts the new CA", || {
        cluster.server.store.now().nodes[&node].ca_trusted == 1
    })
    .await;
    assert_eq!(cluster.phase(), Some(RotationPhase::Announce));
    let why = optimus_core::ca_rotation::explain_rotation(&cluster.server.store.now()).unwrap();
    assert!(
        why.contains("; 1 server does not trust the new CA yet: ")
            && why.contains(" (s2); aborts in 1h"),
        "{why}"
    );
    cluster
        .propose_ok(Command::AbortRotation { number: 1 })
        .await;
    until("the agent trusts the old CA alone", || {
        cluster.server.store.now().nodes[&node].ca_trusted == 0
    })
    .await;
    assert_eq!(cluster.server.identity.trusted().len(), 1);
    // A stuck announce phase is aborted automatically.
    cluster
        .propose_ok(
            cluster
                .server
                .identity
                .next_ca(&cluster.server.store.now(), DAY)
                .unwrap(),
        )
        .await;
    test.advance(Span(50 * DAY.0)); // has no effect, since wall clocks can be changed
    cluster
        .propose_ok(Command::RotationWaited {
            number: 2,
            phase: RotationPhase::Announce,
            waited: HOUR,
        })
        .await;
    until("the rotation is aborted", || cluster.phase().is_none()).await;
    assert!(matches!(
        &*agent.status.borrow(),
        LinkStatus::Connected { .. }
    ));
    agent.stop().await;
    cluster.end().await.stop().await;
}

/// With a skew of hours in either direction, the node keeps working and an event reports the skew.
#[tokio::test]
async fn a_node_whose_clock_is_hours_off_works_and_is_reported() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let cluster = RotatingServer::start(&test, dir.path()).await;
    let mut agents = vec![];
    for (n, hours) in [-30i64, -3, 3, 30].into_iter().enumerate() {
        let node_dir = tempfile::tempdir().unwrap();
        let identity = join(
            &cluster.server.token(1).await,
            &format!("host-{n}"),
            node_dir.path(),
            &test.env,
        )
        .await
        .unwrap();
        let node = identity.node;
        let skewed = TestEnv::new();
        skewed.shift(hours * 3_600_000);
        let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &skewed.env);
        agents.push((node, hours, skewed, agent, node_dir));
    }
    for (node, hours, skewed, agent, _) in &agents {
        agent.connected().await;
        until("the skew is recorded", || {
            cluster.server.store.now().nodes[node]
                .clock_skew_ms
                .is_some()
        })
        .await;
        let skew_ms = cluster.server.store.now().nodes[node]
            .clock_skew_ms
            .unwrap();
        assert!(
            (skew_ms - hours * 3_600_000).abs() < 2_000,
            "{hours} h: {skew_ms} ms"
        );
        assert!(matches!(
            &*agent.status.borrow(),
            LinkStatus::Connected { .. }
        ));
        // Correcting the clock clears the warning.
        skewed.shift(-hours * 3_600_000);
    }
    for (node, _, _, agent, _dir) in agents {
        until("the skew is cleared", || {
            cluster.server.store.now().nodes[&node]
                .clock_skew_ms
                .is_none()
        })
        .await;
        agent.stop().await;
    }
    let skew_events = cluster
        .server
        .store
        .now()
        .events
        .iter()
        .filter(|(_, e)| e.kind == EventKind::ClockSkew)
        .count();
    assert_eq!(
        skew_events, 8,
        "each skew must be reported once and cleared once"
    );
    cluster.end().await.stop().await;
}
