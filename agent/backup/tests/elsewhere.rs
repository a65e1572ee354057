//! Tests of remote repositories, in a bucket and on another node. restic must be able to read them all.
#![allow(clippy::unwrap_used)]

#[path = "elsewhere/bucket.rs"]
mod bucket;
#[path = "repository/support.rs"]
mod support;

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bucket::Server;
use optimus_backup::engine::Engine as _;
use optimus_backup::restic::Restic;
use optimus_backup::storage::{self, Kind, LogFile, keeper};
use optimus_backup::worker;
use optimus_common::backup::{Answer, Copying, Failure, FailureKind, Job, Line, Repository, Share, Site, Task};
use optimus_common::time::{Span, Timestamp};
use support::*;

fn open(at: &Repository) -> Restic {
    Restic::at(at, true, Arc::default()).unwrap()
}

#[test]
fn a_bucket_behind_a_bad_way_gets_whole_files_that_restic_reads() {
    let (world, server) = (World::new(), Server::new());
    world.fill();
    for n in 0..200 {
        fs::create_dir(world.data.join(format!("dir-{n}"))).unwrap();
        fs::write(world.data.join(format!("dir-{n}/file")), format!("file {n}")).unwrap();
    }
    let (endpoint, faults) = server.bad_way();
    let at = server.at(endpoint);
    let first = open(&at).backup(&world.order()).unwrap();
    assert!(server.restic(&["check", "--read-data"]).contains("no errors were found"));
    let out = world.dir.path().join("by-restic");
    server.restic(&["restore", "latest", "--target", out.to_str().unwrap()]);
    assert_same(&world.data, &out.join("data"));

    fs::remove_file(world.data.join("random")).unwrap();
    let before = faults.load(Ordering::Relaxed);
    let second = open(&at).backup(&world.order()).unwrap();
    let ours = world.dir.path().join("ours");
    open(&at).restore(&restore(&second.snapshot, &ours)).unwrap();
    assert_same(&world.data, &ours.join("data"));
    // At least one request in four fails.
    let after = faults.load(Ordering::Relaxed);
    assert!(after - before < 100, "{before} and {after} faults: directories and small files are asked for one by one");
    let before = open(&at).usage().unwrap();
    assert!(before.snapshots == 2 && before.unique_bytes > 3_000_000 && before.restored_bytes > before.unique_bytes, "{before:?}");
    open(&at).forget(&[first.snapshot], Span(0)).unwrap();
    open(&at).forget(&[], Span(0)).unwrap();
    assert!(open(&at).usage().unwrap().stored_bytes + 2_000_000 < before.stored_bytes);
    assert!(server.restic(&["check", "--read-data"]).contains("no errors were found"));
    assert!(faults.load(Ordering::Relaxed) > 10, "the way was not that bad");
}

#[test]
fn a_wrong_key_or_bucket_is_named_at_once_and_a_second_repository_is_not_begun() {
    let (world, server) = (World::new(), Server::new());
    // The server takes some seconds for its first response.
    let storage = storage::open(&server.at(server.endpoint()).site).unwrap();
    assert_eq!(storage.list(Kind::Config).unwrap(), []);
    let began = Instant::now();
    let failed = |change: &dyn Fn(&mut optimus_common::backup::S3Site)| {
        let mut at = server.at(server.endpoint());
        if let Site::S3(site) = &mut at.site {
            change(site);
        }
        Restic::at(&at, true, Arc::default()).err().unwrap()
    };
    let wrong = failed(&|site| site.secret = secret("another"));
    assert_eq!(wrong.kind, FailureKind::Storage);
    assert!(wrong.message.contains("SignatureDoesNotMatch") && wrong.message.contains("are the keys right"), "{wrong}");
    assert!(!wrong.message.contains("X-Amz-Signature"), "{wrong}");
    let missing = failed(&|site| site.bucket = "no-such-bucket".into());
    assert!(missing.message.contains("NoSuchBucket"), "{missing}");
    assert!(began.elapsed().as_secs() < 10, "what will not change is not tried again");
    assert_eq!(storage.list(Kind::Config).unwrap(), []);

    fs::write(world.data.join("file"), "content").unwrap();
    open(&server.at(server.endpoint())).backup(&world.order()).unwrap();
    let config = storage.read(Kind::Config, &Default::default()).unwrap();
    storage.write(Kind::Config, &Default::default(), vec![config]).unwrap();
    let again = storage.write(Kind::Config, &Default::default(), vec![b"another"[..].into()]).unwrap_err();
    assert_eq!(again.kind(), io::ErrorKind::AlreadyExists, "{again}");
}

