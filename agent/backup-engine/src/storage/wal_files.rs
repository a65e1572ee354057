//! Lists, writes, copies and trims the files of WAL archives, in a directory or beside a repository.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{
    ENCRYPTED_SUFFIX, RECIPIENT, RETENTION_MARGIN, SqliteSegment, UNFINISHED_INFIX,
    complete_file_name, is_kept_forever, is_mark, is_valid_path,
};

use super::local::link_into_place;
use super::stale_writers::stale_files;
use super::{Storage, WalFile};
use crate::clock::wall_time;

/// Maximum delay until a database change is archived.
pub const ARCHIVE_INTERVAL: Duration = Duration::from_secs(7);
/// Ends the error for a file that may not be replaced.
pub(super) const CONFLICT: &str = "already exists with different content";
/// Grace period for a redundant file, during which a restore may still be reading it.
const READ_GRACE: Span = Span::secs(3600);
/// A temporary file that has not changed for this long is abandoned.
const TEMP_FILE_TTL: Span = Span::secs(3600);

pub(super) fn modified_at(meta: &fs::Metadata) -> io::Result<Timestamp> {
    let modified = meta
        .modified()?
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Ok(Timestamp(u64::try_from(modified.as_millis()).unwrap_or(0)))
}

/// Lists the WAL files in a directory, oldest first. A missing directory has none.
///
/// # Errors
/// Fails if the listing would be incomplete.
pub fn list(dir: &Path) -> io::Result<Vec<WalFile>> {
    list_except(dir, &BTreeSet::new())
}

/// Like [`list`], but ignores the paths in `skipped`. This is fast however many there are.
pub(super) fn list_except(dir: &Path, skipped: &BTreeSet<String>) -> io::Result<Vec<WalFile>> {
    let mut found = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        entries => entries?,
    };
    let mut add = |entry: fs::DirEntry, prefix: &str| {
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if is_valid_path(&path) && path != RECIPIENT && !skipped.contains(&path) {
            match entry.metadata() {
                Ok(meta) => found.push(WalFile {
                    at: modified_at(&meta)?,
                    path,
                    size: meta.len(),
                }),
                // Old files may be removed during the listing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            let system = format!("{}/", entry.file_name().to_string_lossy());
            for entry in fs::read_dir(entry.path())? {
                add(entry?, &system)?;
            }
        } else {
            add(entry, "")?;
        }
    }
    found.sort();
    Ok(found)
}

/// Writes a WAL file atomically, preserving its original timestamp.
///
/// # Errors
/// Fails if the file cannot be written or exists with different content.
pub fn put(dir: &Path, file: &WalFile, content: &[u8]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    append(dir, file, content)
}

/// Like [`put`], but fails if the archive is gone. Creating it in an empty mount point would hide that its disk is missing.
pub(crate) fn append(dir: &Path, file: &WalFile, content: &[u8]) -> io::Result<()> {
    // Gives concurrent writes distinct temporary names. Names that start with a dot are not WAL files.
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let path = dir.join(&file.path);
    let parent_dir = path.parent().unwrap_or(dir);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temp_path = parent_dir.join(format!(
        ".{name}.{}-{}",
        std::process::id(),
        WRITES.fetch_add(1, Ordering::Relaxed)
    ));
    if parent_dir != dir
        && let Err(error) = DirBuilder::new().mode(0o700).create(parent_dir)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    let write = || {
        let mut temp_file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temp_path)?;
        temp_file.write_all(content)?;
        temp_file.set_modified(UNIX_EPOCH + Duration::from_millis(file.at.0))?;
        temp_file.sync_all()?;
        link_into_place(&temp_path, &path)
    };
    let written = write();
    let _ = fs::remove_file(&temp_path); // it may have been renamed
    match written {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let same = fs::read(&path)? == content;
            if same {
                Ok(())
            } else {
                Err(io::Error::new(
                    error.kind(),
                    format!("{} {CONFLICT}", file.path),
                ))
            }
        }
        written => written.and_then(|()| File::open(parent_dir)?.sync_all()),
    }
}

/// Returns the files that are kept regardless of age.
fn permanent_files(files: &[WalFile]) -> BTreeSet<String> {
    let paths = || files.iter().map(|file| file.path.as_str());
    // Markers are named by time, so the last one is the newest.
    let marks: BTreeSet<&str> = paths().filter(|path| is_mark(path)).collect();
    let newest: BTreeMap<_, _> = marks
        .iter()
        .map(|path| (path.split_once('/').map(|(system, _)| system), *path))
        .collect();
    paths()
        .filter(|path| is_kept_forever(path))
        .chain(newest.into_values())
        .map(str::to_owned)
        .collect()
}

