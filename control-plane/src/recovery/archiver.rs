//! The archiver task: writes the entries applied on this server to archive segments.
//!
//! It reads from the log store, so it blocks nothing and loses nothing by being slow. If the log was purged before it
//! was archived, the archiver starts a new chain with an export.
//!
//! Changes reach the disk within a second. That produces small files, so each minute's segments are merged into one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_common::{ClusterId, Span, Timestamp};
use optimus_host::telemetry::ErrorChain;
use optimus_raft::{LogEntry, RaftNode, StoreError};
use tokio_util::sync::CancellationToken;

use super::archive::{self, ArchiveFile, ArchiveSegmentHeader, write_order};
use super::crypt::EncryptionKey;
use super::export::{self, ExportHeader};
use super::file_format::{self, WriteFileError};
use super::schedule::RecoveryMetrics;
use crate::store::Store;
use crate::store::consensus::CoreMachine;

/// How long new entries wait for more. The rest of the second is left for the disk.
const WRITE_AFTER: Duration = Duration::from_millis(700);
/// The pending segments are merged once their commands reach this size or age.
const SEGMENT_BYTES: usize = 4 << 20;
const SEGMENT_AGE: Duration = Duration::from_secs(60);
/// Interval between new bases, which bounds replay time on restore and lets old segments be deleted.
pub const BASE_EVERY: Span = Span::secs(24 * 3600);
/// Bytes read from the log at once.
const READ_BYTES: usize = 1 << 20;
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// Maximum time between passes. A state change triggers one immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes read from a file at a time.
const READ_CHUNK: usize = 256 << 10;

/// Archive settings.
#[derive(Debug, Clone)]
pub struct ArchiveOptions {
    pub dir: PathBuf,
    pub encryption_key: EncryptionKey,
    /// Retention period: how far back a restore can reach. Older files are deleted.
    pub keep: Span,
}

#[derive(Debug, thiserror::Error)]
pub enum ArchiverError {
    #[error("failed to read the archive")]
    Read(#[source] std::io::Error),
    #[error(
        "the archive belongs to another cluster ({found}); use a separate directory for each cluster"
    )]
    Foreign { found: String },
    #[error(transparent)]
    Put(#[from] WriteFileError),
    #[error("failed to read the log")]
    Log(#[from] StoreError),
    #[error("the archive's disk I/O task did not finish")]
    Lost,
}

pub struct Archiver {
    node: RaftNode<CoreMachine>,
    store: Store,
    disk: Arc<dyn Disk>,
    encryption_key: EncryptionKey,
    keep: Span,
    metrics: RecoveryMetrics,
    chain: Option<ChainTip>,
    pending: PendingEntries,
    /// The parts of the last merged segment. They are deleted at the next merge, because a tool that copies the
    /// directory may have listed them.
    superseded: Vec<ArchiveFile>,
}

/// The entries read since the last merged segment.
#[derive(Default)]
struct PendingEntries {
    entries: Vec<LogEntry>,
    bytes: usize,
    /// When the first entry was read, on the monotonic clock.
    opened: Duration,
    /// The number of entries already written, the segments that hold them, and the BLAKE3 of the file before those
    /// segments.
    written: usize,
    segments: Vec<ArchiveFile>,
    previous_hash: [u8; 32],
    /// When the first unwritten entry was read.
    since: Duration,
}

impl PendingEntries {
    fn has_unwritten(&self) -> bool {
        self.written < self.entries.len()
    }

    fn push(&mut self, read: Vec<LogEntry>, now: Duration) {
        if self.entries.is_empty() {
            self.opened = now;
        }
        if !self.has_unwritten() {
            self.since = now;
        }
        self.bytes += read
            .iter()
            .flat_map(|entry| &entry.commands)
            .map(|command| command.len() + 16)
            .sum::<usize>();
        self.entries.extend(read);
    }
}

/// The end of the chain on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ChainTip {
    cluster: ClusterId,
    /// Last index archived.
    end: u64,
    /// BLAKE3 of the newest file.
    hash: [u8; 32],
    /// When the newest base was taken.
    base: Timestamp,
    /// Whether a segment follows the newest base.
    has_segments: bool,
}

