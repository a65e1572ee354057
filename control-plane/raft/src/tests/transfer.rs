//! Tests of leadership transfer and of avoiding needless elections.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use optimus_test_support::disk::MemDisk;

use super::*;
use crate::election::transfer::ElectionMessage;
use crate::memory_network::MemoryNetwork;
use crate::network::{Peer, PeerTransport, Reply};
use crate::types::Vote;
use crate::{IoMode, PeerError, PeerRpc, ProposeError, Role, TransferError};

struct Cluster {
    network: MemoryNetwork,
    nodes: BTreeMap<u64, (Node, PublishedKv)>,
}

impl Cluster {
    async fn bootstrap(voters: u64, tuning: Tuning) -> Self {
        Self::bootstrap_with(voters, tuning, |inner| inner).await
    }

    /// Bootstraps a cluster in which each server's transport is wrapped by `wrap`.
    async fn bootstrap_with(
        voters: u64,
        tuning: Tuning,
        wrap: impl Fn(Arc<dyn PeerTransport>) -> Arc<dyn PeerTransport>,
    ) -> Self {
        let network = MemoryNetwork::new();
        let mut nodes = BTreeMap::new();
        for id in 1..=voters {
            let (node, published) = start(
                id,
                MemDisk::new(),
                tuning.clone(),
                wrap(network.transport(id)),
            )
            .await
            .unwrap();
            network.connect(&node);
            nodes.insert(id, (node, published));
        }
        nodes[&1]
            .0
            .initialize((1..=voters).map(|id| (id, format!("s{id}:1"))).collect())
            .await
            .unwrap();
        let cluster = Self { network, nodes };
        cluster.leader().await;
        cluster
    }

    fn node(&self, id: u64) -> &Node {
        &self.nodes[&id].0
    }

    /// Waits for a leader that a majority follows, and returns its id.
    async fn leader(&self) -> u64 {
        let mut found = None;
        until("a leader", || {
            found = self
                .nodes
                .iter()
                .find(|(_, (n, _))| *n.is_leader().borrow())
                .map(|(id, _)| *id);
            found.is_some_and(|l| {
                self.nodes
                    .values()
                    .filter(|(n, _)| n.status().leader == Some(l))
                    .count()
                    > self.nodes.len() / 2
            })
        })
        .await;
        found.unwrap()
    }

    fn term(&self) -> u64 {
        self.nodes
            .values()
            .map(|(n, _)| n.status().term)
            .max()
            .unwrap()
    }

    async fn stop(self) {
        for (id, (node, _)) in &self.nodes {
            self.network.disconnect(*id);
            node.shutdown().await;
        }
    }

    /// Waits until all servers have the same state, and returns it.
    async fn converged(&self) -> State {
        until("all servers have the same state", || {
            let states: Vec<_> = self.nodes.values().map(|(_, s)| s.lock().clone()).collect();
            states.windows(2).all(|w| w[0] == w[1])
        })
        .await;
        self.nodes.values().next().unwrap().1.lock().1.clone()
    }
}

/// Background writers that follow the leader and record their acknowledged writes.
struct Load {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    writers: Vec<tokio::task::JoinHandle<Vec<String>>>,
}