#[test]
fn files_of_a_log_come_back_from_a_bucket_with_their_times() {
    let server = Server::new();
    let storage = storage::open(&server.at(server.endpoint()).site).unwrap();
    let files = [("7/1.zst.age", &b"a change"[..]), ("restored-2", &b""[..])].map(|(path, content)| {
        let file = LogFile { at: Timestamp(1_777_897_800_250), path: path.into(), size: content.len() as u64 };
        storage.write_log("db", &file, content.into()).unwrap();
        assert_eq!(storage.read_log("db", &file).unwrap(), content);
        file
    });
    assert_eq!(storage.log("db").unwrap(), files);
}

/// Environment variable that makes [`process_of_its_own`] act as a worker.
const WORKS: &str = "OPTIMUS_TEST_BACKUP_WORKER";

/// Not a test: the worker process that runs the job on its stdin.
#[test]
fn process_of_its_own() {
    if env::var_os(WORKS).is_some() {
        std::process::exit(i32::from(!worker::run()));
    }
}

/// Runs a job in a worker process and returns its failure after the process has exited.
fn failure_of(repository: Repository, task: Task) -> Failure {
    let mut worker = Command::new(env::current_exe().unwrap());
    worker.args(["--exact", "process_of_its_own", "--nocapture"]).env(WORKS, "").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut worker = worker.spawn().unwrap();
    let mut input = worker.stdin.take().unwrap();
    writeln!(input, "{}", serde_json::to_string(&Job { repository, task }).unwrap()).unwrap();
    let said = String::from_utf8(worker.wait_with_output().unwrap().stdout).unwrap(); // its stdin stays open until here
    let last = said.lines().last().and_then(|line| serde_json::from_str(&line[line.find('{')?..]).ok());
    let Some(Line::Failed(failure)) = last else { panic!("{said}") };
    failure
}

#[test]
fn keys_that_are_revoked_under_way_are_named_and_with_good_ones_all_goes_on() {
    let (world, server) = (World::new(), Server::new());
    world.fill();
    fs::write(world.data.join("large"), noise(2, 40 << 20)).unwrap(); // several packs
    let at = server.at(server.endpoint());
    let refused = failure_of(server.at_with_keys_that_leave("backup"), Task::Backup(world.order()));
    assert_eq!(refused.kind, FailureKind::Storage, "{refused}");
    assert!(refused.message.contains("403") && refused.message.contains("are the keys right"), "{refused}");
    let storage = storage::open(&at.site).unwrap();
    let there = |kind| storage.list(kind).unwrap().len();
    assert_eq!((there(Kind::Pack), there(Kind::Snapshot), there(Kind::Lock)), (2, 0, 1), "nor could it take its lock back");
    let made = open(&at).backup(&world.order()).unwrap();
    assert_eq!(there(Kind::Lock), 0, "whose worker is gone is nobody's");

    let target = world.dir.path().join("out");
    let refused = failure_of(server.at_with_keys_that_leave("restore"), Task::Restore(restore(&made.snapshot, &target)));
    assert!(refused.kind == FailureKind::Storage && refused.message.contains("are the keys right"), "{refused}");
    assert!(!target.join("data").exists(), "what is not whole has no name");

    open(&at).forget(&[], Span(0)).unwrap(); // needs the exclusive lock
    assert!(server.restic(&["check", "--read-data"]).contains("no errors were found"));
    fs::remove_dir_all(&target).unwrap();
    open(&at).restore(&restore(&made.snapshot, &target)).unwrap();
    assert_same(&world.data, &target.join("data"));
}

