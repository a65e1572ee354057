//! Point-in-time recovery for PostgreSQL: prepares a restored data directory to replay WAL up to a target time.
//!
//! A backup is a snapshot of one instant, so the server recovers from it as after a power failure. The WAL segments
//! from then on, and settings that say where to stop, are put into its data directory. The segments are scanned here
//! first, because a server refuses to start if its WAL never reaches the target.
//!
//! Every recovery starts a new timeline, even if it replays nothing. New segments then have their own names and never
//! collide with those of the abandoned history.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufWriter, Read, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, lchown,
};
use std::path::{Path, PathBuf};

use optimus_common::backup::WalReplayEnd;
use optimus_common::time::Timestamp;
use optimus_common::wal::{UNFINISHED_INFIX, complete_file_name};

use super::collect::read_file;
use super::records::{PAGE_SIZE, RecordReader, SegmentHeader, WalTime, page_position};
use super::recovery_settings::{self, RECOVERY_SETTINGS, RESTORE_DIR, SETTINGS};
use super::{ArchivedFile, WalArchive, WalKey};
use crate::source::SourceRoot;

/// Exists until the server has started its new timeline.
pub(super) const RECOVERY_SIGNAL: &str = "recovery.signal";
const LOCK: &str = "postmaster.pid";
/// A directory that has this file and [`VERSION`] is a data directory.
pub const CONTROL: &str = "global/pg_control";
pub const VERSION: &str = "PG_VERSION";
/// Maximum depth of a data directory in a volume.
pub const DEPTH_MAX: usize = 4;

/// Identifies a WAL segment by its number and timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Segment {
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

    /// Like `parse`, but only for a segment that the server has written. Recycled segments have future names and old
    /// contents.
    pub(super) fn parse_if_written(name: &str, head: SegmentHeader) -> Option<Self> {
        let segment = Segment::parse(name, head.size)?;
        (head.position == segment.number * u64::from(head.size)
            && head.timeline <= segment.timeline)
            .then_some(segment)
    }
}

/// Timelines with the segment number at which each starts, newest first.
type Lineage = Vec<(u32, u64)>;

/// Parses a timeline's history file, which has a line such as `1 0/3000158 reason` for each ancestor.
fn lineage(timeline: u32, history: &str, size: u32) -> Lineage {
    let mut first_segment = 0;
    let mut lineage = Vec::new();
    for line in history
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'))
    {
        let mut words = line.split_whitespace();
        let ancestor = words.next().and_then(|word| word.parse().ok());
        let switch_lsn = words.next().and_then(|word| word.split_once('/'));
        let switch_lsn = switch_lsn.and_then(|(high, low)| {
            Some((u64::from_str_radix(high, 16).ok()? << 32) | u64::from_str_radix(low, 16).ok()?)
        });
        if let Some((ancestor, switch_lsn)) = ancestor.zip(switch_lsn) {
            lineage.push((ancestor, first_segment));
            first_segment = switch_lsn / u64::from(size);
        }
    }
    lineage.push((timeline, first_segment));
    lineage.reverse();
    lineage
}

/// Returns the consecutive segments from `start` on, each from the timeline that was current at that position. Also
/// returns the number of the first missing segment, if later ones exist.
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
    let segment_at = |number: u64| {
        lineage
            .iter()
            .find(|(_, first_segment)| *first_segment <= number)
            .map(|(timeline, _)| Segment {
                number,
                timeline: *timeline,
            })
    };
    let chosen: Vec<&ArchivedFile> = (start.number..)
        .map_while(|number| by_segment.get(&segment_at(number)?).copied())
        .collect();
    let missing = start.number + chosen.len() as u64;
    let has_later = by_segment
        .keys()
        .any(|segment| segment.number > missing && segment_at(segment.number) == Some(*segment));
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
    let (timeline, _) = *lineage
        .iter()
        .find(|(_, first_segment)| *first_segment <= number)?;
    let is_part = |file: &&ArchivedFile| {
        complete_file_name(&file.name).and_then(|name| Segment::parse(name, size))
            == Some(Segment { number, timeline })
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

/// Assembles in `file` the segment that starts at WAL position `start_lsn`, as far as `parts` cover it.
pub(super) fn assemble_segment(
    archive: &WalArchive,
    key: &WalKey,
    parts: &[&ArchivedFile],
    start_lsn: u64,
    size: u32,
    file: &File,
) -> io::Result<()> {
    let mut page = [0; PAGE_SIZE];
    file.set_len(size.into())?;
    for part in parts {
        let mut content = archive.open(key, part)?;
        loop {
            match content.read_exact(&mut page) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                done => done?,
            }
            // Pages past the written ones are left over from a recycled segment.
            let offset = page_position(&page)
                .and_then(|offset| offset.checked_sub(start_lsn))
                .filter(|offset| *offset < u64::from(size));
            let Some(offset) = offset else { break };
            file.write_all_at(&page, offset)?;
        }
    }
    Ok(())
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
    let was_not_undone = |file: &&ArchivedFile| {
        !undone
            .iter()
            .any(|(from, to)| (*from..=*to).contains(&file.at))
    };
    files
        .iter()
        .filter(was_not_undone)
        .filter(|file| started_at(file) <= until)
        .filter_map(history)
        .fold(backup_timeline, u32::max)
}