impl Load {
    fn start(nodes: &BTreeMap<u64, (Node, PublishedKv)>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicU64::new(0));
        let nodes: BTreeMap<u64, Node> =
            nodes.iter().map(|(id, (n, _))| (*id, n.clone())).collect();
        let writers = (0..4)
            .map(|w| tokio::spawn(Self::write(w, nodes.clone(), stop.clone(), count.clone())))
            .collect();
        Self {
            stop,
            count,
            writers,
        }
    }

    async fn write(
        writer: u64,
        nodes: BTreeMap<u64, Node>,
        stop: Arc<AtomicBool>,
        count: Arc<AtomicU64>,
    ) -> Vec<String> {
        let mut acknowledged = Vec::new();
        let mut at = 1;
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let key = format!("w{writer}-{n}");
            match nodes[&at].propose(set(&key, n)).await {
                Ok(_) => {
                    acknowledged.push(key);
                    count.fetch_add(1, Ordering::Relaxed);
                }
                Err(ProposeError::NoLeader {
                    leader: Some(leader),
                }) if leader != at => at = leader,
                Err(_) => {
                    at = at % nodes.len() as u64 + 1;
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            }
        }
        acknowledged
    }

    /// Waits for this many more acknowledged writes.
    async fn wait_for_writes(&self, n: u64) {
        let from = self.count.load(Ordering::Relaxed);
        until("writes continue", || {
            self.count.load(Ordering::Relaxed) >= from + n
        })
        .await;
    }

    async fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for writer in self.writers {
            all.extend(with_timeout(writer).await.unwrap());
        }
        all
    }
}

