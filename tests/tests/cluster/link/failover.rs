//! Agent failover tests with several servers on one shared store. An agent holds its session with any server, and moves
//! to another when that one fails.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_agent::link::{AgentIdentity, LinkStatus, join};
use optimus_common::Timestamp;
use optimus_common::join_token::{JoinToken, Role};
use optimus_control_plane::gateway::{Gateway, GatewayConfig, LeaseTransport};
use optimus_control_plane::identity::admin_token::AdminToken;
use optimus_control_plane::identity::join_tokens::JoinTokens;
use optimus_control_plane::identity::{Identity, ServerNames};
use optimus_control_plane::store::{Consensus, ConsensusStatus, ProposeError, Store};
use optimus_core::state::{ApplyResult, Command, Proposal, ServerRow, State};
use optimus_raft::{PeerError, PeerHandler, PeerRpc};
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::support::*;

/// The state shared by all servers of a test.
struct SharedState {
    store: Arc<TestStore>,
    leader: AtomicU64,
    members: Mutex<BTreeMap<u64, String>>,
    handlers: Mutex<BTreeMap<u64, Arc<dyn PeerHandler>>>,
    /// Servers that are partitioned from the others.
    cut: Mutex<BTreeSet<u64>>,
    /// Lagging servers, with the old state that each sees until it performs a linearizable read.
    lagging: Mutex<BTreeMap<u64, State>>,
    node_down_count: AtomicU64,
}

/// One server's view of the shared state.
#[derive(Clone)]
struct ServerView {
    id: u64,
    shared: Arc<SharedState>,
}

impl Consensus for ServerView {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            if self.shared.cut.lock().contains(&self.id) {
                return Err(ProposeError::NoLeader {
                    retry_after: optimus_common::Span::millis(10),
                });
            }
            if matches!(proposal.command, Command::NodeDown { .. }) {
                self.shared.node_down_count.fetch_add(1, Ordering::Relaxed);
            }
            Ok(self.shared.store.commit(proposal))
        })
    }
    fn state(&self) -> Arc<State> {
        Arc::new(
            self.shared
                .lagging
                .lock()
                .get(&self.id)
                .cloned()
                .unwrap_or_else(|| self.shared.store.now()),
        )
    }
    fn applied(&self) -> watch::Receiver<u64> {
        self.shared.store.applied()
    }
    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        Box::pin(async {
            self.shared.lagging.lock().remove(&self.id);
            Ok(())
        })
    }
    fn status(&self) -> ConsensusStatus {
        let leader = self.shared.leader.load(Ordering::Relaxed);
        let members = self.shared.members.lock().clone();
        ConsensusStatus {
            server: self.id,
            leader: Some(leader),
            is_leader: leader == self.id,
            members,
            ..ConsensusStatus::default()
        }
    }
}

impl LeaseTransport for ServerView {
    fn call_leader(&self, body: Bytes, _ttl: Duration) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let leader = self.shared.leader.load(Ordering::Relaxed);
            let cut = |id: u64| self.shared.cut.lock().contains(&id);
            let handler = self.shared.handlers.lock().get(&leader).cloned();
            match handler.filter(|_| !cut(leader) && !cut(self.id)) {
                Some(handler) => handler.handle(self.id, PeerRpc::Leases, body).await,
                None => Err(PeerError::Unreachable(format!("server {leader}"))),
            }
        })
    }
}

