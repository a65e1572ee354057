//! Ships a WAL archive to a backup destination, file by file as it grows. If the host is lost, only the files in
//! transit are missing there.
//!
//! The destination is listed only occasionally, because buckets charge for listings.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, SystemTime};

use optimus_common::backup::{RepositoryStorage, UnarchivedChanges, WalShippingParams};
use optimus_common::time::Timestamp;
use optimus_common::wal::{CONFIRMED_FILE, ENCRYPTED_SUFFIX};

use super::stale_writers::unconfirmed_files;
use super::wal_files::{
    ARCHIVE_INTERVAL, CONFLICT, list, list_except, modified_at, redundant_files, unneeded_files,
};
use super::{Kind, Storage, WalFile, open_throttled};
use crate::clock::{Clock, wall_time};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A change must reach the destination within ten seconds. Two of them are reserved for the transfer.
const _: () = assert!(ARCHIVE_INTERVAL.as_millis() + POLL_INTERVAL.as_millis() + 2000 <= 10_000);
/// Interval between listings. Files may have been removed from the destination, or its disk replaced.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks that the destination still has its repository, without which the WAL is useless.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of files removed from the destination per poll. New files wait during removals.
const MAX_REMOVALS_PER_POLL: usize = 5;
/// An idle connection is closed after this long. One to another node is closed after each poll, because nodes share few
/// connections between all their databases, backups and restores.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay after a failure. The storage has already retried for a while by then.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The destination is reported as behind once a poll takes this long. The storage retries for minutes before it fails.
const SLOW_POLL: Duration = Duration::from_secs(5);
/// File system timestamps are coarse, so a file added just after a poll may not change the directory's mtime. An
/// archive modified less than this long ago is therefore scanned again.
const MTIME_GRANULARITY: Duration = Duration::from_secs(2);

/// The status that was last reported for a destination.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    UpToDate,
    Slow,
    Failing,
}

/// Shipping state for one destination.
struct Shipper<'a> {
    request: &'a WalShippingParams,
    /// Connection to the destination. It is opened on demand and closed when idle: see `IDLE_TIMEOUT`.
    storage: Option<Arc<dyn Storage>>,
    /// Paths that are not uploaded, because the destination already has the files or does not need them.
    skipped_paths: BTreeSet<String>,
    /// Redundant files at the destination, to be removed.
    redundant: Vec<WalFile>,
    /// Receives the result of a listing in progress.
    listing: Option<Receiver<io::Result<Vec<WalFile>>>>,
    /// Clock time at which the destination is listed next. Zero until the first listing has finished.
    next_listing: Duration,
    /// Clock time of the next check that the repository exists.
    next_probe: Duration,
    /// While files wait for a server's confirmation: the time of the last one.
    held_since: Option<Timestamp>,
}

impl<'a> Shipper<'a> {
    fn new(request: &'a WalShippingParams) -> Self {
        Shipper {
            request,
            storage: None,
            skipped_paths: BTreeSet::new(),
            redundant: vec![],
            listing: None,
            next_listing: Duration::ZERO,
            next_probe: Duration::ZERO,
            held_since: None,
        }
    }

    /// Returns the destination's files if a listing has just finished. A large listing takes seconds, so it runs in the
    /// background while shipping continues. The first one is awaited, or every file would be shipped again.
    fn poll_listing(
        &mut self,
        storage: &Arc<dyn Storage>,
        now: Duration,
    ) -> Option<io::Result<Vec<WalFile>>> {
        if self.listing.is_none() && now >= self.next_listing {
            let (tx, listing) = mpsc::channel();
            let storage = Arc::clone(storage);
            let name = self.request.name.clone();
            std::thread::spawn(move || {
                let _ = tx.send(storage.list_wal(&name)); // shipping may have stopped
            });
            self.listing = Some(listing);
        }
        let listing = self.listing.as_ref()?;
        let is_first = self.next_listing.is_zero();
        let listed = if is_first {
            listing.recv().map_err(|_| TryRecvError::Disconnected)
        } else {
            listing.try_recv()
        };
        if matches!(listed, Err(TryRecvError::Empty)) {
            return None;
        }
        self.listing = None;
        Some(listed.unwrap_or_else(|_| {
            Err(io::Error::other(
                "failed to list the files at the destination",
            ))
        }))
    }