/// Parses the database ID and time range from the path of an SQLite change file.
pub(super) fn parse_sqlite_path(path: &str) -> Option<(&str, SqliteSegment)> {
    let (system, name) = path.split_once('/')?;
    Some((
        system,
        SqliteSegment::parse(name.strip_suffix(ENCRYPTED_SUFFIX)?)?,
    ))
}

/// Returns the files whose contents are also in other files: parts of a segment that is now complete or was captured
/// again from its start, and SQLite changes within another file's time range. Recent ones are excluded, because a
/// restore may be reading them.
pub(super) fn redundant_files(files: &[WalFile]) -> BTreeSet<String> {
    let mut ranges = Vec::new();
    let stale = stale_files(files.iter());
    for file in files.iter().filter(|file| !stale.contains(&file.path)) {
        if let Some((system, SqliteSegment { from, until })) =
            parse_sqlite_path(&file.path).filter(|(_, segment)| !segment.is_mark())
        {
            ranges.push((system, from, Reverse(until), file));
        }
    }
    ranges.sort();
    // Latest end among the ranges that have started so far.
    let mut latest_end = ("", Timestamp(0));
    let mut contained = Vec::new();
    for (system, _, Reverse(until), file) in ranges {
        if system == latest_end.0 && until <= latest_end.1 {
            contained.push(file);
        } else {
            latest_end = (system, until);
        }
    }
    let existing_paths: BTreeSet<&str> = files.iter().map(|file| file.path.as_str()).collect();
    let mut recaptured_at = BTreeMap::<&str, Timestamp>::new();
    for file in files
        .iter()
        .filter(|file| file.path.ends_with(ENCRYPTED_SUFFIX))
    {
        if let Some((segment_name, _)) = file.path.split_once(UNFINISHED_INFIX) {
            let last = recaptured_at.entry(segment_name).or_default();
            *last = file.at.max(*last);
        }
    }
    let is_superseded = |file: &WalFile, segment_name: &str| {
        existing_paths.contains(format!("{segment_name}{ENCRYPTED_SUFFIX}").as_str())
            || recaptured_at
                .get(segment_name)
                .is_some_and(|since| file.at < *since)
    };
    let is_redundant_part = |file: &&WalFile| {
        complete_file_name(&file.path).is_some_and(|segment_name| is_superseded(file, segment_name))
    };
    let newest = files.iter().map(|file| file.at).max().unwrap_or_default();
    let candidates = contained
        .into_iter()
        .chain(files.iter().filter(is_redundant_part));
    candidates
        .filter(|file| file.at + READ_GRACE < newest)
        .map(|file| file.path.clone())
        .collect()
}

/// Returns the files that backups from `oldest` onwards do not need. `files` must be sorted oldest first.
pub(super) fn unneeded_files(files: &[WalFile], oldest: Timestamp) -> BTreeSet<String> {
    let permanent = permanent_files(files);
    // A quiet server writes one segment for days, and its last part is useless without the first.
    let last_part_times: BTreeMap<&str, Timestamp> = files
        .iter()
        .filter_map(|file| Some((complete_file_name(&file.path)?, file.at)))
        .collect();
    let effective_time = |file: &WalFile| {
        complete_file_name(&file.path)
            .and_then(|segment_name| last_part_times.get(segment_name).copied())
            .unwrap_or(file.at)
    };
    let old = files.iter().filter(|file| {
        effective_time(file) + RETENTION_MARGIN < oldest && !permanent.contains(&file.path)
    });
    old.map(|file| file.path.clone())
        .chain(redundant_files(files))
        .collect()
}

/// Copies the WAL files that backups from `oldest` onwards need and that `to` lacks.
pub(crate) fn copy(
    from: &dyn Storage,
    to: &dyn Storage,
    name: &str,
    oldest: Timestamp,
    cancelled: &AtomicBool,
) -> io::Result<()> {
    let files = from.list_wal(name)?;
    if files.is_empty() {
        return Ok(()); // most workloads have no WAL archive
    }
    let mut skipped = unneeded_files(&files, oldest);
    skipped.extend(to.list_wal(name)?.into_iter().map(|file| file.path));
    for file in files.iter().filter(|file| !skipped.contains(&file.path)) {
        if cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "cancelled"));
        }
        match from.read_wal(name, file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {} // redundant, and just removed
            content => to.write_wal(name, file, content?)?,
        }
    }
    Ok(())
}