#[test]
fn snapshots_are_copied_once_and_only_whole_ones() {
    let (world, server) = (World::new(), Server::new());
    world.fill();
    let mut snapshots = vec![world.open().backup(&world.order()).unwrap().snapshot];
    let copy = |snapshots: &[String]| {
        let (to, workload) = (server.at(server.endpoint()), world.order().workload);
        let order = Copying { snapshots: snapshots.to_vec(), to, may_create: true, workload };
        world.open().copy(&order)
    };
    let log = LogFile { at: Timestamp(1_777_897_800_250), path: "7/00000002.history.zst.age".into(), size: 1 };
    storage::open(&world.at().site).unwrap().write_log("db", &log, b"x"[..].into()).unwrap();
    let Answer::Copied { snapshots: first, usage } = copy(&snapshots).unwrap() else { panic!("it copies") };
    assert_eq!(storage::open(&server.at(server.endpoint()).site).unwrap().log("db").unwrap(), [log], "and their log goes along");
    assert_eq!((first.len(), first[0].of.as_str(), usage.snapshots), (1, snapshots[0].as_str(), 1));
    fs::write(world.data.join("log"), "another line\n").unwrap();
    snapshots.push(world.open().backup(&world.order()).unwrap().snapshot);
    let Answer::Copied { snapshots: both, usage: after } = copy(&snapshots).unwrap() else { panic!("it copies") };
    assert_eq!((both.len(), both[0].snapshot.as_str()), (2, first[0].snapshot.as_str()), "the first is not copied again");
    assert!(after.stored_bytes < usage.stored_bytes + 50_000, "{usage:?} {after:?}");
    assert!(server.restic(&["check", "--read-data"]).contains("no errors were found"));
    let out = world.dir.path().join("by-restic");
    server.restic(&["restore", &both[1].snapshot, "--target", out.to_str().unwrap()]);
    assert_same(&world.data, &out.join("data"));

    // The library would silently copy an incomplete snapshot.
    fs::write(world.data.join("new"), noise(9, 2_000_000)).unwrap();
    let before = files_below(&world.repo.join("index"));
    snapshots.push(world.open().backup(&world.order()).unwrap().snapshot);
    let new = files_below(&world.repo.join("index")).into_iter().find(|file| !before.contains(file)).unwrap();
    fs::remove_file(new).unwrap();
    assert_eq!(copy(&snapshots).unwrap_err().kind, FailureKind::Damaged);
    assert_eq!(open(&server.at(server.endpoint())).snapshots().unwrap().len(), 2);
}

#[derive(Default)]
struct Ways {
    opened: AtomicUsize,
    /// If set, open connections are cut, and new ones get this reply: a status byte and the reason.
    shut: Mutex<Option<Vec<u8>>>,
}

/// Stands in for the agents and the server between two workers: a socket whose connections break after carrying a
/// number of bytes.
fn way_to_keeper(socket: &Path, directory: &Path, breaks_after: usize) -> Arc<Ways> {
    struct Breaks(UnixStream, usize, Arc<Ways>);
    impl Read for Breaks {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let most = into.len().min(self.1);
            if most == 0 || self.2.shut.lock().unwrap().is_some() {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            let read = self.0.read(&mut into[..most])?;
            self.1 -= read;
            Ok(read)
        }
    }
    let (listener, directory) = (UnixListener::bind(socket).unwrap(), directory.to_owned());
    let ways = Arc::new(Ways::default());
    let shared = ways.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, directory, ways) = (stream.unwrap(), directory.clone(), shared.clone());
            // Each connection lasts longer than the previous one, so that the largest file eventually gets through.
            let life = breaks_after.saturating_mul(ways.opened.fetch_add(1, Ordering::Relaxed) + 1);
            std::thread::spawn(move || {
                let shut = ways.shut.lock().unwrap().clone();
                stream.write_all(shut.as_deref().unwrap_or(&[1]))?;
                if shut.is_some() {
                    return Ok(());
                }
                keeper::serve(&directory, Breaks(stream.try_clone()?, life, ways), stream)
            });
        }
    });
    ways
}