    /// Ships new files, oldest first, so that an interruption leaves no gap at the destination.
    fn ship_new_files(&mut self, now: Duration) -> io::Result<()> {
        let WalShippingParams {
            wal_dir: archive_dir,
            name,
            storage: destination,
            from: oldest_backup,
            rate,
        } = self.request;
        let storage = match &self.storage {
            Some(storage) => Arc::clone(storage),
            None => Arc::clone(self.storage.insert(open_throttled(destination, *rate)?)),
        };
        // Writing to the mount point of an unmounted disk would fill the wrong disk.
        let is_disk = matches!(
            destination,
            RepositoryStorage::Directory(_) | RepositoryStorage::Hosted(_)
        );
        if is_disk || now >= self.next_probe {
            if storage.list(Kind::Config)?.is_empty() {
                // A repository that replaces this one has none of the shipped files.
                self.next_listing = Duration::ZERO;
                return Err(io::Error::other(super::no_repository(&*storage)));
            }
            self.next_probe = now + PROBE_INTERVAL;
        }
        if let Some(remote_files) = self.poll_listing(&storage, now) {
            // Files shipped since the listing began are shipped again, which is harmless.
            let remote_files = remote_files?;
            let local_files = list(archive_dir)?;
            let redundant_paths = redundant_files(&remote_files);
            self.redundant = remote_files
                .iter()
                .filter(|file| redundant_paths.contains(&file.path))
                .cloned()
                .collect();
            self.skipped_paths = remote_files
                .into_iter()
                .map(|file| file.path)
                .chain(unneeded_files(&local_files, *oldest_backup))
                .collect();
            self.next_listing = now + LIST_INTERVAL;
        }
        let confirmed = confirmed_at(archive_dir);
        let mut new_files = list_except(archive_dir, &self.skipped_paths)?;
        let held = confirmed.map_or_else(BTreeSet::new, |at| unconfirmed_files(&new_files, at));
        new_files.retain(|file| !held.contains(&file.path));
        self.held_since = confirmed.filter(|_| !held.is_empty());
        for file in checksums_first(new_files) {
            let content = match fs::read(archive_dir.join(&file.path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // trimmed: no backup needs it
                content => content?,
            };
            let has_checksum = file
                .path
                .strip_suffix(ENCRYPTED_SUFFIX)
                .is_some_and(|stem| self.skipped_paths.contains(&format!("{stem}.sha256")));
            match storage.write_wal(name, &file, content.into()) {
                // An old and a new primary may both ship a segment. Its checksum is the same, but its encryption is not.
                Err(error) if has_checksum && error.to_string().contains(CONFLICT) => {}
                written => written?,
            }
            self.skipped_paths.insert(file.path);
        }
        let remaining = self
            .redundant
            .split_off(self.redundant.len().min(MAX_REMOVALS_PER_POLL));
        let to_remove = std::mem::replace(&mut self.redundant, remaining);
        if to_remove
            .iter()
            .any(|file| storage.remove_wal(name, file).is_err())
        {
            self.redundant.clear(); // some destinations forbid removal; a later prune deletes these files
        }
        Ok(())
    }
}

/// Sorts files oldest first, but each checksum before its encrypted file, which is older if the database pushed it.
/// Only the checksum shows whether another primary has shipped the same content.
fn checksums_first(mut files: Vec<WalFile>) -> Vec<WalFile> {
    let encrypted_at: BTreeMap<_, _> = files
        .iter()
        .filter_map(|file| {
            let stem = file.path.strip_suffix(ENCRYPTED_SUFFIX)?;
            Some((format!("{stem}.sha256"), file.at))
        })
        .collect();
    // At equal times, the checksum's path sorts first.
    files.sort_by_cached_key(|file| {
        let at = encrypted_at.get(&file.path).copied().unwrap_or(file.at);
        (at, file.path.clone())
    });
    files
}

fn confirmed_at(archive_dir: &Path) -> Option<Timestamp> {
    modified_at(&fs::metadata(archive_dir.join(CONFIRMED_FILE)).ok()?).ok()
}

/// Returns when a file was last added to the archive.
fn last_modified(archive_dir: &Path) -> io::Result<SystemTime> {
    let mut newest = fs::metadata(archive_dir)?.modified()?;
    for entry in fs::read_dir(archive_dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            newest = newest.max(entry.metadata()?.modified()?);
        }
    }
    Ok(newest)
}

