//! Collects the lines that follow a server's cursors, for its log history. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use optimus_common::AllocId;
use optimus_common::protocol::{
    DesiredAlloc, LOG_BATCH_TEXT_MAX, LogBatch, LogOrigin, LogPiece, LogPosition, LogPullCursor,
    LogReplica, LogSubset,
};

use super::segments::{self, Segment};

/// Name of the file that keeps the [`LogOrigin`] of an allocation that the node no longer holds.
const ORIGIN_FILE: &str = "origin";
/// The least text that a log may add to a batch. It fits the longest line.
const SHARE_MIN: usize = 32 << 10;
/// Maximum number of pieces in a batch.
const PIECES_MAX: usize = 1000;

/// A log on this node.
pub struct Log {
    pub id: AllocId,
    pub origin: LogOrigin,
    pub dir: PathBuf,
    /// Whether it can no longer grow.
    pub has_ended: bool,
}

pub fn origin_of(alloc: &DesiredAlloc) -> LogOrigin {
    LogOrigin {
        key: alloc.key.clone(),
        replica: Some(LogReplica {
            slot: alloc.index,
            release: alloc.release,
        }),
    }
}

/// Records whose log a directory holds, when the node forgets the allocation.
pub fn record_origin(alloc_dir: &Path, alloc: &DesiredAlloc) -> io::Result<()> {
    fs::write(
        alloc_dir.join(ORIGIN_FILE),
        serde_json::to_vec(&origin_of(alloc))?,
    )
}

/// The cursors of one request.
pub struct Pull {
    cursors: BTreeMap<AllocId, LogPullCursor>,
    subset: Option<LogSubset>,
}

impl Pull {
    pub fn new(cursors: Vec<LogPullCursor>, subset: Option<LogSubset>) -> Self {
        Pull {
            cursors: cursors
                .into_iter()
                .map(|cursor| (cursor.log, cursor))
                .collect(),
            subset,
        }
    }

    /// Reads from `live`, and from the ended allocations in `allocs_dir`. `is_kept` says whether the node has another
    /// log that is in neither.
    pub fn run(
        &self,
        mut live: Vec<Log>,
        allocs_dir: &Path,
        is_kept: impl Fn(AllocId) -> bool,
    ) -> io::Result<LogBatch> {
        let mut present: BTreeSet<AllocId> = live.iter().map(|log| log.id).collect();
        for entry in fs::read_dir(allocs_dir)? {
            let dir = entry?.path();
            let id = dir.file_name().and_then(|name| name.to_str()?.parse().ok());
            let Some(id) = id.filter(|id| !present.contains(id)) else {
                continue;
            };
            if self.is_complete(id) && self.subset.is_none() {
                present.insert(id);
            } else if let Some(origin) = read_origin(&dir) {
                present.insert(id);
                live.push(Log {
                    id,
                    origin,
                    dir,
                    has_ended: true,
                });
            }
        }
        let unknown = self
            .cursors
            .keys()
            .copied()
            .filter(|id| !present.contains(id));
        let mut batch = LogBatch {
            gone: unknown.filter(|id| !is_kept(*id)).collect(),
            ..LogBatch::default()
        };
        live.retain(|log| self.includes(&log.origin));
        self.fill(&mut batch, &live);
        Ok(batch)
    }

    fn is_complete(&self, id: AllocId) -> bool {
        self.cursors
            .get(&id)
            .is_some_and(|cursor| cursor.is_complete)
    }

    fn includes(&self, origin: &LogOrigin) -> bool {
        self.subset.as_ref().is_none_or(|subset| {
            let has_kind = origin.replica.map_or(subset.access, |_| subset.output);
            has_kind && subset.workloads.contains(&origin.key)
        })
    }

    /// Serves the logs with the least to send first, so that a noisy one gets only what the others leave.
    fn fill(&self, batch: &mut LogBatch, logs: &[Log]) {
        let mut waiting = Vec::new();
        for log in logs {
            let listed = match segments::list(&log.dir) {
                Ok(listed) => listed,
                Err(_) => {
                    batch.behind.insert(log.origin.key.clone());
                    continue;
                }
            };
            if self.subset.is_some() {
                batch
                    .oldest
                    .extend(listed.first().map(|segment| (log.id, start_of(segment))));
            }
            let next = self.cursors.get(&log.id).map(|cursor| cursor.next);
            let backlog = backlog(&listed, next);
            // A complete log grows again if a restored cluster restarts its allocation.
            if backlog > 0 || (log.has_ended && !self.is_complete(log.id)) {
                waiting.push((backlog, log, listed, next));
            }
        }
        waiting.sort_by_key(|(backlog, ..)| *backlog);
        let mut space = LOG_BATCH_TEXT_MAX;
        for (index, (_, log, listed, next)) in waiting.iter().enumerate() {
            let share = (space / (waiting.len() - index)).max(SHARE_MIN);
            let before = batch.pieces.len();
            let is_done = space > 0
                && before < PIECES_MAX
                && read_log(log, listed, *next, share, &mut batch.pieces).unwrap_or_else(|error| {
                    tracing::debug!(log = %log.id, %error, "failed to read a log for the history");
                    false
                });
            let used = batch.pieces[before..].iter().map(|piece| piece.text.len());
            space = space.saturating_sub(used.sum());
            if !is_done {
                batch.behind.insert(log.origin.key.clone());
            }
        }
    }
}

