//! Selects the archived WAL that continues a PostgreSQL backup. A restore and its preview follow the same plan.

use std::collections::BTreeMap;
use std::io::{self, Read as _};

use optimus_common::time::Timestamp;
use optimus_common::wal::{UNFINISHED_INFIX, complete_file_name};

use super::records::SegmentHeader;
use super::{ArchivedFile, WalArchive, WalKey};

/// The position of a backup in its database's WAL.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BaseBackup {
    pub at: Timestamp,
    /// The segment that the server was writing.
    pub segment: Segment,
    pub segment_size: u32,
}

/// The unbroken WAL that follows a backup.
pub(crate) struct ReplayPlan<'a> {
    pub timeline: u32,
    /// The contents of the timeline history files, by name.
    pub histories: BTreeMap<String, Vec<u8>>,
    pub complete: Vec<&'a ArchivedFile>,
    /// The name and the captured parts of the segment after the complete ones.
    pub incomplete: Option<(String, Vec<&'a ArchivedFile>)>,
    /// The length of that segment's valid part, if the files are those of an abandoned timeline.
    pub incomplete_length: Option<u64>,
    /// The WAL position at which that segment starts.
    pub incomplete_lsn: u64,
    /// The file without which later archived changes cannot be replayed.
    pub missing: Option<String>,
}

impl<'a> ReplayPlan<'a> {
    /// Plans a replay up to `until` from the archived `files` of one database. `backed_up` reads a file from the
    /// backup's `pg_wal`.
    pub fn new(
        archive: &WalArchive,
        key: &WalKey,
        files: &'a [ArchivedFile],
        base: BaseBackup,
        until: Timestamp,
        backed_up: impl Fn(&str) -> Option<Vec<u8>>,
    ) -> io::Result<Self> {
        let size = base.segment_size;
        let undone = archive.undone();
        let timeline = timeline_at(
            files,
            &archive.restores(),
            &undone,
            base.segment.timeline,
            until,
        );
        let mut histories = BTreeMap::new();
        for file in files.iter().filter(|file| file.name.ends_with(".history")) {
            // The backup has the history files from before it. The archived ones may be encrypted for an earlier
            // destination.
            let mut text = backed_up(&file.name).unwrap_or_default();
            if text.is_empty() {
                archive.open(key, file)?.read_to_end(&mut text)?;
            }
            histories.insert(file.name.clone(), text);
        }
        let text = histories
            .get(&history_name(timeline))
            .map(|text| String::from_utf8_lossy(text));
        let history = text.unwrap_or_default();
        let lineage = lineage(timeline, &history, size);
        let (complete, gap) = chain(files, &lineage, base.segment, size);
        let next_number = base.segment.number + complete.len() as u64;
        let own_parts = segment_parts(files, &lineage, next_number, size, base.at)
            .map(|(name, parts)| (name.to_owned(), parts));
        let (incomplete, incomplete_length) = match own_parts {
            Some(own) => (Some(own), None),
            None => {
                let inherited = inherited_start(files, &history, next_number, base);
                let name = segment_at(&lineage, next_number).map(|segment| segment.name(size));
                let (parts, length) = inherited.unzip();
                (name.zip(parts), length)
            }
        };
        let captured_until = incomplete
            .as_ref()
            .and_then(|(_, parts)| parts.last())
            .map_or(base.at, |part| part.at);
        // A restored server that archives nothing leaves parts of a timeline whose start is unknown.
        let missing_history = files
            .iter()
            .filter(|file| file.at <= until && !is_undone(file, &undone))
            .filter_map(|file| Segment::of_file(file, size))
            .filter(|segment| segment.timeline > timeline)
            .map(|segment| history_name(segment.timeline))
            .find(|name| !histories.contains_key(name));
        let missing = gap
            .and_then(|number| segment_at(&lineage, number))
            .map(|segment| segment.name(size))
            .or(missing_history)
            .filter(|_| until > captured_until);
        Ok(ReplayPlan {
            timeline,
            histories,
            complete,
            incomplete,
            incomplete_length,
            incomplete_lsn: next_number * u64::from(size),
            missing,
        })
    }
}

fn history_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// Returns whether a file was archived during a restore that was later undone.
fn is_undone(file: &ArchivedFile, undone: &[(Timestamp, Timestamp)]) -> bool {
    undone
        .iter()
        .any(|(from, to)| (*from..=*to).contains(&file.at))
}

