//! Ships a WAL archive to a backup destination, file by file as it grows. If the host is lost, only the files in
//! transit are missing there.
//!
//! The destination is listed only occasionally, because buckets charge for listings.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, SystemTime};

use optimus_common::backup::{Shipping, Site, Unsaved};

use super::logs::{list, list_but, spare, unneeded};
use super::{Kind, LogFile, Storage, open_at};
use crate::clock::{Clock, today};
use crate::wal::KEEP_EVERY;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A change must reach the destination within ten seconds. Two of them are reserved for the transfer.
const _: () = assert!(KEEP_EVERY.as_millis() + LOOK_EVERY.as_millis() + 2000 <= 10_000);
/// Interval between listings. Files may have been removed from the destination, or its disk replaced.
const LIST_EVERY: Duration = Duration::from_secs(3600);
/// Maximum number of files removed from the destination per poll. New files wait during removals.
const REMOVED_AT_ONCE: usize = 5;
/// An idle connection is closed after this long, because it occupies a process on the other node.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Delay after a failure. The storage has already retried for a while by then.
const AGAIN_AFTER: Duration = Duration::from_secs(5);
/// File system timestamps are coarse, so a file added just after a poll may not change the directory's mtime.
const TICK: Duration = Duration::from_secs(2);

/// Shipping state for one destination.
struct Place<'a> {
    order: &'a Shipping,
    storage: Option<Arc<dyn Storage>>,
    /// Paths of files that the destination has or does not need.
    known: BTreeSet<String>,
    /// Redundant files at the destination, to be removed.
    spare: Vec<LogFile>,
    /// Receives the result of a listing in progress.
    listing: Option<Receiver<io::Result<Vec<LogFile>>>>,
    list_at: Duration,
}

impl<'a> Place<'a> {
    fn new(order: &'a Shipping) -> Self {
        Place { order, storage: None, known: BTreeSet::new(), spare: vec![], listing: None, list_at: Duration::ZERO }
    }

    /// Returns the destination's files if a listing has just finished. A large listing takes seconds, so it runs in the
    /// background while shipping continues. The first one is awaited, or every file would be shipped again.
    fn listed(&mut self, storage: &Arc<dyn Storage>, now: Duration) -> Option<io::Result<Vec<LogFile>>> {
        if self.listing.is_none() && now >= self.list_at {
            let (tell, listing) = mpsc::channel();
            let (storage, name) = (Arc::clone(storage), self.order.name.clone());
            std::thread::spawn(move || {
                let _ = tell.send(storage.log(&name)); // shipping may have stopped
            });
            self.listing = Some(listing);
        }
        let listing = self.listing.as_ref()?;
        let is_first = self.list_at.is_zero();
        let listed = if is_first { listing.recv().map_err(|_| TryRecvError::Disconnected) } else { listing.try_recv() };
        if matches!(listed, Err(TryRecvError::Empty)) {
            return None;
        }
        self.listing = None;
        Some(listed.unwrap_or_else(|_| Err(io::Error::other("what is there cannot be listed"))))
    }

    /// Ships new files, oldest first, so that an interruption leaves no gap at the destination.
    fn bring(&mut self, now: Duration) -> io::Result<()> {
        let Shipping { log, name, site, from, rate } = self.order;
        let storage = match &self.storage {
            Some(storage) => Arc::clone(storage),
            None => Arc::clone(self.storage.insert(open_at(site, *rate)?)),
        };
        // Writing to the mount point of an unmounted disk would fill the wrong disk.
        if matches!(site, Site::Directory(_) | Site::Kept(_)) && storage.list(Kind::Config)?.is_empty() {
            return Err(io::Error::other(format!("there is no repository in {}; is its disk mounted?", storage.location())));
        }
        if let Some(there) = self.listed(&storage, now) {
            // Files shipped since the listing began are shipped again, which is harmless.
            let (there, here) = (there?, list(log)?);
            let spare = spare(&there);
            self.spare = there.iter().filter(|file| spare.contains(&file.path)).cloned().collect();
            self.known = there.into_iter().map(|file| file.path).chain(unneeded(&here, *from)).collect();
            self.list_at = now + LIST_EVERY;
        }
        for file in list_but(log, &self.known)? {
            let content = match fs::read(log.join(&file.path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // trimmed: no backup needs it
                content => content?,
            };
            storage.write_log(name, &file, content.into())?;
            self.known.insert(file.path);
        }
        let later = self.spare.split_off(self.spare.len().min(REMOVED_AT_ONCE));
        let gone = std::mem::replace(&mut self.spare, later);
        if gone.iter().any(|file| storage.remove_log(name, file).is_err()) {
            self.spare.clear(); // some destinations forbid removal; a prune removes them
        }
        Ok(())
    }
}

/// Returns when a file was last added to the archive.
fn changed(log: &Path) -> io::Result<SystemTime> {
    let mut newest = fs::metadata(log)?.modified()?;
    for entry in fs::read_dir(log)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            newest = newest.max(entry.metadata()?.modified()?);
        }
    }
    Ok(newest)
}

