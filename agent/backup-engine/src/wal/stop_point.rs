//! Finds the WAL position at which a point-in-time recovery stops.
//!
//! PostgreSQL's own time target stops just before the first later commit, when `DROP DATABASE` has already removed its
//! files. Recovery therefore stops just after the last included commit instead. If an excluded drop had begun by then, it
//! stops before that drop, and the commits in between are reported as omitted.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use optimus_common::backup::{TransactionId, WalReplayEnd};
use optimus_common::time::Timestamp;

use super::records::{PAGE_SIZE, Record, RecordKind, RecordReader, TupleId, WalTime};

/// `DROP DATABASE` marks its catalog row as invalid, and deletes the row within this many bytes of WAL. `VACUUM` writes
/// the same kind of record, but deletes nothing.
const MARK_DISTANCE_MAX: u64 = 64 << 20;
/// Maximum number of tracked drops, of marks and of tablespaces. The workload controls the WAL.
const EFFECTS_MAX: usize = 1024;

/// Where a recovery is requested to stop.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub until: Timestamp,
    /// If set, the recovery includes exactly the commits before this one. Their times need not be in order.
    pub before: Option<TransactionId>,
}

impl From<Timestamp> for Target {
    fn from(until: Timestamp) -> Self {
        Target {
            until,
            before: None,
        }
    }
}

/// The contents of a recovery that stops at one position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Included {
    /// The records that start before this position.
    end: u64,
    commits: u64,
    last: Option<WalTime>,
}

/// A change that is replayed whether or not its transaction commits.
#[derive(Debug, Clone, Copy)]
struct Effect {
    start: u64,
    /// The latest recovery without this change.
    before: Included,
    /// The time of the first transaction that such a recovery omits.
    first_omitted: Option<WalTime>,
}

/// The result of a scan.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StopPoint {
    /// Recovery stops before the first record at or after this position. `None` means the end of the WAL.
    pub position: Option<u64>,
    /// The server's limits, such as `max_connections`, changed after the backup.
    pub has_changed_limits: bool,
    /// The paths of the tablespaces that the recovery creates. Each ends with a zero byte.
    pub tablespaces: Vec<u8>,
    pub reached: WalReplayEnd,
}

/// Reads the last segments of a backup and then the archived ones, in order.
pub(super) struct Scan {
    from: WalTime,
    until: WalTime,
    before: Option<TransactionId>,
    /// The transaction at which the scan stopped, if it committed.
    first_excluded: Option<TransactionId>,
    /// The position at which the target timeline begins.
    timeline_start: u64,
    reader: RecordReader,
    /// Recovery cannot stop before this position. Unknown while the backup's own segments are being read.
    backup_end: Option<u64>,
    /// The start of the newest record.
    position: u64,
    included: Included,
    /// The first transaction that ended after `until`.
    next: Option<WalTime>,
    /// The first effects of unfinished drops, by transaction ID.
    drops: BTreeMap<u32, Effect>,
    /// Recent in-place updates of `pg_database`, each of which may be the start of a drop.
    marks: BTreeMap<TupleId, Effect>,
    has_changed_limits: bool,
    /// The position at which a tablespace was first created, by its path.
    tablespaces: BTreeMap<Vec<u8>, u64>,
    previous_segment: Option<String>,
    /// A segment whose records end before those of the next one begin.
    truncated_segment: Option<String>,
}

impl Scan {
    /// `from` is the time of the backup.
    pub fn new(from: Timestamp, Target { until, before }: Target, timeline_start: u64) -> Self {
        Scan {
            from: WalTime::from_timestamp(from),
            until: WalTime::from_timestamp(until),
            before,
            first_excluded: None,
            timeline_start,
            reader: RecordReader::default(),
            backup_end: None,
            position: 0,
            included: Included::default(),
            next: None,
            drops: BTreeMap::new(),
            marks: BTreeMap::new(),
            has_changed_limits: false,
            tablespaces: BTreeMap::new(),
            previous_segment: None,
            truncated_segment: None,
        }
    }