/// A UDP relay in front of a server that can be cut silently.
struct UdpRelay {
    address: SocketAddr,
    cut: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl UdpRelay {
    async fn to(target: watch::Receiver<Option<SocketAddr>>) -> UdpRelay {
        let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let address = front.local_addr().unwrap();
        let cut = Arc::new(AtomicBool::new(false));
        let dropped = cut.clone();
        let task = tokio::spawn(async move {
            let mut target = target;
            let to = target.wait_for(Option::is_some).await.unwrap().unwrap();
            let mut upstreams: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
            let mut reply_tasks = tokio::task::JoinSet::new();
            let mut packet = vec![0; 2048];
            loop {
                let Ok((length, from)) = front.recv_from(&mut packet).await else {
                    continue;
                };
                if let std::collections::btree_map::Entry::Vacant(new) = upstreams.entry(from) {
                    let upstream = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                    upstream.connect(to).await.unwrap();
                    new.insert(upstream.clone());
                    let front = front.clone();
                    let dropped = dropped.clone();
                    reply_tasks.spawn(async move {
                        let mut packet = vec![0; 2048];
                        loop {
                            let Ok(length) = upstream.recv(&mut packet).await else {
                                continue;
                            };
                            if !dropped.load(Ordering::Relaxed) {
                                let _ = front.send_to(&packet[..length], from).await;
                            }
                        }
                    });
                }
                if !dropped.load(Ordering::Relaxed) {
                    let _ = upstreams[&from].send(&packet[..length]).await;
                }
            }
        });
        UdpRelay { address, cut, task }
    }
}

struct TestServer {
    gateway: Arc<Gateway>,
    relay: UdpRelay,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

struct Cluster {
    shared: Arc<SharedState>,
    servers: BTreeMap<u64, TestServer>,
}

impl Cluster {
    async fn start(test: &TestEnv, dir: &Path, count: u64) -> Cluster {
        let world = Arc::new(SharedState {
            store: TestStore::new(),
            leader: AtomicU64::new(1),
            members: Mutex::default(),
            handlers: Mutex::default(),
            cut: Mutex::default(),
            lagging: Mutex::default(),
            node_down_count: AtomicU64::new(0),
        });
        let mut relays = BTreeMap::new();
        for id in 1..=count {
            let (address_tx, target) = watch::channel(None);
            let wire = UdpRelay::to(target).await;
            let address = wire.address.to_string();
            world.members.lock().insert(id, address.clone());
            world.store.edit(|state| {
                let row = ServerRow {
                    id,
                    name: format!("s{id}"),
                    api: address.clone(),
                    address: address.clone(),
                    key_fingerprint: vec![],
                    version: "test".into(),
                    level: 2,
                    joined_at: Timestamp(0),
                    leaving: false,
                    ca_trusted: 0,
                    ca_signer: 0,
                    clock_skew_ms: None,
                };
                state.servers.insert(id, Arc::new(row));
            });
            relays.insert(id, (address_tx, wire));
        }
        let mut servers = BTreeMap::new();
        for (id, (address_tx, wire)) in relays {
            let view = ServerView {
                id,
                shared: world.clone(),
            };
            let store = Store::new(Arc::new(view.clone()), test.env.clone());
            // All servers use one identity directory. Distributing the cluster key is not under test here.
            let identity = Identity::bootstrap(
                dir,
                &store,
                &ServerNames {
                    server: id,
                    names: vec![],
                },
            )
            .await
            .unwrap();
            world.store.finish_bootstrap();
            let config = GatewayConfig {
                allow_hosts: vec![],
                listen: "127.0.0.1:0".parse().unwrap(),
                advertise: vec![wire.address.to_string()],
                admin: AdminToken::generate(&*test.env.entropy),
            };
            let gateway = Gateway::bind(store, identity, config).unwrap();
            address_tx.send_replace(Some(gateway.local_addr()));
            gateway.set_peers(Arc::new(view));
            world.handlers.lock().insert(id, gateway.lease_handler());
            let stop = CancellationToken::new();
            let task = tokio::spawn({
                let gateway = gateway.clone();
                let stop = stop.clone();
                async move { gateway.run(stop).await }
            });
            servers.insert(
                id,
                TestServer {
                    gateway,
                    relay: wire,
                    stop,
                    task,
                },
            );
        }
        Cluster {
            shared: world,
            servers,
        }
    }

    async fn joined(&self, test: &TestEnv, dir: &Path) -> AgentIdentity {
        let token = self.servers[&1]
            .gateway
            .create(Role::Agent, HOUR, 1)
            .await
            .unwrap()
            .token;
        join(&token, "host-1", dir, &test.env).await.unwrap()
    }

    fn lead(&self, id: u64) {
        self.shared.leader.store(id, Ordering::Relaxed);
    }