fn assert_none_lost(state: &State, acknowledged: &[String]) {
    for key in acknowledged {
        assert!(
            state.values.contains_key(key),
            "{key} was acknowledged but is lost"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_under_load_lose_no_acknowledged_write() {
    for servers in [3, 5] {
        let cluster = Cluster::bootstrap(servers, Tuning::fast()).await;
        let load = Load::start(&cluster.nodes);
        for _ in 0..3 {
            for to in 1..=servers {
                let from = cluster.leader().await;
                if from == to {
                    continue;
                }
                load.wait_for_writes(5).await;
                let term = cluster.term();
                assert_eq!(cluster.node(from).transfer_leader(Some(to)).await, Ok(to));
                assert_eq!(cluster.term(), term + 1, "one election, not several");
            }
        }
        load.wait_for_writes(5).await;
        let acknowledged = load.end().await;
        assert_none_lost(&cluster.converged().await, &acknowledged);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() {
    // The timers are so long that the next leader cannot come from an election timeout.
    let tuning = Tuning {
        heartbeat: Duration::from_secs(1),
        election_min: Duration::from_secs(60),
        election_max: Duration::from_secs(90),
        ..Tuning::fast()
    };
    let cluster = Cluster::bootstrap(3, tuning).await;
    let load = Load::start(&cluster.nodes);
    load.wait_for_writes(20).await;
    let old = cluster.leader().await;
    cluster.node(old).shutdown().await;
    load.wait_for_writes(20).await;
    assert_ne!(cluster.leader().await, old);
    let acknowledged = load.end().await;
    let mut cluster = cluster;
    cluster.network.disconnect(old);
    cluster.nodes.remove(&old);
    assert_none_lost(&cluster.converged().await, &acknowledged);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn targets_that_cannot_lead_are_refused_and_nothing_changes() {
    let mut cluster = Cluster::bootstrap(3, Tuning::fast()).await;
    let leader = cluster.leader().await;
    let (learner, published) = start(
        4,
        MemDisk::new(),
        Tuning::fast(),
        cluster.network.transport(4),
    )
    .await
    .unwrap();
    cluster.network.connect(&learner);
    cluster.nodes.insert(4, (learner, published));
    cluster.node(leader).add_learner(4, "s4:1").await.unwrap();
    let term = cluster.term();
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let node = cluster.node(leader);
    assert_eq!(
        node.transfer_leader(Some(4)).await,
        Err(TransferError::NotVoter(4)),
        "a learner"
    );
    assert_eq!(
        node.transfer_leader(Some(9)).await,
        Err(TransferError::NotVoter(9)),
        "nobody"
    );
    assert_eq!(
        node.transfer_leader(Some(leader)).await,
        Err(TransferError::NotVoter(leader)),
        "itself"
    );
    assert_eq!(
        cluster.node(other).transfer_leader(None).await,
        Err(TransferError::NoLeader {
            leader: Some(leader)
        })
    );

    // A dead target: caught up as far as the leader knows, but silent.
    cluster.network.disconnect(other);
    let dead = node.transfer_leader(Some(other)).await;
    assert!(
        matches!(dead, Err(TransferError::Refused { target, .. }) if target == other),
        "{dead:?}"
    );
    // A lagging target: it misses these writes.
    for n in 0..400 {
        node.propose(set("n", n)).await.unwrap();
    }
    let behind = node.transfer_leader(Some(other)).await;
    assert!(
        matches!(behind, Err(TransferError::Behind { target, .. }) if target == other),
        "{behind:?}"
    );
    // Without an explicit target, leadership goes to the up-to-date voter.
    assert_eq!(
        (cluster.leader().await, cluster.term()),
        (leader, term),
        "the leader and term must not change"
    );
    let third = (1..=3).find(|id| *id != leader && *id != other).unwrap();
    assert_eq!(node.transfer_leader(None).await, Ok(third));
    cluster.network.connect(cluster.node(other));
    cluster.node(third).propose(set("after", 1)).await.unwrap();
    assert_eq!(cluster.converged().await.values["after"], 1);
    cluster.stop().await;
}

/// In an idle cluster, a dead server's log is as long as the others'.
#[tokio::test(start_paused = true)]
async fn transfer_without_a_target_skips_dead_servers() {
    let cluster = Cluster::bootstrap(
        3,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
    )
    .await;
    let leader = cluster.leader().await;
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    cluster.converged().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.network.disconnect(others[0]);
    assert_eq!(
        cluster.node(leader).transfer_leader(None).await,
        Ok(others[1])
    );
    cluster.stop().await;
}

#[tokio::test]
async fn single_server_has_no_transfer_target() {
    let (node, _) = start(1, MemDisk::new(), Tuning::fast(), Arc::new(crate::NoPeers))
        .await
        .unwrap();
    node.initialize_single("here:1").await.unwrap();
    until("leads", || *node.is_leader().borrow()).await;
    assert_eq!(
        node.transfer_leader(None).await,
        Err(TransferError::NoOther)
    );
    node.propose(set("a", 1)).await.unwrap();
    node.shutdown().await;
}

/// Drops requests of one kind, to one server or to all (0), while `enabled` is set.
#[derive(Debug)]
struct LossyTransport {
    inner: Arc<dyn PeerTransport>,
    kind: PeerRpc,
    to: Arc<AtomicU64>,
    enabled: Arc<AtomicBool>,
    /// Number of pre-votes requested while `enabled` is set.
    pre_votes: Arc<AtomicU64>,
}

impl PeerTransport for LossyTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
        let only = self.to.load(Ordering::Relaxed);
        if kind == PeerRpc::Transfer && self.enabled.load(Ordering::Relaxed) {
            self.pre_votes.fetch_add(1, Ordering::Relaxed);
        }
        if kind == self.kind && self.enabled.load(Ordering::Relaxed) && (only == 0 || only == to.id)
        {
            return Box::pin(async { Err(PeerError::Unreachable("lost".to_owned())) });
        }
        self.inner.call(to, kind, body, ttl)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_resume_after_the_target_fails_mid_transfer() {
    // Simulates the target dying right after it is told to campaign: its vote requests are lost.
    let mute = Arc::new(AtomicBool::new(false));
    let lossy = |end| -> Arc<dyn PeerTransport> {
        Arc::new(LossyTransport {
            inner: end,
            kind: PeerRpc::Vote,
            to: Arc::default(),
            enabled: mute.clone(),
            pre_votes: Arc::default(),
        })
    };
    let cluster = Cluster::bootstrap_with(3, Tuning::fast(), lossy).await;
    let load = Load::start(&cluster.nodes);
    load.wait_for_writes(10).await;
    let old = cluster.leader().await;
    let target = (1..=3).find(|id| *id != old).unwrap();
    mute.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let failed = cluster.node(old).transfer_leader(Some(target)).await;
    assert!(failed.is_err(), "{failed:?}");
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
    mute.store(false, Ordering::Relaxed);
    load.wait_for_writes(20).await;
    let acknowledged = load.end().await;
    assert_none_lost(&cluster.converged().await, &acknowledged);
    cluster.stop().await;
}

/// Two of the other four votes are enough, whichever server is slow.
#[tokio::test(start_paused = true)]
async fn transfer_needs_no_particular_servers_vote() {
    let silent = Arc::new(AtomicU64::new(u64::MAX));
    let lossy = |end| -> Arc<dyn PeerTransport> {
        Arc::new(LossyTransport {
            inner: end,
            kind: PeerRpc::Vote,
            to: silent.clone(),
            enabled: Arc::new(AtomicBool::new(true)),
            pre_votes: Arc::default(),
        })
    };
    let cluster = Cluster::bootstrap_with(
        5,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
        lossy,
    )
    .await;
    for n in 0..3 {
        let from = cluster.leader().await;
        let target = from % 5 + 1;
        let others: Vec<u64> = (1..=5).filter(|id| ![from, target].contains(id)).collect();
        silent.store(others[n], Ordering::Relaxed);
        assert_eq!(
            cluster.node(from).transfer_leader(Some(target)).await,
            Ok(target),
            "without the vote of server {}",
            others[n]
        );
        silent.store(u64::MAX, Ordering::Relaxed);
    }
    cluster.stop().await;
}

/// On a real network, this opens the connections that the target's election needs.
#[tokio::test(start_paused = true)]
async fn target_contacts_all_voters_before_its_election() {
    let on = Arc::new(AtomicBool::new(false));
    let pre_vote_count = Arc::new(AtomicU64::new(0));
    let counted = |end| -> Arc<dyn PeerTransport> {
        Arc::new(LossyTransport {
            inner: end,
            kind: PeerRpc::Snapshot,
            to: Arc::default(),
            enabled: on.clone(),
            pre_votes: pre_vote_count.clone(),
        })
    };
    let cluster = Cluster::bootstrap_with(
        5,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
        counted,
    )
    .await;
    let leader = cluster.leader().await;
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    cluster.converged().await;
    let target = leader % 5 + 1;
    let vote = Vote::new_committed(cluster.term(), leader);
    on.store(true, Ordering::Relaxed);
    let allow = ElectionMessage::AllowVote {
        leader: vote.into(),
        target,
        ttl_ms: 1000,
    }
    .encode(target);
    let response = cluster
        .node(target)
        .handle_peer_rpc(leader, PeerRpc::Transfer, allow)
        .await
        .unwrap();
    assert!(
        crate::election::transfer::Consent::decode(&response)
            .unwrap()
            .agreed
    );
    assert_eq!(pre_vote_count.load(Ordering::Relaxed), 4);
    cluster.stop().await;
}

/// Delays leadership transfer and pre-vote messages.
#[derive(Debug)]
struct SlowTransport(Arc<dyn PeerTransport>);

impl PeerTransport for SlowTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
        let response = self.0.call(to, kind, body, ttl);
        if kind != PeerRpc::Transfer {
            return response;
        }
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(60)).await;
            response.await
        })
    }
}

/// The target contacts the other voters before it responds, which must not count against its timeout.
#[tokio::test(start_paused = true)]
async fn a_target_has_as_long_to_agree_as_the_other_voters() {
    let slow = |inner| -> Arc<dyn PeerTransport> { Arc::new(SlowTransport(inner)) };
    let cluster = Cluster::bootstrap_with(
        3,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
        slow,
    )
    .await;
    let from = cluster.leader().await;
    let target = from % 3 + 1;
    assert_eq!(
        cluster.node(from).transfer_leader(Some(target)).await,
        Ok(target)
    );
    cluster.stop().await;
}

/// Records the size of the largest append.
#[derive(Debug)]
struct MeasuringTransport(Arc<dyn PeerTransport>, Arc<AtomicU64>);

impl PeerTransport for MeasuringTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
        if kind == PeerRpc::Append {
            self.1.fetch_max(body.len() as u64, Ordering::Relaxed);
        }
        self.0.call(to, kind, body, ttl)
    }
}

