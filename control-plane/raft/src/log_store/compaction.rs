//! Incremental compaction of the log file. redb reuses the pages of purged entries, but never shrinks its file.
//!
//! ```text
//! raft.redb --entries, a few at a time, between groups of writes--> raft.redb.compact
//!     last step: remaining entries, vote and marks, flush --> rename over raft.redb --> the old file is gone
//! ```
//! Until the rename, writes go only to the old file and are acknowledged from it. A crash at any point therefore leaves
//! a complete log: the old file, or after the rename its identical replacement. redb's own `compact` moves everything
//! at once and would block all writes.

use optimus_common::disk::Disk;
use optimus_host::failpoint;
use redb::{Database, ReadableDatabase, ReadableTable};

use super::tables::{self, COMPACTING, FILE, LOG, META};
use crate::error::StoreError;
use crate::record::{self, Damage, Kind};

/// Smaller files are not compacted.
pub(crate) const MIN_FILE_SIZE: u64 = 32 << 20;
/// A file is compacted when it is this many times larger than its entries. redb rounds large values up to twice their
/// size, so a ratio near 2 could never be reached.
const RATIO: u64 = 3;
/// Bytes copied per step. A write waits for at most one step.
const STEP_BYTES: usize = 512 << 10;

/// Decides when to compact, and holds the compaction in progress.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    running: Option<Compaction>,
    /// Whether entries were deleted since the last check.
    needs_check: bool,
    /// Do not compact until the file reaches this size, because an earlier attempt ran out of space or freed little.
    min_file_size: u64,
    /// Extra bytes to copy on top of [`STEP_BYTES`], so that compaction outpaces a growing log.
    extra_step_bytes: usize,
    /// Set by tests to compact regardless of size, in steps of this many bytes.
    forced_step_bytes: Option<usize>,
}

/// A compaction in progress and its new file.
#[derive(Debug)]
struct Compaction {
    db: Database,
    /// Entries in `first..next` have been copied.
    first: u64,
    next: u64,
    /// Entries from this index on were truncated after they had been copied.
    truncated_from: Option<u64>,
}

/// The result of a compaction step.
pub(crate) enum StepOutcome {
    /// There is nothing to do.
    Idle,
    More,
    /// The new file has replaced the old one and is to be used from now on.
    Replaced(Database),
}

impl Compactor {
    pub(crate) fn new(forced: Option<usize>) -> Self {
        Self {
            needs_check: true,
            forced_step_bytes: forced,
            ..Self::default()
        }
    }

    /// Records that purged entries were deleted.
    pub(crate) fn on_delete(&mut self) {
        self.needs_check = true;
    }

    /// Records that `bytes` of entries were appended.
    pub(crate) fn on_append(&mut self, bytes: usize) {
        self.extra_step_bytes = self
            .extra_step_bytes
            .saturating_add(bytes.saturating_mul(2));
    }

    /// Records that the entries from `from` on were truncated.
    pub(crate) fn on_truncate(&mut self, from: u64) {
        if let Some(running) = self.running.as_mut().filter(|r| from < r.next) {
            running.next = from;
            running.truncated_from = Some(running.truncated_from.map_or(from, |c| c.min(from)));
        }
    }

    /// Starts or continues a compaction. `live` is the size of all entries in the file, and `purged` is the last purged
    /// index.
    ///
    /// # Errors
    /// Returns disk errors. A full disk is not an error: the compaction is abandoned and the old file remains valid.
    pub(crate) fn step(
        &mut self,
        disk: &dyn Disk,
        old: &Database,
        live: u64,
        purged: Option<u64>,
    ) -> Result<StepOutcome, StoreError> {
        if self.running.is_none() && !std::mem::take(&mut self.needs_check) {
            return Ok(StepOutcome::Idle);
        }
        let stepped = self.copy(disk, old, live, purged);
        match stepped {
            Err(StoreError::Full { .. }) => {
                tracing::warn!(
                    file = FILE,
                    "not enough disk space to compact the log; compaction skipped"
                );
                self.min_file_size = file_size(disk)?.saturating_mul(5) / 4;
                self.running = None;
                // The new file may be using space that is needed elsewhere.
                tables::remove_if_exists(disk, COMPACTING)?;
                Ok(StepOutcome::Idle)
            }
            stepped => stepped,
        }
    }

