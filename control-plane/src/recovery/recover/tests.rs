//! Recovery tests: three servers run the real state machine on real directories, two are lost and the third is
//! recovered.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;

use optimus_common::{Span, TokenId};
use optimus_core::state::{Command, LEVEL, ServerFacts};
use optimus_host::env::HostEnv;
use optimus_raft::{RaftConfig, RaftNode, Role, Tuning};
use optimus_test_support::until;

use super::*;
use crate::identity::{Identity, ServerNames};
use crate::memory_network::MemoryNetwork;
use crate::store::Store;
use crate::store::consensus::{CoreMachine, RaftConsensus};

/// A fake probe for which only the listed servers are reachable.
struct FakeProbe(Vec<u64>);

impl ServerProbe for FakeProbe {
    fn is_reachable(&self, peer: &Peer) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        let reachable = self.0.contains(&peer.id);
        Box::pin(async move { reachable })
    }
}

struct Server {
    raft: RaftNode<CoreMachine>,
    store: Store,
}

async fn server(dir: &Path, id: u64, network: &MemoryNetwork) -> Server {
    let disk = HostDisk::open(dir.join(RAFT_DIR)).unwrap();
    let (machine, consensus) = RaftConsensus::machine();
    let config = RaftConfig {
        node_id: id,
        disk: Arc::new(disk),
        machine,
        tuning: Tuning::fast(),
        network: network.transport(id),
    };
    let raft = RaftNode::start(config).await.unwrap();
    network.connect(&raft);
    let store = Store::new(Arc::new(consensus(raft.clone())), HostEnv::new());
    Server { raft, store }
}