/// openraft would search for the end of the follower's log by resending hundreds of entries at a time, and commit
/// nothing until then.
#[tokio::test(start_paused = true)]
async fn new_leader_does_not_resend_entries_that_followers_hold() {
    let longest = Arc::new(AtomicU64::new(0));
    let measured =
        |inner| -> Arc<dyn PeerTransport> { Arc::new(MeasuringTransport(inner, longest.clone())) };
    let cluster = Cluster::bootstrap_with(
        2,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
        measured,
    )
    .await;
    let old = cluster.leader().await;
    for n in 0..600 {
        cluster.node(old).propose(set("n", n)).await.unwrap();
    }
    cluster.converged().await;
    longest.store(0, Ordering::Relaxed);
    let new = cluster.node(old).transfer_leader(None).await.unwrap();
    cluster.node(new).propose(set("after", 1)).await.unwrap();
    assert_eq!(cluster.converged().await.values["after"], 1);
    let longest = longest.load(Ordering::Relaxed);
    assert!(longest < 2000, "{longest} bytes in one append");
    cluster.stop().await;
}

/// Only the leader can grant the permission, and only for its own term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_can_waive_its_lease() {
    let cluster = Cluster::bootstrap(3, Tuning::fast()).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let voter = others[0];
    let forger = others[1];
    let term = cluster.term();
    let allow = |vote: Vote| {
        ElectionMessage::AllowVote {
            leader: vote.into(),
            target: forger,
            ttl_ms: 1000,
        }
        .encode(voter)
    };
    // Another server sends it in the leader's name.
    let forged = cluster
        .node(voter)
        .handle_peer_rpc(
            forger,
            PeerRpc::Transfer,
            allow(Vote::new_committed(term, leader)),
        )
        .await;
    assert!(matches!(forged, Err(PeerError::Refused(_))), "{forged:?}");
    // Another server sends it in its own name, although the voter follows the real leader.
    for vote in [
        Vote::new_committed(term + 1, forger),
        Vote::new_committed(term, forger),
    ] {
        let own = cluster
            .node(voter)
            .handle_peer_rpc(forger, PeerRpc::Transfer, allow(vote))
            .await
            .unwrap();
        assert!(
            !crate::election::transfer::Consent::decode(&own)
                .unwrap()
                .agreed
        );
    }
    // Without a permission, the lease holds against any term.
    let last = None;
    let request = openraft::raft::VoteRequest::new(Vote::new(term + 7, forger), last);
    let body = crate::network::Request::encode_vote(voter, &request);
    let response = cluster
        .node(voter)
        .handle_peer_rpc(forger, PeerRpc::Vote, body)
        .await
        .unwrap();
    assert!(!Reply::decode_vote(&response).unwrap().vote_granted);
    assert_eq!((cluster.leader().await, cluster.term()), (leader, term));
    cluster.stop().await;
}

