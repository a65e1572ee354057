//! Reads the changes of one SQLite database from its WAL, and writes them to the archive.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{ENCRYPTED_SUFFIX, SqliteSegment};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::clock::wall_time as now;
use crate::source::SourceRoot;
use crate::sqlite::frames::{ChangedPages, Salts, WalIndex, WalPosition};
use crate::sqlite::{SHM_SUFFIX, WAL_SUFFIX, database_id, is_missing, open, with_suffix};
use crate::storage::{WalFile, wal_files};
use crate::wal::seal;

/// Each archived file also repeats the previous file's changes, until it spans this long or has `MERGE_BYTES_MAX` bytes
/// of pages. Few files remain after cleanup.
const MERGE_SPAN_MAX: Span = Span::secs(20);
const MERGE_BYTES_MAX: usize = 1 << 20;
/// How long the WAL index may stay inconsistent. A replica may be frozen for ten seconds in the middle of writing it.
const INCONSISTENT_MAX: Duration = Duration::from_secs(60);

/// A file's modification time in nanoseconds since the Unix epoch.
pub(super) type MtimeNanos = i64;

fn nanoseconds(seconds: i64, subsec_nanos: i64) -> MtimeNanos {
    seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(subsec_nanos)
}

/// A position in a database's stream of changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// Read position in the WAL.
    #[serde(rename = "place")]
    position: WalPosition,
    /// Number of transactions up to this position, as SQLite counts them.
    transactions: u32,
    /// Whether the WAL has restarted since this count was last compared with SQLite's.
    #[serde(rename = "began")]
    restarted: bool,
}

/// Persisted progress of one database, from which the next follower resumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SavedProgress {
    /// The database file had this modification time, and its WAL was absent or empty.
    Closed(MtimeNanos),
    Open(Cursor),
}

/// A database that is in use.
struct OpenDatabase {
    index: File,
    wal: File,
    cursor: Cursor,
    /// The modification time of the database before its WAL was first read. Unknown if an earlier follower began it.
    first_mtime: Option<MtimeNanos>,
    /// Since when the WAL has been inconsistent with its index.
    inconsistent_since: Option<Instant>,
}

enum State {
    /// Following starts at the next poll.
    New,
    /// The database has not been opened since this modification time.
    Closed(MtimeNanos),
    Open(OpenDatabase),
}

/// Outcome of one poll.
enum PollOutcome {
    CaughtUp,
    /// The rest is read once the buffered pages are archived.
    Partial,
    /// A write is in progress.
    Inconsistent,
    Lost,
}

impl OpenDatabase {
    /// Starts following at the current end of the WAL. Returns `None` if a write is in progress.
    fn at_end(index: File, wal_file: File, mtime: MtimeNanos) -> io::Result<Option<Self>> {
        let Some(wal_index) = WalIndex::read(&index)? else {
            return Ok(None);
        };
        let position = WalPosition::end(&wal_file, &wal_index)?;
        Ok(position.map(|position| OpenDatabase {
            index,
            wal: wal_file,
            cursor: Cursor {
                position,
                transactions: wal_index.transactions,
                restarted: false,
            },
            first_mtime: Some(mtime),
            inconsistent_since: None,
        }))
    }

    fn poll(&mut self, pages: &mut ChangedPages) -> io::Result<PollOutcome> {
        let Some(index) = WalIndex::read(&self.index)? else {
            return Ok(self.note_inconsistency());
        };
        let Cursor {
            position,
            transactions,
            restarted,
        } = &mut self.cursor;
        if position.salts != index.salts {
            *transactions = transactions.wrapping_add(position.read_transactions(
                &self.wal,
                u32::MAX,
                pages,
            )?);
            if pages.is_full() {
                return Ok(PollOutcome::Partial);
            }
            if !position.is_before(&index.salts) {
                return Ok(PollOutcome::Lost);
            }
            *position = WalPosition::beginning(index.salts);
            *restarted = true;
        }
        if position.frames > index.frames {
            return Ok(PollOutcome::Lost);
        }
        *transactions = transactions.wrapping_add(position.read_transactions(
            &self.wal,
            index.frames,
            pages,
        )?);
        if position.frames < index.frames {
            return Ok(if pages.is_full() {
                PollOutcome::Partial
            } else {
                self.note_inconsistency()
            });
        }
        if *restarted && *transactions != index.transactions {
            return Ok(PollOutcome::Lost);
        }
        // An index that was rebuilt after a crash counts from zero.
        *transactions = index.transactions;
        *restarted = false;
        self.inconsistent_since = None;
        Ok(PollOutcome::CaughtUp)
    }

    /// A WAL has no salts until its first write, so only the unchanged database file identifies that position.
    fn progress(&self) -> SavedProgress {
        match self.first_mtime {
            Some(mtime) if self.cursor.position.salts == Salts::default() => {
                SavedProgress::Closed(mtime)
            }
            _ => SavedProgress::Open(self.cursor.clone()),
        }
    }