    fn copy(
        &mut self,
        disk: &dyn Disk,
        old: &Database,
        live: u64,
        purged: Option<u64>,
    ) -> Result<StepOutcome, StoreError> {
        let running = match &mut self.running {
            Some(running) => running,
            none => {
                let size = file_size(disk)?;
                if self.forced_step_bytes.is_none()
                    && (size < MIN_FILE_SIZE.max(self.min_file_size) || size / RATIO < live)
                {
                    return Ok(StepOutcome::Idle);
                }
                tracing::info!(file = FILE, size, live, "compacting the log");
                tables::remove_if_exists(disk, COMPACTING)?;
                self.extra_step_bytes = 0;
                none.insert(Compaction {
                    db: tables::open_database(disk, COMPACTING)?,
                    first: 0,
                    next: 0,
                    truncated_from: None,
                })
            }
        };
        let budget = self
            .forced_step_bytes
            .unwrap_or(STEP_BYTES)
            .saturating_add(std::mem::take(&mut self.extra_step_bytes));
        if !running.copy(old, purged, budget)? {
            return Ok(StepOutcome::More);
        }
        failpoint::hit("compact.before_rename");
        disk.rename(COMPACTING, FILE)
            .map_err(|e| StoreError::io("rename", COMPACTING, e))?;
        failpoint::hit("compact.after_rename");
        disk.sync_dir()
            .map_err(|e| StoreError::io("flush the directory of", FILE, e))?;
        failpoint::hit("compact.durable");
        let size = file_size(disk)?;
        tracing::info!(file = FILE, size, live, "log compaction finished");
        self.min_file_size = size.saturating_mul(2);
        Ok(self
            .running
            .take()
            .map_or(StepOutcome::Idle, |r| StepOutcome::Replaced(r.db)))
    }
}

fn file_size(disk: &dyn Disk) -> Result<u64, StoreError> {
    disk.open(FILE)
        .and_then(|f| f.len())
        .map_err(|e| StoreError::io("measure", FILE, e))
}

impl Compaction {
    /// Durably copies about `budget` bytes of entries. Returns whether the new file is now complete.
    fn copy(
        &mut self,
        old: &Database,
        purged: Option<u64>,
        budget: usize,
    ) -> Result<bool, StoreError> {
        let read_error = |e: redb::Error| StoreError::redb("read", FILE, e);
        let write_error = |e: redb::Error| StoreError::redb("write", COMPACTING, e);
        let read = old.begin_read().map_err(|e| read_error(e.into()))?;
        let log = read.open_table(LOG).map_err(|e| read_error(e.into()))?;
        let meta = read.open_table(META).map_err(|e| read_error(e.into()))?;
        let write = self.db.begin_write().map_err(|e| write_error(e.into()))?;
        let mut next = self.next.max(purged.map_or(0, |p| p + 1));
        let mut is_complete = true;
        {
            let mut new_log = write.open_table(LOG).map_err(|e| write_error(e.into()))?;
            if let Some(cut) = self.truncated_from {
                new_log
                    .retain_in(cut.., |_, _| false)
                    .map_err(|e| write_error(e.into()))?;
            }
            // Remove entries that were purged after they had been copied.
            if let Some(purged) = purged.filter(|p| *p >= self.first) {
                new_log
                    .retain_in(..=purged, |_, _| false)
                    .map_err(|e| write_error(e.into()))?;
            }
            let mut bytes = 0;
            for item in log.range(next..).map_err(|e| read_error(e.into()))? {
                if bytes >= budget {
                    is_complete = false;
                    break;
                }
                let (key, value) = item.map_err(|e| read_error(e.into()))?;
                let index = key.value();
                let value = value.value();
                record::open(Kind::Entry, index, value)
                    .map_err(|d| StoreError::damaged(FILE, "log", index, d))?;
                if next > 0
                    && index != next
                    && new_log.last().map_err(|e| write_error(e.into()))?.is_some()
                {
                    let gap = Damage::Content(format!("the log has a gap, expected entry {next}"));
                    return Err(StoreError::damaged(FILE, "log", index, gap));
                }
                new_log
                    .insert(index, value)
                    .map_err(|e| write_error(e.into()))?;
                bytes += value.len();
                next = index + 1;
            }
            let mut new_meta = write.open_table(META).map_err(|e| write_error(e.into()))?;
            if is_complete {
                for item in meta.iter().map_err(|e| read_error(e.into()))? {
                    let (key, value) = item.map_err(|e| read_error(e.into()))?;
                    new_meta
                        .insert(key.value(), value.value())
                        .map_err(|e| write_error(e.into()))?;
                }
            }
        }
        write
            .commit()
            .map_err(|e| StoreError::redb("flush", COMPACTING, e))?;
        self.first = self.first.max(purged.map_or(0, |p| p + 1));
        self.next = next;
        self.truncated_from = None;
        Ok(is_complete)
    }
}