/// Reads a segment to its end, writing it to `copy`. Records in `reached` the last transaction end up to `until` and
/// the first one after it.
pub(super) fn scan_segment(
    content: &mut dyn Read,
    reader: &mut RecordReader,
    until: WalTime,
    reached: &mut WalReplayEnd,
    copy: &mut dyn io::Write,
) -> io::Result<()> {
    let mut page = vec![0; PAGE_SIZE];
    let mut has_more_records = true;
    loop {
        let mut length = 0;
        while length < PAGE_SIZE {
            match content.read(&mut page[length..])? {
                0 => break,
                n => length += n,
            }
        }
        if length == 0 {
            return Ok(());
        }
        copy.write_all(&page[..length])?;
        has_more_records = has_more_records
            && reader.parse_page(&page[..length], &mut |commit_time| {
                if commit_time > until {
                    reached.next = Some(reached.next.map_or(commit_time.timestamp(), |next| {
                        next.min(commit_time.timestamp())
                    }));
                } else if reached.next.is_none() {
                    reached.last = reached.last.max(Some(commit_time.timestamp()));
                }
            });
    }
}

/// Reads the system identifier from the start of `global/pg_control`.
pub fn system_identifier(control: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*control.first_chunk()?))
}

/// Finds the PostgreSQL data directories below `dir`.
pub(super) fn find_data_dirs(dir: &Path, depth: usize) -> io::Result<Vec<PathBuf>> {
    if dir.join(VERSION).is_file() && dir.join(CONTROL).is_file() {
        return Ok(vec![dir.to_owned()]);
    }
    let mut found = Vec::new();
    if depth < DEPTH_MAX {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                found.extend(find_data_dirs(&entry.path(), depth + 1)?);
            }
        }
    }
    Ok(found)
}

/// Returns the segment that the server was writing at backup time, and the segment size.
fn newest_segment(data: &Path) -> io::Result<(Segment, u32)> {
    let dir = data.join("pg_wal");
    if !fs::symlink_metadata(&dir)?.is_dir() {
        return Err(io::Error::other(
            "pg_wal is a symlink, and its target is not part of the backup",
        ));
    }
    let mut newest = None;
    for entry in fs::read_dir(&dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let mut head = [0; 40];
        if name.len() != 24 || File::open(entry.path())?.read_exact(&mut head).is_err() {
            continue;
        }
        let Some(head) = SegmentHeader::read(&head) else {
            continue;
        };
        let Some(segment) = name
            .to_str()
            .and_then(|name| Segment::parse_if_written(name, head))
        else {
            continue;
        };
        if head.page_size as usize != PAGE_SIZE {
            return Err(io::Error::other(format!(
                "unsupported WAL page size of {} bytes",
                head.page_size
            )));
        }
        if newest.is_none_or(|(current, _)| segment > current) {
            newest = Some((segment, head.size));
        }
    }
    newest.ok_or_else(|| io::Error::other("no WAL segments found in pg_wal"))
}

