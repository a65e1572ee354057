//! Selects the archived WAL that continues a PostgreSQL backup. A restore and its preview follow the same plan.

use std::collections::BTreeMap;
use std::io::{self, Read as _};

use optimus_common::time::Timestamp;
use optimus_common::wal::{UNFINISHED_INFIX, complete_file_name};

use super::history::{self, Promotion, ancestors, history_name};
use super::records::SegmentHeader;
use super::{ArchivedFile, WalArchive, WalKey};

/// Maximum number of empty history files in a restore. The workload controls the numbers in the archive.
const SKIPPED_TIMELINES_MAX: usize = 10_000;

/// The position of a backup in its database's WAL.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BaseBackup {
    pub at: Timestamp,
    /// The segment that the server was writing.
    pub segment: Segment,
    pub segment_size: u32,
    /// The backup was taken online, so `segment` is complete.
    pub is_online: bool,
}

impl BaseBackup {
    /// Returns the time up to which the backup has everything that was captured of incomplete segments.
    fn has_parts_until(self) -> Timestamp {
        // An online backup lacks the segment that follows it.
        if self.is_online {
            Timestamp(0)
        } else {
            self.at
        }
    }

    /// Returns the position at which the backup's last segment starts.
    pub fn segment_start(self) -> u64 {
        self.segment.number * u64::from(self.segment_size)
    }

    /// Returns the names of the backup's last segment and of those before it, newest first.
    pub fn segment_names(self) -> impl Iterator<Item = String> {
        (0..=self.segment.number).rev().map(move |number| {
            let segment = Segment {
                number,
                ..self.segment
            };
            segment.name(self.segment_size)
        })
    }
}