    fn note_inconsistency(&mut self) -> PollOutcome {
        if self
            .inconsistent_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > INCONSISTENT_MAX
        {
            PollOutcome::Lost
        } else {
            PollOutcome::Inconsistent
        }
    }
}

pub(super) struct Database {
    /// Path including the volume name, such as `data/shop.db`.
    pub name: String,
    pub root: Arc<SourceRoot>,
    pub path: PathBuf,
    state: State,
    /// Pages changed since `since`, which may be earlier than `archived_until`.
    pub pages: ChangedPages,
    since: Timestamp,
    pub archived_until: Timestamp,
    /// Changes before `archived_until` are unknown, and the marker for that has not been archived yet.
    pub needs_chain_marker: bool,
    /// Progress at the last moment when everything read had been archived.
    pub saved: Option<(Timestamp, SavedProgress)>,
    /// When the newest change was read.
    pub changed_at: Option<Timestamp>,
    /// Whether the last poll found changes.
    pub is_busy: bool,
    /// Error of the last poll.
    pub poll_problem: Option<String>,
    /// Error of the last attempt to archive.
    pub problem: Option<String>,
}

pub(super) fn mtime_nanos(root: &SourceRoot, path: &Path) -> io::Result<MtimeNanos> {
    let meta = root.open(path, OFlags::PATH)?.metadata()?;
    Ok(nanoseconds(meta.mtime(), meta.mtime_nsec()))
}

/// Returns when a database or its WAL was last written, or arrived at its path. A copy or a rename may keep the
/// modification time.
pub(super) fn last_change(root: &SourceRoot, database: &Path) -> Timestamp {
    let ctime = |path: &Path| {
        let meta = root.open(path, OFlags::PATH).ok()?.metadata().ok()?;
        Some(nanoseconds(meta.ctime(), meta.ctime_nsec()))
    };
    let changed = ctime(database).max(ctime(&with_suffix(database, WAL_SUFFIX)));
    Timestamp(u64::try_from(changed.unwrap_or(0) / 1_000_000).unwrap_or(0))
}

impl Database {
    /// `saved_progress` is the previous follower's progress and the time up to which it had archived. `newest` is the
    /// end of the archive.
    pub fn new(
        name: String,
        root: Arc<SourceRoot>,
        path: PathBuf,
        saved_progress: Option<(Timestamp, SavedProgress)>,
        newest: Timestamp,
    ) -> io::Result<Self> {
        let file = |suffix| open(&root, &with_suffix(&path, suffix), OFlags::RDONLY);
        let (archived_up_to, state) = match saved_progress.clone() {
            Some((archived_up_to, SavedProgress::Closed(written))) => {
                (archived_up_to, State::Closed(written))
            }
            // Earlier releases saved a position without salts, which may be that of another session.
            Some((archived_up_to, SavedProgress::Open(saved_cursor)))
                if saved_cursor.position.salts != Salts::default() =>
            {
                match (file(SHM_SUFFIX)?, file(WAL_SUFFIX)?) {
                    (Some(index), Some(log)) => (
                        archived_up_to,
                        State::Open(OpenDatabase {
                            index,
                            wal: log,
                            cursor: saved_cursor,
                            first_mtime: None,
                            inconsistent_since: None,
                        }),
                    ),
                    _ => (newest, State::New),
                }
            }
            _ => (newest, State::New),
        };
        // A killed follower may have archived more than it recorded. New changes must be dated later, whatever the
        // clock says.
        let since = archived_up_to;
        let archived_up_to = archived_up_to.max(newest);
        let pages = ChangedPages::default();
        Ok(Database {
            name,
            root,
            path,
            state,
            pages,
            since,
            archived_until: archived_up_to,
            needs_chain_marker: false,
            saved: saved_progress,
            changed_at: None,
            is_busy: false,
            poll_problem: None,
            problem: None,
        })
    }

    fn file(&self, suffix: &str) -> io::Result<Option<File>> {
        open(&self.root, &with_suffix(&self.path, suffix), OFlags::RDONLY)
    }

