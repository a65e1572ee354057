//! Point-in-time recovery for SQLite: rolls restored databases forward with their archived changes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use optimus_common::backup::WalReplayEnd;
use optimus_common::time::Timestamp;
use optimus_common::wal::{FILE_MAX, SqliteSegment};
use rustix::fs::OFlags;

use super::frames::apply_wal;
use super::{SHM_SUFFIX, WAL_SUFFIX, database_id, find_databases, is_missing, open, with_suffix};
use crate::source::{SourceRoot, fd_path};
use crate::wal::{ArchivedFile, WalArchive, WalKey};

/// The unbroken sequence of archived files that follows a backup.
#[derive(Debug, Default, PartialEq, Eq)]
struct Chain<'a> {
    files: Vec<&'a ArchivedFile>,
    reached: WalReplayEnd,
}

/// Selects the archived files of one database that lead from `from` towards `until`.
fn chain(files: &[ArchivedFile], from: Timestamp, until: Timestamp) -> Chain<'_> {
    let mut segments: Vec<(SqliteSegment, &ArchivedFile)> = files
        .iter()
        .filter_map(|file| Some((SqliteSegment::parse(&file.name)?, file)))
        .collect();
    segments.retain(|(segment, _)| segment.until > from);
    segments.sort_by_key(|(segment, _)| (segment.until, segment.from));
    let mut chain = Chain::default();
    let mut end = from;
    for (segment, file) in segments {
        if segment.from > end && end < until {
            chain.reached.missing = Some(format!("for the period from {end} to {}", segment.from));
            break;
        }
        if segment.until > until {
            chain.reached.next = Some(segment.until);
            break;
        }
        end = segment.until;
        if !segment.is_mark() {
            // Skip earlier files that this one supersedes, because they may be removed at any moment.
            let is_superseded = |earlier: &mut &ArchivedFile| {
                SqliteSegment::parse(&earlier.name)
                    .is_some_and(|earlier| earlier.from >= segment.from)
            };
            while chain.files.pop_if(is_superseded).is_some() {}
            chain.reached.last = Some(end);
            chain.files.push(file);
        }
    }
    chain.reached.files = chain.files.len() as u64;
    chain
}

/// Merges one database's result into the total: the latest change applied, and the earliest one not applied.
fn merge_reached(total: &mut WalReplayEnd, one: WalReplayEnd) {
    let WalReplayEnd {
        last,
        next,
        files,
        missing,
        pending: _,
        omitted: _,
        partial_drop: _,
    } = one;
    total.last = total.last.max(last);
    total.next = [total.next, next].into_iter().flatten().min();
    total.files += files;
    total.missing = total.missing.take().or(missing);
}

/// Reports a gap if the archive ends before `until`, a time up to which changes are known to be unarchived. The archive
/// itself shows that gap only once archiving has resumed.
pub(crate) fn note_unarchived(reached: &mut WalReplayEnd, backup_at: Timestamp, until: Timestamp) {
    let end = reached.last.unwrap_or(backup_at);
    if reached.next.is_none() && end < until {
        (reached.missing).get_or_insert_with(|| format!("for the period after {end}"));
    }
}

/// Reports a gap if the newest files of a database have vanished. `archived` has the time up to which each was archived.
pub(crate) fn note_lost_files(
    reached: &mut WalReplayEnd,
    archive: &WalArchive,
    archived: &BTreeMap<u64, Timestamp>,
    backup_at: Timestamp,
    until: Timestamp,
) {
    for (system, archived_until) in archived {
        let files = archive.files(*system);
        let ends = files
            .iter()
            .filter_map(|file| Some(SqliteSegment::parse(&file.name)?.until));
        let end = ends.fold(backup_at, Timestamp::max);
        if end < until.min(*archived_until) {
            (reached.missing)
                .get_or_insert_with(|| format!("for the period from {end} to {archived_until}"));
        }
    }
}