/// A server that alone has lost the leader must not depose it, either while partitioned or when it returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_server_does_not_depose_the_leader() {
    let cluster = Cluster::bootstrap(3, Tuning::fast()).await;
    let leader = cluster.leader().await;
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let term = cluster.term();
    let node = cluster.node(leader);
    // A one-way partition: the server hears no one, but everyone hears it.
    for peer in (1..=3).filter(|id| *id != away) {
        cluster.network.cut(peer, away);
    }
    let quiet = Instant::now();
    let mut n = 0;
    while quiet.elapsed() < Duration::from_millis(1500) {
        n += 1;
        node.propose(set("n", n)).await.unwrap();
    }
    cluster.network.heal();
    until("the partitioned server catches up", || {
        cluster.nodes[&away].1.lock().1.values.get("n") == Some(&n)
    })
    .await;
    assert_eq!(
        (cluster.leader().await, cluster.term()),
        (leader, term),
        "no election"
    );
    cluster.stop().await;
}

/// The other servers still hear the leader, so they refuse the pre-vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_alone_lost_the_leader_gets_no_pre_vote() {
    let on = Arc::new(AtomicBool::new(false));
    let to = Arc::new(AtomicU64::new(0));
    let pre_vote_count = Arc::new(AtomicU64::new(0));
    let lossy = |end| -> Arc<dyn PeerTransport> {
        Arc::new(LossyTransport {
            inner: end,
            kind: PeerRpc::Append,
            to: to.clone(),
            enabled: on.clone(),
            pre_votes: pre_vote_count.clone(),
        })
    };
    let cluster = Cluster::bootstrap_with(3, Tuning::fast(), lossy).await;
    let leader = cluster.leader().await;
    let term = cluster.term();
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    // Make all logs equal, so that a short log cannot be the reason for the refusal.
    cluster.converged().await;
    to.store((1..=3).find(|id| *id != leader).unwrap(), Ordering::Relaxed);
    on.store(true, Ordering::Relaxed);
    until("the server has requested several pre-votes", || {
        pre_vote_count.load(Ordering::Relaxed) >= 10
    })
    .await;
    on.store(false, Ordering::Relaxed);
    cluster.node(leader).propose(set("b", 1)).await.unwrap();
    assert_eq!(cluster.converged().await.values["b"], 1);
    assert_eq!(
        (cluster.leader().await, cluster.term()),
        (leader, term),
        "no election"
    );
    cluster.stop().await;
}