/// Runs `work`, and calls `on_slow` meanwhile if it takes longer than `limit`.
fn with_watchdog<T: Send>(
    limit: Duration,
    work: impl FnOnce() -> T + Send,
    on_slow: impl FnOnce(),
) -> T {
    let (running, finished) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let _running = running;
            work()
        });
        if finished.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            on_slow();
        }
        worker
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Keeps the destination's copy of the archive complete until `stop` is set. Calls `report` with the first status and
/// on every change.
pub fn ship(
    request: &WalShippingParams,
    stop: &AtomicBool,
    clock: &dyn Clock,
    report: &mut dyn FnMut(Option<&UnarchivedChanges>),
) {
    let mut shipper = Shipper::new(request);
    let mut complete_until = wall_time();
    let mut shipped_mtime = None;
    let mut reported = None;
    let mut idle_deadline = Duration::ZERO;
    loop {
        let is_stopping = stop.load(Ordering::Relaxed);
        let poll_start = wall_time();
        let archive_mtime = last_modified(&request.wal_dir).ok();
        let now = clock.now();
        // An idle database needs the listings too, because the destination may have lost files.
        // A probe of another node would start a process there.
        let is_node = matches!(request.storage, RepositoryStorage::Node { .. });
        let has_work = now >= shipper.next_listing
            || (now >= shipper.next_probe && !is_node)
            || (shipper.held_since).is_some_and(|at| confirmed_at(&request.wal_dir) != Some(at))
            || archive_mtime.is_none_or(|at| {
                shipped_mtime != archive_mtime || at + MTIME_GRANULARITY > SystemTime::now()
            });
        let mut was_slow = false;
        let report_slow = || {
            was_slow = true;
            if reported != Some(Reported::Failing) {
                reported = Some(Reported::Slow);
                report(Some(&UnarchivedChanges {
                    since: complete_until,
                    why: "the destination is slow or not responding".into(),
                }));
            }
        };
        let shipped = if has_work {
            with_watchdog(SLOW_POLL, || shipper.ship_new_files(now), report_slow)
        } else {
            Ok(())
        };
        let unshipped = match shipped {
            Ok(()) => {
                complete_until = poll_start;
                shipped_mtime = archive_mtime;
                None
            }
            Err(error) => {
                shipped_mtime = None;
                Some(UnarchivedChanges {
                    since: complete_until,
                    why: format!("failed to ship the WAL to its destination: {error}"),
                })
            }
        };
        // Files have piled up during a slow poll, so only a quick one shows that the destination has caught up.
        let status = if unshipped.is_some() {
            Reported::Failing
        } else {
            Reported::UpToDate
        };
        if reported != Some(status) && !(was_slow && status == Reported::UpToDate) {
            reported = Some(status);
            report(unshipped.as_ref());
        }
        if is_stopping {
            return;
        }
        if has_work && !is_node {
            idle_deadline = clock.now() + IDLE_TIMEOUT;
        } else if clock.now() >= idle_deadline {
            shipper.storage = None;
        }
        clock.sleep(if unshipped.is_some() {
            RETRY_DELAY
        } else {
            POLL_INTERVAL
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Instant;

    use optimus_common::time::Timestamp;
    use optimus_common::wal::{ENCRYPTED_SUFFIX, RECIPIENT};
    use parking_lot::Mutex;

    use super::*;
    use crate::clock::testing::FakeClock;
    use crate::storage::local::LocalStorage;
    use crate::storage::wal_files::put;
    use crate::testing::slow_to_list;

    /// A shipping request for a destination that has a repository.
    fn shipping_request(archive_dir: &Path, remote: &Path, from: u64) -> WalShippingParams {
        fs::write(remote.join("config"), "").unwrap();
        WalShippingParams {
            wal_dir: archive_dir.to_owned(),
            name: "db".into(),
            storage: RepositoryStorage::Directory(remote.to_owned()),
            from: Timestamp(from),
            rate: None,
        }
    }

    #[test]
    fn wal_is_shipped_from_the_backup_onwards() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let hour = 3_600_000;
        let file = |path: &str, at: u64| WalFile {
            at: Timestamp(at),
            path: path.to_owned(),
            size: 1,
        };
        let files = [
            file("7/00000002.history.zst.age", 1),
            file("7/1.zst.age", hour),
            file("7/2.zst.age", 9 * hour),
            file("restored-3", 2),
        ];
        for file in &files {
            put(local.path(), file, b"x").unwrap();
        }
        fs::write(local.path().join(RECIPIENT), "age1").unwrap();
        fs::write(local.path().join("7/.3.zst.age.1-1"), "not whole").unwrap();
        let request = shipping_request(local.path(), remote.path(), 8 * hour);
        let stop = AtomicBool::new(true);
        let storage = LocalStorage::new(remote.path());
        let mut reported = 0;
        let mut ship = || {
            ship(&request, &stop, &FakeClock::new(|_| ()), &mut |unshipped| {
                reported += 1 + usize::from(unshipped.is_some()) * 100
            })
        };
        ship();
        let shipped = storage.list_wal("db").unwrap();
        assert_eq!(
            shipped,
            [files[0].clone(), files[3].clone(), files[2].clone()],
            "shipped files must keep their timestamps"
        );
        assert_eq!(storage.read_wal("db", &shipped[2]).unwrap(), "x");
        ship();
        assert_eq!((storage.list_wal("db").unwrap().len(), reported), (3, 2));
        let conflicting = storage.write_wal("db", &files[0], bytes::Bytes::from_static(b"y"));
        assert_eq!(
            conflicting.unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
    }

    #[test]
    fn idle_database_notices_a_lost_repository() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        let archive = fs::File::open(local.path()).unwrap();
        archive.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let stop = AtomicBool::new(false);
        let clock = FakeClock::new(|now| {
            let _ = fs::remove_file(remote.path().join("config"));
            stop.store(now > PROBE_INTERVAL, Ordering::Relaxed);
        });
        let mut is_behind = vec![];
        ship(&request, &stop, &clock, &mut |unshipped| {
            is_behind.push(unshipped.is_some())
        });
        assert_eq!(is_behind, [false, true]);
    }

    #[test]
    fn new_files_ship_within_two_seconds_and_failures_are_reported() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        let stop = AtomicBool::new(false);
        let storage = LocalStorage::new(remote.path());
        let write = |n: u64| {
            put(
                local.path(),
                &WalFile {
                    at: Timestamp(n),
                    path: format!("7/{n}.zst.age"),
                    size: 1,
                },
                b"x",
            )
            .unwrap()
        };
        write(1);
        let blocked = remote.path().join("wal");
        fs::write(&blocked, "").unwrap(); // blocks the WAL directory
        let mut step_times = Vec::<Duration>::new();
        let mut reported = Vec::new();
        let clock = FakeClock::new(|now| {
            match (
                step_times.len(),
                storage.list_wal("db").map_or(0, |files| files.len()),
            ) {
                (0, _) if now > Duration::from_secs(20) => {
                    fs::remove_file(&blocked).unwrap();
                    step_times.push(now);
                }
                (1, 1) => {
                    assert!(now - step_times[0] <= RETRY_DELAY + POLL_INTERVAL);
                    write(2);
                    step_times.push(now);
                }
                (2, 2) => {
                    assert!(now - step_times[1] <= 2 * POLL_INTERVAL);
                    stop.store(true, Ordering::Relaxed);
                }
                _ => assert!(
                    now < Duration::from_secs(60),
                    "the file was not shipped in time"
                ),
            }
        });
        ship(&request, &stop, &clock, &mut |unshipped| {
            reported.push(unshipped.is_some())
        });
        assert_eq!(reported, [true, false]);
    }

    #[test]
    fn file_shipped_by_another_primary_is_compared_by_checksum() {
        for (checksum, is_same) in [("aa", true), ("bb", false)] {
            let local = tempfile::tempdir().unwrap();
            let remote = tempfile::tempdir().unwrap();
            let request = shipping_request(local.path(), remote.path(), 0);
            let mut shipper = Shipper::new(&request);
            shipper.ship_new_files(Duration::ZERO).unwrap();
            let shipped = remote.path().join("wal/db");
            for (dir, path, at, content) in [
                (shipped.as_path(), "7/1.sha256", 1, "aa"),
                (shipped.as_path(), "7/1.zst.age", 1, "old"),
                (local.path(), "7/1.zst.age", 2, "new"),
                (local.path(), "7/1.sha256", 3, checksum),
                (local.path(), "7/2.zst.age", 4, "next"),
            ] {
                let file = WalFile {
                    at: Timestamp(at),
                    path: path.into(),
                    size: 1,
                };
                put(dir, &file, content.as_bytes()).unwrap();
            }
            let result = shipper.ship_new_files(POLL_INTERVAL);
            assert_eq!(result.is_ok(), is_same, "{result:?}");
            assert_eq!(shipped.join("7/2.zst.age").exists(), is_same);
            assert_eq!(fs::read(shipped.join("7/1.zst.age")).unwrap(), b"old");
        }
    }

    #[test]
    fn nothing_is_written_to_an_unmounted_disk() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        fs::remove_file(remote.path().join("config")).unwrap();
        put(
            local.path(),
            &WalFile {
                at: Timestamp(1),
                path: "7/1.zst.age".into(),
                size: 1,
            },
            b"x",
        )
        .unwrap();
        let mut why = String::new();
        ship(
            &request,
            &AtomicBool::new(true),
            &FakeClock::new(|_| ()),
            &mut |unshipped| why.push_str(&unshipped.unwrap().why),
        );
        assert!(why.contains("check that its disk is mounted"), "{why}");
        assert_eq!(fs::read_dir(remote.path()).unwrap().count(), 0);
    }

    #[test]
    fn removing_redundant_files_does_not_delay_shipping() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        let stop = AtomicBool::new(false);
        let storage = LocalStorage::new(remote.path());
        let file = |name: &str, hour: u64| WalFile {
            at: Timestamp(hour * 3_600_000),
            path: format!("7/{name}{ENCRYPTED_SUFFIX}"),
            size: 1,
        };
        let segment = "000000010000000000000001";
        let parts = (0..12).map(|n| file(&format!("{segment}.more-{n}-1"), 1));
        let mut remaining = 0;
        for file in parts.chain([file(segment, 1), file("000000010000000000000002", 3)]) {
            storage
                .write_wal("db", &file, bytes::Bytes::from_static(b"x"))
                .unwrap();
            remaining += 1;
        }
        let clock = FakeClock::new(|now| {
            let now_remaining = storage.list_wal("db").unwrap().len();
            assert!(
                remaining - now_remaining <= MAX_REMOVALS_PER_POLL && now < Duration::from_secs(60),
                "too many removals in one poll, or timed out: {remaining} files, then {now_remaining}"
            );
            remaining = now_remaining;
            stop.store(remaining == 2, Ordering::Relaxed);
            fs::write(local.path().join(format!(".{}", now.as_secs())), "").unwrap(); // triggers the next poll
        });
        ship(&request, &stop, &clock, &mut |unshipped| {
            assert!(unshipped.is_none())
        });
    }

    #[test]
    fn slow_listing_does_not_delay_shipping() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        let is_first = AtomicBool::new(true);
        let (unblock, unblocked) = mpsc::channel::<()>();
        let unblocked = Mutex::new(unblocked);
        let mut shipper = Shipper::new(&request);
        shipper.storage = Some(slow_to_list(remote.path(), move || {
            if !is_first.swap(false, Ordering::Relaxed) {
                let _ = unblocked.lock().recv(); // blocks until the sender is dropped
            }
        }));
        let write = |n: u64| {
            put(
                local.path(),
                &WalFile {
                    at: Timestamp(n),
                    path: format!("7/{n}.zst.age"),
                    size: 1,
                },
                b"x",
            )
            .unwrap()
        };
        let shipped_count = || {
            LocalStorage::new(remote.path())
                .list_wal("db")
                .unwrap()
                .len()
        };
        write(1);
        shipper.ship_new_files(Duration::ZERO).unwrap();
        write(2);
        shipper.ship_new_files(LIST_INTERVAL).unwrap();
        assert_eq!(shipped_count(), 2);

        fs::remove_file(remote.path().join("wal/db/7/1.zst.age")).unwrap();
        drop(unblock);
        let deadline = Instant::now() + Duration::from_secs(60);
        while shipped_count() < 2 {
            assert!(
                Instant::now() < deadline,
                "a file removed from the destination must be shipped again"
            );
            shipper.ship_new_files(LIST_INTERVAL).unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn file_lost_at_the_destination_is_shipped_again_while_the_database_is_idle() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let request = shipping_request(local.path(), remote.path(), 0);
        let stop = AtomicBool::new(false);
        put(
            local.path(),
            &WalFile {
                at: Timestamp(1),
                path: "7/1.zst.age".into(),
                size: 1,
            },
            b"x",
        )
        .unwrap();
        for dir in [local.path().to_owned(), local.path().join("7")] {
            fs::File::open(dir)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
                .unwrap();
        }
        let shipped = remote.path().join("wal/db/7/1.zst.age");
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut is_removed = false;
        let clock = FakeClock::new(|_| {
            if !std::mem::replace(&mut is_removed, true) {
                fs::remove_file(&shipped).unwrap();
            }
            assert!(Instant::now() < deadline, "the file was not shipped again");
            stop.store(shipped.exists(), Ordering::Relaxed);
        });
        ship(&request, &stop, &clock, &mut |_| ());
        assert!(shipped.exists());
    }

    #[test]
    fn slow_work_is_reported_before_it_ends() {
        let (unblock, unblocked) = mpsc::channel();
        assert_eq!(
            with_watchdog(
                Duration::ZERO,
                move || unblocked.recv(),
                || unblock.send(7).unwrap()
            ),
            Ok(7)
        );
        assert_eq!(
            with_watchdog(
                Duration::from_secs(3600),
                || 1,
                || panic!("quick work must not be reported")
            ),
            1
        );
    }
}