type Kept = (Repository, PathBuf, Arc<Ways>);

fn kept_in(world: &World, directory: PathBuf, breaks_after: usize) -> Kept {
    let socket = world.dir.path().join("way");
    let ways = way_to_keeper(&socket, &directory, breaks_after);
    let site = Site::Node { name: "backup-1".into(), socket };
    (Repository::new(site, secret(PASSWORD)), directory, ways)
}

fn kept(world: &World, breaks_after: usize) -> Kept {
    kept_in(world, world.dir.path().join("kept/shop/prod"), breaks_after)
}

#[test]
fn a_way_that_breaks_again_and_again_brings_all_of_it_to_the_other_node() {
    let mut world = World::new();
    world.fill();
    let (at, directory, ways) = kept(&world, 700_000);
    let made = open(&at).backup(&world.order()).unwrap();
    assert!(ways.opened.load(Ordering::Relaxed) > 3, "it did not break");
    let out = world.dir.path().join("out");
    open(&at).restore(&restore(&made.snapshot, &out)).unwrap();
    assert_same(&world.data, &out.join("data"));
    world.repo = directory;
    assert!(world.restic(&["check", "--read-data"]).contains("no errors were found"));
}

/// Checks that a backup fails with `reason` when the hosting node stops accepting data midway: its disk is full, or
/// connections are refused with the status byte `shut`. After `repair`, backups resume and nothing is lost.
fn refuses(world: &mut World, (at, directory, ways): Kept, shut: Option<u8>, reason: &str, mend: impl FnOnce()) {
    world.fill();
    let first = open(&at).backup(&world.order()).unwrap();
    fs::write(world.data.join("large"), noise(2, 60 << 20)).unwrap(); // several packs
    let packs = || files_below(&directory.join("data")).len();
    let (before, share) = (packs(), Share { rate: Some(20 << 20), ..Share::default() });
    let refused = std::thread::scope(|threads| {
        let backup = threads.spawn(|| failure_of(Repository { share, ..at.clone() }, Task::Backup(world.order())));
        if let Some(byte) = shut {
            while packs() == before && !backup.is_finished() {
                std::thread::sleep(Duration::from_millis(5));
            }
            *ways.shut.lock().unwrap() = Some([&[byte], reason.as_bytes()].concat());
        }
        backup.join().unwrap()
    });
    assert_eq!(refused.kind, FailureKind::Storage, "{refused}");
    assert!(refused.message.contains("node backup-1") && refused.message.contains(reason), "{refused}");
    assert!(packs() > before, "it was not in the middle of it");

    *ways.shut.lock().unwrap() = None;
    mend();
    let there = || open(&at).snapshots().unwrap().into_iter().map(|snapshot| snapshot.id).collect::<Vec<_>>();
    assert_eq!(there(), [first.snapshot.as_str()]);
    let second = open(&at).backup(&world.order()).unwrap();
    assert_eq!(there(), [first.snapshot, second.snapshot.clone()]);
    assert_eq!(files_below(&directory.join("locks")).len(), 0, "whose worker is gone is nobody's");
    let out = world.dir.path().join("out");
    open(&at).restore(&restore(&second.snapshot, &out)).unwrap();
    assert_same(&world.data, &out.join("data"));
    world.repo = directory;
    assert!(world.restic(&["check", "--read-data"]).contains("no errors were found"));
}