/// The followers' responses are lost but the leader's messages are not. Without a step-down, nothing could be
/// committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_receives_no_responses_steps_down() {
    let cluster = Cluster::bootstrap(3, Tuning::fast()).await;
    let old = cluster.leader().await;
    for peer in (1..=3).filter(|id| *id != old) {
        cluster.network.cut(peer, old);
    }
    until("the old leader no longer counts as the leader", || {
        !*cluster.node(old).is_leader().borrow()
    })
    .await;
    until("another server is the leader", || {
        cluster
            .nodes
            .iter()
            .any(|(id, (n, _))| *id != old && *n.is_leader().borrow())
    })
    .await;
    until("the old leader steps down", || {
        cluster.node(old).status().role != Role::Leader
    })
    .await;
    cluster.network.heal();
    let leader = cluster.leader().await;
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    cluster.converged().await;
    cluster.stop().await;
}

/// Delivers appends but drops their responses while the flag is set. It also hides the voters' log positions, which
/// would stand in for a response.
#[derive(Debug)]
struct ResponseDroppingTransport(Arc<dyn PeerTransport>, Arc<AtomicBool>);

impl PeerTransport for ResponseDroppingTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
        let response = self.0.call(to, kind, body, ttl);
        match kind {
            _ if !self.1.load(Ordering::Relaxed) => response,
            PeerRpc::Append => Box::pin(async move {
                response.await.and(Err(PeerError::Unreachable(
                    "the answer was lost".to_owned(),
                )))
            }),
            PeerRpc::Vote => Box::pin(async move {
                let vote = Reply::decode_vote(&response.await?)?;
                Ok(Reply::encode_vote(&openraft::raft::VoteResponse {
                    last_log_id: None,
                    ..vote
                }))
            }),
            _ => response,
        }
    }
}