    /// The id of the server that the agent is connected to.
    fn server_of(&self, agent: &Agent) -> Option<u64> {
        let LinkStatus::Connected { server } = agent.status.borrow().clone() else {
            return None;
        };
        self.servers
            .iter()
            .find(|(_, s)| s.relay.address.to_string() == server)
            .map(|(id, _)| *id)
    }

    async fn connected(&self, agent: &Agent) -> u64 {
        until("the agent is connected", || self.server_of(agent).is_some()).await;
        self.server_of(agent).unwrap()
    }

    /// Silently cuts a server off from both agents and other servers.
    fn kill(&self, id: u64) {
        self.servers[&id].relay.cut.store(true, Ordering::Relaxed);
        self.shared.cut.lock().insert(id);
    }

    /// Asserts that the node stays up for longer than a lease.
    async fn stays_up(&self, node: optimus_common::NodeId, from: Instant) {
        until("a lease period has passed", || {
            assert!(
                self.shared.store.is_up(node),
                "declared down {:?} after the fault",
                from.elapsed()
            );
            from.elapsed() > Duration::from_secs(8)
        })
        .await;
        assert_eq!(self.shared.node_down_count.load(Ordering::Relaxed), 0);
    }

    async fn stop(self) {
        for (_, server) in self.servers {
            server.stop.cancel();
            server.task.await.unwrap();
            server.relay.task.abort();
        }
    }
}

async fn assert_agent_fails_over(is_leader: bool) {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(&test, dir.path(), 2).await;
    let identity = cluster.joined(&test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    let first = cluster.connected(&agent).await;
    let other = 3 - first;
    let (leader, follower) = if is_leader {
        (first, other)
    } else {
        (other, first)
    };
    cluster.lead(leader);
    until("the node is up", || cluster.shared.store.is_up(node)).await;
    if !is_leader {
        until(
            "the leader knows which server holds the node's session",
            || cluster.servers[&leader].gateway.holder(node) == Some(follower),
        )
        .await;
    }
    let learned = || {
        AgentIdentity::open(node_dir.path())
            .unwrap()
            .unwrap()
            .learned
    };
    until("the addresses of all servers are stored", || {
        learned().len() == 2
    })
    .await;

    cluster.kill(first);
    cluster.lead(other);
    let died = Instant::now();
    let watch = Stopwatch::start();
    until("the agent has moved", || {
        cluster.server_of(&agent) == Some(other)
    })
    .await;
    let took = watch.elapsed();
    println!("moved {took:?} after its server died");
    assert!(
        took < Duration::from_millis(2500),
        "failover took {took:?}; the target is 2 s and the lease is 5 s"
    );
    let alloc = cluster.shared.store.place(node);
    until("the other server sends the desired set", || {
        agent.workloads.ids() == [alloc]
    })
    .await;
    cluster.stays_up(node, died).await;
    agent.stop().await;
    // A node that also goes silent on the new server is marked down after its lease, as usual.
    let since_stop = Stopwatch::start();
    until("the node is down", || !cluster.shared.store.is_up(node)).await;
    assert!(
        since_stop.elapsed() < Duration::from_secs(8),
        "down after {:?}",
        since_stop.elapsed()
    );
    cluster.stop().await;
}

#[tokio::test]
async fn agent_fails_over_when_its_follower_dies() {
    assert_agent_fails_over(false).await;
}

#[tokio::test]
async fn agent_fails_over_when_its_leader_dies() {
    assert_agent_fails_over(true).await;
}

#[tokio::test]
async fn server_partitioned_from_the_leader_sends_its_agents_elsewhere() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(&test, dir.path(), 2).await;
    let identity = cluster.joined(&test, node_dir.path()).await;
    let node = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    let first = cluster.connected(&agent).await;
    cluster.lead(3 - first);
    until("the leader knows which server holds the session", || {
        cluster.servers[&(3 - first)].gateway.holder(node) == Some(first)
    })
    .await;
    cluster.shared.cut.lock().insert(first);
    let cut = Instant::now();
    until("the agent has moved", || {
        cluster.server_of(&agent) == Some(3 - first)
    })
    .await;
    let took = cut.elapsed();
    assert!(
        took > Duration::from_secs(2),
        "the server must wait out an election before it sheds agents: {took:?}"
    );
    cluster.stays_up(node, cut).await;
    assert_eq!(cluster.servers[&first].gateway.connected(), []);
    agent.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn lagging_server_sends_the_agent_elsewhere() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(&test, dir.path(), 2).await;
    let identity = cluster.joined(&test, node_dir.path()).await;
    let first = if identity.server_order()[0] == cluster.servers[&1].relay.address.to_string() {
        1
    } else {
        2
    };
    cluster.lead(3 - first);
    // Freeze the first server's state here, and give the agent a newer generation.
    let frozen = cluster.shared.store.now();
    cluster.shared.lagging.lock().insert(first, frozen);
    let alloc = cluster.shared.store.place(identity.node);
    let workloads = Arc::new(FakeWorkloads::default());
    workloads
        .generation
        .store(cluster.shared.store.now().index, Ordering::Relaxed);
    let agent = Agent::start(identity, workloads.clone(), &test.env);
    assert_eq!(cluster.connected(&agent).await, 3 - first);
    until("the desired set arrives", || workloads.ids() == [alloc]).await;
    assert_eq!(workloads.refused.load(Ordering::Relaxed), 0);
    agent.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn retried_join_yields_the_same_node_on_a_lagging_server() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(&test, dir.path(), 2).await;
    let token = cluster.servers[&1]
        .gateway
        .create(Role::Agent, HOUR, 1)
        .await
        .unwrap()
        .token;
    let token = JoinToken::decode(&token).unwrap();
    let token_for = |id: u64, secret: &str| {
        let servers = vec![cluster.servers[&id].relay.address.to_string()];
        JoinToken {
            servers,
            secret: secret.to_owned(),
            ..token.clone()
        }
        .encode()
    };
    // Simulate the server dying after the commit: the key exists, but the identity does not.
    join(&token_for(1, "wrong"), "host-1", node_dir.path(), &test.env)
        .await
        .unwrap_err();
    let pending = node_dir.path().join("identity/pending-key");
    let key = std::fs::read(&pending).unwrap();
    let before = cluster.shared.store.now();
    let first = join(
        &token_for(1, &token.secret),
        "host-1",
        node_dir.path(),
        &test.env,
    )
    .await
    .unwrap();
    std::fs::remove_file(node_dir.path().join("identity/agent")).unwrap();
    optimus_host::files::write_private(&pending, &key).unwrap();
    cluster.shared.lagging.lock().insert(2, before);

    let second = join(
        &token_for(2, &token.secret),
        "host-1",
        node_dir.path(),
        &test.env,
    )
    .await
    .unwrap();
    assert_eq!(second.node, first.node);
    assert_eq!(cluster.shared.store.now().nodes.len(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn the_newest_session_of_a_node_wins_across_servers() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(&test, dir.path(), 3).await;
    let identity = cluster.joined(&test, node_dir.path()).await;
    let first = Agent::start(
        identity.clone(),
        Arc::new(FakeWorkloads::default()),
        &test.env,
    );
    let first_server = cluster.connected(&first).await;
    // A third server leads, so it learns of both sessions only through lease reports.
    let others: Vec<u64> = (1..=3).filter(|id| *id != first_server).collect();
    cluster.lead(others[0]);
    until("the leader knows which server holds the session", || {
        cluster.servers[&others[0]].gateway.holder(identity.node) == Some(first_server)
    })
    .await;
    let mut status = first.status.clone();
    status.borrow_and_update();
    let mut clone = identity.clone();
    clone.servers = vec![cluster.servers[&others[1]].relay.address.to_string()];
    clone.learned = vec![];
    let second = Agent::start(clone, Arc::new(FakeWorkloads::default()), &test.env);
    tokio::time::timeout(WAIT_TIMEOUT, status.changed())
        .await
        .unwrap()
        .unwrap();
    let seen = status.borrow_and_update().clone();
    assert!(
        matches!(&seen, LinkStatus::Disconnected { reason } if reason.contains("another server")),
        "{seen:?}"
    );
    first.stop().await;
    second.stop().await;
    cluster.stop().await;
}