/// Identifies a WAL segment by its number and timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    number: u64,
    timeline: u32,
}

impl Segment {
    /// Parses a segment name: three numbers of eight hex digits. Returns `None` for other kinds of file.
    fn parse(name: &str, size: u32) -> Option<Self> {
        let part = |n: usize| {
            name.get(n * 8..n * 8 + 8)
                .and_then(|part| u32::from_str_radix(part, 16).ok())
        };
        let timeline = part(0)?;
        let high = part(1)?;
        let low = part(2)?;
        (name.len() == 24).then(|| Segment {
            timeline,
            number: u64::from(high) * ((1 << 32) / u64::from(size)) + u64::from(low),
        })
    }

    /// Returns the segment that an archived file holds, completely or in part.
    fn of_file(file: &ArchivedFile, size: u32) -> Option<Self> {
        Segment::parse(complete_file_name(&file.name).unwrap_or(&file.name), size)
    }

    fn name(self, size: u32) -> String {
        let per_high = (1 << 32) / u64::from(size);
        format!(
            "{:08X}{:08X}{:08X}",
            self.timeline,
            self.number / per_high,
            self.number % per_high
        )
    }

    /// Like `parse`, but only for a segment that the server has written. Recycled segments have future names and old
    /// contents.
    pub(crate) fn parse_if_written(name: &str, head: SegmentHeader) -> Option<Self> {
        let segment = Segment::parse(name, head.size)?;
        (head.position == segment.number * u64::from(head.size)
            && head.timeline <= segment.timeline)
            .then_some(segment)
    }
}

/// Timelines with the segment number at which each starts, newest first.
type Lineage = Vec<(u32, u64)>;

/// Parses a timeline's history file, which has a line such as `1 0/3000158 reason` for each ancestor. Returns the
/// ancestors with the positions at which they ended, oldest first.
fn ancestors(history: &str) -> impl DoubleEndedIterator<Item = (u32, u64)> {
    history.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let ancestor = words.next()?.parse().ok()?;
        let (high, low) = words.next()?.split_once('/')?;
        let [high, low] = [high, low].map(|half| u64::from_str_radix(half, 16).ok());
        Some((ancestor, (high? << 32) | low?))
    })
}

fn lineage(timeline: u32, history: &str, size: u32) -> Lineage {
    let mut first_segment = 0;
    let mut lineage = Vec::new();
    for (ancestor, switch_lsn) in ancestors(history) {
        lineage.push((ancestor, first_segment));
        first_segment = switch_lsn / u64::from(size);
    }
    lineage.push((timeline, first_segment));
    lineage.reverse();
    lineage
}

/// Returns the files of an ancestor that hold the start of segment `number`, and the length of that start.
///
/// A timeline's first segment begins as a copy of its parent's. If the node is lost before that segment is archived, the
/// parent's segment still has every change up to the switch.
fn inherited_start<'a>(
    files: &'a [ArchivedFile],
    history: &str,
    number: u64,
    base: BaseBackup,
) -> Option<(Vec<&'a ArchivedFile>, u64)> {
    let size = base.segment_size;
    let mut length = u64::from(size);
    let ended_here = ancestors(history).rev().filter(|(timeline, end)| {
        *timeline >= base.segment.timeline && end / u64::from(size) == number
    });
    for (timeline, end) in ended_here {
        length = length.min(end % u64::from(size));
        let only = vec![(timeline, 0)];
        let (complete, _) = chain(files, &only, Segment { number, timeline }, size);
        let parts = match complete.first() {
            Some(file) => Some(vec![*file]),
            None => segment_parts(files, &only, number, size, base.at).map(|(_, parts)| parts),
        };
        if let Some(parts) = parts {
            return (length > 0).then_some((parts, length));
        }
    }
    None
}

/// Returns the segment `number` of the timeline that was current at that position.
fn segment_at(lineage: &Lineage, number: u64) -> Option<Segment> {
    let (timeline, _) = *lineage
        .iter()
        .find(|(_, first_segment)| *first_segment <= number)?;
    Some(Segment { number, timeline })
}

