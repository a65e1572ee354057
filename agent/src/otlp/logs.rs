//! Decides whose logs are scanned when, and collects unsent lines into requests. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::{AllocId, Timestamp};

use super::cursor::{Cursor, Range, RangeReader};
use super::encode::{LogRecords, Request};
use super::replica::Replica;
use crate::data_dir::alloc_dir;

/// Interval between scans of a replica that writes logs.
pub const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows while a replica is silent.
const SCAN_BACKOFF: Backoff = Backoff::new(SCAN_INTERVAL, Duration::from_secs(5));
/// Time for which a replica is still scanned after the node has stopped holding it.
const ENDED_GRACE: Duration = Duration::from_secs(30);

/// The stored form of the cursors.
pub type Cursors = BTreeMap<AllocId, (Replica, Cursor)>;

/// Where the export of a replica's logs begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    FirstLine,
    /// For replicas that were running before the export included them.
    NextLine,
}

/// A replica whose logs are exported. The times are monotonic.
struct Tracked {
    replica: Replica,
    cursor: Cursor,
    scan_at: Duration,
    interval: Duration,
    ended_at: Option<Duration>,
}

impl Tracked {
    fn new(replica: Replica, cursor: Cursor) -> Self {
        Tracked {
            replica,
            cursor,
            scan_at: Duration::ZERO,
            interval: SCAN_INTERVAL,
            ended_at: None,
        }
    }
}

/// Lines that were lost, and the cause of the last loss or read error.
#[derive(Default)]
pub struct Losses {
    pub lines: u64,
    pub error: Option<String>,
}

/// For each replica in a request, the lines of its segment that follow those in the request.
pub type Positions = Vec<(AllocId, Range)>;

/// The unsent logs of the node. The number of replicas is bounded by those whose logs the node retains.
pub struct Backlog {
    allocs_dir: PathBuf,
    replicas: BTreeMap<AllocId, Tracked>,
    /// The replica with which the next request begins, so that a busy one does not starve the others.
    turn: usize,
    /// The compressed segment in which the last request ended.
    open: Option<(AllocId, RangeReader)>,
}

impl Backlog {
    pub fn new(allocs_dir: PathBuf, cursors: Cursors) -> Self {
        let replicas = cursors
            .into_iter()
            .map(|(id, (replica, cursor))| (id, Tracked::new(replica, cursor)))
            .collect();
        Backlog {
            allocs_dir,
            replicas,
            turn: 0,
            open: None,
        }
    }

    pub fn cursors(&self) -> Cursors {
        self.replicas
            .iter()
            .map(|(id, tracked)| (*id, (tracked.replica.clone(), tracked.cursor.clone())))
            .collect()
    }

    pub fn pending(&self) -> u64 {
        self.replicas
            .values()
            .map(|tracked| tracked.cursor.pending())
            .sum()
    }

    /// Starts tracking a replica, or updates its description.
    pub fn track(&mut self, id: AllocId, replica: Replica, start: Start) {
        if let Some(tracked) = self.replicas.get_mut(&id) {
            tracked.replica = replica;
            return;
        }
        let cursor = match start {
            Start::FirstLine => Cursor::default(),
            Start::NextLine => Cursor::at_end(&alloc_dir(&self.allocs_dir, id)).unwrap_or_default(),
        };
        self.replicas.insert(id, Tracked::new(replica, cursor));
    }

    pub fn retain(&mut self, keep: impl Fn(&Replica) -> bool) {
        self.replicas.retain(|_, tracked| keep(&tracked.replica));
        self.open = self
            .open
            .take()
            .filter(|(id, _)| self.replicas.contains_key(id));
    }

    /// Scans the replicas that are due, and forgets those that have ended and have no unsent lines.
    pub fn scan(&mut self, held: &BTreeSet<AllocId>, now: Duration, losses: &mut Losses) {
        self.replicas.retain(|id, tracked| {
            if now < tracked.scan_at {
                return true;
            }
            let pending = tracked.cursor.pending();
            let lost = losses.lines;
            let key = &tracked.replica.key;
            if let Err(error) = tracked
                .cursor
                .scan(&alloc_dir(&self.allocs_dir, *id), &mut losses.lines)
            {
                losses.error = Some(format!("cannot read the logs of {key}: {error}"));
            } else if losses.lines > lost {
                losses.error = Some(format!(
                    "logs of {key} were deleted before they were sent; raise its `logs.size`"
                ));
            }
            let is_silent = tracked.cursor.pending() == pending;
            tracked.interval = if is_silent {
                SCAN_BACKOFF.next_delay(tracked.interval)
            } else {
                SCAN_INTERVAL
            };
            tracked.scan_at = now + tracked.interval;
            tracked.ended_at = if held.contains(id) {
                None
            } else {
                tracked.ended_at.or(Some(now))
            };
            tracked.cursor.pending() > 0
                || tracked
                    .ended_at
                    .is_none_or(|ended_at| now < ended_at + ENDED_GRACE)
        });
    }

    /// Encodes the oldest unsent lines. They remain unsent until their positions are passed to [`Backlog::advance`].
    pub fn next_request(
        &mut self,
        node: &str,
        now: Timestamp,
        losses: &mut Losses,
    ) -> (Request, Positions) {
        let mut request = Request::default();
        let mut positions = Positions::new();
        let mut order: Vec<_> = self.replicas.iter_mut().enumerate().collect();
        let turn = self.turn.min(order.len());
        order.rotate_left(turn);
        for (
            n,
            (
                id,
                Tracked {
                    replica, cursor, ..
                },
            ),
        ) in order
        {
            let Some(range) = cursor.next_range() else {
                continue;
            };
            let reader = match self.open.take() {
                Some((open, reader)) if open == *id && reader.rest == range => Ok(reader),
                _ => RangeReader::open(&alloc_dir(&self.allocs_dir, *id), range),
            };
            let (records, reader) =
                match reader.and_then(|reader| read_records(reader, request.space(), now)) {
                    Ok(read) => read,
                    Err(error) => {
                        // Errors of the operating system, such as too many open files, may pass.
                        if error.raw_os_error().is_none() {
                            losses.lines += cursor.discard_next_range();
                        }
                        losses.error =
                            Some(format!("cannot read the logs of {}: {error}", replica.key));
                        continue;
                    }
                };
            if records.count == 0 {
                cursor.advance(reader.rest);
                continue;
            }
            request.add(&replica.resource(*id, node), &records.items, records.count);
            positions.push((*id, reader.rest));
            if request.space() == 0 {
                // A compressed segment is finished first, so that it is decompressed only once.
                self.open = reader.is_worth_keeping().then_some((*id, reader));
                self.turn = n + usize::from(self.open.is_none());
                break;
            }
        }
        (request, positions)
    }

    pub fn advance(&mut self, positions: Positions) {
        for (id, rest) in positions {
            if let Some(tracked) = self.replicas.get_mut(&id) {
                tracked.cursor.advance(rest);
            }
        }
    }
}

fn read_records(
    mut reader: RangeReader,
    space: usize,
    now: Timestamp,
) -> io::Result<(LogRecords, RangeReader)> {
    let mut records = LogRecords::default();
    while records.items.0.len() < space
        && let Some(line) = reader.next_line()?
    {
        records.add(&line, now);
    }
    Ok((records, reader))
}
