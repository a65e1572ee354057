//! Tests of a three-server Raft cluster over real peer connections.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use optimus_common::codec;
use optimus_raft::{Capture, Machine, ProposeError, RaftConfig, RaftNode, Role, Tuning};
use optimus_test_support::disk::MemDisk;
use serde::{Deserialize, Serialize};

use super::*;

/// A key-value state machine.
#[derive(Default)]
pub(super) struct KvMachine {
    values: BTreeMap<String, u64>,
    published: Arc<Mutex<BTreeMap<String, u64>>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Set(pub String, pub u64);

impl Machine for KvMachine {
    type Command = Set;
    type Response = ();

    fn apply(&mut self, _: u64, Set(name, value): Set) {
        self.values.insert(name, value);
    }
    fn snapshot(&self) -> Capture {
        let values = self.values.clone();
        Box::new(move || codec::to_msgpack(&values))
    }
    fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.values = codec::from_msgpack(bytes).map_err(|e| e.to_string())?;
        Ok(())
    }
    fn published(&mut self, _: u64) {
        *self.published.lock() = self.values.clone();
    }
}

/// Forwards requests to the node once it has started. The port must be bound before that.
#[derive(Default)]
struct LateHandler(OnceLock<RaftNode<KvMachine>>);

impl PeerHandler for LateHandler {
    fn handle(
        &self,
        from: u64,
        kind: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        match self.0.get() {
            Some(node) => node.handle(from, kind, body),
            None => Box::pin(async {
                Err(PeerError::Refused(
                    "this server is still starting".to_owned(),
                ))
            }),
        }
    }
}

pub(super) struct Member {
    pub node: RaftNode<KvMachine>,
    pub peers: Arc<QuicPeers>,
    published: Arc<Mutex<BTreeMap<String, u64>>>,
    listening: TestServer,
    disk: MemDisk,
}

impl Member {
    async fn start(
        settings: PeerSettings,
        at: Option<SocketAddr>,
        disk: MemDisk,
        tuning: Tuning,
    ) -> Self {
        let peers = QuicPeers::new(settings.clone()).unwrap();
        let late = Arc::new(LateHandler::default());
        let server = PeerServer::new(&settings, late.clone(), Some(peers.clone()));
        let node_id = settings.server;
        let listening = TestServer::serve(settings, server, at);
        let machine = KvMachine::default();
        let seen = machine.published.clone();
        let config = RaftConfig {
            node_id,
            disk: Arc::new(disk.clone()),
            machine,
            tuning,
            network: peers.clone(),
        };
        let node = RaftNode::start(config).await.unwrap();
        assert!(late.0.set(node.clone()).is_ok());
        Member {
            node,
            peers,
            published: seen,
            listening,
            disk,
        }
    }

    /// Stops the network first, as when a process dies.
    async fn kill(self) -> (PeerSettings, SocketAddr, MemDisk) {
        let Member {
            node,
            peers,
            published: _,
            listening,
            disk,
        } = self;
        let (settings, addr) = listening.kill();
        node.shutdown().await;
        peers.close_endpoint().await;
        (settings, addr, disk)
    }
}

pub(super) struct ThreeServers {
    pub members: BTreeMap<u64, Member>,
    tuning: Tuning,
}

impl ThreeServers {
    pub async fn bootstrap(tuning: Tuning) -> Self {
        let fixture = Fixture::new();
        let mut members = BTreeMap::new();
        for number in 1..=3 {
            let settings = fixture.settings(number, fixture.server(number));
            members.insert(
                number,
                Member::start(settings, None, MemDisk::new(), tuning.clone()).await,
            );
        }
        let addresses = members
            .iter()
            .map(|(n, m)| (*n, m.listening.addr.to_string()))
            .collect();
        members[&1].node.initialize(addresses).await.unwrap();
        ThreeServers { members, tuning }
    }

    pub async fn leader(&self) -> u64 {
        let mut found = None;
        until("a leader", || {
            found = self
                .members
                .iter()
                .find(|(_, m)| m.node.status().role == Role::Leader)
                .map(|(n, _)| *n);
            found.is_some_and(|leader| {
                self.members
                    .values()
                    .filter(|m| m.node.status().leader == Some(leader))
                    .count()
                    >= 2
            })
        })
        .await;
        found.unwrap()
    }

    async fn write(&self, name: &str, value: u64) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            for member in self.members.values() {
                match member.node.propose(Set(name.to_owned(), value)).await {
                    Ok(_) => return,
                    Err(
                        ProposeError::NoLeader { .. }
                        | ProposeError::Timeout
                        | ProposeError::Unknown,
                    ) => {}
                    Err(e) => panic!("{e}"),
                }
            }
            assert!(
                Instant::now() < deadline,
                "{name}: no server accepted the write within 20 s"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn restart(&mut self, number: u64) {
        let (settings, addr, disk) = self.members.remove(&number).unwrap().kill().await;
        let member = Member::start(settings, Some(addr), disk, self.tuning.clone()).await;
        self.members.insert(number, member);
    }

    async fn wait_for_keys(&self, count: usize) {
        until("all servers have every key", || {
            self.members
                .values()
                .all(|m| m.published.lock().len() == count)
        })
        .await;
    }

    pub async fn stop(self) {
        for (_, member) in self.members {
            member.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_elect_replicate_and_survive_restarts() {
    let mut three = ThreeServers::bootstrap(Tuning::fast()).await;
    let leader = three.leader().await;
    for n in 0..20 {
        three.write(&format!("a{n}"), n).await;
    }
    three.wait_for_keys(20).await;

    let follower = (1..=3).find(|n| *n != leader).unwrap();
    three.restart(follower).await;
    for n in 0..20 {
        three.write(&format!("b{n}"), n).await;
    }
    three.wait_for_keys(40).await;

    let leader = three.leader().await;
    three.restart(leader).await;
    for n in 0..20 {
        three.write(&format!("c{n}"), n).await;
    }
    three.wait_for_keys(60).await;
    three.stop().await;
}