fn read_origin(dir: &Path) -> Option<LogOrigin> {
    serde_json::from_slice(&fs::read(dir.join(ORIGIN_FILE)).ok()?).ok()
}

fn start_of(segment: &Segment) -> LogPosition {
    LogPosition {
        attempt: segment.attempt,
        segment: segment.number,
        offset: 0,
    }
}

/// Returns the segments from the one that `next` is in.
fn segments_from(listed: &[Segment], next: Option<LogPosition>) -> &[Segment] {
    let first = LogPosition {
        offset: 0,
        ..next.unwrap_or_default()
    };
    &listed[listed.partition_point(|segment| start_of(segment) < first)..]
}

/// Returns the number of unread bytes, or more if they are in several segments.
fn backlog(listed: &[Segment], next: Option<LogPosition>) -> u64 {
    match segments_from(listed, next) {
        [] => 0,
        [only] => {
            let length = only.path.metadata().map_or(u64::MAX, |file| file.len());
            match next.filter(|next| (next.attempt, next.segment) == (only.attempt, only.number)) {
                Some(next) => length.saturating_sub(next.offset),
                None => length.max(1),
            }
        }
        _ => u64::MAX,
    }
}

/// Adds at most `share` bytes that follow `next` to `pieces`, and returns whether it has reached the end.
fn read_log(
    log: &Log,
    listed: &[Segment],
    next: Option<LogPosition>,
    mut share: usize,
    pieces: &mut Vec<LogPiece>,
) -> io::Result<bool> {
    let piece = |start: LogPosition, follows_gap| LogPiece {
        log: log.id,
        origin: log.origin.clone(),
        start,
        end: start.offset,
        text: Vec::new(),
        follows_gap,
        is_last: false,
    };
    let unread = segments_from(listed, next);
    if unread.is_empty() && log.has_ended {
        pieces.push(LogPiece {
            is_last: true,
            ..piece(next.unwrap_or_default(), false)
        });
    }
    // The last segment that was read to its end.
    let mut finished: Option<&Segment> = None;
    for (index, segment) in unread.iter().enumerate() {
        let mut start = start_of(segment);
        let resumed = next.filter(|next| LogPosition { offset: 0, ..*next } == start);
        start = resumed.unwrap_or(start);
        let follows_gap = match finished {
            Some(previous) if previous.attempt == segment.attempt => {
                previous.number + 1 != segment.number
            }
            Some(_) => segment.number > 0,
            None if next.is_some() || index > 0 => resumed.is_none(),
            None => log.origin.replica.is_some() && lacks_beginning(&log.dir, segment)?,
        };
        let is_newest = index + 1 == unread.len();
        let Some(mut text) = read_segment(segment, start.offset, share)? else {
            finished = None;
            continue;
        };
        let is_at_end = text.len() < share;
        let is_closed = !is_newest || log.has_ended;
        let complete = text
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map(|at| at + 1);
        let length = match complete {
            _ if is_at_end && is_closed => text.len(),
            Some(length) => length,
            // No runner writes such a line, and waiting for its end would block the log.
            None if text.len() >= SHARE_MIN => text.len(),
            None => 0,
        };
        text.truncate(length);
        if is_at_end && !text.is_empty() && !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        let is_last = is_at_end && is_newest && log.has_ended;
        if length > 0 || is_last || resumed.is_none() {
            pieces.push(LogPiece {
                end: start.offset + length as u64,
                text,
                is_last,
                ..piece(start, follows_gap)
            });
        }
        if !is_at_end || pieces.len() >= PIECES_MAX {
            return Ok(false);
        }
        share -= length;
        finished = Some(segment);
    }
    Ok(true)
}

/// Returns whether lines before a replica's oldest segment have been deleted.
fn lacks_beginning(dir: &Path, oldest: &Segment) -> io::Result<bool> {
    // Deleting attempts always leaves the last two.
    let attempts = segments::attempts(dir)?;
    Ok(oldest.number > 0 || (attempts.len() >= 2 && attempts[0] > 1))
}

