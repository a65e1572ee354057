//! Tests of creating and reading stores offline.

use optimus_common::codec;
use optimus_common::disk::Disk;
use optimus_test_support::disk::{Crash, MemDisk};

use super::*;
use crate::memory_network::MemoryNetwork;
use crate::{NoPeers, Role, SalvageError, Seed, StartError, StoreError, owner, salvage, seed};

const INDEX: u64 = 5_000_000_007;

fn sample_state() -> Vec<u8> {
    let state = State {
        values: BTreeMap::from([("k".to_owned(), 7)]),
        history: vec![(3, "before".to_owned())],
        ..State::default()
    };
    codec::to_msgpack(&state)
}

fn sample_seed() -> Seed {
    Seed {
        node_id: INDEX,
        addr: "new:1".into(),
        term: 9,
        index: INDEX,
        content: sample_state(),
    }
}

#[tokio::test]
async fn seeded_server_leads_continues_at_its_index_and_accepts_learners() {
    let disk = MemDisk::new();
    seed(Arc::new(disk.clone()), &sample_seed()).unwrap();
    disk.crash(Crash::LoseAll);
    assert_eq!(owner(&disk).unwrap(), Some(INDEX));
    let wrong = start(1, disk.clone(), Tuning::fast(), Arc::new(NoPeers)).await;
    assert!(matches!(
        wrong,
        Err(StartError::Store(StoreError::WrongOwner {
            owner: INDEX,
            ..
        }))
    ));

    let network = MemoryNetwork::new();
    let (node, published) = start(
        INDEX,
        disk.clone(),
        Tuning::fast(),
        network.transport(INDEX),
    )
    .await
    .unwrap();
    network.connect(&node);
    node.initialize_single("new:1").await.unwrap(); // no-op: the server is already a member
    until("the seeded server leads", || {
        node.status().role == Role::Leader
    })
    .await;
    assert!(node.status().term > 9);
    let (index, response) = node.propose(add("k", 1)).await.unwrap();
    assert!(index > INDEX, "{index}");
    assert_eq!(
        response,
        Answer {
            before: Some(7),
            after: 8
        }
    );

    let (learner, learner_state) = start(
        index,
        MemDisk::new(),
        Tuning::fast(),
        network.transport(index),
    )
    .await
    .unwrap();
    network.connect(&learner);
    node.add_learner(index, "second:1").await.unwrap();
    node.change_voters([INDEX, index].into()).await.unwrap();
    let (last, _) = node.propose(add("k", 1)).await.unwrap();
    learner.wait_applied(last).await.unwrap();
    until("both servers have the same state", || {
        learner_state.lock().1 == published.lock().1
    })
    .await;
    assert_eq!(published.lock().1.values["k"], 9);

    node.shutdown().await;
    learner.shutdown().await;
    // Salvage the same store again.
    let salvaged = salvage(Arc::new(disk), Kv::default()).unwrap();
    assert_eq!(salvaged.machine.state.values["k"], 9);
    assert_eq!(salvaged.voters, [[INDEX, index].into()]);
    assert_eq!(salvaged.members[&index], "second:1");
}

/// Simulates a power loss after every single change to the disk.
#[tokio::test]
async fn interrupted_seed_is_empty_complete_or_refused() {
    let steps = {
        let disk = MemDisk::new();
        seed(Arc::new(disk.clone()), &sample_seed()).unwrap();
        disk.changes()
    };
    assert!(steps > 20, "{steps}");
    let mut refused = 0;
    let mut whole = 0;
    let mut empty = 0;
    for step in 0..=steps {
        for case in 0..6 {
            let disk = MemDisk::new();
            disk.power_off_after(step);
            let done = seed(Arc::new(disk.clone()), &sample_seed());
            disk.crash(if case == 0 {
                Crash::LoseAll
            } else {
                Crash::Scattered { seed: case }
            });
            if disk.list().unwrap().is_empty() {
                assert!(done.is_err());
                empty += 1; // nothing was written, so the restore can simply be repeated
                continue;
            }
            match owner(&disk) {
                Ok(Some(INDEX)) => {
                    let found = salvage(Arc::new(disk), Kv::default()).unwrap();
                    assert_eq!(
                        (found.last, found.machine.state.values["k"]),
                        ((9, INDEX), 7)
                    );
                    whole += 1;
                }
                Err(StoreError::HalfSeeded { .. }) => {
                    assert!(
                        done.is_err(),
                        "step {step}: an incomplete seed was reported as done"
                    );
                    let started = start(INDEX, disk, Tuning::fast(), Arc::new(NoPeers)).await;
                    assert!(matches!(
                        started,
                        Err(StartError::Store(StoreError::HalfSeeded { .. }))
                    ));
                    refused += 1;
                }
                other => panic!("step {step}, case {case}: {other:?}"),
            }
        }
    }
    assert!(
        refused > 50 && whole > 0 && empty > 0,
        "{refused} refused, {whole} whole, {empty} empty"
    );
}

#[test]
fn seed_requires_an_empty_disk() {
    let disk = MemDisk::new();
    assert_eq!(owner(&disk).unwrap(), None);
    assert!(matches!(
        salvage(Arc::new(disk.clone()), Kv::default()),
        Err(SalvageError::Store(StoreError::Missing { .. }))
    ));
    seed(Arc::new(disk.clone()), &sample_seed()).unwrap();
    assert!(matches!(
        seed(Arc::new(disk), &sample_seed()),
        Err(StoreError::NotEmpty { .. })
    ));
}