/// Such a leader has no quorum confirmation that could expire.
#[tokio::test(start_paused = true)]
async fn leader_that_never_got_a_response_steps_down() {
    let lost = Arc::new(AtomicBool::new(false));
    let deaf = |inner| -> Arc<dyn PeerTransport> {
        Arc::new(ResponseDroppingTransport(inner, lost.clone()))
    };
    let cluster = Cluster::bootstrap_with(
        3,
        Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        },
        deaf,
    )
    .await;
    let term = cluster.term();
    lost.store(true, Ordering::Relaxed);
    until("each newly elected leader steps down", || {
        cluster.term() >= term + 3
    })
    .await;
    lost.store(false, Ordering::Relaxed);
    let leader = cluster.leader().await;
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    cluster.converged().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_soon_stops_counting_as_leader() {
    let cluster = Cluster::bootstrap(3, Tuning::fast()).await;
    let old = cluster.leader().await;
    cluster.network.disconnect(old);
    for peer in (1..=3).filter(|id| *id != old) {
        cluster.network.cut(old, peer);
    }
    until("another server is the leader", || {
        cluster
            .nodes
            .iter()
            .any(|(id, (n, _))| *id != old && *n.is_leader().borrow())
    })
    .await;
    let both = Instant::now();
    until("the old leader no longer counts as the leader", || {
        !*cluster.node(old).is_leader().borrow()
    })
    .await;
    assert!(
        both.elapsed() < Duration::from_secs(2),
        "two leaders for {:?}",
        both.elapsed()
    );
    cluster.stop().await;
}

#[derive(Debug)]
struct SeededHooks(Mutex<u64>);

impl crate::runtime::Hooks for SeededHooks {
    fn random(&self) -> u64 {
        let mut x = self.0.lock();
        *x ^= *x << 13;
        *x ^= *x >> 7;
        *x ^= *x << 17;
        *x
    }

    fn spawned(&self, _: tokio::task::AbortHandle) {}
}

/// Calls to the dead server never complete, as with a host that has lost power.
#[derive(Debug)]
struct BlackholeTransport(Arc<dyn PeerTransport>, Arc<AtomicU64>);

impl PeerTransport for BlackholeTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
        if self.1.load(Ordering::Relaxed) == to.id {
            return Box::pin(std::future::pending());
        }
        self.0.call(to, kind, body, ttl)
    }
}

/// Kills the leader under a virtual clock. Returns the next leader, its term and the time until its first write.
async fn simulate_leader_death(seed: u64) -> (u64, u64, Duration) {
    let gone = Arc::new(AtomicU64::new(0));
    let hooks = Arc::new(SeededHooks(Mutex::new(seed)));
    crate::runtime::scope(hooks, async {
        let tuning = Tuning {
            io: IoMode::Inline,
            ..Tuning::fast()
        };
        let silent =
            |inner| -> Arc<dyn PeerTransport> { Arc::new(BlackholeTransport(inner, gone.clone())) };
        let cluster = Cluster::bootstrap_with(5, tuning, silent).await;
        let old = cluster.leader().await;
        cluster.node(old).propose(set("a", 1)).await.unwrap();
        let died = tokio::time::Instant::now();
        gone.store(old, Ordering::Relaxed);
        for peer in (1..=5).filter(|id| *id != old) {
            cluster.network.cut(old, peer);
        }
        let mut leader = None;
        while leader.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
            leader = cluster
                .nodes
                .iter()
                .find(|(id, (n, _))| **id != old && *n.is_leader().borrow())
                .map(|(id, _)| *id);
        }
        let leader = leader.unwrap();
        cluster.node(leader).propose(set("b", 1)).await.unwrap();
        let result = (leader, cluster.node(leader).status().term, died.elapsed());
        cluster.stop().await;
        result
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn failover_takes_one_round_and_is_reproducible() {
    for seed in 1..=20 {
        let first = simulate_leader_death(seed).await;
        assert_eq!(
            first.1, 2,
            "seed {seed}: {first:?} took more than one round"
        );
        assert!(
            first.2 >= Duration::from_millis(120) && first.2 <= Duration::from_millis(460),
            "seed {seed}: {first:?}"
        );
        assert_eq!(
            first,
            simulate_leader_death(seed).await,
            "seed {seed} is not reproducible"
        );
    }
}