/// The unbroken WAL that follows a backup.
pub(crate) struct ReplayPlan<'a> {
    pub timeline: u32,
    /// The WAL position at which that timeline begins.
    pub timeline_start: u64,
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
    /// Returns whether the replay ends on a timeline that began after `time`.
    pub fn has_timeline_after(&self, files: &[ArchivedFile], time: Timestamp) -> bool {
        let name = history_name(self.timeline);
        files.iter().any(|file| file.name == name && file.at > time)
    }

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
        let mut promoted = BTreeMap::new();
        let mut restored = vec![];
        let mut foreign = vec![];
        let mut histories = BTreeMap::new();
        for file in files.iter().filter(|file| file.name.ends_with(".history")) {
            // The backup has the history files from before it. The archived ones may be encrypted for an earlier
            // destination.
            let mut text = backed_up(&file.name).unwrap_or_default();
            if text.is_empty() {
                let own = history_name(base.segment.timeline);
                let is_needed = file.name == own
                    || (file.name > own && file.at <= until && !is_undone(file, &undone));
                match archive.open(key, file) {
                    Err(error) if error.kind() == super::FOREIGN_KEY && !is_needed => {
                        foreign.push(file.name.clone());
                        continue;
                    }
                    opened => opened?.read_to_end(&mut text)?,
                };
            }
            let content = String::from_utf8_lossy(&text);
            if !is_undone(file, &undone) {
                promoted.extend(
                    history::promotions(&content).map(|promotion| (promotion.timeline, promotion)),
                );
            }
            if history::last_promotion(&content).is_none() {
                restored.push(file.clone());
            }
            histories.insert(file.name.clone(), text);
        }
        let promotions: Vec<Promotion> = promoted.into_values().collect();
        let mut timeline = timeline_at(
            &restored,
            &archive.restores(),
            &undone,
            base.segment.timeline,
            until,
        );
        for promotion in &promotions {
            histories
                .entry(history_name(promotion.timeline))
                .or_insert_with(|| promotion.history.clone().into_bytes());
            if promotion.at <= until && until > base.at {
                timeline = timeline.max(promotion.timeline);
            }
        }
        let text = histories
            .get(&history_name(timeline))
            .map(|text| String::from_utf8_lossy(text));
        let history = text.unwrap_or_default();
        let lineage = lineage(timeline, &history, size);
        let timeline_start = ancestors(&history).next_back().map_or(0, |(_, end)| end);
        let complete_segments = base.segment.number + u64::from(base.is_online);
        let has_diverged = history::promotions(&history).any(|promotion| {
            promotion.parent == base.segment.timeline
                && promotion.position / u64::from(size) < complete_segments
        });
        if has_diverged {
            return Err(io::Error::other(
                "the backup has changes that a later failover discarded; restore to a time before that failover",
            ));
        }
        let start = first_needed(files, &lineage, base, &backed_up);
        let (complete, mut gap) = chain(files, &lineage, start, size);
        let next_number = start.number + complete.len() as u64;
        let own_parts = segment_parts(files, &lineage, next_number, size, base.has_parts_until())
            .map(|(name, parts)| (name.to_owned(), parts));
        let (mut incomplete, mut incomplete_length) = match own_parts {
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
            .map_or(base.at, |part| part.at.max(base.at));
        let incomplete_lsn = next_number * u64::from(size);
        let successor = promotions
            .iter()
            .find(|next| next.parent == timeline && next.position > incomplete_lsn);
        if let Some(successor) = successor.filter(|_| until > captured_until) {
            // After a forced promotion, the old primary's own parts may go further, and its end is unknown.
            let end = handed_over_end(files, &promotions, successor, next_number, base)
                .filter(|_| !successor.is_forced || incomplete.is_none());
            if end.is_none() || successor.is_forced {
                gap = Some(next_number);
            }
            if let Some(parts) = end {
                incomplete = Some((
                    Segment {
                        number: next_number,
                        timeline,
                    }
                    .name(size),
                    parts,
                ));
                incomplete_length = Some(successor.position - incomplete_lsn);
            }
        }
        // The timeline started in a later segment, even if none of its own is archived.
        if history::last_promotion(&history)
            .is_some_and(|own| own.position / u64::from(size) > next_number)
        {
            gap = Some(next_number);
        }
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
        // An empty file keeps the server from using that number again.
        for name in foreign {
            histories.entry(name).or_default();
        }
        // The server takes the first number without a history file, and promotions skip numbers.
        let highest = promotions
            .last()
            .map(|last| last.timeline)
            .into_iter()
            .chain(restored.iter().filter_map(timeline_of))
            .max();
        for skipped in (timeline..highest.unwrap_or(0))
            .skip(1)
            .take(SKIPPED_TIMELINES_MAX)
        {
            histories.entry(history_name(skipped)).or_default();
        }
        Ok(ReplayPlan {
            timeline,
            timeline_start,
            histories,
            complete,
            incomplete,
            incomplete_length,
            incomplete_lsn,
            missing,
        })
    }
}

/// Returns the first segment that must come from the archive.
///
/// An idle server does not begin a segment when it finishes one. A backup then has its last segment whole, and the archive
/// lacks it if it was finished before archiving began.
fn first_needed(
    files: &[ArchivedFile],
    lineage: &Lineage,
    base: BaseBackup,
    backed_up: impl Fn(&str) -> Option<Vec<u8>>,
) -> Segment {
    let last = base.segment;
    let name = last.name(base.segment_size);
    let is_only_in_backup = segment_at(lineage, last.number) == Some(last)
        && files.iter().all(|file| file.name != name)
        && ["ready", "done"]
            .iter()
            .any(|status| backed_up(&format!("archive_status/{name}.{status}")).is_some());
    Segment {
        number: last.number + u64::from(is_only_in_backup),
        ..last
    }
}

/// Returns the files of a promoted standby that hold the end of its predecessor's timeline, in segment `number`.
///
/// A lost primary does not archive its last segment, but the next timeline's first segment begins as a copy of it.
fn handed_over_end<'a>(
    files: &'a [ArchivedFile],
    promotions: &[Promotion],
    successor: &Promotion,
    number: u64,
    base: BaseBackup,
) -> Option<Vec<&'a ArchivedFile>> {
    let size = base.segment_size;
    std::iter::successors(Some(successor), |last| {
        promotions
            .iter()
            .find(|next| next.parent == last.timeline && next.position >= last.position)
    })
    .take_while(|promotion| promotion.position / u64::from(size) == number)
    .find_map(|promotion| {
        segment_files(
            files,
            Segment {
                number,
                timeline: promotion.timeline,
            },
            base,
        )
    })
}

