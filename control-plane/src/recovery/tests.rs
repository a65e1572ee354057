//! Tests of the archive and scheduled exports on a running server: restarts, purges, several servers and failures.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_common::env::Clock;
use optimus_common::{Span, Timestamp, TokenId};
use optimus_core::state::{ApplyResult, Command, State};
use optimus_host::clock::HostClock;
use optimus_host::disk::HostDisk;
use optimus_host::env::HostEnv;
use optimus_raft::{LogEntry, RaftConfig, RaftNode, Tuning};
use optimus_test_support::disk::MemDisk;
use parking_lot::Mutex;

use super::archive::{Archive, ArchiveError, ArchiveFile, server_dir};
use super::archiver::{Archiver, ArchiverError};
use super::crypt::tests::key_pair;
use super::restore::{self, RestoreError, RestoreSource, RestoreUntil};
use super::schedule::{RecoveryMetrics, Schedule, is_due};
use super::*;
use crate::identity::root_key::RootKey;
use crate::identity::{Identity, ServerNames};
use crate::memory_network::MemoryNetwork;
use crate::store::Store;
use crate::store::consensus::{CoreMachine, RaftConsensus};

struct Server {
    raft: RaftNode<CoreMachine>,
    store: Store,
}

async fn server(tuning: Tuning, data_dir: &Path) -> Server {
    let (machine, consensus) = RaftConsensus::machine();
    let network = MemoryNetwork::new();
    let config = RaftConfig {
        node_id: 1,
        disk: Arc::new(MemDisk::new()),
        machine,
        tuning,
        network: network.transport(1),
    };
    let raft = RaftNode::start(config).await.unwrap();
    raft.initialize_single("a:1").await.unwrap();
    let mut leads = raft.is_leader();
    tokio::time::timeout(Duration::from_secs(20), leads.wait_for(|l| *l))
        .await
        .unwrap()
        .unwrap();
    let store = Store::new(Arc::new(consensus(raft.clone())), HostEnv::new());
    Identity::bootstrap(
        data_dir,
        &store,
        &ServerNames {
            server: 1,
            names: vec![],
        },
    )
    .await
    .unwrap();
    let server = optimus_core::state::ServerFacts {
        name: "s1".into(),
        address: "a:1".into(),
        api: "a:2".into(),
        version: "1".into(),
        level: optimus_core::state::LEVEL,
    };
    let raise = Command::RaiseVersion { to: server.level };
    let admit = Command::AdmitServer {
        token: None,
        server,
        key_fingerprint: vec![1; 32],
    };
    for command in [admit, raise] {
        store.propose(command).await.unwrap();
    }
    Server { raft, store }
}

impl Server {
    async fn create_tokens(&self, n: usize) {
        for _ in 0..n {
            let id = TokenId(self.store.env.new_id());
            let command = Command::CreateToken {
                id,
                secret_hash: vec![1; 32],
                expires_at: self.store.env.clock.now(),
                uses: 1,
                role: Default::default(),
            };
            assert!(matches!(
                self.store.propose(command).await.unwrap(),
                ApplyResult::Done { .. }
            ));
        }
    }

    fn archiver(&self, dir: &Path, encryption_key: &EncryptionKey) -> Archiver {
        self.archiver_with_clock(self.store.env.clock.clone(), dir, encryption_key)
    }

    fn archiver_with_clock(
        &self,
        clock: Arc<dyn Clock>,
        dir: &Path,
        encryption_key: &EncryptionKey,
    ) -> Archiver {
        let disk = Arc::new(HostDisk::open(server_dir(dir, 1)).unwrap());
        let metrics = RecoveryMetrics::register(&crate::metric_registry::Registry::new()).1;
        let mut store = self.store.clone();
        store.env.clock = clock;
        Archiver::new(
            self.raft.clone(),
            store,
            disk,
            encryption_key.clone(),
            Span::secs(7 * 86_400),
            metrics,
        )
    }