/// Returns the consecutive segments from `start` on, each from the timeline that was current at that position. Also
/// returns the number of the first missing segment, if later ones exist, even in part.
fn chain<'a>(
    files: &'a [ArchivedFile],
    lineage: &Lineage,
    start: Segment,
    size: u32,
) -> (Vec<&'a ArchivedFile>, Option<u64>) {
    let by_segment: BTreeMap<Segment, &ArchivedFile> = files
        .iter()
        .filter_map(|file| Some((Segment::parse(&file.name, size)?, file)))
        .collect();
    let chosen: Vec<&ArchivedFile> = (start.number..)
        .map_while(|number| by_segment.get(&segment_at(lineage, number)?).copied())
        .collect();
    let missing = start.number + chosen.len() as u64;
    let has_later = files
        .iter()
        .filter_map(|file| Segment::of_file(file, size))
        .any(|segment| {
            segment.number > missing && segment_at(lineage, segment.number) == Some(segment)
        });
    (chosen, has_later.then_some(missing))
}

/// Returns the name of the incomplete segment `number` and its captured parts, in order. `None` if a backup made at
/// `from` already has at least as much of it.
fn segment_parts<'a>(
    files: &'a [ArchivedFile],
    lineage: &Lineage,
    number: u64,
    size: u32,
    from: Timestamp,
) -> Option<(&'a str, Vec<&'a ArchivedFile>)> {
    let segment = segment_at(lineage, number)?;
    let is_part = |file: &&ArchivedFile| {
        complete_file_name(&file.name).and_then(|name| Segment::parse(name, size)) == Some(segment)
    };
    let mut parts: Vec<&ArchivedFile> = files.iter().filter(is_part).collect();
    parts.sort_by_key(|file| file.at);
    let last = parts.last().copied().filter(|last| last.at > from)?;
    // A part that starts at the first page supersedes all earlier ones, which may be encrypted for another key.
    let first = parts
        .iter()
        .rposition(|file| file.name.contains(UNFINISHED_INFIX))?;
    Some((complete_file_name(&last.name)?, parts.split_off(first)))
}

