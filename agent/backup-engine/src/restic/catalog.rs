//! Reconstructs from a repository what the cluster that wrote it knew about its backups.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::Path;

use optimus_common::Name;
use optimus_common::backup::{
    BackupFailure, CATALOG_MAX, Catalog, CatalogRestore, CatalogSnapshot, FailureKind,
    WorkloadCatalog,
};
use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{ENCRYPTED_SUFFIX, RESTORED_PREFIX, UNDONE_PREFIX};
use rustic_core::jiff;
use rustic_core::repofile::SnapshotFile;

use super::{Restic, to_snapshot, wal_key};
use crate::storage::{WalFile, storage_failed, wal_files};
use crate::wal::WalKey;

/// Maximum size of a timeline history file that is read.
const HISTORY_MAX: u64 = 1 << 20;

impl Restic {
    /// Lists the backups by workload. `salt` identifies the recovery key that opened the repository, unless its
    /// password did.
    pub(super) fn catalog(
        &self,
        salt: Option<String>,
        scratch: &Path,
    ) -> Result<Catalog, BackupFailure> {
        let mut snapshots = self.snapshot_files(&self.new_guard())?;
        // The next backup removes the snapshots of failed runs. Another cluster may have used the same run IDs.
        snapshots.retain(|file| salt.is_some() || !self.lost_labels.contains(&file.label));
        snapshots.sort_by(|a, b| b.time.cmp(&a.time));
        let mut workloads = BTreeMap::<Name, WorkloadCatalog>::new();
        let mut omitted = 0;
        for (position, file) in snapshots.iter().enumerate() {
            let Some((name, snapshot)) = describe(file) else {
                continue;
            };
            let listed = &mut workloads.entry(name).or_default().snapshots;
            if position < CATALOG_MAX || listed.is_empty() {
                listed.push(snapshot);
            } else {
                omitted += 1;
            }
        }
        let has_wal = snapshots.iter().any(wal_key::is_key_snapshot);
        let key = match has_wal.then(|| self.wal_key(&snapshots, false)).transpose() {
            // A new cluster can still restore the backups themselves.
            Err(failure) if failure.kind == FailureKind::Damaged && salt.is_some() => None,
            key => key?,
        };
        let is_wal_unreadable = has_wal && key.is_none();
        if let Some(key) = key {
            for (name, workload) in &mut workloads {
                self.describe_wal(name.as_str(), &key, scratch, workload)
                    .map_err(storage_failed)?;
            }
        }
        Ok(Catalog {
            salt: salt.unwrap_or_default(),
            workloads,
            omitted,
            is_wal_unreadable,
        })
    }

    fn describe_wal(
        &self,
        name: &str,
        key: &WalKey,
        scratch: &Path,
        workload: &mut WorkloadCatalog,
    ) -> io::Result<()> {
        let files = self.storage.list_wal(name)?;
        let backup_at = workload
            .snapshots
            .first()
            .map_or(Timestamp(0), |newest| newest.at);
        let continuing = files
            .iter()
            .filter(|file| !is_of_later_database(&file.path, backup_at));
        workload.wal_until = continuing.map(|file| file.at).max();
        for marker in &files {
            let number = marker.path.strip_prefix(RESTORED_PREFIX);
            let Some(number) = number.and_then(|number| number.parse::<u32>().ok()) else {
                continue;
            };
            workload.last_restore_number = workload.last_restore_number.max(number.into());
            let undone = format!("{UNDONE_PREFIX}{number}");
            if files.iter().any(|file| file.path == undone) {
                continue;
            }
            let content = self.storage.read_wal(name, marker)?;
            let to = match String::from_utf8_lossy(&content).trim().parse() {
                Ok(millis) => Some(Timestamp(millis)),
                // The markers of release 0.3 are empty.
                Err(_) => match history_after(&files, marker) {
                    Some(history) => self.read_branch_time(name, history, key, scratch)?,
                    None => None,
                },
            };
            let restore = to.map(|to| CatalogRestore { to, at: marker.at });
            workload.restores.extend(restore);
        }
        Ok(())
    }

