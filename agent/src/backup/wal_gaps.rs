//! Finds the gaps in a node's WAL archive: changes that were never archived, and files that have been lost.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use optimus_common::Timestamp;
use optimus_common::backup::{ArchivedWal, BackupRequest};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::wal::{
    ENCRYPTED_SUFFIX, POSITION_FILE, RETENTION_MARGIN, SqliteSegment, archived_until,
    complete_file_name,
};
use optimus_host::files::write_atomic;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::timestamp;

/// Shipped files stay on this node for this long, so that a restore to a recent time needs no network.
pub(super) const LOCAL_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The file in the archive directory that holds its [`ScanRecord`]. It is not part of the archive.
const SCAN_RECORD_FILE: &str = ".seen";

/// Returns since when the archive in `log` has had no gap. `None` if it never had one.
pub(super) async fn find(request: &BackupRequest, log: &Path) -> Option<Timestamp> {
    let is_shipped = !BackupDestination::is_local(request.wal_destination.as_deref());
    let log = log.to_owned();
    let find = move || {
        let now = SystemTime::now();
        // A local destination loses only the files before its oldest backup, where a gap does not matter.
        let trimmed_until = match is_shipped {
            true => timestamp(now - LOCAL_RETENTION),
            false => Timestamp(0),
        };
        let lost_at = last_loss(&log, timestamp(now), trimmed_until);
        contiguous_since(&log, now, trimmed_until).max(lost_at)
    };
    tokio::task::spawn_blocking(find).await.ok().flatten()
}

/// The result of the previous scan of a PostgreSQL archive. File names alone cannot show a loss at either end of it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct ScanRecord {
    newest: Option<ArchivedWal>,
    /// The last such file that has vanished, with the time up to which files may have vanished with it.
    lost: Option<ArchivedWal>,
}

/// Compares the archive with the previous scan. Returns the time up to which it has lost files, unless they are back.
fn last_loss(log: &Path, now: Timestamp, trimmed_until: Timestamp) -> Option<Timestamp> {
    static SCANNING: Mutex<()> = Mutex::new(());
    let newest = archived_files(log).pop().filter(|file| {
        let name = file.path.rsplit('/').next();
        name.and_then(SqliteSegment::parse).is_none()
    });
    let _guard = SCANNING.lock();
    let path = log.join(SCAN_RECORD_FILE);
    let previous: ScanRecord =
        serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
    let is_missing = |file: &ArchivedWal| {
        let path = log.join(format!("{}{ENCRYPTED_SUFFIX}", file.path));
        path.try_exists().is_ok_and(|exists| !exists)
    };
    let vanished = previous.newest.clone().filter(is_missing).and_then(|file| {
        let is_superseded = complete_file_name(&file.path).is_some()
            && newest.as_ref().is_some_and(|newest| newest.at >= file.at);
        // Optimus removes no recent file. An older one may have been removed as unneeded.
        if file.at + RETENTION_MARGIN > now {
            return Some(ArchivedWal { at: now, ..file });
        }
        (file.at > trimmed_until && !is_superseded).then_some(file)
    });
    let lost = previous.lost.clone().filter(is_missing).into_iter();
    let lost = lost.chain(vanished).max_by_key(|file| file.at);
    let record = ScanRecord { newest, lost };
    if record != previous {
        let text = serde_json::to_vec(&record).unwrap_or_default();
        if let Err(error) = write_atomic(&path, &text, 0o600) {
            tracing::warn!(path = %path.display(), %error, "failed to record the newest WAL file");
        }
    }
    record.lost.map(|file| file.at)
}

/// Lists the archive, oldest first.
pub(super) fn archived_files(log: &Path) -> Vec<ArchivedWal> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let files = list(log).flat_map(|system| list(&system.path()));
    let archived = files.filter_map(|file| {
        let path = file.path();
        let path = path.strip_prefix(log).ok()?.to_str()?;
        Some(ArchivedWal {
            path: path.strip_suffix(ENCRYPTED_SUFFIX)?.to_owned(),
            at: timestamp(file.metadata().ok()?.modified().ok()?),
        })
    });
    let mut archived: Vec<ArchivedWal> = archived.collect();
    archived.sort_by_key(|file| file.at);
    archived
}