    pub fn poll(&mut self) -> io::Result<()> {
        self.is_busy = false;
        if let State::Closed(before) = self.state {
            let is_unmodified = mtime_nanos(&self.root, &self.path)? == before;
            match (self.file(SHM_SUFFIX)?, self.file(WAL_SUFFIX)?) {
                (Some(index), Some(log)) if is_unmodified => {
                    // Both files were created when the database was opened, so all their contents are new.
                    let initial_cursor = Cursor {
                        position: WalPosition::beginning(Salts::default()),
                        transactions: 0,
                        restarted: true,
                    };
                    self.state = State::Open(OpenDatabase {
                        index,
                        wal: log,
                        cursor: initial_cursor,
                        first_mtime: Some(before),
                        inconsistent_since: None,
                    });
                }
                (None, Some(log)) if log.metadata()?.len() > 0 => {
                    return Err(io::Error::other(
                        "a connection holds an exclusive lock (locking_mode), so the WAL cannot be archived",
                    ));
                }
                _ if is_unmodified => return Ok(()),
                _ => self.state = State::New,
            }
        }
        if let State::Open(open) = &mut self.state {
            // Check before reading: files that were already removed get no more writes.
            let index = self
                .root
                .open(&with_suffix(&self.path, SHM_SUFFIX), OFlags::PATH)
                .and_then(|file| file.metadata());
            let meta = open.index.metadata()?;
            let is_detached = index.as_ref().is_err_and(is_missing);
            let is_detached = is_detached || index?.ino() != meta.ino();
            let before = open.cursor.clone();
            let outcome = open.poll(&mut self.pages);
            self.is_busy = open.cursor.transactions != before.transactions;
            if open.cursor != before {
                self.changed_at = Some(now());
            }
            match outcome {
                // The last connection to close checkpoints the WAL and then removes it.
                Ok(PollOutcome::CaughtUp) if is_detached => {
                    let removed = open.wal.metadata()?;
                    let written = mtime_nanos(&self.root, &self.path)?;
                    let removed = nanoseconds(removed.ctime(), removed.ctime_nsec());
                    self.state = if written <= removed {
                        State::Closed(written)
                    } else {
                        State::New
                    };
                }
                Ok(PollOutcome::Lost) => self.state = State::New,
                Ok(PollOutcome::Inconsistent) if is_detached => self.state = State::New,
                Ok(_) => {}
                Err(error) => {
                    self.state = State::New;
                    return Err(error);
                }
            }
        }
        if matches!(self.state, State::New) {
            self.begin()
        } else {
            Ok(())
        }
    }

    /// Starts following from the current position, unless a write is in progress.
    fn begin(&mut self) -> io::Result<()> {
        let mtime = mtime_nanos(&self.root, &self.path)?;
        let state = match (self.file(SHM_SUFFIX)?, self.file(WAL_SUFFIX)?) {
            (Some(index), Some(log)) => OpenDatabase::at_end(index, log, mtime)?.map(State::Open),
            (Some(_), None) => None,
            (None, _) => Some(State::Closed(mtime_nanos(&self.root, &self.path)?)),
        };
        if let Some(state) = state {
            self.state = state;
            self.restart_chain(now());
        }
        Ok(())
    }

    /// Starts a new chain at `at`, discarding earlier changes.
    pub fn restart_chain(&mut self, at: Timestamp) {
        self.pages = ChangedPages::default();
        self.saved = None;
        self.needs_chain_marker = true;
        // Do not start where an earlier file ends, or the new chain would appear to continue it.
        self.archived_until = at.max(self.archived_until + Span(1));
        self.since = self.archived_until;
    }

    /// Archives the changes up to `at`. Without a recipient there is no backup to continue, so they are discarded.
    pub fn archive(
        &mut self,
        archive_dir: &Path,
        recipient: Option<&str>,
        at: Timestamp,
    ) -> io::Result<()> {
        if matches!(self.state, State::New) {
            return Ok(());
        }
        let Some(recipient) = recipient else {
            self.restart_chain(at);
            return Ok(());
        };
        let write = |segment: SqliteSegment, mut content: &[u8]| {
            let mut sealed = Vec::new();
            seal(recipient, &mut content, &mut sealed)?;
            let path = format!("{}/{segment}{ENCRYPTED_SUFFIX}", database_id(&self.name));
            wal_files::append(
                archive_dir,
                &WalFile {
                    at: segment.until,
                    path,
                    size: 0,
                },
                &sealed,
            )
        };
        if self.needs_chain_marker {
            write(
                SqliteSegment::mark(self.archived_until),
                format!("{}\n", self.name).as_bytes(),
            )?;
            self.needs_chain_marker = false;
        }
        if self.pages.is_dirty {
            // A restore to any time after the newest change must include it.
            let until = self.changed_at.map_or(at, |changed_at| changed_at.min(at));
            let until = until.max(self.archived_until + Span(1));
            write(
                SqliteSegment {
                    from: self.since,
                    until,
                },
                &self.pages.to_wal(),
            )?;
            self.archived_until = until;
            self.pages.is_dirty = false;
        }
        if at.since(self.since) >= MERGE_SPAN_MAX || self.pages.bytes() >= MERGE_BYTES_MAX {
            self.since = self.archived_until;
            self.pages = ChangedPages::default();
        }
        self.saved = match &self.state {
            State::New => None,
            State::Closed(written) => Some((self.archived_until, SavedProgress::Closed(*written))),
            State::Open(open) => Some((self.archived_until, open.progress())),
        };
        Ok(())
    }
}
