//! Keeps the changes of a stale SQLite replica out of the archive's history.
//!
//! A node that is cut off from the servers may still run a database that has been restored elsewhere, and may still reach
//! the destination. PostgreSQL's timelines keep the two apart. The files of SQLite are named only by their times.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use optimus_common::time::Timestamp;
use optimus_common::wal::{CONFIRMED_FILE, RESTORED_PREFIX};

use super::WalFile;
use super::wal_files::{modified_at, parse_sqlite_path};

/// Returns whether a server has assigned the archive to another node than `writer`. Nodes may share its directory.
pub(crate) fn is_taken_over(archive_dir: &Path, writer: &str) -> bool {
    fs::read_to_string(archive_dir.join(CONFIRMED_FILE))
        .is_ok_and(|owner| !owner.is_empty() && owner != writer)
}

/// Returns the time of the newest restore marker, even a pending one. A new chain must begin after it, whatever the clock
/// says, or it would count as stale.
pub(crate) fn last_restore(archive_dir: &Path) -> Timestamp {
    let entries = fs::read_dir(archive_dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| {
            entry
                .file_name()
                .to_string_lossy()
                .contains(RESTORED_PREFIX)
        })
        .filter_map(|entry| modified_at(&entry.metadata().ok()?).ok())
        .max()
        .unwrap_or_default()
}

/// Returns the paths of the files that continue an old chain past a restore. The restored database starts a new one.
pub(crate) fn stale_files<'a>(files: impl Iterator<Item = &'a WalFile>) -> BTreeSet<String> {
    let mut restores = vec![];
    let mut systems = BTreeMap::<&str, Vec<_>>::new();
    for file in files {
        // The markers of release 0.3 are empty. That release continued an old chain if its files were adopted.
        if file.path.starts_with(RESTORED_PREFIX) && file.size > 0 {
            restores.push(file.at);
        } else if let Some((system, segment)) = parse_sqlite_path(&file.path) {
            systems.entry(system).or_default().push((segment, file));
        }
    }
    let mut stale = BTreeSet::new();
    for mut segments in systems.into_values() {
        segments.sort_by_key(|(segment, _)| segment.until);
        for &start in &restores {
            // Each file begins exactly where an earlier one of its chain ends.
            let mut ends = BTreeSet::new();
            for (segment, file) in &segments {
                let is_old_chain = segment.from < start || ends.contains(&segment.from);
                if start < segment.until && is_old_chain && !segment.is_mark() {
                    ends.insert(segment.until);
                    stale.insert(file.path.clone());
                }
            }
        }
    }
    stale
}

/// Returns the paths of the files in the chains that began after `confirmed_at`, when a server last confirmed that this
/// node has the database. They are not shipped yet, because nothing would identify them as stale. No backup leads to them.
pub(super) fn unconfirmed_files(files: &[WalFile], confirmed_at: Timestamp) -> BTreeSet<String> {
    let segments =
        || (files.iter()).filter_map(|file| Some((parse_sqlite_path(&file.path)?, file)));
    let starts: Vec<(&str, Timestamp)> = segments()
        .filter(|((_, segment), _)| segment.is_mark() && segment.until > confirmed_at)
        .map(|((system, mark), _)| (system, mark.until))
        .collect();
    segments()
        .filter(|((system, segment), _)| {
            (starts.iter()).any(|(of, start)| of == system && segment.from >= *start)
        })
        .map(|(_, file)| file.path.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use optimus_common::wal::{ENCRYPTED_SUFFIX, SqliteSegment};

    use super::*;

    fn at(second: u64) -> Timestamp {
        Timestamp(1_777_897_800_000 + second * 1000)
    }

    fn files(ranges: &[(u64, u64)]) -> Vec<WalFile> {
        let file = |&(from, until): &(u64, u64)| {
            let (from, until) = (at(from), at(until));
            let path = format!("8/{}{ENCRYPTED_SUFFIX}", SqliteSegment { from, until });
            WalFile {
                at: until,
                path,
                size: 0,
            }
        };
        ranges.iter().map(file).collect()
    }

    fn paths(ranges: &[(u64, u64)]) -> BTreeSet<String> {
        files(ranges).into_iter().map(|file| file.path).collect()
    }

    #[test]
    fn chain_is_stale_only_if_it_passes_a_restore() {
        let marker = WalFile {
            at: at(10),
            path: "restored-3".into(),
            size: 13,
        };
        let old = [
            (0, 0),
            (0, 7),
            (7, 20),
            (7, 27),
            (27, 41),
            (41, 30 * 24 * 3600),
        ];
        let restored = [(12, 12), (12, 25), (25, 40), (50, 50), (50, 55)];
        let both = files(&[&old[..], &restored].concat());
        assert_eq!(stale_files(both.iter().chain([&marker])), paths(&old[2..]));
        assert_eq!(stale_files(both.iter()), paths(&[]));
        let of_earlier_release = WalFile {
            size: 0,
            ..marker.clone()
        };
        assert_eq!(
            stale_files(both.iter().chain([&of_earlier_release])),
            paths(&[])
        );
        // The restored database has not started yet.
        assert_eq!(
            stale_files(files(&old).iter().chain([&marker])),
            paths(&old[2..])
        );
    }

    #[test]
    fn only_a_new_chain_waits_for_a_server() {
        let archive = files(&[(0, 0), (0, 7), (7, 20), (21, 21), (21, 30), (30, 37)]);
        assert_eq!(
            unconfirmed_files(&archive, at(5)),
            paths(&[(21, 21), (21, 30), (30, 37)])
        );
        assert_eq!(unconfirmed_files(&archive, at(21)), paths(&[]));
    }
}