impl Archiver {
    pub fn new(
        node: RaftNode<CoreMachine>,
        store: Store,
        disk: Arc<dyn Disk>,
        lock: EncryptionKey,
        keep: Span,
        recovery_metrics: RecoveryMetrics,
    ) -> Self {
        Archiver {
            node,
            store,
            disk,
            encryption_key: lock,
            keep,
            metrics: recovery_metrics,
            chain: None,
            pending: PendingEntries::default(),
            superseded: Vec::new(),
        }
    }

    /// Runs until `shutdown`, then writes out the pending entries.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let clock = self.store.env.clock.clone();
        let mut applied = self.store.applied();
        loop {
            applied.mark_unchanged();
            let due = match self.step(false).await {
                Ok(due) => due,
                Err(error) => {
                    self.metrics.record_failure();
                    tracing::error!(error = %ErrorChain(&error), "failed to write the archive; retrying");
                    self.reset();
                    Some(RETRY)
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => break,
                changed = applied.changed(), if due.is_none() => if changed.is_err() { break },
                () = clock.sleep(due.unwrap_or(POLL_INTERVAL)) => {}
            }
        }
        if let Err(error) = self.step(true).await {
            self.metrics.record_failure();
            tracing::error!(error = %ErrorChain(&error), "failed to write the last archive entries; they will be written at the next start");
        }
    }

    /// Discards the in-memory state after a failure, which any of it may have caused. Merged segments are cleaned up
    /// when the chain is reopened.
    pub(super) fn reset(&mut self) {
        self.chain = None;
        self.pending = PendingEntries::default();
        self.superseded = Vec::new();
    }

    /// Reads new entries and writes those that are due. Returns the time until the next write is due, or `None` if
    /// nothing is pending.
    pub(super) async fn step(&mut self, is_final: bool) -> Result<Option<Duration>, ArchiverError> {
        let Some(cluster) = self.store.state().cluster.as_ref().map(|c| c.id) else {
            return Ok(None);
        };
        if self.chain.is_none() {
            self.chain = self.open(cluster).await?;
        }
        while self.chain.is_none() || !self.read(u64::MAX).await? {
            if let Some(tip) = self.chain {
                tracing::warn!(
                    after = tip.end,
                    "the log was purged before it was archived; starting a new archive chain"
                );
            }
            self.write_base(cluster).await?;
        }
        let now = self.store.env.clock.monotonic();
        let is_due =
            |since: Duration, after: Duration| is_final || now.saturating_sub(since) >= after;
        if !self.pending.entries.is_empty() && is_due(self.pending.opened, SEGMENT_AGE) {
            self.merge().await?;
        } else if self.pending.has_unwritten() && is_due(self.pending.since, WRITE_AFTER) {
            self.write().await?;
        }
        let wall_now = self.store.env.clock.now();
        if self
            .chain
            .is_some_and(|tip| tip.has_segments && wall_now.since(tip.base) >= BASE_EVERY)
        {
            self.write_base(cluster).await?;
            self.prune(wall_now).await?;
        }
        Ok(self
            .pending
            .has_unwritten()
            .then(|| WRITE_AFTER.saturating_sub(now.saturating_sub(self.pending.since))))
    }

    /// Reads further entries up to `upto`. Returns false if the log was purged past the next entry.
    async fn read(&mut self, upto: u64) -> Result<bool, ArchiverError> {
        loop {
            let end = self.chain.map_or(0, |tip| tip.end);
            let next = self.pending.entries.last().map_or(end, |entry| entry.index) + 1;
            let read = self.node.read_entries(next, upto, READ_BYTES).await?;
            match read.first() {
                // The log after a snapshot may be empty.
                None => return Ok(next > self.purged()),
                Some(first) if first.index != next => return Ok(false),
                Some(_) => self.pending.push(read, self.store.env.clock.monotonic()),
            }
            if self.pending.bytes >= SEGMENT_BYTES {
                self.merge().await?;
            }
        }
    }

