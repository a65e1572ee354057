//! Follows SQLite databases while they are in use and archives their changes.
//!
//! The application is never contacted or blocked: its WAL is polled many times a second as SQLite writes it. If the WAL
//! has restarted since the last poll, most of the old frames are still there behind the new ones. SQLite counts
//! transactions and so does the follower, so reading fewer means that some were lost. The archive then starts a new
//! chain, which the next backup can use.

mod database;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use optimus_common::backup::{BackupSource, UnarchivedChanges, WalWatchParams};
use optimus_common::time::Timestamp;
use optimus_common::wal::{ENCRYPTED_SUFFIX, POSITION_FILE, SqliteSegment};
use optimus_host::speedup::shorten;

use self::database::{Database, MtimeNanos, SavedProgress, last_change, mtime_nanos};
use super::{database_id, find_databases, is_missing, is_wal_mode};
use crate::clock::{Clock, wall_time as now};
use crate::source::SourceRoot;
use crate::storage::stale_writers::{is_taken_over, last_restore};
use crate::storage::wal_files::ARCHIVE_INTERVAL;
use crate::wal::recipient;

/// Poll interval. A WAL usually restarts after 1,000 pages. The shorter interval applies after a change, when more are
/// likely.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Delay before archiving is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Interval between searches for new databases. In a large volume, searching is limited to 1% of the time.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const SEARCH_PAUSE_FACTOR: u32 = 100;
/// Until a database is found, every poll searches for this long. The first backup starts as soon as the replica is
/// ready, and only a database that is already followed can continue it.
const STARTUP_PERIOD: Duration = Duration::from_secs(120);
/// Limit on the bytes of pages waiting to be archived, across all databases. A worker has 1 GB.
const BUFFERED_MAX: usize = 256 << 20;
/// Maximum number of databases per workload.
const DATABASES_MAX: usize = 200;

/// Returns the end time of a database's archived changes.
fn archive_end(archive_dir: &Path, name: &str) -> Timestamp {
    let files = fs::read_dir(archive_dir.join(database_id(name).to_string()))
        .into_iter()
        .flatten()
        .flatten();
    let until = |file: fs::DirEntry| {
        Some(
            SqliteSegment::parse(file.file_name().to_str()?.strip_suffix(ENCRYPTED_SUFFIX)?)?.until,
        )
    };
    files.filter_map(until).max().unwrap_or_default()
}