/// Returns since when the names of the files have had no gap in any database. `None` if they never had one, or gaps
/// cannot be detected.
fn contiguous_since(log: &Path, now: SystemTime, trimmed_until: Timestamp) -> Option<Timestamp> {
    let segment = |file: &fs::DirEntry| {
        SqliteSegment::parse(file.file_name().to_str()?.strip_suffix(ENCRYPTED_SUFFIX)?)
    };
    // Read this first, so that the listings have every file that it mentions.
    let positions = fs::read(log.join(POSITION_FILE)).unwrap_or_default();
    let mut missing_ends: BTreeSet<Timestamp> = archived_until(&positions).into_values().collect();
    let since = |system: fs::DirEntry| {
        let files: Vec<fs::DirEntry> = fs::read_dir(system.path())
            .into_iter()
            .flatten()
            .flatten()
            .collect();
        let segments: Vec<SqliteSegment> = files.iter().filter_map(segment).collect();
        for segment in &segments {
            missing_ends.remove(&segment.until);
        }
        SqliteSegment::contiguous_since(segments, trimmed_until).or_else(|| after_gap(&files, now))
    };
    let since = fs::read_dir(log).ok()?.flatten().filter_map(since).max();
    since.max(missing_ends.pop_last().filter(|end| *end > trimmed_until))
}

/// Returns when PostgreSQL archived the first segment after the last gap. Gaps between old segments are ignored,
/// because shipped files are trimmed.
fn after_gap(files: &[fs::DirEntry], now: SystemTime) -> Option<Timestamp> {
    let modified_at = |file: &fs::DirEntry| file.metadata().ok()?.modified().ok();
    let mut segments: Vec<SegmentFile<'_>> = files.iter().filter_map(SegmentFile::new).collect();
    // A complete segment replaces its parts.
    segments.sort_by(|a, b| (&a.name, a.is_part).cmp(&(&b.name, b.is_part)));
    segments.dedup_by(|a, b| a.name == b.name);
    let gaps = segments.windows(2).filter(|pair| {
        let (before, next) = (&pair[0], &pair[1]);
        // PostgreSQL archives the segments of a timeline in order, so it will not complete the earlier one.
        let was_skipped = before.is_part && before.name.get(..8) == next.name.get(..8);
        !next.is_part
            && (was_skipped || !is_consecutive(&before.name, &next.name))
            && modified_at(before.file).is_some_and(|at| was_skipped || at + LOCAL_RETENTION > now)
    });
    gaps.filter_map(|pair| modified_at(pair[1].file).map(timestamp))
        .max()
}

/// An archived PostgreSQL segment, or a captured part of one.
struct SegmentFile<'a> {
    name: String,
    is_part: bool,
    file: &'a fs::DirEntry,
}

impl<'a> SegmentFile<'a> {
    fn new(file: &'a fs::DirEntry) -> Option<Self> {
        let file_name = file.file_name();
        let stem = file_name.to_str()?.strip_suffix(ENCRYPTED_SUFFIX)?;
        let name = complete_file_name(stem).unwrap_or(stem);
        (name.len() == 24).then(|| SegmentFile {
            name: name.to_owned(),
            is_part: name != stem,
            file,
        })
    }
}