    /// Ends the backup's own WAL, whose last segment starts at `segment_start`. The archive may repeat that segment.
    pub fn end_backup(&mut self, segment_start: u64) {
        let reader = std::mem::take(&mut self.reader);
        let end = segment_start.max(reader.last_start() + 1);
        self.backup_end = Some(end);
        self.included.end = end;
        self.previous_segment = None;
        self.truncated_segment = None;
    }

    /// Reads a segment to its end, and writes it to `copy`.
    pub fn read_segment(
        &mut self,
        name: &str,
        content: &mut dyn Read,
        copy: &mut dyn Write,
    ) -> io::Result<()> {
        let mut reader = std::mem::take(&mut self.reader);
        let mut page = Vec::with_capacity(PAGE_SIZE);
        let mut has_more = true;
        let mut has_records = false;
        loop {
            page.clear();
            if (&mut *content)
                .take(PAGE_SIZE as u64)
                .read_to_end(&mut page)?
                == 0
            {
                break;
            }
            copy.write_all(&page)?;
            has_more = has_more
                && reader.parse_page(&page, &mut |record| {
                    has_records = true;
                    self.add(record);
                });
        }
        let previous = self.previous_segment.replace(name.to_owned());
        if reader.is_broken() && !has_records && self.truncated_segment.is_none() {
            self.truncated_segment = previous;
        }
        self.reader = reader;
        Ok(())
    }

    /// Returns whether later segments cannot change the result.
    pub fn is_done(&self) -> bool {
        let may_be_drop = |mark: &Effect| {
            mark.start < self.included.end && self.position - mark.start <= MARK_DISTANCE_MAX
        };
        self.reader.is_broken() || (self.next.is_some() && !self.marks.values().any(may_be_drop))
    }

    fn add(&mut self, record: Record) {
        let Record { start, xid, kind } = record;
        if start <= self.position {
            return;
        }
        let starts_timeline = self.position < self.timeline_start && self.timeline_start <= start;
        self.position = start;
        let effect = Effect {
            start,
            before: self.included,
            first_omitted: None,
        };
        match kind {
            RecordKind::SharedRowDelete(tuple) => {
                let mark = self.marks.remove(&tuple);
                if let Some(mark) = mark.filter(|mark| start - mark.start <= MARK_DISTANCE_MAX) {
                    self.add_drop(xid, mark);
                }
            }
            // This mark replaces any that `VACUUM` wrote, even after the target.
            RecordKind::SharedRowOverwrite(tuple) => {
                self.marks
                    .retain(|_, mark| start - mark.start <= MARK_DISTANCE_MAX);
                if self.marks.len() < EFFECTS_MAX {
                    self.marks.insert(tuple, effect);
                }
            }
            _ if self.next.is_some() => {}
            RecordKind::TransactionEnd { time, is_commit } => {
                self.end_transaction(start, xid, time, is_commit);
            }
            // `ALTER DATABASE SET TABLESPACE` removes the old files after its commit.
            RecordKind::DirectoryRemoval if xid == 0 => self.include(start),
            RecordKind::DirectoryRemoval => self.add_drop(xid, effect),
            // The transactions that a crash interrupted never end.
            RecordKind::Restart => {
                self.drops.clear();
                self.marks.clear();
            }
            RecordKind::LimitsChange => self.has_changed_limits |= self.backup_end.is_some(),
            RecordKind::TablespaceCreation(path) if self.tablespaces.len() < EFFECTS_MAX => {
                self.tablespaces.entry(path).or_insert(start);
            }
            RecordKind::TablespaceCreation(_) | RecordKind::Other => {}
        }
        // The new timeline must not begin before its parent does.
        if starts_timeline && self.next.is_none() {
            self.include(start);
        }
    }