    fn read_branch_time(
        &self,
        name: &str,
        history: &WalFile,
        key: &WalKey,
        scratch: &Path,
    ) -> io::Result<Option<Timestamp>> {
        let dir = scratch.join(name);
        wal_files::put(&dir, history, &self.storage.read_wal(name, history)?)?;
        // A file that was archived for an earlier destination precedes all backups in this one.
        let Ok(content) = key.open(&dir.join(&history.path)) else {
            return Ok(None);
        };
        let mut text = String::new();
        content.take(HISTORY_MAX).read_to_string(&mut text)?;
        Ok(branch_time(&text))
    }
}

/// Returns the workload's name and the description of a snapshot, unless it is not a workload's backup.
fn describe(file: &SnapshotFile) -> Option<(Name, CatalogSnapshot)> {
    let info = to_snapshot(file);
    let name = Name::new(info.workload.splitn(3, '/').nth(2)?).ok()?;
    let entries = file.paths.iter().map(|path| path.trim_start_matches('/'));
    let original = file.original.filter(|original| *original != file.id);
    let snapshot = CatalogSnapshot {
        id: info.id,
        at: info.at,
        entries: entries.map(str::to_owned).collect(),
        files: info.files,
        bytes: info.bytes,
        stored_bytes: file.summary.as_ref().map_or(0, |sum| sum.data_added_packed),
        copy_of: original.map(|original| original.to_hex().to_string()),
        suspect: file.description.as_deref() == Some(super::SUSPECT_DESCRIPTION),
    };
    Some((name, snapshot))
}

/// Returns whether a file is of a PostgreSQL database that was created after a backup, such as the empty one of a new
/// cluster. The upper half of a system identifier is its creation time in seconds, and a file name starts with a timeline.
fn is_of_later_database(path: &str, backup_at: Timestamp) -> bool {
    path.split_once("/0000").is_some_and(|(system, _)| {
        system
            .parse::<u64>()
            .is_ok_and(|id| (id >> 32) * 1000 > backup_at.0)
    })
}

/// Returns the history file of the timeline that a restore started. `files` must be sorted oldest first.
fn history_after<'a>(files: &'a [WalFile], marker: &WalFile) -> Option<&'a WalFile> {
    let suffix = format!(".history{ENCRYPTED_SUFFIX}");
    files
        .iter()
        .filter(|file| file.at > marker.at)
        .take_while(|file| !file.path.starts_with(RESTORED_PREFIX))
        .find(|file| file.path.ends_with(&suffix))
}

/// Returns the last moment that a timeline shares with its parent, if a recovery to a target time started it. PostgreSQL
/// records the first excluded commit, as in `1 0/3000158 before 2026-05-04 12:30:01.25+00`.
fn branch_time(history: &str) -> Option<Timestamp> {
    let line = history.lines().rfind(|line| line.contains('\t'))?;
    let excluded: jiff::Timestamp = line.split_once("\tbefore ")?.1.trim().parse().ok()?;
    Some(Timestamp(u64::try_from(excluded.as_millisecond()).ok()?) - Span(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_of_a_later_database_does_not_continue_a_backup() {
        let segment = "7724953988538466309/000000010000000000000001.zst.age";
        let created_at = Timestamp((7_724_953_988_538_466_309 >> 32) * 1000);
        assert!(is_of_later_database(segment, created_at - Span(1)));
        assert!(!is_of_later_database(segment, created_at));
        let sqlite = "8123456789012345678/1777897800250-1777897830251.zst.age";
        assert!(!is_of_later_database(sqlite, Timestamp(0)));
    }

    #[test]
    fn branch_time_is_just_before_the_first_excluded_commit_of_the_last_restore() {
        let first = "1\t0/3000158\tbefore 2026-05-04 14:30:00.250731+02\n\n";
        assert_eq!(branch_time(first), Some(Timestamp(1_777_897_800_249)));
        let second = format!("{first}2\t0/5000000\tno recovery target specified\n");
        assert_eq!(branch_time(&second), None);
    }
}