/// Returns the timeline that was current at `until`. Each timeline starts at the restore that preceded its history
/// file. Timelines of restores that were undone (the ranges in `undone`) are ignored.
fn timeline_at(
    files: &[ArchivedFile],
    restores: &[Timestamp],
    undone: &[(Timestamp, Timestamp)],
    backup_timeline: u32,
    until: Timestamp,
) -> u32 {
    let history = |file: &ArchivedFile| {
        file.name
            .strip_suffix(".history")
            .and_then(|id| u32::from_str_radix(id, 16).ok())
    };
    let started_at = |file: &ArchivedFile| {
        restores
            .iter()
            .copied()
            .filter(|at| *at <= file.at)
            .max()
            .unwrap_or(file.at)
    };
    files
        .iter()
        .filter(|file| !is_undone(file, undone))
        .filter(|file| started_at(file) <= until)
        .filter_map(history)
        .fold(backup_timeline, u32::max)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::WalFile;

    const SIZE: u32 = 16 << 20;

    #[test]
    fn captured_parts_reveal_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let archive = WalArchive::read(dir.path(), None).unwrap();
        let key = WalKey::generate();
        let base = BaseBackup {
            at: Timestamp(0),
            segment: Segment {
                timeline: 1,
                number: 4,
            },
            segment_size: SIZE,
        };
        let fifth = "000000010000000000000005";
        for (later, until, missing) in [
            ("000000010000000000000005.more-2-1", 99, None),
            ("000000010000000000000006.unfinished-2", 99, Some(fifth)),
            ("000000010000000000000009.unfinished-2", 99, Some(fifth)),
            ("000000010000000000000009", 99, Some(fifth)),
            ("000000010000000000000009", 5, None),
            (
                "000000020000000000000005.unfinished-2",
                99,
                Some("00000002.history"),
            ),
        ] {
            let files = files(&[
                "000000010000000000000004",
                "000000010000000000000005.unfinished-1",
                later,
            ]);
            let plan =
                ReplayPlan::new(&archive, &key, &files, base, Timestamp(until), |_| None).unwrap();
            assert_eq!(plan.missing.as_deref(), missing, "{later} until {until}");
            assert_eq!(
                (plan.complete.len(), plan.incomplete.unwrap().0),
                (1, fifth.to_owned())
            );
        }
    }

    fn files(names: &[&str]) -> Vec<ArchivedFile> {
        let file = |(n, name): (usize, &&str)| {
            let at = Timestamp(n as u64 * 10);
            ArchivedFile {
                name: (*name).to_owned(),
                at,
                file: WalFile {
                    at,
                    path: String::new(),
                    size: 0,
                },
            }
        };
        names.iter().enumerate().map(file).collect()
    }

    fn names<'a>(chosen: &[&'a ArchivedFile]) -> Vec<&'a str> {
        chosen.iter().map(|file| file.name.as_str()).collect()
    }

    #[test]
    fn segment_names_are_parsed_as_postgres_does() {
        assert_eq!(
            Segment::parse("0000000200000001000000FF", SIZE),
            Some(Segment {
                timeline: 2,
                number: 511
            })
        );
        assert_eq!(
            Segment::parse("0000000200000001000000FF.partial", SIZE),
            None
        );
        assert_eq!(Segment::parse("00000002.history", SIZE), None);
    }

    #[test]
    fn gap_ends_the_chain_and_is_reported() {
        let files = files(&[
            "000000010000000000000004",
            "000000010000000000000005",
            "000000010000000000000007",
        ]);
        let start = Segment {
            timeline: 1,
            number: 4,
        };
        let (chosen, missing) = chain(&files, &lineage(1, "", SIZE), start, SIZE);
        assert_eq!(
            (names(&chosen), missing),
            (
                vec!["000000010000000000000004", "000000010000000000000005"],
                Some(6)
            )
        );
    }

    #[test]
    fn incomplete_segment_ends_the_chain() {
        let names = [
            "000000010000000000000004",
            "000000010000000000000005.unfinished-1",
            "000000010000000000000005.unfinished-2",
            "000000010000000000000005.more-3-12",
            "000000020000000000000005.unfinished-4",
            "000000010000000000000006.more-5-12",
        ];
        let files = files(&names);
        let start = Segment {
            timeline: 1,
            number: 4,
        };
        let lineage = lineage(1, "", SIZE);
        assert_eq!(chain(&files, &lineage, start, SIZE).0.len(), 1);
        let found = |number, from| {
            let (name, parts) = segment_parts(&files, &lineage, number, SIZE, Timestamp(from))?;
            Some((
                name,
                parts
                    .iter()
                    .map(|file| file.name.as_str())
                    .collect::<Vec<_>>(),
            ))
        };
        assert_eq!(
            found(5, 0),
            Some(("000000010000000000000005", names[2..4].to_vec()))
        );
        assert_eq!(
            found(5, 30),
            None,
            "parts older than the backup must be ignored"
        );
        assert_eq!(
            (found(6, 0), found(7, 0)),
            (None, None),
            "a segment without its first part must be ignored"
        );
    }

    #[test]
    fn abandoned_timeline_is_not_replayed() {
        let files = files(&[
            "000000010000000000000005",
            "000000010000000000000006", // written by the server that was replaced
            "000000010000000000000007",
            "00000002.history",
            "000000020000000000000006",
        ]);
        let start = Segment {
            timeline: 1,
            number: 5,
        };
        let history = lineage(2, "1\t0/6000158\tbefore 2026-05-04 12:30:00+00\n", SIZE);
        assert_eq!(history, [(2, 6), (1, 0)]);
        let (chosen, missing) = chain(&files, &history, start, SIZE);
        assert_eq!(
            (names(&chosen), missing),
            (
                vec!["000000010000000000000005", "000000020000000000000006"],
                None
            )
        );
        // The old timeline is current until the restore. The history file is archived a little later.
        let restores = [Timestamp(5), Timestamp(25)];
        assert_eq!(
            [24, 25].map(|at| timeline_at(&files, &restores, &[], 1, Timestamp(at))),
            [1, 2]
        );
        assert_eq!(
            [29, 30].map(|at| timeline_at(&files, &[], &[], 1, Timestamp(at))),
            [1, 2]
        );
        // No replica became ready on the restored data, so its timeline is ignored.
        assert_eq!(
            timeline_at(
                &files,
                &restores,
                &[(Timestamp(25), Timestamp(35))],
                1,
                Timestamp(100)
            ),
            1
        );
        let (chosen, _) = chain(&files, &lineage(1, "", SIZE), start, SIZE);
        assert_eq!(chosen.len(), 3);
    }
}