/// Returns `None` if the segment has been deleted, or is corrupt.
fn read_segment(segment: &Segment, offset: u64, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let read = || {
        let Some(mut source) = segments::open(segment)? else {
            return Ok(None);
        };
        source.skip(offset)?;
        let mut text = Vec::new();
        source.take(limit as u64).read_to_end(&mut text)?;
        Ok(Some(text))
    };
    read().or_else(|error: io::Error| error.raw_os_error().map_or(Ok(None), |_| Err(error)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use optimus_common::{Name, WorkloadKey};

    use super::*;

    struct Node {
        dir: tempfile::TempDir,
        cursors: BTreeMap<AllocId, LogPullCursor>,
    }

    fn id(n: u128) -> AllocId {
        AllocId(uuid::Uuid::from_u128(n))
    }

    fn origin(n: u128) -> LogOrigin {
        let name = |text: &str| Name::new(text).unwrap();
        LogOrigin {
            key: WorkloadKey {
                project: name("shop"),
                environment: name("prod"),
                workload: name(&format!("w{n}")),
            },
            replica: Some(LogReplica {
                slot: 0,
                release: 1,
            }),
        }
    }

    impl Node {
        fn new() -> Self {
            Node {
                dir: tempfile::tempdir().unwrap(),
                cursors: BTreeMap::new(),
            }
        }

        fn path(&self, n: u128, file: &str) -> PathBuf {
            self.dir.path().join(id(n).to_string()).join(file)
        }

        fn write(&self, n: u128, file: &str, text: &str) {
            let path = self.path(n, file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let mut file = fs::File::options()
                .append(true)
                .create(true)
                .open(path)
                .unwrap();
            file.write_all(text.as_bytes()).unwrap();
        }

        fn pull(&mut self, live: &[u128]) -> LogBatch {
            let logs = live.iter().map(|&n| Log {
                id: id(n),
                origin: origin(n),
                dir: self.path(n, ""),
                has_ended: false,
            });
            let pull = Pull::new(self.cursors.values().copied().collect(), None);
            let batch = pull
                .run(logs.collect(), self.dir.path(), |_| false)
                .unwrap();
            for piece in &batch.pieces {
                let cursor = LogPullCursor {
                    log: piece.log,
                    next: LogPosition {
                        offset: piece.end,
                        ..piece.start
                    },
                    is_complete: piece.is_last,
                };
                self.cursors.insert(piece.log, cursor);
            }
            batch
        }
    }

    /// Shows a gap as `~` and the end of a log as `$`.
    fn text(batch: &LogBatch) -> String {
        let pieces = batch.pieces.iter().map(|piece| {
            let gap = if piece.follows_gap { "~" } else { "" };
            let end = if piece.is_last { "$" } else { "" };
            format!("{gap}{}{end}", String::from_utf8_lossy(&piece.text))
        });
        pieces.collect()
    }

    #[test]
    fn each_line_is_sent_once_through_rotation_compression_and_restarts() {
        let mut node = Node::new();
        node.write(1, "1/log.0", "a\nb");
        assert_eq!(text(&node.pull(&[1])), "a\n");
        assert_eq!(node.pull(&[1]), LogBatch::default());
        node.write(1, "1/log.0", "b\n");
        node.write(1, "1/log.1", "c\ntorn");
        let budget = optimus_common::units::Bytes::mib(1);
        crate::logs::compress::compact(&node.path(1, "1"), budget, None).unwrap();
        node.write(1, "2/log.0", "d\n");
        assert_eq!(text(&node.pull(&[1])), "bb\nc\ntorn\nd\n");
        node.write(1, "2/log.0", "e");
        node.write(1, ORIGIN_FILE, &serde_json::to_string(&origin(1)).unwrap());
        assert_eq!(text(&node.pull(&[])), "e\n$");
        assert_eq!(node.pull(&[]), LogBatch::default());
        optimus_host::tree::remove(node.path(1, "")).unwrap();
        assert_eq!(node.pull(&[]).gone, [id(1)]);
    }

    #[test]
    fn ended_log_continues_when_its_allocation_runs_again() {
        let mut node = Node::new();
        node.write(1, "1/log.0", "a\n");
        node.write(1, ORIGIN_FILE, &serde_json::to_string(&origin(1)).unwrap());
        assert_eq!(text(&node.pull(&[])), "a\n$");
        node.write(1, "2/log.0", "b\n");
        assert_eq!(text(&node.pull(&[1])), "b\n");
        assert_eq!(text(&node.pull(&[])), "$");
    }

    #[test]
    fn deleted_segments_are_reported() {
        let mut node = Node::new();
        node.write(1, "1/log.3", "a\n");
        assert_eq!(text(&node.pull(&[1])), "~a\n");
        node.write(1, "1/log.5", "b\n");
        node.write(1, "2/log.1", "c\n");
        assert_eq!(text(&node.pull(&[1])), "~b\n~c\n");
        fs::remove_file(node.path(1, "2/log.1")).unwrap();
        node.write(1, "2/log.2", "d\n");
        assert_eq!(text(&node.pull(&[1])), "~d\n");
        node.write(1, "2/log.3.zst", "not zstd");
        node.write(1, "2/log.4", "e\n");
        assert_eq!(text(&node.pull(&[1])), "~e\n");
    }

    #[test]
    fn noisy_log_does_not_delay_a_quiet_one() {
        let mut node = Node::new();
        let flood = "0123456789abcde\n".repeat(LOG_BATCH_TEXT_MAX / 10);
        node.write(1, "1/log.0", &flood);
        node.write(2, "1/log.0", "quiet\n");
        let first = node.pull(&[1, 2]);
        assert_eq!(first.behind, [origin(1).key].into());
        let second = node.pull(&[1, 2]);
        assert!(second.behind.is_empty());
        assert!(text(&first) + &text(&second) == format!("quiet\n{flood}"));
    }
}