    fn purged(&self) -> u64 {
        self.node.status().purged.unwrap_or(0)
    }

    /// Reads the tip of the chain from disk.
    async fn open(&self, cluster: ClusterId) -> Result<Option<ChainTip>, ArchiverError> {
        let marker = format!("cluster-{cluster}");
        let found = self.on_disk(move |disk| {
            file_format::remove_temp_files(disk)?;
            let names = disk.list()?;
            let foreign = names
                .iter()
                .find(|n| n.starts_with("cluster-") && **n != marker)
                .cloned();
            let mut files: Vec<ArchiveFile> =
                names.iter().filter_map(|n| ArchiveFile::parse(n)).collect();
            files.sort_by_key(write_order);
            archive::merged_segments(&files)
                .iter()
                .try_for_each(|file| disk.remove(&file.name()))?;
            let base = files
                .iter()
                .filter_map(|f| {
                    if let ArchiveFile::Base { at, .. } = f {
                        Some(*at)
                    } else {
                        None
                    }
                })
                .max();
            let newest = match files.last() {
                Some(newest) => Some((*newest, hash(disk, &newest.name())?)),
                None => None,
            };
            if foreign.is_none() && !names.contains(&marker) {
                disk.open(&marker)?.sync_data()?;
                disk.sync_dir()?;
            }
            Ok((foreign, base, newest))
        });
        let (foreign, base, newest) = found.await?;
        if let Some(found) = foreign {
            return Err(ArchiverError::Foreign { found });
        }
        let tip = |(newest, hash): (ArchiveFile, [u8; 32]), base| ChainTip {
            cluster,
            end: newest.end(),
            hash,
            base,
            has_segments: matches!(newest, ArchiveFile::Segment { .. }),
        };
        Ok(newest.zip(base).map(|(newest, base)| tip(newest, base)))
    }

    /// Writes an export of the current state as a new base. The entries before it are archived first, so that restores
    /// from earlier bases can continue through it.
    pub(super) async fn write_base(&mut self, cluster: ClusterId) -> Result<(), ArchiverError> {
        let Some((head, state)) = ExportHeader::capture(&self.store) else {
            return Err(ArchiverError::Lost);
        };
        if self.chain.is_some() {
            self.read(head.covered_index).await?; // unless already purged
            self.merge().await?;
        }
        let archive_file = ArchiveFile::Base {
            index: head.covered_index,
            at: head.taken_at,
        };
        let lock = self.encryption_key.clone();
        let base = head.taken_at;
        let end = head.covered_index;
        let hash = self
            .on_disk(move |disk| {
                let put = file_format::write_atomic(disk, &archive_file.name(), |out| {
                    export::write(out, &lock, &head, &state).map(drop)
                });
                Ok(put.map(|()| hash(disk, &archive_file.name())))
            })
            .await??
            .map_err(ArchiverError::Read)?;
        self.metrics.record_write(self.store.env.clock.now(), end);
        self.chain = Some(ChainTip {
            cluster,
            end,
            hash,
            base,
            has_segments: false,
        });
        Ok(())
    }

    /// Writes the unwritten entries as a small segment, which is merged later.
    async fn write(&mut self) -> Result<(), ArchiverError> {
        let Some(ChainTip { hash: previous, .. }) = self.chain else {
            return Ok(());
        };
        let new = self.pending.entries[self.pending.written..].to_vec();
        let Some(archive_file) = self.write_segment(new, previous).await? else {
            return Ok(());
        };
        if self.pending.segments.is_empty() {
            self.pending.previous_hash = previous;
        }
        self.pending.segments.push(archive_file);
        self.pending.written = self.pending.entries.len();
        Ok(())
    }