/// redb would turn the file into a database with no vote. A server checks the store's owner before it opens it.
#[test]
fn emptied_store_is_rejected_and_left_unchanged() {
    let disk = MemDisk::new();
    seed(Arc::new(disk.clone()), &sample_seed()).unwrap();
    disk.open("raft.redb").unwrap().set_len(0).unwrap();
    for _ in 0..2 {
        let refused = owner(&disk).unwrap_err();
        assert!(
            refused.to_string().contains("raft.redb")
                && refused.to_string().contains("replace this server"),
            "{refused}"
        );
        assert_eq!(disk.open("raft.redb").unwrap().len().unwrap(), 0);
    }
}

#[tokio::test]
async fn salvage_applies_uncommitted_entries_too() {
    let disk = MemDisk::new();
    let network = MemoryNetwork::new();
    let members: BTreeMap<u64, String> = (1..=3).map(|id| (id, format!("s{id}:1"))).collect();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let store = if id == 1 {
            disk.clone()
        } else {
            MemDisk::new()
        };
        let (node, _) = start(id, store, Tuning::fast(), network.transport(id))
            .await
            .unwrap();
        network.connect(&node);
        nodes.push(node);
    }
    nodes[0].initialize(members).await.unwrap();
    until("a leader", || {
        nodes.iter().any(|n| n.status().role == Role::Leader)
    })
    .await;
    let leader = nodes
        .iter()
        .find(|n| n.status().role == Role::Leader)
        .unwrap()
        .clone();
    let mut last = 0;
    for value in 1..=50 {
        last = with_timeout(leader.propose(set("k", value)))
            .await
            .unwrap()
            .0;
        if value == 25 {
            nodes[0].trigger_snapshot().await.unwrap();
        }
    }
    // Each acknowledged write is on a quorum. Wait until the survivor has it too.
    nodes[0].wait_applied(last).await.unwrap();
    let applied = *nodes[0].applied().borrow();
    for id in 2..=3 {
        network.disconnect(id);
    }
    // If the survivor is the leader, this is appended but never acknowledged. Salvage keeps it and reports it as
    // uncommitted.
    let _ =
        tokio::time::timeout(Duration::from_millis(300), nodes[0].propose(set("tail", 1))).await;
    for node in &nodes {
        node.shutdown().await;
    }
    disk.crash(Crash::LoseAll);

    let found = salvage(Arc::new(disk.clone()), Kv::default()).unwrap();
    assert_eq!((found.node_id, found.machine.state.values["k"]), (1, 50));
    assert!(found.last.1 >= applied && found.term >= found.last.0);
    assert_eq!(found.voters, [[1, 2, 3].into()]);
    assert_eq!(found.members[&3], "s3:1");
    if leader.id() == 1 {
        assert_eq!(found.machine.state.values["tail"], 1);
        assert!(found.committed < found.last.1);
    }
    // Salvaging changes nothing, so the store can be read again and the server could still start.
    let salvaged = salvage(Arc::new(disk), Kv::default()).unwrap();
    assert_eq!(
        (salvaged.last, salvaged.machine.state),
        (found.last, found.machine.state)
    );
}

#[tokio::test]
async fn entries_are_read_by_range_and_reveal_purges() {
    let tuning = Tuning {
        keep_logs: 0,
        ..Tuning::fast()
    };
    let (node, _) = start(1, MemDisk::new(), tuning, Arc::new(NoPeers))
        .await
        .unwrap();
    node.initialize_single("a:1").await.unwrap();
    until("the server is the leader", || {
        node.status().role == Role::Leader
    })
    .await;
    let mut indexes = Vec::new();
    for value in 0..10 {
        indexes.push(node.propose(set("k", value)).await.unwrap().0);
    }
    let last = *indexes.last().unwrap();
    let all = node.read_entries(0, u64::MAX, usize::MAX).await.unwrap();
    assert_eq!(
        all.iter().map(|e| e.index).collect::<Vec<_>>(),
        (0..=last).collect::<Vec<_>>()
    );
    let commands: Vec<Command> = all
        .iter()
        .flat_map(|e| &e.commands)
        .map(|c| codec::from_msgpack(c).unwrap())
        .collect();
    assert_eq!(commands, (0..10).map(|v| set("k", v)).collect::<Vec<_>>());
    assert_eq!(node.read_entries(3, 5, usize::MAX).await.unwrap().len(), 3);
    assert_eq!(
        node.read_entries(3, 5, 1).await.unwrap().len(),
        1,
        "at least one"
    );
    assert!(
        node.read_entries(last + 1, u64::MAX, usize::MAX)
            .await
            .unwrap()
            .is_empty()
    );
    node.trigger_snapshot().await.unwrap();
    until("the log is purged", || {
        node.status().purged.is_some_and(|p| p > 3)
    })
    .await;
    let rest = node.read_entries(3, u64::MAX, usize::MAX).await.unwrap();
    assert!(rest.first().is_none_or(|e| e.index > 3), "{rest:?}");
    node.shutdown().await;
}