/// Returns the file of a segment or, if it is incomplete, its captured parts.
fn segment_files(
    files: &[ArchivedFile],
    segment: Segment,
    base: BaseBackup,
) -> Option<Vec<&ArchivedFile>> {
    let size = base.segment_size;
    let only = vec![(segment.timeline, 0)];
    let (complete, _) = chain(files, &only, segment, size);
    match complete.first() {
        Some(file) => Some(vec![*file]),
        None => segment_parts(files, &only, segment.number, size, base.has_parts_until())
            .map(|(_, parts)| parts),
    }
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
    pub(super) timeline: u32,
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
        if let Some(parts) = segment_files(files, Segment { number, timeline }, base) {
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

fn timeline_of(history: &ArchivedFile) -> Option<u32> {
    u32::from_str_radix(history.name.strip_suffix(".history")?, 16).ok()
}

/// Returns the timeline of the last restore before `until`. Each one starts at the restore that preceded its history
/// file. Timelines of restores that were undone (the ranges in `undone`) are ignored.
fn timeline_at(
    files: &[ArchivedFile],
    restores: &[Timestamp],
    undone: &[(Timestamp, Timestamp)],
    backup_timeline: u32,
    until: Timestamp,
) -> u32 {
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
        .filter_map(timeline_of)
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
            is_online: false,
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

    #[test]
    fn finished_segment_in_the_backup_is_no_gap() {
        let dir = tempfile::tempdir().unwrap();
        let archive = WalArchive::read(dir.path(), None).unwrap();
        let key = WalKey::generate();
        let fourth = "000000010000000000000004";
        let base = BaseBackup {
            at: Timestamp(0),
            segment: Segment::parse(fourth, SIZE).unwrap(),
            segment_size: SIZE,
            is_online: false,
        };
        let all = files(&[fourth, "000000010000000000000005"]);
        for (status, archived, complete, missing) in [
            ("done", &all[..], 2, None),
            ("done", &all[1..], 1, None),
            ("ready", &all[1..], 1, None),
            ("none", &all[1..], 0, Some(fourth)),
        ] {
            let marker = format!("archive_status/{fourth}.{status}");
            let backed_up = |name: &str| (name == marker).then(Vec::new);
            let plan =
                ReplayPlan::new(&archive, &key, archived, base, Timestamp(99), backed_up).unwrap();
            assert_eq!(
                (plan.complete.len(), plan.missing.as_deref()),
                (complete, missing),
                "{status}"
            );
        }
    }

    #[test]
    fn promotions_select_the_timeline_and_complete_their_parent() {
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
            is_online: false,
        };
        // The primary of timeline 2 was lost before it archived anything.
        let history = "1\t0/5000100\tx\n# promotion 2 100 promote\n\n2\t0/5000200\tx\n# promotion 5 200 promote\n";
        let all = files(&[
            "00000005.history",
            "000000010000000000000004",
            "000000050000000000000005.unfinished-1",
        ]);
        let plan = |count: usize, until| {
            ReplayPlan::new(
                &archive,
                &key,
                &all[..count],
                base,
                Timestamp(until),
                |name| name.ends_with(".history").then(|| history.into()),
            )
            .unwrap()
        };
        for (until, timeline, length) in
            [(99, 1, Some(0x100)), (100, 2, Some(0x200)), (200, 5, None)]
        {
            let plan = plan(3, until);
            assert_eq!(
                (plan.timeline, plan.incomplete_length, plan.missing),
                (timeline, length, None)
            );
            assert_eq!(plan.incomplete.unwrap().1, [&all[2]]);
        }
        assert_eq!(plan(3, 99).histories.len(), 4, "skipped numbers stay taken");
        assert_eq!(plan(2, 99).missing.unwrap(), "000000010000000000000005");
        assert_eq!(plan(1, 200).missing.unwrap(), "000000010000000000000004");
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
