//! Deletes kept files after a week, or earlier if they exceed their share of the disk.

use std::io;
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::model::kept_files::KEPT_FOR;
use optimus_common::{Span, Timestamp};
use optimus_host::tree;

use super::{Entry, IN_USE, KeptStore, RECORD, Record, children, read_entries};

/// Interval between sweeps. One also follows each new entry.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// The files may take this fraction of the disk, and no more than remains free.
const DISK_DIVISOR: u64 = 10;
/// Maximum number of entries of one workload.
const ENTRIES_MAX: usize = 50;
/// The files of a stopped replica stay this long whatever their size, because a new volume may be waiting for them.
const HANDOVER_MAX: Span = Span::secs(3600);

impl KeptStore {
    pub async fn sweep_periodically(&self, clock: &dyn Clock) -> std::convert::Infallible {
        loop {
            let (store, now) = (self.clone(), clock.now());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || store.sweep(now)).await {
                tracing::warn!(%error, "failed to delete old kept files");
            }
            clock.sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Deletes the entries that are too old or too many. Does nothing while an entry is in use.
    pub fn sweep(&self, now: Timestamp) -> io::Result<()> {
        self.delete(|workloads, budget| expendable(workloads, budget, now))
    }

    /// Deletes the entries that exceed the share of the disk, even those of a replica that has just stopped.
    pub fn prune(&self) -> io::Result<()> {
        self.delete(over_budget)
    }

    fn delete(&self, select: impl FnOnce(Vec<Vec<Entry>>, u64) -> Vec<Entry>) -> io::Result<()> {
        let Some(_guard) = IN_USE.try_write().filter(|_| self.0.exists()) else {
            return Ok(());
        };
        let workloads = Vec::from_iter(children(&self.0).map(|dir| read_entries(&dir)));
        let disk = rustix::fs::statvfs(&self.0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let used: u64 = workloads.iter().map(|entries| size(entries)).sum();
        let budget = (bytes(disk.f_blocks) / DISK_DIVISOR).min(used.midpoint(bytes(disk.f_bavail)));
        for entry in select(workloads, budget) {
            std::fs::remove_file(entry.dir.join(RECORD))?;
        }
        for workload in children(&self.0) {
            // An entry also lacks its record if the agent was interrupted while it built it.
            for dir in children(&workload).filter(|dir| !dir.join(RECORD).exists()) {
                tree::remove(dir)?;
            }
            let _ = std::fs::remove_dir(workload); // fails unless it is empty
        }
        Ok(())
    }
}

/// Selects the entries to delete.
pub(super) fn expendable(
    mut workloads: Vec<Vec<Entry>>,
    budget: u64,
    now: Timestamp,
) -> Vec<Entry> {
    let age = |entry: &Entry| now.since(entry.record.summary.ended_at);
    let is_awaited = |entry: &Entry| entry.record.was_stopped && age(entry) < HANDOVER_MAX;
    let mut deleted = Vec::new();
    for entries in &mut workloads {
        deleted.extend(entries.extract_if(.., |entry| age(entry) > KEPT_FOR));
        entries.sort_by_key(|entry| std::cmp::Reverse((is_awaited(entry), value(&entry.record))));
        deleted.extend(entries.drain(ENTRIES_MAX.min(entries.len())..));
        entries.retain(|entry| !is_awaited(entry));
    }
    deleted.extend(over_budget(workloads, budget));
    deleted
}

/// Selects entries until the rest fit. The workload that takes the most space loses its least valuable entry first.
fn over_budget(mut workloads: Vec<Vec<Entry>>, budget: u64) -> Vec<Entry> {
    for entries in &mut workloads {
        entries.sort_by_key(|entry| std::cmp::Reverse(value(&entry.record)));
    }
    let mut deleted = Vec::new();
    while workloads.iter().map(|entries| size(entries)).sum::<u64>() > budget {
        let largest = workloads.iter_mut().max_by_key(|entries| size(entries));
        deleted.extend(largest.and_then(Vec::pop));
    }
    deleted
}

/// Ranks evident data above other files, and those above caches. A long run has written more than the attempts of the
/// crash loop that followed it.
fn value(record: &Record) -> (bool, bool, Span) {
    let paths = &record.summary.paths;
    let has_data = paths.iter().any(|path| path.is_data);
    (has_data, !paths.is_empty(), record.ran_for)
}

fn size(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.record.summary.bytes).sum()
}