/// Prepares the data restored below `target` to recover up to `until` on its next start. `from` is the time of the
/// backup.
///
/// # Errors
/// Fails if there is no data directory or the archive cannot be read.
pub fn prepare(
    target: &Path,
    archive: &WalArchive,
    key: &WalKey,
    from: Timestamp,
    until: Timestamp,
) -> io::Result<WalReplayEnd> {
    let data = match <[PathBuf; 1]>::try_from(find_data_dirs(target, 0)?) {
        Ok([data]) => data,
        Err(found) => {
            return Err(io::Error::other(format!(
                "expected one PostgreSQL data directory in the backup, found {}",
                found.len()
            )));
        }
    };
    let (start, size) = newest_segment(&data)?;
    let system_id = system_identifier(&fs::read(data.join(CONTROL))?)
        .ok_or_else(|| io::Error::other("pg_control is empty"))?;
    let files = archive.files(system_id);
    let timeline = timeline_at(
        &files,
        &archive.restores(),
        &archive.undone(),
        start.timeline,
        until,
    );
    let root = SourceRoot::new(&data)?;
    let mut histories = BTreeMap::new();
    for file in files.iter().filter(|file| file.name.ends_with(".history")) {
        // The backup has the history files from before it. The archived ones may be encrypted for an earlier
        // destination.
        let text = read_file(&root, &Path::new("pg_wal").join(&file.name)).or_else(|_| {
            let mut text = Vec::new();
            archive
                .open(key, file)?
                .read_to_end(&mut text)
                .map(|_| text)
        });
        histories.insert(file.name.clone(), text?);
    }
    let text = histories
        .get(&format!("{timeline:08X}.history"))
        .map(|text| String::from_utf8_lossy(text));
    let lineage = lineage(timeline, &text.unwrap_or_default(), size);
    let (chosen, missing) = chain(&files, &lineage, start, size);
    let next_segment = start.number + chosen.len() as u64;
    let incomplete_segment = if missing.is_none() {
        segment_parts(&files, &lineage, next_segment, size, from)
    } else {
        None
    };

    let meta = fs::metadata(&data)?;
    // Only root can change the owner.
    let is_root = rustix::process::geteuid().is_root();
    let chown = |path: &Path| {
        if is_root {
            lchown(path, Some(meta.uid()), Some(meta.gid()))
        } else {
            Ok(())
        }
    };
    let remove = |path: PathBuf| match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    // The lock file names the process that was backed up. If that still runs, the restored server would not start.
    remove(data.join(LOCK))?;
    let create = |name: &str| {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(data.join(name))
    };
    let dir = data.join(RESTORE_DIR);
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => DirBuilder::new().mode(0o700).create(&dir)?,
    }
    chown(&dir)?;
    let mut reached = WalReplayEnd::default();
    let mut reader = RecordReader::default();
    for (name, text) in &histories {
        let path = format!("{RESTORE_DIR}/{name}");
        create(&path)?.write_all(text)?;
        chown(&data.join(path))?;
    }
    for file in chosen {
        let path = format!("{RESTORE_DIR}/{}", file.name);
        let mut copy = BufWriter::new(create(&path)?);
        scan_segment(
            &mut archive.open(key, file)?,
            &mut reader,
            WalTime::from_timestamp(until),
            &mut reached,
            &mut copy,
        )?;
        copy.flush()?;
        chown(&data.join(path))?;
        reached.files += 1;
        if reached.next.is_some() {
            break;
        }
    }
    if let Some((name, parts)) = incomplete_segment.filter(|_| reached.next.is_none()) {
        let path = format!("{RESTORE_DIR}/{name}");
        let mut file = create(&path)?;
        assemble_segment(
            archive,
            key,
            &parts,
            next_segment * u64::from(size),
            size,
            &file,
        )?;
        scan_segment(
            &mut file,
            &mut reader,
            WalTime::from_timestamp(until),
            &mut reached,
            &mut io::sink(),
        )?;
        chown(&data.join(path))?;
        reached.files += 1;
    }
    if reached.next.is_none() {
        let name = |system_id: u64| {
            format!(
                "{timeline:08X}{:08X}{:08X}",
                system_id / ((1 << 32) / u64::from(size)),
                system_id % ((1 << 32) / u64::from(size))
            )
        };
        reached.missing = missing.map(name);
    }
    // Mark archived segments as done. The server would otherwise archive them again, the last one in a shorter version.
    let status = data.join("pg_wal/archive_status");
    for dir in [data.join("pg_wal"), status.clone()] {
        if fs::symlink_metadata(&dir).is_ok_and(|meta| meta.is_symlink()) {
            // This process writes as root, and the workload controls the data.
            return Err(io::Error::other(format!("{} is a symlink", dir.display())));
        }
    }
    for name in files
        .iter()
        .map(|file| &file.name)
        .filter(|name| data.join("pg_wal").join(name).exists())
    {
        remove(status.join(format!("{name}.ready")))?;
        let done = status.join(format!("{name}.done"));
        remove(done.clone())?;
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&done)?;
        chown(&done)?;
    }
    create(RECOVERY_SETTINGS)?.write_all(
        recovery_settings::render(timeline, reached.next.is_some().then_some(until)).as_bytes(),
    )?;
    chown(&data.join(RECOVERY_SETTINGS))?;
    recovery_settings::include(&data)?;
    chown(&data.join(SETTINGS))?;
    if !data.join(RECOVERY_SIGNAL).exists() {
        create(RECOVERY_SIGNAL)?;
        chown(&data.join(RECOVERY_SIGNAL))?;
    }
    rustix::fs::syncfs(File::open(&data)?)?;
    Ok(reached)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use optimus_common::wal::ENCRYPTED_SUFFIX;

    use super::*;
    use crate::storage::WalFile;
    use crate::wal::seal;

    const SIZE: u32 = 16 << 20;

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

    /// The segment that the server wrote last.
    const FOURTH: &str = "000000010000000000000004";

    /// Creates a restored data directory and its WAL archive.
    fn restored(dir: &Path, key: &WalKey) -> (PathBuf, PathBuf) {
        let data = dir.join("restored/main");
        let archive = dir.join("log");
        for directory in [
            data.join("global"),
            data.join("pg_wal/archive_status"),
            archive.join("7"),
        ] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(data.join(VERSION), "16").unwrap();
        fs::write(data.join(CONTROL), 7u64.to_le_bytes()).unwrap();
        let timeline = 1u32.to_le_bytes();
        let position = (4 * u64::from(SIZE)).to_le_bytes();
        let system = 7u64.to_le_bytes();
        let size = SIZE.to_le_bytes();
        let page = (PAGE_SIZE as u32).to_le_bytes();
        let segment = [
            &[0, 0, 2, 0][..],
            &timeline,
            &position,
            &[0; 8],
            &system,
            &size,
            &page,
        ]
        .concat();
        fs::write(data.join("pg_wal").join(FOURTH), &segment).unwrap();
        seal(
            &key.recipient(),
            &mut &segment[..],
            &mut File::create(archive.join(format!("7/{FOURTH}{ENCRYPTED_SUFFIX}"))).unwrap(),
        )
        .unwrap();
        (data, archive)
    }

    /// Prepares a data directory in which `at` is a symlink to the outside. Returns true if the link was replaced by a
    /// file.
    fn prepare_with_symlink(at: &str) -> io::Result<bool> {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let (data, archive) = restored(dir.path(), &key);
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "as it was").unwrap();
        let link = data.join(at);
        if link.is_dir() {
            fs::remove_dir(&link).unwrap();
            symlink(&outside, &link).unwrap();
        } else {
            symlink(outside.join("file"), &link).unwrap();
        }
        let prepared = prepare(
            &dir.path().join("restored"),
            &WalArchive::read(&archive, None).unwrap(),
            &key,
            Timestamp(0),
            Timestamp(1_777_897_800_000),
        );
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "{at}");
        assert_eq!(
            fs::read_to_string(outside.join("file")).unwrap(),
            "as it was",
            "{at}"
        );
        prepared.map(|_| fs::symlink_metadata(&link).unwrap().is_file())
    }

    #[test]
    fn symlinks_in_restored_data_are_not_followed() {
        let refused = prepare_with_symlink("pg_wal/archive_status").unwrap_err();
        assert!(refused.to_string().contains("is a symlink"), "{refused}");
        assert!(prepare_with_symlink(SETTINGS).is_err());
        assert!(prepare_with_symlink(&format!("pg_wal/archive_status/{FOURTH}.done")).unwrap());
    }

    #[test]
    fn history_encrypted_for_an_earlier_destination_is_read_from_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let (data, archive) = restored(dir.path(), &key);
        let name = "00000002.history";
        let text = "1\t0/3000158\tno recovery target specified\n";
        let mut sealed = File::create(archive.join(format!("7/{name}{ENCRYPTED_SUFFIX}"))).unwrap();
        seal(
            &WalKey::generate().recipient(),
            &mut text.as_bytes(),
            &mut sealed,
        )
        .unwrap();
        fs::write(data.join("pg_wal").join(name), text).unwrap();
        let archive = WalArchive::read(&archive, None).unwrap();
        prepare(
            &dir.path().join("restored"),
            &archive,
            &key,
            Timestamp(0),
            Timestamp(u64::MAX),
        )
        .unwrap();
        assert_eq!(
            fs::read_to_string(data.join(RESTORE_DIR).join(name)).unwrap(),
            text
        );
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