    fn include(&mut self, start: u64) {
        self.included.end = self.included.end.max(start + 1);
    }

    fn add_drop(&mut self, xid: u32, effect: Effect) {
        if self.drops.len() < EFFECTS_MAX {
            self.drops.entry(xid).or_insert(effect);
        }
    }

    fn end_transaction(&mut self, start: u64, xid: u32, time: WalTime, is_commit: bool) {
        let is_excluded = self
            .before
            .map_or(time > self.until, |before| start >= before.position);
        if is_excluded && self.backup_end.is_some_and(|end| start >= end) {
            self.first_excluded = is_commit.then(|| TransactionId {
                at: time.timestamp(),
                position: start,
            });
            self.next = Some(time);
            return;
        }
        self.include(start);
        self.included.commits += u64::from(is_commit);
        self.included.last = self.included.last.max(Some(time));
        let finished = self.drops.remove(&xid);
        let backup_end = self.backup_end.unwrap_or(u64::MAX);
        let finished = finished.filter(|finished| finished.start >= backup_end);
        for effect in self.drops.values_mut().chain(self.marks.values_mut()) {
            // A recovery without this effect would stop in the middle of the finished drop.
            if let Some(finished) = finished.filter(|other| other.start < effect.before.end) {
                effect.before = finished.before;
                effect.first_omitted = finished.first_omitted;
            }
            effect.first_omitted.get_or_insert(time);
        }
    }

    /// Fails if the recovery must stop before a transaction that the scan has not found.
    pub fn check_target(&self) -> io::Result<()> {
        match self
            .before
            .filter(|before| Some(*before) != self.first_excluded)
        {
            None => Ok(()),
            Some(before) => Err(io::Error::other(format!(
                "transaction {before} is not in the WAL that follows the backup; copy its ID from `optimus db history`"
            ))),
        }
    }