/// Returns the origin and the progress of each database, as the last follower saved them.
fn read_progress(archive_dir: &Path) -> (String, BTreeMap<String, (Timestamp, SavedProgress)>) {
    let text = fs::read(archive_dir.join(POSITION_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Returns the time up to which each database was archived in this directory, by its ID.
pub(crate) fn archived_until(archive_dir: &Path) -> BTreeMap<u64, Timestamp> {
    let text = fs::read(archive_dir.join(POSITION_FILE)).unwrap_or_default();
    (optimus_common::wal::archived_until(&text).into_iter())
        .map(|(name, until)| (database_id(&name), until))
        .collect()
}

struct Follower<'a> {
    request: &'a WalWatchParams,
    databases: BTreeMap<String, Database>,
    /// Databases that are not in WAL mode: their first known modification time, and when a change was first noticed.
    unlogged: BTreeMap<String, (MtimeNanos, Option<Timestamp>)>,
    /// Progress saved by the previous follower.
    saved: BTreeMap<String, (Timestamp, SavedProgress)>,
    /// The kernel's boot ID and the inodes of the volumes, separated by spaces.
    origin: String,
    /// Error of the last search for databases.
    problem: Option<String>,
    /// Whether this follower has seen the archive's recipient.
    had_archive: bool,
}

impl Follower<'_> {
    fn search(&mut self) -> io::Result<()> {
        let unlogged = std::mem::take(&mut self.unlogged); // some may be gone
        let request = self.request;
        let mut last_poll = Instant::now();
        for volume in &request.volumes {
            let root = Arc::new(SourceRoot::new(&volume.path)?);
            // Keep polling during the search, or the WALs would be overwritten.
            let mut poll_if_due = || {
                if last_poll.elapsed() >= POLL_INTERVAL {
                    self.poll();
                    last_poll = Instant::now();
                }
            };
            let found = find_databases(&root, &mut poll_if_due)?;
            for path in found {
                let name = format!("{}/{}", volume.name, path.display());
                // A restore removes the saved progress.
                let is_restored = request.is_status_check
                    && !request.wal_dir.join(POSITION_FILE).exists()
                    && last_change(&root, &path) <= last_restore(&request.wal_dir);
                match is_wal_mode(&root, &path)?.filter(|_| !is_restored) {
                    None => {}
                    Some(false) if request.is_status_check => {
                        self.unlogged
                            .insert(name, (0, Some(last_change(&root, &path))));
                    }
                    Some(false) => {
                        self.databases.remove(&name);
                        let mtime = mtime_nanos(&root, &path)?;
                        let (first_mtime, changed) =
                            unlogged.get(&name).copied().unwrap_or((mtime, None));
                        self.unlogged.insert(
                            name,
                            (
                                first_mtime,
                                changed.or_else(|| (first_mtime != mtime).then(now)),
                            ),
                        );
                    }
                    Some(true) if self.databases.contains_key(&name) => {}
                    Some(true) if self.databases.len() >= DATABASES_MAX => {
                        return Err(io::Error::other(format!(
                            "found more than {DATABASES_MAX} databases"
                        )));
                    }
                    Some(true) => {
                        let saved_progress = self.saved.remove(&name);
                        let mut newest = archive_end(&request.wal_dir, &name);
                        if saved_progress.is_none() {
                            newest = newest.max(last_restore(&request.wal_dir));
                        }
                        self.databases.insert(
                            name.clone(),
                            Database::new(name, root.clone(), path, saved_progress, newest)?,
                        );
                    }
                }
            }
        }
        Ok(())
    }

    fn buffered_bytes(&self) -> usize {
        self.databases
            .values()
            .map(|database| database.pages.bytes())
            .sum()
    }

    fn poll(&mut self) {
        let mut buffered = self.buffered_bytes();
        self.databases.retain(|_, database| {
            if buffered >= BUFFERED_MAX {
                return true; // wait until the buffered pages are archived
            }
            buffered -= database.pages.bytes();
            let polled = database.poll();
            buffered += database.pages.bytes();
            match polled {
                Err(error) if is_missing(&error) => false, // deleted; a later search finds a new one
                polled => {
                    database.poll_problem = polled.err().map(|error| error.to_string());
                    true
                }
            }
        });
    }

    /// Archives the changes of all databases. Returns true if all succeeded.
    fn archive(&mut self) -> bool {
        // Everything read so far is older than this time.
        let at = now();
        if is_taken_over(&self.request.wal_dir, &self.request.writer) {
            for database in self.databases.values_mut() {
                database.problem = Some("the WAL archive is assigned to another node".to_owned());
            }
            return false;
        }
        let recipient = recipient(&self.request.wal_dir);
        let is_unmounted =
            self.request.may_unmount && self.had_archive && matches!(recipient, Ok(None));
        self.had_archive |= matches!(recipient, Ok(Some(_)));
        for database in self.databases.values_mut() {
            let archived = match &recipient {
                _ if is_unmounted && !database.pages.is_dirty && !database.needs_chain_marker => {
                    Ok(())
                }
                // One file for the whole outage would hide that the times within it cannot be restored.
                _ if is_unmounted => {
                    database.restart_chain(at);
                    Err("the WAL archive is missing; check that its disk is mounted".to_owned())
                }
                Ok(recipient) => database
                    .archive(&self.request.wal_dir, recipient.as_deref(), at)
                    .map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            database.problem = archived
                .err()
                .map(|why| format!("cannot write to {}: {why}", self.request.wal_dir.display()));
        }
        let progress: BTreeMap<&String, _> = self
            .databases
            .iter()
            .filter_map(|(name, database_state)| Some((name, database_state.saved.as_ref()?)))
            .collect();
        // Without the progress file, the next follower would start a new chain. It is rewritten only if it differs, so
        // that the shipper does not look for new files.
        let path = self.request.wal_dir.join(POSITION_FILE);
        if let Ok(text) = serde_json::to_vec(&(&self.origin, &progress))
            && !progress.is_empty()
            && !fs::read(&path).is_ok_and(|current| current == text)
        {
            let temp_path = self.request.wal_dir.join(format!("{POSITION_FILE}.new"));
            // The next round tries again.
            let _ = fs::write(&temp_path, &text).and_then(|()| fs::rename(temp_path, path));
        }
        self.databases
            .values()
            .all(|database| database.problem.is_none())
    }

    /// Returns the newest write that only a backup can save.
    fn last_unarchived_write(&self) -> Option<UnarchivedChanges> {
        // A database that the search has missed may have changed at any time. A volume may not have a directory yet.
        let has_data = (self.request.volumes.iter()).any(|volume| volume.path.exists());
        if let Some(why) = self.problem.clone().filter(|_| has_data) {
            return Some(UnarchivedChanges { since: now(), why });
        }
        let failed = (self.databases.values())
            .filter(|database| database.poll_problem.is_some() || database.problem.is_some())
            .map(|database| (last_change(&database.root, &database.path), &database.name));
        let unlogged =
            (self.unlogged.iter()).filter_map(|(name, (_, changed))| Some(((*changed)?, name)));
        // No backup would ever be later than a date in the future.
        let (since, name) = failed
            .chain(unlogged)
            .filter(|(at, _)| *at <= now())
            .max()?;
        let why = format!("the changes of {name} cannot be archived");
        Some(UnarchivedChanges { since, why })
    }

    /// Returns the oldest condition that puts changes at risk.
    fn unsaved(&self) -> Option<UnarchivedChanges> {
        let failed = self.databases.values().filter_map(|database| {
            let problem = database
                .poll_problem
                .as_ref()
                .or(database.problem.as_ref())?;
            let why = format!(
                "failed to archive the changes of {}: {problem}",
                database.name
            );
            Some(UnarchivedChanges {
                since: database.archived_until,
                why,
            })
        });
        let unlogged = self.unlogged.iter().filter_map(|(name, (_, changed))| {
            let why =
                format!("{name} is not in WAL mode; enable it with `pragma journal_mode = wal`");
            Some(UnarchivedChanges {
                since: (*changed)?,
                why,
            })
        });
        let search_errors = self.problem.iter().map(|why| UnarchivedChanges {
            since: now(),
            why: why.clone(),
        });
        failed
            .chain(unlogged)
            .chain(search_errors)
            .min_by_key(|unsaved| unsaved.since)
    }
}

/// Follows a workload's databases until `stop` is set. Calls `report` when changes become at risk, and again when that
/// ends.
pub fn follow(
    request: &WalWatchParams,
    stop: &AtomicBool,
    clock: &dyn Clock,
    report: &mut dyn FnMut(Option<&UnarchivedChanges>),
) {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let inode = |volume: &BackupSource| Some(fs::metadata(&volume.path).ok()?.ino().to_string());
    let volumes: Vec<String> = request.volumes.iter().filter_map(inode).collect();
    let (origin, mut progress) = read_progress(&request.wal_dir);
    let (previous_boot, previous_volumes) = origin.split_once(' ').unwrap_or((&origin, ""));
    // A volume that was copied back to this node has been archived elsewhere meanwhile. A file that continued from the
    // old position would replace those of that period.
    let is_known = |inode: &str| volumes.iter().any(|current| current == inode);
    if !previous_volumes.is_empty() && !previous_volumes.split(' ').any(is_known) {
        progress.clear();
    }
    // A power failure can remove already archived changes from a database. After a reboot, the chain of an open
    // database must therefore not continue.
    progress.retain(|_, (_, progress)| {
        previous_boot == boot || matches!(progress, SavedProgress::Closed(_))
    });
    let mut follower = Follower {
        request,
        databases: BTreeMap::new(),
        unlogged: BTreeMap::new(),
        saved: progress,
        origin: format!("{boot} {}", volumes.join(" ")),
        problem: None,
        had_archive: false,
    };
    let mut next_search = clock.now();
    let startup_ends = next_search + STARTUP_PERIOD;
    let mut next_archive = clock.now();
    let mut reported = false;
    loop {
        let is_stopping = stop.load(Ordering::Relaxed);
        let began = clock.now();
        if began >= next_search {
            follower.problem = follower
                .search()
                .err()
                .map(|error| format!("failed to find all databases: {error}"));
            let ended = clock.now();
            let is_starting = follower.databases.is_empty() && ended < startup_ends;
            let interval = if is_starting {
                POLL_INTERVAL
            } else {
                shorten(SEARCH_INTERVAL)
            };
            next_search = ended + interval.max(ended.saturating_sub(began) * SEARCH_PAUSE_FACTOR);
        }
        follower.poll();
        let is_buffer_full = follower.buffered_bytes() >= BUFFERED_MAX;
        let must_flush = follower
            .databases
            .values()
            .any(|entry| (is_buffer_full || entry.pages.is_full()) && entry.problem.is_none());
        if is_stopping || must_flush || clock.now() >= next_archive {
            next_archive = clock.now()
                + if follower.archive() {
                    shorten(ARCHIVE_INTERVAL)
                } else {
                    RETRY_DELAY
                };
        }
        let unsaved = match request.is_status_check {
            true => follower.last_unarchived_write(),
            false => follower.unsaved(),
        };
        if unsaved.is_some() != reported || request.is_status_check {
            report(unsaved.as_ref());
            reported = unsaved.is_some();
        }
        if is_stopping {
            return;
        }
        let is_busy = follower.databases.values().any(|database| database.is_busy);
        clock.sleep(if is_busy {
            BUSY_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
