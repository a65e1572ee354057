//! Tests of remote repositories, in a bucket and on another node. restic must be able to read them all.

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use optimus_backup_engine::engine::Engine as _;
use optimus_backup_engine::restic::Restic;
use optimus_backup_engine::storage::{self, Kind, WalFile, append_only_server};
use optimus_backup_engine::worker;
use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupLimits, BackupTaskOutput, CopyParams, FailureKind,
    RepositoryConfig, RepositoryStorage, WorkerJob, WorkerTask,
};
use optimus_common::time::{Span, Timestamp};
use parking_lot::Mutex;

use crate::bucket::Server;
use crate::support::*;

fn open(repo_config: &RepositoryConfig) -> Restic {
    Restic::open_at(repo_config, true, Arc::default()).unwrap()
}

#[test]
fn backup_over_a_flaky_connection_to_a_bucket_is_readable_by_restic() {
    let fixture = Fixture::new();
    let server = Server::new();
    fixture.create_files();
    for n in 0..200 {
        fs::create_dir(fixture.data.join(format!("dir-{n}"))).unwrap();
        fs::write(
            fixture.data.join(format!("dir-{n}/file")),
            format!("file {n}"),
        )
        .unwrap();
    }
    let (endpoint, faults) = server.flaky_proxy();
    let repo_config = server.config(endpoint);
    let first = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    assert!(
        server
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    let out = fixture.dir.path().join("by-restic");
    server.restic(&["restore", "latest", "--target", out.to_str().unwrap()]);
    assert_same_tree(&fixture.data, &out.join("data"));

    fs::remove_file(fixture.data.join("random")).unwrap();
    let before = faults.load(Ordering::Relaxed);
    let second = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    let ours = fixture.dir.path().join("ours");
    open(&repo_config)
        .restore(&restore_params(&second.snapshot, &ours))
        .unwrap();
    assert_same_tree(&fixture.data, &ours.join("data"));
    // At least one request in four fails.
    let after = faults.load(Ordering::Relaxed);
    assert!(
        after - before < 100,
        "{before} faults before and {after} after: reads of directories and small files must be batched"
    );
    let before = open(&repo_config).usage().unwrap();
    assert!(
        before.snapshots == 2
            && before.unique_bytes > 3_000_000
            && before.restored_bytes > before.unique_bytes,
        "{before:?}"
    );
    open(&repo_config)
        .forget(&[first.snapshot], Span(0))
        .unwrap();
    open(&repo_config).forget(&[], Span(0)).unwrap();
    assert!(open(&repo_config).usage().unwrap().stored_bytes + 2_000_000 < before.stored_bytes);
    assert!(
        server
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    assert!(
        faults.load(Ordering::Relaxed) > 10,
        "the proxy injected too few faults"
    );
}

#[test]
fn wrong_key_or_bucket_fails_fast_and_config_is_not_overwritten() {
    let fixture = Fixture::new();
    let server = Server::new();
    // The server takes some seconds for its first response.
    let storage = storage::open(&server.config(server.endpoint()).storage).unwrap();
    assert_eq!(storage.list(Kind::Config).unwrap(), []);
    let began = Instant::now();
    let failed = |change: &dyn Fn(&mut optimus_common::backup::S3Location)| {
        let mut repo_config = server.config(server.endpoint());
        if let RepositoryStorage::S3(site) = &mut repo_config.storage {
            change(site);
        }
        Restic::open_at(&repo_config, true, Arc::default())
            .err()
            .unwrap()
    };
    let wrong = failed(&|site| {
        site.credentials = crate::bucket::access_key(crate::bucket::KEY_ID, "another")
    });
    assert_eq!(wrong.kind, FailureKind::Storage);
    assert!(
        wrong.message.contains("SignatureDoesNotMatch")
            && wrong
                .message
                .contains("check that the access keys are correct"),
        "{wrong}"
    );
    assert!(!wrong.message.contains("X-Amz-Signature"), "{wrong}");
    let missing = failed(&|site| site.bucket = "no-such-bucket".into());
    assert!(missing.message.contains("NoSuchBucket"), "{missing}");
    assert!(
        began.elapsed().as_secs() < 10,
        "permanent errors must not be retried"
    );
    assert_eq!(storage.list(Kind::Config).unwrap(), []);

    fs::write(fixture.data.join("file"), "content").unwrap();
    open(&server.config(server.endpoint()))
        .backup(&fixture.backup_params())
        .unwrap();
    let config = storage.read(Kind::Config, &Default::default()).unwrap();
    storage
        .write(Kind::Config, &Default::default(), vec![config])
        .unwrap();
    let again = storage
        .write(
            Kind::Config,
            &Default::default(),
            vec![b"another"[..].into()],
        )
        .unwrap_err();
    assert_eq!(again.kind(), io::ErrorKind::AlreadyExists, "{again}");
}

#[test]
fn wal_files_in_a_bucket_keep_their_timestamps() {
    let server = Server::new();
    let storage = storage::open(&server.config(server.endpoint()).storage).unwrap();
    let files =
        [("7/1.zst.age", &b"a change"[..]), ("restored-2", &b""[..])].map(|(path, content)| {
            let file = WalFile {
                at: Timestamp(1_777_897_800_250),
                path: path.into(),
                size: content.len() as u64,
            };
            storage.write_wal("db", &file, content.into()).unwrap();
            assert_eq!(storage.read_wal("db", &file).unwrap(), content);
            file
        });
    assert_eq!(storage.list_wal("db").unwrap(), files);
}

/// Environment variable that makes this binary act as a worker, which runs the job on its stdin.
const WORKER_ENV: &str = "OPTIMUS_TEST_BACKUP_WORKER";

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

extern "C" fn before_main() {
    if env::var_os(WORKER_ENV).is_some() {
        // SAFETY: plain signal(2). The standard library would do this only when it calls `main`.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
        std::process::exit(i32::from(!worker::run()));
    }
}

/// Runs a job in a worker process and returns its failure after the process has exited.
fn failure_of(repository: RepositoryConfig, task: WorkerTask) -> BackupFailure {
    let mut worker = Command::new(env::current_exe().unwrap());
    worker
        .env(WORKER_ENV, "")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut worker = worker.spawn().unwrap();
    let mut input = worker.stdin.take().unwrap();
    writeln!(
        input,
        "{}",
        serde_json::to_string(&WorkerJob { repository, task }).unwrap()
    )
    .unwrap();
    let output = String::from_utf8(worker.wait_with_output().unwrap().stdout).unwrap(); // its stdin stays open until here
    let last = output
        .lines()
        .last()
        .and_then(|line| serde_json::from_str(&line[line.find('{')?..]).ok());
    let Some(BackupEvent::Failed(failure)) = last else {
        panic!("{output}")
    };
    failure
}

#[test]
fn revoked_keys_are_reported_and_valid_ones_resume() {
    let fixture = Fixture::new();
    let server = Server::new();
    fixture.create_files();
    fs::write(fixture.data.join("large"), random_bytes(2, 40 << 20)).unwrap(); // several packs
    let repo_config = server.config(server.endpoint());
    let refused = failure_of(
        server.config_with_expiring_keys("backup"),
        WorkerTask::Backup(fixture.backup_params()),
    );
    assert_eq!(refused.kind, FailureKind::Storage, "{refused}");
    assert!(
        refused.message.contains("403")
            && refused
                .message
                .contains("check that the access keys are correct"),
        "{refused}"
    );
    let storage = storage::open(&repo_config.storage).unwrap();
    let file_count = |kind| storage.list(kind).unwrap().len();
    assert_eq!(
        (
            file_count(Kind::Pack),
            file_count(Kind::Snapshot),
            file_count(Kind::Lock)
        ),
        (2, 0, 1),
        "expected two packs, no snapshot, and the lock that the worker could not remove"
    );
    let created = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    assert_eq!(
        file_count(Kind::Lock),
        0,
        "the lock of a dead worker must be removed"
    );

    let target = fixture.dir.path().join("out");
    let refused = failure_of(
        server.config_with_expiring_keys("restore"),
        WorkerTask::Restore(restore_params(&created.snapshot, &target)),
    );
    assert!(
        refused.kind == FailureKind::Storage
            && refused
                .message
                .contains("check that the access keys are correct"),
        "{refused}"
    );
    assert!(
        !target.join("data").exists(),
        "a failed restore must not leave data under its final name"
    );

    open(&repo_config).forget(&[], Span(0)).unwrap(); // needs the exclusive lock
    assert!(
        server
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    fs::remove_dir_all(&target).unwrap();
    open(&repo_config)
        .restore(&restore_params(&created.snapshot, &target))
        .unwrap();
    assert_same_tree(&fixture.data, &target.join("data"));
}

#[test]
fn snapshots_are_copied_once_and_only_whole_ones() {
    let fixture = Fixture::new();
    let server = Server::new();
    fixture.create_files();
    let mut snapshots = vec![
        fixture
            .open()
            .backup(&fixture.backup_params())
            .unwrap()
            .snapshot,
    ];
    let copy = |snapshots: &[String]| {
        let to = server.config(server.endpoint());
        let workload = fixture.backup_params().workload;
        let params = CopyParams {
            snapshots: snapshots.to_vec(),
            to,
            may_create: true,
            workload,
        };
        fixture.open().copy(&params)
    };
    let log = WalFile {
        at: Timestamp(1_777_897_800_250),
        path: "7/00000002.history.zst.age".into(),
        size: 1,
    };
    storage::open(&fixture.config().storage)
        .unwrap()
        .write_wal("db", &log, b"x"[..].into())
        .unwrap();
    let BackupTaskOutput::Copied {
        snapshots: first,
        usage,
    } = copy(&snapshots).unwrap()
    else {
        panic!("expected a copy result")
    };
    assert_eq!(
        storage::open(&server.config(server.endpoint()).storage)
            .unwrap()
            .list_wal("db")
            .unwrap(),
        [log],
        "the WAL archive must be copied with the snapshots"
    );
    assert_eq!(
        (
            first.len(),
            first[0].source_snapshot.as_str(),
            usage.snapshots
        ),
        (1, snapshots[0].as_str(), 1)
    );
    fs::write(fixture.data.join("log"), "another line\n").unwrap();
    snapshots.push(
        fixture
            .open()
            .backup(&fixture.backup_params())
            .unwrap()
            .snapshot,
    );
    let BackupTaskOutput::Copied {
        snapshots: both,
        usage: after,
    } = copy(&snapshots).unwrap()
    else {
        panic!("expected a copy result")
    };
    assert_eq!(
        (both.len(), both[0].snapshot.as_str()),
        (2, first[0].snapshot.as_str()),
        "the first is not copied again"
    );
    assert!(
        after.stored_bytes < usage.stored_bytes + 50_000,
        "{usage:?} {after:?}"
    );
    assert!(
        server
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    let out = fixture.dir.path().join("by-restic");
    server.restic(&[
        "restore",
        &both[1].snapshot,
        "--target",
        out.to_str().unwrap(),
    ]);
    assert_same_tree(&fixture.data, &out.join("data"));

    // The library would silently copy an incomplete snapshot.
    fs::write(fixture.data.join("new"), random_bytes(9, 2_000_000)).unwrap();
    let before = files_below(&fixture.repo.join("index"));
    snapshots.push(
        fixture
            .open()
            .backup(&fixture.backup_params())
            .unwrap()
            .snapshot,
    );
    let new = files_below(&fixture.repo.join("index"))
        .into_iter()
        .find(|file| !before.contains(file))
        .unwrap();
    fs::remove_file(new).unwrap();
    assert_eq!(copy(&snapshots).unwrap_err().kind, FailureKind::Damaged);
    assert_eq!(
        open(&server.config(server.endpoint()))
            .snapshots()
            .unwrap()
            .len(),
        2
    );
}

#[derive(Default)]
struct RelayState {
    opened: AtomicUsize,
    /// If set, open connections are cut, and new ones get this reply: a status byte and the reason.
    rejection: Mutex<Option<Vec<u8>>>,
    /// If set, only the first connection is accepted.
    is_full: std::sync::atomic::AtomicBool,
}

/// Stands in for the agents and the server between two workers: a socket whose connections break after carrying a
/// number of bytes.
fn start_relay(socket: &Path, directory: &Path, breaks_after: usize) -> Arc<RelayState> {
    struct Breaks(UnixStream, usize, Arc<RelayState>);
    impl Read for Breaks {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let limit = into.len().min(self.1);
            if limit == 0 || self.2.rejection.lock().is_some() {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            let read = self.0.read(&mut into[..limit])?;
            self.1 -= read;
            Ok(read)
        }
    }
    let listener = UnixListener::bind(socket).unwrap();
    let directory = directory.to_owned();
    let relay = Arc::new(RelayState::default());
    let shared = relay.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let directory = directory.clone();
            let relay = shared.clone();
            // Each connection lasts longer than the previous one, so that the largest file eventually gets through.
            let number = relay.opened.fetch_add(1, Ordering::Relaxed) + 1;
            let byte_budget = breaks_after.saturating_mul(number);
            std::thread::spawn(move || {
                let is_full = number > 1 && relay.is_full.load(Ordering::Relaxed);
                let shut = relay
                    .rejection
                    .lock()
                    .clone()
                    .or(is_full.then(|| b"\0full".to_vec()));
                stream.write_all(shut.as_deref().unwrap_or(&[1]))?;
                if shut.is_some() {
                    return Ok(());
                }
                append_only_server::serve(
                    &directory,
                    Breaks(stream.try_clone()?, byte_budget, relay),
                    stream,
                )
            });
        }
    });
    relay
}

type HostedRepository = (RepositoryConfig, PathBuf, Arc<RelayState>);

fn hosted_repository_in(
    fixture: &Fixture,
    directory: PathBuf,
    breaks_after: usize,
) -> HostedRepository {
    let socket = fixture.dir.path().join("way");
    let relay = start_relay(&socket, &directory, breaks_after);
    let site = RepositoryStorage::Node {
        name: "backup-1".into(),
        socket,
    };
    (
        RepositoryConfig::new(site, secret(PASSWORD)),
        directory,
        relay,
    )
}

fn hosted_repository(fixture: &Fixture, breaks_after: usize) -> HostedRepository {
    hosted_repository_in(
        fixture,
        fixture.dir.path().join("kept/shop/prod"),
        breaks_after,
    )
}

#[test]
fn backup_to_another_node_survives_repeated_disconnects() {
    let mut fixture = Fixture::new();
    fixture.create_files();
    let (repo_config, directory, relay) = hosted_repository(&fixture, 700_000);
    let created = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    assert!(
        relay.opened.load(Ordering::Relaxed) > 3,
        "the relay must have dropped the connection several times"
    );
    let out = fixture.dir.path().join("out");
    open(&repo_config)
        .restore(&restore_params(&created.snapshot, &out))
        .unwrap();
    assert_same_tree(&fixture.data, &out.join("data"));
    fixture.repo = directory;
    assert!(
        fixture
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
}

#[test]
fn backup_to_another_node_needs_only_one_connection() {
    let fixture = Fixture::new();
    fixture.create_files();
    fs::write(fixture.data.join("large"), random_bytes(2, 60 << 20)).unwrap(); // several packs
    let (repo_config, _, relay) = hosted_repository(&fixture, usize::MAX);
    relay.is_full.store(true, Ordering::Relaxed);
    let repository = open(&repo_config);
    let created = repository.backup(&fixture.backup_params()).unwrap();
    let out = fixture.dir.path().join("out");
    repository
        .restore(&restore_params(&created.snapshot, &out))
        .unwrap();
    assert_same_tree(&fixture.data, &out.join("data"));
    assert!(
        relay.opened.load(Ordering::Relaxed) > 1,
        "a further connection must have been tried"
    );
}

/// Checks that a backup fails with `reason` when the hosting node stops accepting data midway: its disk is full, or
/// connections are refused with the status byte `shut`. After `repair`, backups resume and nothing is lost.
fn assert_fails_then_recovers(
    fixture: &mut Fixture,
    (repo_config, directory, relay): HostedRepository,
    shut: Option<u8>,
    reason: &str,
    repair: impl FnOnce(),
) {
    fixture.create_files();
    let first = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    fs::write(fixture.data.join("large"), random_bytes(2, 60 << 20)).unwrap(); // several packs
    let packs = || files_below(&directory.join("data")).len();
    let before = packs();
    let limits = BackupLimits {
        rate: Some(20 << 20),
        ..BackupLimits::default()
    };
    let refused = std::thread::scope(|threads| {
        let backup = threads.spawn(|| {
            failure_of(
                RepositoryConfig {
                    limits,
                    ..repo_config.clone()
                },
                WorkerTask::Backup(fixture.backup_params()),
            )
        });
        if let Some(byte) = shut {
            while packs() == before && !backup.is_finished() {
                std::thread::sleep(Duration::from_millis(5));
            }
            *relay.rejection.lock() = Some([&[byte], reason.as_bytes()].concat());
        }
        backup.join().unwrap()
    });
    assert_eq!(refused.kind, FailureKind::Storage, "{refused}");
    assert!(
        refused.message.contains("node backup-1") && refused.message.contains(reason),
        "{refused}"
    );
    assert!(
        packs() > before,
        "the backup must fail after writing some packs"
    );

    *relay.rejection.lock() = None;
    repair();
    let snapshot_ids = || {
        open(&repo_config)
            .snapshots()
            .unwrap()
            .into_iter()
            .map(|snapshot| snapshot.id)
            .collect::<Vec<_>>()
    };
    assert_eq!(snapshot_ids(), [first.snapshot.as_str()]);
    let second = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    assert_eq!(snapshot_ids(), [first.snapshot, second.snapshot.clone()]);
    assert_eq!(
        files_below(&directory.join("locks")).len(),
        0,
        "the lock of a dead worker must be removed"
    );
    let out = fixture.dir.path().join("out");
    open(&repo_config)
        .restore(&restore_params(&second.snapshot, &out))
        .unwrap();
    assert_same_tree(&fixture.data, &out.join("data"));
    fixture.repo = directory;
    assert!(
        fixture
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
}

#[test]
fn full_disk_on_the_hosting_node_is_reported_and_recoverable() {
    let mut fixture = Fixture::new();
    let Some(small) = SmallDisk::new(fixture.dir.path(), 44) else {
        panic!("these tests need root: they mount file systems")
    };
    let hosted = hosted_repository_in(&fixture, small.path().join("shop/prod"), usize::MAX);
    assert_fails_then_recovers(&mut fixture, hosted, None, "the disk is full", || {
        small.grow(200)
    });
}

#[test]
fn refused_client_gets_the_reason_and_stops_retrying() {
    let mut fixture = Fixture::new();
    let hosted = hosted_repository(&fixture, usize::MAX);
    let relay = hosted.2.clone();
    assert_fails_then_recovers(
        &mut fixture,
        hosted,
        Some(2),
        "this node is not currently allowed to access the backups of shop/prod/db",
        || {
            let connections = relay.opened.load(Ordering::Relaxed);
            assert!(
                connections < 20,
                "a refused client must stop retrying, but it opened {connections} connections"
            );
        },
    );
}

/// The client retries for about a minute, in case the node comes back.
#[test]
fn unreachable_hosting_node_is_retried_and_then_reported() {
    let mut fixture = Fixture::new();
    let hosted = hosted_repository(&fixture, usize::MAX);
    assert_fails_then_recovers(
        &mut fixture,
        hosted,
        Some(0),
        "node:backup-1 cannot be reached: the node is not connected",
        || {},
    );
}

#[test]
fn compromised_node_cannot_remove_or_change_hosted_data() {
    let mut fixture = Fixture::new();
    fixture.create_files();
    let (repo_config, directory, _) = hosted_repository(&fixture, usize::MAX);
    let created = open(&repo_config).backup(&fixture.backup_params()).unwrap();
    let before: Vec<_> = files_below(&directory)
        .into_iter()
        .map(|file| (fs::read(&file).unwrap(), file))
        .collect();
    let client = storage::open(&repo_config.storage).unwrap();
    for kind in Kind::PERSISTENT {
        for (id, _) in client.list(kind).unwrap() {
            assert!(client.remove(kind, &id).is_err(), "{kind:?} was removed");
            assert!(
                client
                    .write(kind, &id, vec![b"nonsense"[..].into()])
                    .is_err(),
                "{kind:?} was overwritten"
            );
        }
    }
    assert!(
        open(&repo_config)
            .forget(std::slice::from_ref(&created.snapshot), Span(0))
            .is_err(),
        "only the hosting node may remove backups"
    );
    assert_eq!(
        files_below(&directory)
            .into_iter()
            .map(|file| (fs::read(&file).unwrap(), file))
            .collect::<Vec<_>>(),
        before
    );

    // The hosting node can prune, but keeps the removed data for a week whatever hold is requested.
    fs::remove_file(fixture.data.join("random")).unwrap();
    open(&repo_config).backup(&fixture.backup_params()).unwrap();
    let host_config = RepositoryConfig {
        storage: RepositoryStorage::Hosted(directory.clone()),
        ..repo_config
    };
    for _ in 0..2 {
        open(&host_config)
            .forget(std::slice::from_ref(&created.snapshot), Span(0))
            .unwrap();
    }
    assert_eq!(open(&host_config).snapshots().unwrap().len(), 1);
    fixture.repo = directory;
    let snapshot = format!("snapshots/{}", created.snapshot);
    fs::rename(
        fixture.repo.join("removed").join(&snapshot),
        fixture.repo.join(&snapshot),
    )
    .unwrap();
    fixture.restic(&["rebuild-index"]);
    let out = fixture.dir.path().join("out");
    fixture.restic(&[
        "restore",
        &created.snapshot,
        "--target",
        out.to_str().unwrap(),
    ]);
    assert_eq!(
        fs::read(out.join("data/random")).unwrap(),
        random_bytes(1, 3 << 20)
    );
}

#[test]
fn new_password_is_added_by_a_backup_and_the_old_one_removed_by_a_prune() {
    let fixture = Fixture::new();
    fs::write(fixture.data.join("file"), "content").unwrap();
    let created = fixture.open().backup(&fixture.backup_params()).unwrap();
    let mut repo_config = RepositoryConfig {
        password: secret("new"),
        previous_passwords: vec![secret("never used"), secret(PASSWORD)],
        ..fixture.config()
    };
    open(&repo_config).backup(&fixture.backup_params()).unwrap();
    for password in [PASSWORD, "new"] {
        fixture.restic_with(password, &["snapshots"]).unwrap();
    }
    open(&repo_config)
        .forget(&[created.snapshot], Span(0))
        .unwrap();
    fixture.restic_with(PASSWORD, &["snapshots"]).unwrap_err();
    fixture
        .restic_with("new", &["check", "--read-data"])
        .unwrap();
    repo_config.password = secret("unknown");
    repo_config.previous_passwords = vec![];
    assert_eq!(
        Restic::open_at(&repo_config, true, Arc::default())
            .err()
            .unwrap()
            .kind,
        FailureKind::WrongKey
    );
}