async fn token(store: &Store) -> TokenId {
    let id = TokenId(store.env.new_id());
    let expires_at = store.env.clock.now() + Span::secs(3600);
    let command = Command::CreateToken {
        id,
        secret_hash: vec![1; 32],
        expires_at,
        uses: 1,
        role: Default::default(),
    };
    assert!(matches!(
        store.propose(command).await.unwrap(),
        ApplyResult::Done { .. }
    ));
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_recovers_with_all_its_data_and_former_servers_cannot_rejoin() {
    let env = HostEnv::new();
    let temp = tempfile::tempdir().unwrap();
    let dirs: BTreeMap<u64, PathBuf> = (1..=3)
        .map(|id| (id, temp.path().join(format!("s{id}"))))
        .collect();
    let network = MemoryNetwork::new();
    let mut servers = BTreeMap::new();
    for (id, dir) in &dirs {
        std::fs::create_dir(dir).unwrap();
        servers.insert(*id, server(dir, *id, &network).await);
    }
    servers[&1]
        .raft
        .initialize(dirs.keys().map(|id| (*id, format!("s{id}:1"))).collect())
        .await
        .unwrap();
    let mut leader = 0;
    until("a leader", || {
        let found = servers
            .iter()
            .find(|(_, s)| s.raft.status().role == Role::Leader);
        found.inspect(|(id, _)| leader = **id).is_some()
    })
    .await;
    let names = ServerNames {
        server: leader,
        names: vec![],
    };
    let identity = Identity::bootstrap(&dirs[&leader], &servers[&leader].store, &names)
        .await
        .unwrap();
    // Like a typical first server, server 1 registers an address that differs from its listen address.
    let facts = ServerFacts {
        name: "s1".into(),
        address: "reached:1".into(),
        api: "reached:2".into(),
        version: "1".into(),
        level: LEVEL,
    };
    let admitted = servers[&leader]
        .store
        .propose(Command::AdmitServer {
            token: None,
            server: facts,
            key_fingerprint: vec![1; 32],
        })
        .await;
    assert!(matches!(admitted.unwrap(), ApplyResult::Done { .. }));
    let raise = Command::RaiseVersion { to: LEVEL };
    servers[&leader].store.propose(raise).await.unwrap();
    let mut tokens = Vec::new();
    for _ in 0..20 {
        tokens.push(token(&servers[&leader].store).await);
    }
    let address_of = |id: u64| {
        if id == 1 {
            "reached:1".to_owned()
        } else {
            format!("s{id}:1")
        }
    };
    // A follower survives. Wait until it has all acknowledged writes, as it would as part of any quorum of two.
    let survivor = *dirs.keys().find(|id| **id != leader).unwrap();
    let last = *servers[&leader].raft.applied().borrow();
    servers[&survivor].raft.wait_applied(last).await.unwrap();
    std::fs::copy(
        dirs[&leader].join("root.key"),
        dirs[&survivor].join("root.key"),
    )
    .unwrap();

    // Recovery is impossible while the server is running.
    assert!(matches!(
        inspect(&dirs[&survivor]),
        Err(RecoverError::Open { .. })
    ));
    for id in [1, 2, 3] {
        network.disconnect(id);
    }
    let old: Vec<u64> = dirs.keys().copied().filter(|id| *id != survivor).collect();
    for (_, server) in servers {
        server.raft.shutdown().await;
    }

    let found = inspect(&dirs[&survivor]).unwrap();
    assert_eq!(
        (found.salvaged.node_id, found.addr()),
        (survivor, Some(address_of(survivor).as_str()))
    );
    let members: BTreeMap<u64, String> = dirs.keys().map(|id| (*id, address_of(*id))).collect();
    assert_eq!(
        found.salvaged.members, members,
        "servers must be probed at their registered addresses"
    );
    // Recovery is refused while a majority is reachable, which takes only one other server.
    for reachable in [vec![old[0]], vec![old[1]], old.clone()] {
        let refused = refuse_reachable_majority(&found.salvaged, &FakeProbe(reachable.clone()))
            .await
            .unwrap_err();
        assert!(
            refused.to_string().contains("start this server instead"),
            "{refused}"
        );
    }
    let reached = refuse_reachable_majority(&found.salvaged, &FakeProbe(vec![]))
        .await
        .unwrap();
    assert_eq!(
        reached,
        ProbeResults {
            reachable: vec![],
            unreachable: old.clone()
        }
    );
    let foreign_key = RootKey::create(temp.path(), &env).unwrap();
    assert!(matches!(
        found.root_key(Some(foreign_key)),
        Err(RecoverError::RootKey(_))
    ));
    let key = found.root_key(None).unwrap();
    let last_index = found.salvaged.last.1;
    let recovered = found.write(&key, "new:1", &env).unwrap();
    assert!(
        recovered.old_store.join("raft.redb").exists(),
        "the old store is kept"
    );

    // The survivor leads alone under its new id, with all its data.
    let network = MemoryNetwork::new();
    let id = recovered.timeline.server;
    assert!(id > last_index + lineage::GAP - 1);
    let recovered_server = server(&dirs[&survivor], id, &network).await;
    until("the survivor leads", || {
        recovered_server.raft.status().role == Role::Leader
    })
    .await;
    assert_eq!(recovered_server.raft.status().voters, [id]);
    let state = recovered_server.store.state();
    assert_eq!(state.cluster.as_ref().unwrap().id, identity.cluster());
    assert!(
        tokens.iter().all(|t| state.tokens.contains_key(t)),
        "an acknowledged write is missing"
    );
    assert!(state.index >= last_index + lineage::GAP);
    let names = ServerNames {
        server: id,
        names: vec![],
    };
    let reopened = Identity::bootstrap(&dirs[&survivor], &recovered_server.store, &names)
        .await
        .unwrap();
    assert_eq!(reopened.ca_der(), identity.ca_der());

    // A former server returns with its old store. Neither treats the other as a member.
    let former_server = server(&dirs[&old[0]], old[0], &network).await;
    let term = recovered_server.raft.status().term;
    token(&recovered_server.store).await;
    assert_eq!(former_server.raft.status().leader, None);
    assert_eq!(
        recovered_server.raft.status().term,
        term,
        "a former server must not trigger an election"
    );
    assert!(
        !former_server
            .store
            .state()
            .tokens
            .keys()
            .eq(recovered_server.store.state().tokens.keys())
    );
    former_server.raft.shutdown().await;

    // A new server joins, first as a learner.
    let fresh = temp.path().join("fresh");
    std::fs::create_dir(&fresh).unwrap();
    let joined = *recovered_server.raft.applied().borrow() + 1;
    let second = server(&fresh, joined, &network).await;
    recovered_server
        .raft
        .add_learner(joined, "second:1")
        .await
        .unwrap();
    recovered_server
        .raft
        .change_voters([id, joined].into())
        .await
        .unwrap();
    let last = token(&recovered_server.store).await;
    until("the new server holds everything", || {
        let state = second.store.state();
        state.tokens.contains_key(&last) && tokens.iter().all(|t| state.tokens.contains_key(t))
    })
    .await;
    recovered_server.raft.shutdown().await;
    second.raft.shutdown().await;
}

#[tokio::test]
async fn recovery_is_refused_by_a_majority_of_every_voter_set() {
    let found = |voters: Vec<BTreeSet<u64>>| Salvaged {
        machine: (),
        node_id: 1,
        term: 1,
        last: (1, 1),
        committed: 1,
        lost: 0,
        members: voters
            .iter()
            .flatten()
            .map(|id| (*id, String::new()))
            .collect(),
        voters,
    };
    let check = |found: Salvaged<()>, up: Vec<u64>| async move {
        refuse_reachable_majority(&found, &FakeProbe(up)).await
    };
    let five = || found(vec![[1, 2, 3, 4, 5].into()]);
    assert!(check(five(), vec![2]).await.is_ok());
    assert!(matches!(
        check(five(), vec![2, 5]).await,
        Err(RecoverError::MajorityReachable { voters: 5, .. })
    ));
    let joint = || found(vec![[1, 2, 3].into(), [1, 4, 5].into()]);
    assert!(
        check(joint(), vec![2]).await.is_ok(),
        "the second set has no majority"
    );
    assert!(check(joint(), vec![2, 4]).await.is_err());
    assert!(matches!(
        check(found(vec![[2, 3].into()]), vec![]).await,
        Err(RecoverError::NoVoter)
    ));
    assert!(matches!(
        check(found(vec![[1].into()]), vec![]).await,
        Err(RecoverError::Alone)
    ));
}

/// The survivor last knew of three voters and two newly joined learners.
#[tokio::test]
async fn learners_that_may_have_been_promoted_are_probed_too() {
    let found = Salvaged {
        machine: (),
        node_id: 3,
        term: 1,
        last: (1, 1),
        committed: 1,
        lost: 0,
        members: (1..=5).map(|id| (id, String::new())).collect(),
        voters: vec![[1, 2, 3].into()],
    };
    let refused = refuse_reachable_majority(&found, &FakeProbe(vec![4, 5]))
        .await
        .unwrap_err();
    assert!(
        matches!(&refused, RecoverError::MayVote { reachable } if *reachable == [4, 5]),
        "{refused}"
    );
    let reached = refuse_reachable_majority(&found, &FakeProbe(vec![4]))
        .await
        .unwrap();
    assert_eq!(
        reached,
        ProbeResults {
            reachable: vec![4],
            unreachable: vec![1, 2, 5]
        }
    );
}