    /// Merges all pending entries into one segment.
    async fn merge(&mut self) -> Result<(), ArchiverError> {
        let Some(ChainTip { hash, .. }) = self.chain else {
            return Ok(());
        };
        let PendingEntries {
            entries,
            written,
            segments,
            previous_hash: before,
            ..
        } = std::mem::take(&mut self.pending);
        if segments.len() == 1 && written == entries.len() {
            return Ok(()); // already a single segment
        }
        if self
            .write_segment(entries, if segments.is_empty() { hash } else { before })
            .await?
            .is_none()
        {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.superseded, segments);
        self.on_disk(move |disk| {
            before
                .iter()
                .try_for_each(|archive_file| disk.remove(&archive_file.name()))
        })
        .await
    }

    /// Writes a segment, which becomes the tip of the chain.
    async fn write_segment(
        &mut self,
        entries: Vec<LogEntry>,
        previous: [u8; 32],
    ) -> Result<Option<ArchiveFile>, ArchiverError> {
        let (Some(tip), Some(first), Some(last)) = (self.chain, entries.first(), entries.last())
        else {
            return Ok(None);
        };
        let from = first.index;
        let to = last.index;
        let head = ArchiveSegmentHeader {
            cluster: tip.cluster,
            server: self.node.id(),
            from,
            to,
            times: archive::times_of(&entries),
            previous,
        };
        let lock = self.encryption_key.clone();
        let archive_file = ArchiveFile::Segment { from, to };
        let hash = self
            .on_disk(move |disk| {
                Ok(file_format::write_atomic(
                    disk,
                    &archive_file.name(),
                    |mut out| {
                        use std::io::Write as _;
                        let bytes = archive::seal(&lock, &head, &entries)?;
                        out.write_all(&bytes).map_err(super::CryptError::write)?;
                        Ok(*blake3::hash(&bytes).as_bytes())
                    },
                ))
            })
            .await??;
        self.chain = Some(ChainTip {
            end: to,
            hash,
            has_segments: true,
            ..tip
        });
        self.metrics.record_write(self.store.env.clock.now(), to);
        Ok(Some(archive_file))
    }

    /// Deletes the files before the newest base that is older than `keep`.
    async fn prune(&self, now: Timestamp) -> Result<(), ArchiverError> {
        let keep = self.keep;
        self.on_disk(move |disk| {
            let mut files: Vec<ArchiveFile> = disk.list()?.iter().filter_map(|n| ArchiveFile::parse(n)).collect();
            files.sort_by_key(write_order);
            let old = |f: &ArchiveFile| matches!(f, ArchiveFile::Base { at, .. } if now.since(*at) >= keep);
            let Some(first_kept) = files.iter().rposition(old) else { return Ok(()) };
            // Oldest first, so that a crash leaves an unbroken chain.
            files[..first_kept].iter().try_for_each(|f| disk.remove(&f.name()))?;
            disk.sync_dir()
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, ArchiverError> {
        let disk = self.disk.clone();
        let done = tokio::task::spawn_blocking(move || work(&*disk))
            .await
            .map_err(|_| ArchiverError::Lost)?;
        done.map_err(ArchiverError::Read)
    }
}

fn hash(disk: &dyn Disk, name: &str) -> std::io::Result<[u8; 32]> {
    let file = disk.open(name)?;
    let length = file.len()?;
    let mut offset = 0;
    let mut hasher = blake3::Hasher::new();
    let mut chunk = vec![0; READ_CHUNK];
    while offset < length {
        let n = (length - offset).min(READ_CHUNK as u64) as usize;
        file.read_at(offset, &mut chunk[..n])?;
        hasher.update(&chunk[..n]);
        offset += n as u64;
    }
    Ok(*hasher.finalize().as_bytes())
}