/// Keeps the destination's copy of the archive complete until `stop` is set. Calls `report` with the first status and
/// on every change.
pub fn ship(order: &Shipping, over: &AtomicBool, clock: &dyn Clock, say: &mut dyn FnMut(Option<&Unsaved>)) {
    let mut place = Place::new(order);
    let (mut complete, mut seen, mut said, mut idle_at) = (today(), None, None, Duration::ZERO);
    loop {
        let (is_over, began, newest) = (over.load(Ordering::Relaxed), today(), changed(&order.log).ok());
        let is_new = newest.is_none_or(|at| seen != newest || at + TICK > SystemTime::now());
        let brought = if is_new { place.bring(clock.now()) } else { Ok(()) };
        let missing = match brought {
            Ok(()) => {
                (complete, seen) = (began, newest);
                None
            }
            Err(error) => {
                seen = None;
                Some(Unsaved { since: complete, why: format!("they cannot be brought to their place: {error}") })
            }
        };
        if said != Some(missing.is_some()) {
            said = Some(missing.is_some());
            say(missing.as_ref());
        }
        if is_over {
            return;
        }
        if is_new {
            idle_at = clock.now() + IDLE_MAX;
        } else if clock.now() >= idle_at {
            place.storage = None;
        }
        clock.sleep(if missing.is_some() { AGAIN_AFTER } else { LOOK_EVERY });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Mutex;
    use std::time::Instant;

    use optimus_common::time::Timestamp;
    use optimus_common::wal::{RECIPIENT, SEALED};

    use super::*;
    use crate::clock::testing::Waited;
    use crate::storage::local::Local;
    use crate::storage::logs::put;
    use crate::testing::slow_to_list;

    /// A shipping request for a destination that has a repository.
    fn order(log: &Path, there: &Path, from: u64) -> Shipping {
        fs::write(there.join("config"), "").unwrap();
        Shipping { log: log.to_owned(), name: "db".into(), site: Site::Directory(there.to_owned()), from: Timestamp(from), rate: None }
    }

    #[test]
    fn a_log_is_brought_from_the_backup_on() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let hour = 3_600_000;
        let file = |path: &str, at: u64| LogFile { at: Timestamp(at), path: path.to_owned(), size: 1 };
        let files =
            [file("7/00000002.history.zst.age", 1), file("7/1.zst.age", hour), file("7/2.zst.age", 9 * hour), file("restored-3", 2)];
        for file in &files {
            put(here.path(), file, b"x").unwrap();
        }
        fs::write(here.path().join(RECIPIENT), "age1").unwrap();
        fs::write(here.path().join("7/.3.zst.age.1-1"), "not whole").unwrap();
        let (order, over, storage) = (order(here.path(), there.path(), 8 * hour), AtomicBool::new(true), Local::new(there.path()));
        let mut said = 0;
        let mut ship = || ship(&order, &over, &Waited::new(|_| ()), &mut |missing| said += 1 + usize::from(missing.is_some()) * 100);
        ship();
        let shipped = storage.log("db").unwrap();
        assert_eq!(shipped, [files[0].clone(), files[3].clone(), files[2].clone()], "with their times");
        assert_eq!(storage.read_log("db", &shipped[2]).unwrap(), "x");
        ship();
        assert_eq!((storage.log("db").unwrap().len(), said), (3, 2));
        let other = storage.write_log("db", &files[0], bytes::Bytes::from_static(b"y"));
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn what_comes_is_brought_within_two_seconds_and_what_is_missing_is_said() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (order, over, storage) = (order(here.path(), there.path(), 0), AtomicBool::new(false), Local::new(there.path()));
        let write = |n: u64| put(here.path(), &LogFile { at: Timestamp(n), path: format!("7/{n}.zst.age"), size: 1 }, b"x").unwrap();
        write(1);
        let blocked = there.path().join("wal");
        fs::write(&blocked, "").unwrap(); // blocks the WAL directory
        let (mut began, mut said) = (Vec::<Duration>::new(), Vec::new());
        let clock = Waited::new(|now| match (began.len(), storage.log("db").map_or(0, |files| files.len())) {
            (0, _) if now > Duration::from_secs(20) => {
                fs::remove_file(&blocked).unwrap();
                began.push(now);
            }
            (1, 1) => {
                assert!(now - began[0] <= AGAIN_AFTER + LOOK_EVERY);
                write(2);
                began.push(now);
            }
            (2, 2) => {
                assert!(now - began[1] <= 2 * LOOK_EVERY);
                over.store(true, Ordering::Relaxed);
            }
            _ => assert!(now < Duration::from_secs(60), "it is not brought"),
        });
        ship(&order, &over, &clock, &mut |missing| said.push(missing.is_some()));
        assert_eq!(said, [true, false]);
    }

    #[test]
    fn nothing_is_written_where_a_disk_is_not_mounted() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let order = order(here.path(), there.path(), 0);
        fs::remove_file(there.path().join("config")).unwrap();
        put(here.path(), &LogFile { at: Timestamp(1), path: "7/1.zst.age".into(), size: 1 }, b"x").unwrap();
        let mut why = String::new();
        ship(&order, &AtomicBool::new(true), &Waited::new(|_| ()), &mut |missing| why.push_str(&missing.unwrap().why));
        assert!(why.contains("is its disk mounted?"), "{why}");
        assert_eq!(fs::read_dir(there.path()).unwrap().count(), 0);
    }

    #[test]
    fn what_is_spare_there_holds_nothing_up() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (order, over, storage) = (order(here.path(), there.path(), 0), AtomicBool::new(false), Local::new(there.path()));
        let file = |name: &str, hour: u64| LogFile { at: Timestamp(hour * 3_600_000), path: format!("7/{name}{SEALED}"), size: 1 };
        let whole = "000000010000000000000001";
        let parts = (0..12).map(|n| file(&format!("{whole}.more-{n}-1"), 1));
        let mut left = 0;
        for file in parts.chain([file(whole, 1), file("000000010000000000000002", 3)]) {
            storage.write_log("db", &file, bytes::Bytes::from_static(b"x")).unwrap();
            left += 1;
        }
        let clock = Waited::new(|now| {
            let now_left = storage.log("db").unwrap().len();
            assert!(left - now_left <= REMOVED_AT_ONCE && now < Duration::from_secs(60), "{left} and then {now_left}");
            left = now_left;
            over.store(left == 2, Ordering::Relaxed);
            fs::write(here.path().join(format!(".{}", now.as_secs())), "").unwrap(); // triggers the next poll
        });
        ship(&order, &over, &clock, &mut |missing| assert!(missing.is_none()));
    }

    #[test]
    fn a_place_that_takes_long_to_list_holds_nothing_up() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (order, is_first, (open, opened)) = (order(here.path(), there.path(), 0), AtomicBool::new(true), mpsc::channel::<()>());
        let opened = Mutex::new(opened);
        let mut place = Place::new(&order);
        place.storage = Some(slow_to_list(there.path(), move || {
            if !is_first.swap(false, Ordering::Relaxed) {
                let _ = opened.lock().unwrap().recv(); // blocks until the sender is dropped
            }
        }));
        let write = |n: u64| put(here.path(), &LogFile { at: Timestamp(n), path: format!("7/{n}.zst.age"), size: 1 }, b"x").unwrap();
        let brought = || Local::new(there.path()).log("db").unwrap().len();
        write(1);
        place.bring(Duration::ZERO).unwrap();
        write(2);
        place.bring(LIST_EVERY).unwrap();
        assert_eq!(brought(), 2);

        fs::remove_file(there.path().join("wal/db/7/1.zst.age")).unwrap();
        drop(open);
        let until = Instant::now() + Duration::from_secs(60);
        while brought() < 2 {
            assert!(Instant::now() < until, "what is gone there is not brought again");
            place.bring(LIST_EVERY).unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