    /// Returns the result. `missing` is the file after the scanned ones, if later ones exist.
    pub fn finish(self, missing: Option<String>) -> StopPoint {
        let backup_end = self.backup_end.unwrap_or(0);
        let (unavoidable, avoidable): (Vec<&Effect>, Vec<&Effect>) = self
            .drops
            .values()
            .filter(|effect| effect.start < self.included.end)
            .partition(|effect| effect.start < backup_end);
        let first = avoidable.into_iter().min_by_key(|effect| effect.before);
        let included = first.map_or(self.included, |effect| effect.before);
        let next = first.and_then(|effect| effect.first_omitted).or(self.next);
        // Without any record of the target timeline, all of its parent is replayed.
        let needs_all =
            next.is_none() && self.drops.is_empty() && self.position < self.timeline_start;
        // The server fails if no record follows its target.
        let has_later_record = self.position >= included.end;
        let last = included.last.filter(|last| *last >= self.from);
        let position = (has_later_record && !needs_all).then_some(included.end);
        let tablespaces = self
            .tablespaces
            .into_iter()
            .filter(|(_, start)| position.is_none_or(|end| *start < end));
        StopPoint {
            position,
            tablespaces: tablespaces.flat_map(|(path, _)| path).collect(),
            has_changed_limits: self.has_changed_limits,
            reached: WalReplayEnd {
                last: last.map(WalTime::timestamp),
                next: next.map(WalTime::timestamp),
                missing: self
                    .truncated_segment
                    .or(missing)
                    .filter(|_| self.next.is_none()),
                omitted: self.included.commits - included.commits,
                partial_drop: !unavoidable.is_empty(),
                ..WalReplayEnd::default()
            },
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Scans records at the positions 10, 20 and so on. Each has a letter for its kind, and a number.
    ///
    /// `c5` commits transaction 5 at time 5, `m5` marks the row that `d5` deletes in transaction 5, and `x5` removes a
    /// directory in it. `r0` is a restart, `o0` any other record, and `|` the end of the backup.
    fn scan(records: &str, until: u64, timeline_start: u64) -> String {
        let mut scan = Scan::new(Timestamp(0), Timestamp(until).into(), timeline_start);
        let mut start = 0;
        for word in records.split(' ') {
            if word == "|" {
                scan.end_backup(start + 1);
                continue;
            }
            start += 10;
            let xid: u32 = word[1..].parse().unwrap();
            let tuple = TupleId {
                relation: 1262,
                block: xid,
                offset: 1,
            };
            let kind = match &word[..1] {
                "c" => RecordKind::TransactionEnd {
                    time: WalTime::from_timestamp(Timestamp(xid.into())),
                    is_commit: true,
                },
                "m" => RecordKind::SharedRowOverwrite(tuple),
                "d" => RecordKind::SharedRowDelete(tuple),
                "x" => RecordKind::DirectoryRemoval,
                "r" => RecordKind::Restart,
                _ => RecordKind::Other,
            };
            scan.add(Record { start, xid, kind });
        }
        let StopPoint {
            position, reached, ..
        } = scan.finish(None);
        let time = |time: Option<Timestamp>| time.map_or(0, |time| time.0);
        format!(
            "{} last {} next {} omitted {}{}",
            position.map_or("end".to_owned(), |position| position.to_string()),
            time(reached.last),
            time(reached.next),
            reached.omitted,
            if reached.partial_drop { " partial" } else { "" }
        )
    }

    #[test]
    fn recovery_stops_before_the_first_effect_of_an_excluded_drop() {
        for (records, until, expected) in [
            ("| c1 m9 d9 x9 c9", 5, "11 last 1 next 9 omitted 0"),
            ("| c1 m9 d9 x9 c9", 9, "end last 9 next 0 omitted 0"),
            ("| c1 m9 d9 c2 c3 x9 c9", 5, "11 last 1 next 2 omitted 2"),
            // The row is deleted only after the target.
            ("| c1 m9 c2 c6 d9 x9 c9", 5, "11 last 1 next 2 omitted 1"),
            // `DROP TABLESPACE` has no mark, and this one has not committed when the WAL ends.
            ("| c1 x9 c2", 5, "11 last 1 next 2 omitted 1"),
            // An included drop overlaps the excluded one.
            ("| c1 m3 d3 c2 m9 d9 c3 c9", 5, "11 last 1 next 2 omitted 2"),
            // The drop began during the backup.
            ("m9 d9 | c2 x9 c9", 5, "31 last 2 next 9 omitted 0 partial"),
        ] {
            assert_eq!(scan(records, until, 0), expected, "{records}");
        }
    }

    #[test]
    fn other_changes_without_a_commit_omit_nothing() {
        for (records, expected) in [
            // `VACUUM` updates the row long before the drop.
            ("| m9 c1 c2 m9 d9 c9", "31 last 2 next 9 omitted 0"),
            ("| m9 c1 c6 m9 d9 c9", "21 last 1 next 6 omitted 0"),
            // A crash interrupted the drop.
            ("| m9 d9 r0 c1 c6", "41 last 1 next 6 omitted 0"),
            // A database was moved to another tablespace.
            ("| c1 x0 o0 c6", "21 last 1 next 6 omitted 0"),
        ] {
            assert_eq!(scan(records, 5, 0), expected, "{records}");
        }
    }

    #[test]
    fn recovery_passes_the_end_of_the_backup_and_the_start_of_its_timeline() {
        assert_eq!(scan("c1 o0 | o0 c6", 5, 0), "21 last 1 next 6 omitted 0");
        assert_eq!(scan("c7 | c8", 5, 0), "11 last 7 next 8 omitted 0");
        assert_eq!(scan("| c1 o0 r0 c6", 5, 30), "31 last 1 next 6 omitted 0");
        assert_eq!(scan("| c1 o0", 5, 30), "end last 1 next 0 omitted 0");
    }
}