#[test]
fn a_keeper_whose_disk_is_full_says_so_and_takes_more_once_there_is_room() {
    let mut world = World::new();
    let Some(small) = SmallDisk::new(world.dir.path(), 44) else { panic!("these tests need root: they mount file systems") };
    let kept = kept_in(&world, small.path().join("shop/prod"), usize::MAX);
    refuses(&mut world, kept, None, "its disk is full", || small.grow(200));
}

#[test]
fn who_is_not_let_in_any_more_is_told_why_and_does_not_go_on_asking() {
    let mut world = World::new();
    let kept = kept(&world, usize::MAX);
    let ways = kept.2.clone();
    refuses(&mut world, kept, Some(2), "this node has nothing to do with the backups of shop/prod/db now", || {
        let asked = ways.opened.load(Ordering::Relaxed);
        assert!(asked < 20, "it asked for {asked} ways");
    });
}

/// The client retries for about a minute, in case the node comes back.
#[test]
fn a_keeper_that_is_gone_is_waited_for_and_then_named() {
    let mut world = World::new();
    let kept = kept(&world, usize::MAX);
    refuses(&mut world, kept, Some(0), "node:backup-1 cannot be reached: the node is not connected", || {});
}

#[test]
fn a_node_that_was_broken_into_removes_and_changes_nothing_of_what_another_keeps() {
    let mut world = World::new();
    world.fill();
    let (at, directory, _) = kept(&world, usize::MAX);
    let made = open(&at).backup(&world.order()).unwrap();
    let before: Vec<_> = files_below(&directory).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect();
    let thief = storage::open(&at.site).unwrap();
    for kind in Kind::KEPT {
        for (id, _) in thief.list(kind).unwrap() {
            assert!(thief.remove(kind, &id).is_err(), "{kind:?} was removed");
            assert!(thief.write(kind, &id, vec![b"nonsense"[..].into()]).is_err(), "{kind:?} was overwritten");
        }
    }
    assert!(open(&at).forget(std::slice::from_ref(&made.snapshot), Span(0)).is_err(), "old backups are removed by the keeper only");
    assert_eq!(files_below(&directory).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>(), before);

    // The hosting node can prune, but keeps the removed data for a week whatever hold is requested.
    fs::remove_file(world.data.join("random")).unwrap();
    open(&at).backup(&world.order()).unwrap();
    let keeper = Repository { site: Site::Kept(directory.clone()), ..at };
    for _ in 0..2 {
        open(&keeper).forget(std::slice::from_ref(&made.snapshot), Span(0)).unwrap();
    }
    assert_eq!(open(&keeper).snapshots().unwrap().len(), 1);
    world.repo = directory;
    let snapshot = format!("snapshots/{}", made.snapshot);
    fs::rename(world.repo.join("removed").join(&snapshot), world.repo.join(&snapshot)).unwrap();
    world.restic(&["rebuild-index"]);
    let out = world.dir.path().join("out");
    world.restic(&["restore", &made.snapshot, "--target", out.to_str().unwrap()]);
    assert_eq!(fs::read(out.join("data/random")).unwrap(), noise(1, 3 << 20));
}

#[test]
fn a_new_password_is_taken_with_the_next_backup_and_the_old_one_goes_with_old_backups() {
    let world = World::new();
    fs::write(world.data.join("file"), "content").unwrap();
    let made = world.open().backup(&world.order()).unwrap();
    let mut at = Repository { password: secret("new"), former: vec![secret("never used"), secret(PASSWORD)], ..world.at() };
    open(&at).backup(&world.order()).unwrap();
    for password in [PASSWORD, "new"] {
        world.restic_with(password, &["snapshots"]).unwrap();
    }
    open(&at).forget(&[made.snapshot], Span(0)).unwrap();
    world.restic_with(PASSWORD, &["snapshots"]).unwrap_err();
    world.restic_with("new", &["check", "--read-data"]).unwrap();
    (at.password, at.former) = (secret("unknown"), vec![]);
    assert_eq!(Restic::at(&at, true, Arc::default()).err().unwrap().kind, FailureKind::WrongKey);
}