/// Fails if an earlier state was restored within the range. The archive does not record that change, so only a later
/// backup can lead past it.
fn check_no_restore_between(
    archive: &WalArchive,
    from: Timestamp,
    until: Timestamp,
) -> io::Result<()> {
    match archive
        .restores()
        .into_iter()
        .filter(|at| (from..=until).contains(at))
        .max()
    {
        None => Ok(()),
        Some(at) => Err(io::Error::other(format!(
            "an earlier state was restored at {at}, and no backup was taken between then and the requested time; choose a time \
             before that restore, or after the next backup"
        ))),
    }
}

/// Computes the result of a restore to `until` without running it. `from` is the time of the backup.
///
/// # Errors
/// Fails if the archive does not lead to `until`.
pub fn preview(
    archive: &WalArchive,
    from: Timestamp,
    until: Timestamp,
) -> io::Result<WalReplayEnd> {
    check_no_restore_between(archive, from, until)?;
    let mut reached = WalReplayEnd::default();
    for system in archive.systems() {
        merge_reached(
            &mut reached,
            chain(&archive.files(system), from, until).reached,
        );
    }
    reached.files = 0;
    Ok(reached)
}

/// Rolls the databases in the volumes below `target` forward, as close to `until` as their archive allows.
///
/// # Errors
/// Fails if the archive does not lead to `until` or cannot be read.
pub fn prepare(
    target: &Path,
    archive: &WalArchive,
    key: &WalKey,
    from: Timestamp,
    until: Timestamp,
) -> io::Result<WalReplayEnd> {
    check_no_restore_between(archive, from, until)?;
    let mut reached = WalReplayEnd::default();
    for volume in fs::read_dir(target)? {
        let volume = volume?;
        if !volume.file_type()?.is_dir() {
            continue;
        }
        let root = SourceRoot::new(&volume.path())?;
        for path in find_databases(&root, &mut || ())? {
            let files = archive.files(database_id(&format!(
                "{}/{}",
                volume.file_name().to_string_lossy(),
                path.display()
            )));
            let chain = chain(&files, from, until);
            if !chain.files.is_empty() {
                roll_forward(&root, &path, archive, key, &chain.files)?;
            }
            merge_reached(&mut reached, chain.reached);
        }
    }
    Ok(reached)
}

fn roll_forward(
    root: &SourceRoot,
    path: &Path,
    archive: &WalArchive,
    key: &WalKey,
    files: &[&ArchivedFile],
) -> io::Result<()> {
    let Some(database) = open(root, path, OFlags::RDWR)? else {
        return Ok(());
    }; // only its WAL was left
    // First apply the WAL that had not been checkpointed at backup time.
    if let Some(backup_wal) = open(root, &with_suffix(path, WAL_SUFFIX), OFlags::RDONLY)? {
        apply_wal(&database, &backup_wal)?;
    }
    for file in files {
        let mut content = Vec::new();
        archive
            .open(key, file)?
            .take(FILE_MAX)
            .read_to_end(&mut content)?;
        if apply_wal(&database, &content)? == 0 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is corrupt", file.name),
            ));
        }
    }
    database.sync_all()?;
    // Remove the stale WAL and index. Using the descriptor's path is safe: a path with symlinks would not have been
    // found.
    for suffix in [WAL_SUFFIX, SHM_SUFFIX] {
        match fs::remove_file(fd_path(&root.dir).join(with_suffix(path, suffix))) {
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::wal::ENCRYPTED_SUFFIX;

    use super::*;

    #[test]
    fn only_the_last_of_overlapping_files_is_read() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("8")).unwrap();
        let at = |second: u64| Timestamp(1_777_897_800_000 + second * 1000);
        let name = |from, until| {
            SqliteSegment {
                from: at(from),
                until: at(until),
            }
            .to_string()
        };
        for (from, until) in [(0, 7), (0, 14), (0, 21), (21, 28), (21, 35)] {
            fs::write(
                dir.path()
                    .join(format!("8/{}{ENCRYPTED_SUFFIX}", name(from, until))),
                "",
            )
            .unwrap();
        }
        let files = WalArchive::read(dir.path(), None).unwrap().files(8);
        let read = |until| {
            chain(&files, at(5), at(until))
                .files
                .iter()
                .map(|file| file.name.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(read(100), [name(0, 21), name(21, 35)]);
        assert_eq!(read(30), [name(0, 21), name(21, 28)]);
        assert_eq!(read(15), [name(0, 14)]);
    }
}