/// Removes the WAL files beside a repository that backups from `oldest` onwards do not need.
pub(crate) fn trim(storage: &dyn Storage, name: &str, oldest: Timestamp) -> io::Result<()> {
    let files = storage.list_wal(name)?;
    let unneeded = unneeded_files(&files, oldest);
    files
        .iter()
        .filter(|file| unneeded.contains(&file.path))
        .try_for_each(|file| storage.remove_wal(name, file))
}

/// Like `trim`, for a local directory. Also removes abandoned temporary files.
///
/// # Errors
/// Fails if the files cannot be listed or removed.
pub fn trim_dir(dir: &Path, oldest: Timestamp) -> io::Result<()> {
    let _ = sweep(dir, wall_time()); // retried next time
    unneeded_files(&list(dir)?, oldest)
        .iter()
        .try_for_each(|path| match fs::remove_file(dir.join(path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()), // another process may have removed it
        })
}

/// Removes temporary files left by dead writers. In a database's directory, only these start with a dot.
pub(super) fn sweep(dir: &Path, now: Timestamp) -> io::Result<()> {
    for system in fs::read_dir(dir)? {
        let system = system?;
        if !system.file_type()?.is_dir() {
            continue;
        }
        for file in fs::read_dir(system.path())? {
            let file = file?;
            // Use ctime, because mtime is set to the content's time. A file that is gone has received its final name.
            let changed = file.metadata().map(|meta| {
                Timestamp(
                    u64::try_from(meta.ctime())
                        .unwrap_or(0)
                        .saturating_mul(1000),
                )
            });
            if file.file_name().as_encoded_bytes().starts_with(b".")
                && changed.is_ok_and(|at| now.since(at) > TEMP_FILE_TTL)
            {
                fs::remove_file(file.path())?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::local::LocalStorage;

    #[test]
    fn new_change_does_not_recreate_an_archive_that_is_gone() {
        let disk = tempfile::tempdir().unwrap();
        let archive = disk.path().join("wal");
        let file = WalFile {
            at: Timestamp(1),
            path: "7/00000002.history.zst.age".into(),
            size: 0,
        };
        assert!(append(&archive, &file, b"x").is_err());
        assert!(!archive.exists());
    }

    #[test]
    fn redundant_files_are_removed_after_the_grace_period() {
        let minute = 60_000;
        let at = |from: u64, until: u64| {
            let segment = SqliteSegment {
                from: Timestamp(1_777_897_800_000 + from),
                until: Timestamp(1_777_897_800_000 + until),
            };
            WalFile {
                at: segment.until,
                path: format!("8/{segment}{ENCRYPTED_SUFFIX}"),
                size: 1,
            }
        };
        let segment_name = "7/000000010000000000000001";
        let incomplete_segment = "7/000000010000000000000002";
        let mut files = vec![
            at(0, 0),
            at(0, 7),
            at(0, 14),
            at(0, 21),
            at(21, 28),
            at(10, 30),
            at(30, 37),
        ];
        for (path, minutes) in [
            (
                format!("{segment_name}.unfinished-1777897800250{ENCRYPTED_SUFFIX}"),
                0,
            ),
            (format!("{segment_name}.unfinished-1777897800250.sha256"), 0),
            (
                format!("{segment_name}.more-1777897807250-3{ENCRYPTED_SUFFIX}"),
                50,
            ),
            (format!("{segment_name}{ENCRYPTED_SUFFIX}"), 1),
            (
                format!("{incomplete_segment}.unfinished-1777897800250{ENCRYPTED_SUFFIX}"),
                2,
            ),
            (
                format!("{incomplete_segment}.more-1777897807250-3{ENCRYPTED_SUFFIX}"),
                65,
            ),
        ] {
            files.push(WalFile {
                at: Timestamp(1_777_897_800_000 + minutes * minute),
                path,
                size: 1,
            });
        }
        let paths = |which: &[usize]| {
            which
                .iter()
                .map(|n| files[*n].path.clone())
                .collect::<BTreeSet<_>>()
        };
        assert_eq!(
            redundant_files(&files),
            paths(&[1, 2, 4, 7, 8]),
            "the tenth file is still within the grace period"
        );
        assert_eq!(
            redundant_files(&files[..7]),
            BTreeSet::new(),
            "all files are still within the grace period"
        );
        let dir = tempfile::tempdir().unwrap();
        files
            .iter()
            .for_each(|file| put(dir.path(), file, b"x").unwrap());
        trim_dir(dir.path(), Timestamp(0)).unwrap();
        assert_eq!(list(dir.path()).unwrap().len(), files.len() - 5);
    }

    #[test]
    fn parts_of_a_recaptured_segment_are_removed_after_the_grace_period() {
        let part = |name: &str, minute: u64| {
            let path = format!("7/000000010000000000000001.{name}");
            WalFile {
                at: Timestamp(minute * 60_000),
                path,
                size: 1,
            }
        };
        let files = [
            part("unfinished-1.sha256", 1),
            part("unfinished-1.zst.age", 1),
            part("more-2-3.zst.age", 2),
            part("unfinished-10.zst.age", 10),
            part("more-11-4.zst.age", 11),
            part("unfinished-75.sha256", 75), // its data file was never written
        ];
        assert_eq!(
            redundant_files(&files),
            files[..3]
                .iter()
                .map(|file| file.path.clone())
                .collect::<BTreeSet<_>>()
        );
        assert_eq!(
            redundant_files(&files[..5]),
            BTreeSet::new(),
            "all files are still within the grace period"
        );
    }

    #[test]
    fn first_part_of_a_segment_is_kept_as_long_as_the_last() {
        let hour = 3_600_000;
        let part = |name: &str, at: u64| WalFile {
            at: Timestamp(at * hour),
            path: format!("7/00000001000000000000000{name}{ENCRYPTED_SUFFIX}"),
            size: 1,
        };
        let files = [
            part("1.unfinished-1", 1),
            part("2.unfinished-1", 2),
            part("2.more-2-1", 90),
        ];
        assert_eq!(
            unneeded_files(&files, Timestamp(80 * hour)),
            BTreeSet::from([files[0].path.clone()])
        );
        assert_eq!(unneeded_files(&files, Timestamp(100 * hour)).len(), 3);
    }

    #[test]
    fn abandoned_temporary_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("7");
        fs::create_dir(&database).unwrap();
        for file in [
            database.join(".2.zst.age.77-1"),
            database.join("1.zst.age"),
            dir.path().join(".followed"),
        ] {
            fs::write(file, "x").unwrap();
        }
        let count_after_sweep = |at: Timestamp| {
            sweep(dir.path(), at).unwrap();
            fs::read_dir(&database).unwrap().count()
        };
        assert_eq!(
            (
                count_after_sweep(wall_time()),
                count_after_sweep(wall_time() + Span::secs(2 * 3600))
            ),
            (2, 1)
        );
        assert!(dir.path().join(".followed").exists());
    }

    #[test]
    fn wal_is_copied_from_the_newest_backup_onwards() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let from = LocalStorage::new(local.path());
        let to = LocalStorage::new(remote.path());
        let hour = 3_600_000;
        let files = [
            ("7/00000002.history.zst.age", 1),
            ("7/1.zst.age", hour),
            ("7/2.zst.age", 9 * hour),
        ]
        .map(|(path, at)| {
            let file = WalFile {
                at: Timestamp(at),
                path: path.to_owned(),
                size: 1,
            };
            from.write_wal("db", &file, Bytes::from_static(b"x"))
                .unwrap();
            file
        });
        let copy = |oldest: u64, cancelled| {
            copy(
                &from,
                &to,
                "db",
                Timestamp(oldest),
                &AtomicBool::new(cancelled),
            )
        };
        for _ in 0..2 {
            copy(8 * hour, false).unwrap();
            assert_eq!(
                to.list_wal("db").unwrap(),
                [files[0].clone(), files[2].clone()]
            );
        }
        assert_eq!(
            copy(0, true).unwrap_err().kind(),
            io::ErrorKind::Interrupted
        );
    }

    #[test]
    fn hosted_storage_moves_trimmed_wal_to_the_trash() {
        let dir = tempfile::tempdir().unwrap();
        let storage = LocalStorage::with_trash(dir.path());
        let file = WalFile {
            at: Timestamp(1),
            path: "7/1.zst.age".into(),
            size: 1,
        };
        storage
            .write_wal("db", &file, Bytes::from_static(b"x"))
            .unwrap();
        trim(&storage, "db", Timestamp(7_200_000)).unwrap();
        assert_eq!(storage.list_wal("db").unwrap(), []);
        storage.remove_wal("db", &file).unwrap(); // already removed
        storage.create().unwrap();
        storage.sweep().unwrap();
        assert_eq!(
            fs::read(dir.path().join("removed/wal/db/7/1.zst.age")).unwrap(),
            b"x"
        );
    }
}