/// Whether no segment can be missing between two segment names. A new timeline may start at any position.
fn is_consecutive(before: &str, next: &str) -> bool {
    let hex_field = |name: &str, n: usize| {
        name.get(n * 8..n * 8 + 8)
            .and_then(|hex_field| u32::from_str_radix(hex_field, 16).ok())
    };
    let [(timeline, high, low), (next_timeline, next_high, next_low)] =
        [before, next].map(|name| (hex_field(name, 0), hex_field(name, 1), hex_field(name, 2)));
    // The range of the low number depends on the segment size.
    let is_next = |number: Option<u32>, next: Option<u32>| {
        number.and_then(|number| number.checked_add(1)) == next
    };
    timeline != next_timeline
        || (high == next_high && is_next(low, next_low))
        || (is_next(high, next_high) && next_low == Some(0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::PathBuf;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const TRIMMED: Timestamp = Timestamp(0);

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn touch(path: PathBuf, seconds: u64) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = fs::File::create(path).unwrap();
        file.set_modified(at(seconds)).unwrap();
    }

    #[test]
    fn newest_files_of_postgres_are_lost_until_they_return() {
        let dir = tempfile::tempdir().unwrap();
        let segment = |n: u64| dir.path().join(format!("7/{n:024}.zst.age"));
        let scan = |seconds| last_loss(dir.path(), timestamp(at(seconds)), TRIMMED);
        touch(segment(1), 100);
        assert_eq!(scan(110), None);
        fs::remove_file(segment(1)).unwrap();
        touch(segment(3), 130);
        for seconds in [140, 170] {
            assert_eq!(scan(seconds), Some(timestamp(at(140))));
        }
        touch(segment(1), 100);
        assert_eq!(scan(200), None);
        fs::remove_file(segment(3)).unwrap();
        assert_eq!(scan(9000), Some(timestamp(at(130))));
    }

    #[test]
    fn trimmed_and_superseded_files_are_not_lost() {
        let dir = tempfile::tempdir().unwrap();
        let [part, complete] = [".unfinished-0000000100000", ""]
            .map(|suffix| dir.path().join(format!("7/{:024}{suffix}.zst.age", 1)));
        let scan = |seconds, trimmed| {
            last_loss(dir.path(), timestamp(at(seconds)), timestamp(at(trimmed)))
        };
        touch(part.clone(), 100);
        assert_eq!(scan(110, 0), None);
        fs::remove_file(part).unwrap();
        touch(complete.clone(), 5000);
        assert_eq!(scan(5010, 0), None);
        fs::remove_file(complete).unwrap();
        assert_eq!(scan(99_000, 5001), None);
    }

    #[test]
    fn newest_file_of_sqlite_is_lost_unless_it_was_trimmed() {
        let dir = tempfile::tempdir().unwrap();
        let [from, until] = [0, 7000].map(|offset| Timestamp(1_777_897_800_000 + offset));
        let file = |segment: SqliteSegment| dir.path().join(format!("7/{segment}.zst.age"));
        let positions = format!(
            r#"["boot",{{"data/a.db":[{},{{"Closed":1}}]}}]"#,
            serde_json::json!(until)
        );
        fs::write(dir.path().join(POSITION_FILE), positions).unwrap();
        touch(file(SqliteSegment::mark(from)), 0);
        let since = |trimmed| contiguous_since(dir.path(), at(0), trimmed);
        assert_eq!((since(from), since(until)), (Some(until), Some(from)));
        touch(file(SqliteSegment { from, until }), 0);
        assert_eq!(since(from), Some(from));
    }

    #[test]
    fn latest_gap_in_the_names_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path();
        touch(log.join("7/000000010000000000000001.zst.age"), 200);
        touch(
            log.join("7/000000010000000000000002.more-1777897800250-3.zst.age"),
            300,
        );
        assert_eq!(contiguous_since(log, at(1000), TRIMMED), None);
        for (file, seconds) in [
            ("0000000100000000000000FE", 300),
            ("0000000100000000000000FF", 301),
            ("000000010000000100000000", 302),
        ] {
            touch(log.join(format!("7/{file}.zst.age")), seconds);
        }
        let gap = Some(timestamp(at(300)));
        assert_eq!(
            contiguous_since(log, at(1000), TRIMMED),
            gap,
            "the gap after the first segment must be detected"
        );
        touch(log.join("7/000000020000000100000005.zst.age"), 400);
        touch(
            log.join("7/000000020000000100000007.unfinished-1777897800250.zst.age"),
            500,
        );
        assert_eq!(
            contiguous_since(log, at(1000), TRIMMED),
            gap,
            "a new timeline must not count as a gap"
        );
        for (system, segment) in [
            (8, (1, 5)),
            (8, (5, 9)),
            (9, (2, 3)),
            (9, (4, 4)),
            (9, (4, 8)),
        ] {
            let at = |moment: u64| Timestamp(1_777_897_800_000 + moment);
            let segment = SqliteSegment {
                from: at(segment.0),
                until: at(segment.1),
            };
            fs::create_dir_all(log.join(system.to_string())).unwrap();
            fs::write(
                log.join(format!("{system}/{segment}{ENCRYPTED_SUFFIX}")),
                "",
            )
            .unwrap();
        }
        assert_eq!(
            contiguous_since(log, at(1000), TRIMMED),
            Some(Timestamp(1_777_897_800_004)),
            "the latest gap of any database must be reported"
        );
    }

    #[test]
    fn segment_that_was_only_captured_in_part_is_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("7")).unwrap();
        for (added, has_gap) in [
            ("000000010000000000000004.unfinished-1", false),
            ("000000010000000000000005.unfinished-2", false),
            ("000000020000000000000005", false),
            ("000000010000000000000005", true),
            ("000000010000000000000004", false),
        ] {
            fs::write(dir.path().join(format!("7/{added}{ENCRYPTED_SUFFIX}")), "").unwrap();
            assert_eq!(
                contiguous_since(dir.path(), SystemTime::now(), TRIMMED).is_some(),
                has_gap,
                "{added}"
            );
        }
    }
}