    /// Archives all entries, as a start followed by a stop would.
    async fn archive(&self, dir: &Path, encryption_key: &EncryptionKey) {
        self.archiver(dir, encryption_key).step(true).await.unwrap();
    }
}

/// A clock that advances only when the test advances it.
#[derive(Default)]
struct ManualClock(Mutex<Duration>);

impl ManualClock {
    fn advance(&self, time: Duration) {
        *self.0.lock() += time;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        HostClock.now() + Span::from(self.monotonic())
    }
    fn monotonic(&self) -> Duration {
        *self.0.lock()
    }
    fn sleep(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::pending())
    }
}

/// Lists server 1's archive files in write order.
fn files(dir: &Path) -> Vec<ArchiveFile> {
    let names = std::fs::read_dir(server_dir(dir, 1))
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap());
    let mut files: Vec<ArchiveFile> = names.filter_map(|name| ArchiveFile::parse(&name)).collect();
    files.sort_by_key(archive::write_order);
    files
}

fn bases(dir: &Path) -> Vec<std::path::PathBuf> {
    let bases = files(dir)
        .into_iter()
        .filter(|named| matches!(named, ArchiveFile::Base { .. }));
    bases
        .map(|named| server_dir(dir, 1).join(named.name()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_archived_within_a_second_and_then_merged() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("archive");
    let (encryption_key, key, _) = key_pair();
    let server = server(Tuning::fast(), temp.path()).await;
    let clock = Arc::new(ManualClock::default());
    let mut archiver = server.archiver_with_clock(clock.clone(), &dir, &encryption_key);
    archiver.step(false).await.unwrap();
    let mut writes = 0;
    for round in 0..300u64 {
        server.create_tokens(round as usize % 3).await;
        let began = clock.monotonic();
        let changed = server.store.state().index;
        while files(&dir).last().unwrap().end() < changed {
            let due = archiver.step(false).await.unwrap();
            clock.advance(due.unwrap_or_default());
            let took = clock.monotonic() - began;
            assert!(
                took < Duration::from_secs(1),
                "the change was still not archived {took:?} after its commit"
            );
        }
        writes += usize::from(!round.is_multiple_of(3));
        clock.advance(Duration::from_millis(round * 370 % 4000));
        archiver.step(false).await.unwrap();
    }
    let file_count = files(&dir).len();
    assert!(
        file_count * 3 < writes,
        "segments must be merged: {file_count} files for {writes} writes"
    );
    // A restore also works if the archiver dies here, leaving already merged segments behind.
    let archives = [dir.clone()];
    let first = bases(&dir).remove(0);
    let digest = || {
        restore::read(&RestoreSource {
            export: &first,
            archives: &archives,
            until: RestoreUntil::End,
            key: &key,
        })
        .unwrap()
        .state
        .digest()
    };
    assert_eq!(digest(), server.store.state().digest());
    assert!(!archive::merged_segments(&files(&dir)).is_empty());
    drop(archiver);
    server.archive(&dir, &encryption_key).await;
    assert_eq!(archive::merged_segments(&files(&dir)), []);
    assert_eq!(digest(), server.store.state().digest());

    // The state changes just before the next day's base is written.
    let cluster = server.store.state().cluster.as_ref().unwrap().id;
    server.create_tokens(3).await;
    let mut archiver = server.archiver(&dir, &encryption_key);
    archiver.step(true).await.unwrap();
    server.create_tokens(2).await;
    archiver.write_base(cluster).await.unwrap();
    server.create_tokens(1).await;
    archiver.step(true).await.unwrap();
    assert_eq!(
        (bases(&dir).len(), digest()),
        (2, server.store.state().digest()),
        "a restore from the first base must continue through the second"
    );
    server.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archiver_recovers_after_a_failure() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("archive");
    let (encryption_key, ..) = key_pair();
    let server = server(Tuning::fast(), temp.path()).await;
    let clock = Arc::new(ManualClock::default());
    let mut archiver = server.archiver_with_clock(clock.clone(), &dir, &encryption_key);
    archiver.step(false).await.unwrap();
    for minute in 0..4 {
        // Write two segments, which are then merged.
        for _ in 0..2 {
            server.create_tokens(1).await;
            archiver.step(false).await.unwrap();
            clock.advance(Duration::from_secs(1));
            archiver.step(false).await.unwrap();
        }
        clock.advance(Duration::from_secs(60));
        archiver.step(false).await.unwrap();
        assert_eq!(
            archive::merged_segments(&files(&dir)).len(),
            2,
            "minute {minute}"
        );
        if minute == 1 {
            archiver.reset();
        }
    }
    server.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_replays_to_the_same_state_and_restarts_after_a_purge() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("archive");
    let (encryption_key, key, _) = key_pair();
    let server = server(
        Tuning {
            keep_logs: 0,
            ..Tuning::fast()
        },
        temp.path(),
    )
    .await;
    for n in [3, 0, 5, 1] {
        server.create_tokens(n).await;
        server.archive(&dir, &encryption_key).await;
    }
    let archives = [dir.clone()];
    let source = |export, until| RestoreSource {
        export,
        archives: &archives,
        until,
        key: &key,
    };
    let first = bases(&dir).remove(0);
    let restored = restore::read(&source(&first, RestoreUntil::End)).unwrap();
    assert_eq!(
        restored.state.digest(),
        server.store.state().digest(),
        "the replay must produce the same state"
    );
    let export = restored.export.clone();
    let middle = restore::read(&source(&first, RestoreUntil::Index(export.index + 2))).unwrap();
    assert_eq!((middle.state.index, middle.replayed), (export.index + 2, 2));
    let early = restore::read(&source(&first, RestoreUntil::Index(export.index - 1)));
    assert!(matches!(early, Err(RestoreError::LaterIndex { .. })));
    let elsewhere = tempfile::tempdir().unwrap();
    assert!(
        restored
            .check_root_key(&RootKey::create(elsewhere.path(), &HostEnv::new()).unwrap())
            .is_err()
    );

    // The log is purged while the archiver is not running.
    let end = server.store.state().index;
    server.create_tokens(4).await;
    server.raft.trigger_snapshot().await.unwrap();
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while server.raft.status().purged.is_none_or(|p| p <= end + 1) {
        assert!(std::time::Instant::now() < deadline, "not purged");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    server.archive(&dir, &encryption_key).await;
    server.create_tokens(2).await;
    server.archive(&dir, &encryption_key).await;
    assert_eq!(bases(&dir).len(), 2, "a new chain begins");
    let gap = restore::read(&source(&first, RestoreUntil::End)).unwrap_err();
    assert!(
        matches!(gap, RestoreError::Archive(ArchiveError::Gap { from, .. }) if from == end + 1),
        "{gap}"
    );
    let upto = restore::read(&source(&first, RestoreUntil::Index(end))).unwrap();
    assert_eq!(
        upto.reached, end,
        "entries before the gap must still be restorable"
    );
    let second = bases(&dir).remove(1);
    let restored = restore::read(&source(&second, RestoreUntil::End)).unwrap();
    assert_eq!(restored.state.digest(), server.store.state().digest());
    server.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_cluster_is_refused() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("archive");
    let (encryption_key, ..) = key_pair();
    let homes = [temp.path().join("a"), temp.path().join("b")];
    homes.iter().for_each(|h| std::fs::create_dir(h).unwrap());
    let one = server(Tuning::fast(), &homes[0]).await;
    let two = server(Tuning::fast(), &homes[1]).await;
    one.archive(&dir, &encryption_key).await;
    let refused = two.archiver(&dir, &encryption_key).step(true).await;
    assert!(
        matches!(refused, Err(ArchiverError::Foreign { .. })),
        "{refused:?}"
    );
    one.raft.shutdown().await;
    two.raft.shutdown().await;
}

#[test]
fn archives_of_two_servers_cover_each_other_and_must_agree() {
    let temp = tempfile::tempdir().unwrap();
    let (encryption_key, key, _) = key_pair();
    let cluster = optimus_common::ClusterId(HostEnv::new().new_id());
    let put = |server: u64, from: u64, to: u64, salt: u8| {
        let entries: Vec<LogEntry> = (from..=to)
            .map(|index| LogEntry {
                term: 1,
                index,
                commands: vec![vec![index as u8, salt].into()],
            })
            .collect();
        let head = archive::ArchiveSegmentHeader {
            cluster,
            server,
            from,
            to,
            times: None,
            previous: [0; 32],
        };
        let dir = server_dir(temp.path(), server);
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(
            dir.join(ArchiveFile::Segment { from, to }.name()),
            archive::seal(&encryption_key, &head, &entries).unwrap(),
        )
        .unwrap();
    };
    let walk = || {
        let mut indexes = Vec::new();
        let archive = Archive::open(&[temp.path().to_owned()], cluster)?;
        archive.walk(2, u64::MAX, &key, |e| -> Result<bool, ArchiveError> {
            indexes.push(e.index);
            Ok(true)
        })?;
        Ok::<_, ArchiveError>(indexes)
    };
    assert!(matches!(walk(), Err(ArchiveError::Empty { .. })));
    // Each server's archive has a gap that the other fills.
    put(1, 1, 4, 0);
    put(2, 3, 8, 0);
    put(1, 8, 9, 0);
    assert_eq!(walk().unwrap(), (3..=9).collect::<Vec<_>>());
    put(3, 4, 5, 1);
    assert!(matches!(
        walk(),
        Err(ArchiveError::Differs { index: 4, .. })
    ));
    std::fs::remove_dir_all(server_dir(temp.path(), 3)).unwrap();
    // A segment that directly follows another from the same server must link to it.
    put(2, 9, 10, 0);
    assert!(matches!(walk(), Err(ArchiveError::Chain { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_exports_are_timed_pruned_and_readable() {
    let temp = tempfile::tempdir().unwrap();
    let (lock, key, _) = key_pair();
    let server = server(Tuning::fast(), temp.path()).await;
    let disk = MemDisk::new();
    let export_metrics = RecoveryMetrics::register(&crate::metric_registry::Registry::new()).0;
    let mut schedule = Schedule {
        store: server.store.clone(),
        disk: Arc::new(disk.clone()),
        encryption_key: lock,
        every: Span::secs(3600),
        keep: 2,
        metrics: export_metrics,
    };
    assert!(schedule.step().await.unwrap());
    assert!(!schedule.step().await.unwrap(), "not due again");
    schedule.every = Span(0);
    for _ in 0..3 {
        server.create_tokens(1).await;
        assert!(schedule.step().await.unwrap());
    }
    let names = disk.list().unwrap();
    assert_eq!(names.len(), 2, "{names:?}");
    let file = disk.open(&names[1]).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    let export = export::read(&bytes[..], &key).unwrap();
    let state: Arc<State> = server.store.state();
    assert_eq!(export.state.digest(), state.digest());
    // A full disk loses only the new export.
    disk.set_capacity(Some(100));
    assert!(schedule.step().await.is_err());
    assert_eq!(disk.list().unwrap(), names);
    server.raft.shutdown().await;
}

#[test]
fn a_clock_that_was_set_back_does_not_stop_the_exports() {
    let hour = Span::secs(3600);
    let at = |s: u64| optimus_common::Timestamp(s * 1000);
    assert!(is_due(None, hour, at(0)));
    assert!(!is_due(Some(at(7200)), hour, at(7201)) && is_due(Some(at(7200)), hour, at(10_800)));
    assert!(is_due(Some(at(900_000)), hour, at(7200)));
}
