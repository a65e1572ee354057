//! Lists and restores the files of a snapshot.

use optimus_common::backup::{
    BackupFailure, BackupTaskOutput, CORRUPT_BACKUP, ENTRIES_MAX, FailureKind, Finding,
    RestoreParams, RestoreSummary, SnapshotEntry, UNREADABLE_BACKUP,
};
use optimus_common::time::Timestamp;

use super::Restic;
use crate::restore;
use crate::storage::Kind;
use crate::storage_guard::StorageGuard;

/// Maximum number of attempts of a read that overlaps with changes to the repository.
const ATTEMPTS_MAX: usize = 4;

impl Restic {
    /// Runs a read that must not wait for a lock. A prune may remove files meanwhile, so a failed read is repeated if
    /// the index or the snapshots have changed.
    pub(super) fn without_lock<T>(
        &self,
        read: impl Fn() -> Result<T, BackupFailure>,
    ) -> Result<T, BackupFailure> {
        let listings = || {
            [Kind::Index, Kind::Snapshot].map(|kind| {
                let mut files = self.storage.list(kind).ok()?;
                files.sort();
                Some(files)
            })
        };
        for _ in 1..ATTEMPTS_MAX {
            let before = listings();
            match read() {
                Err(_) if listings() != before => {}
                result => return result,
            }
        }
        read()
    }

    pub(super) fn list_entries(
        &self,
        snapshot: &str,
        path: &str,
    ) -> Result<BackupTaskOutput, BackupFailure> {
        let guard = self.new_guard();
        let snapshot = self.find_snapshot(&guard, snapshot)?;
        let repository = self
            .open_repository(&guard)?
            .to_indexed()
            .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
        let corrupt = |failure| name_bad_data(failure, &guard);
        let node = restore::find_node(&repository, snapshot.tree, path).map_err(corrupt)?;
        let nodes = match node.subtree {
            Some(tree) => {
                repository
                    .get_tree(&tree)
                    .map_err(self.classify_error(&guard, FailureKind::Damaged))
                    .map_err(corrupt)?
                    .nodes
            }
            None => vec![node],
        };
        let entry = |node: &rustic_core::repofile::Node| SnapshotEntry {
            name: node.name().to_string_lossy().into_owned(),
            kind: restore::kind_name(&node.node_type).to_owned(),
            size: node.meta.size,
            modified_at: node
                .meta
                .mtime
                .and_then(|at| u64::try_from(at.as_millisecond()).ok())
                .map(Timestamp),
        };
        Ok(BackupTaskOutput::Entries {
            entries: nodes.iter().take(ENTRIES_MAX).map(entry).collect(),
            more: nodes.len() > ENTRIES_MAX,
        })
    }

    pub(super) fn restore_snapshot(
        &self,
        request: &RestoreParams,
    ) -> Result<RestoreSummary, BackupFailure> {
        let guard = self.new_guard();
        let snapshot = self.find_snapshot(&guard, &request.snapshot)?;
        let repository = self
            .open_repository(&guard)?
            .to_indexed()
            .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
        let mut restored = match &request.replay {
            Some(replay) if replay.is_data_restored => RestoreSummary::default(),
            _ => restore::run(
                &repository,
                (&*self.storage, &self.cipher),
                snapshot.tree,
                request,
                &self.counters,
            )
            .map_err(|failure| name_bad_data(failure, &guard))?,
        };
        if let Some(replay) = &request.replay {
            let (reached, timeline) = self.replay(&repository, &snapshot, request, replay)?;
            restored.replay_end = Some(reached);
            restored.timeline = timeline;
        }
        Ok(restored)
    }
}

/// Marks a read that failed because of the repository. Its data is corrupt only if the storage delivered all of it.
pub(super) fn name_bad_data(mut failure: BackupFailure, guard: &StorageGuard) -> BackupFailure {
    let mut errors = failure.problems.iter().map(|problem| &problem.error);
    if failure.kind == FailureKind::Damaged
        || errors.any(|error| error.starts_with(restore::BAD_CONTENT))
    {
        let (finding, cause) = match guard.first_error() {
            None => (Finding::CorruptData, CORRUPT_BACKUP),
            Some(_) => (Finding::Unreadable, UNREADABLE_BACKUP),
        };
        failure.findings.insert(finding);
        failure.message = format!("{cause}: {}", failure.message);
    }
    failure
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::{Arc, Once};

    use optimus_common::time::Span;

    use super::*;
    use crate::engine::Engine as _;
    use crate::storage::local::LocalStorage;
    use crate::testing::{Access, back_up, observed_storage, open};

    #[test]
    fn preview_and_listing_survive_a_prune() {
        for is_preview in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let [data, repository, target] =
                ["data", "repository", "target"].map(|name| dir.path().join(name));
            let local = Arc::new(LocalStorage::new(&repository));
            fs::create_dir(&data).unwrap();
            let [old, kept] = ["old", "kept"].map(|content| {
                fs::write(data.join("file"), content).unwrap();
                let made = back_up(data.clone(), &repository, local.clone(), None);
                made.unwrap().snapshot
            });
            let other = open(&repository, local).unwrap();
            let has_read_snapshot = Arc::new(AtomicBool::new(false));
            let prune = Arc::new(Once::new());
            let (is_armed, once) = (has_read_snapshot.clone(), prune.clone());
            // The prune comes between the listing of the index files and their reading.
            let storage = observed_storage(&repository, move |access| match access {
                Access::Read(Kind::Snapshot) => is_armed.store(true, Relaxed),
                Access::Listed(Kind::Index) if is_armed.load(Relaxed) => once.call_once(|| {
                    other.forget(std::slice::from_ref(&old), Span(0)).unwrap();
                }),
                _ => {}
            });
            let engine = open(&repository, storage).unwrap();
            has_read_snapshot.store(false, Relaxed);
            if is_preview {
                let request = RestoreParams {
                    snapshot: kept,
                    paths: vec![],
                    target,
                    dry_run: true,
                    replay: None,
                    durable: false,
                };
                assert_eq!(engine.restore(&request).unwrap().files, 1);
            } else {
                engine.list(&kept, "/data").unwrap();
            }
            assert!(prune.is_completed());
        }
    }

    #[test]
    fn listing_survives_the_removal_of_another_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository] = ["data", "repository"].map(|name| dir.path().join(name));
        let local = Arc::new(LocalStorage::new(&repository));
        fs::create_dir(&data).unwrap();
        let [old, kept] = [(); 2].map(|()| {
            back_up(data.clone(), &repository, local.clone(), None)
                .unwrap()
                .snapshot
        });
        let (file, removal) = (repository.join("snapshots").join(old), Once::new());
        let removed = file.clone();
        let storage = observed_storage(&repository, move |access| {
            if access == Access::Read(Kind::Snapshot) {
                removal.call_once(|| fs::remove_file(&removed).unwrap());
            }
        });
        open(&repository, storage)
            .unwrap()
            .list(&kept, "/data")
            .unwrap();
        assert!(!file.exists());
    }

    #[test]
    fn full_check_reports_corrupt_trees_in_slow_storage() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository] = ["data", "repository"].map(|name| dir.path().join(name));
        let local = Arc::new(LocalStorage::new(&repository));
        fs::create_dir(&data).unwrap();
        for content in ["first", "second", "third"] {
            fs::write(data.join("file"), content).unwrap();
            back_up(data.clone(), &repository, local.clone(), None).unwrap();
        }
        let directories = fs::read_dir(repository.join("data")).unwrap().flatten();
        for pack in directories.flat_map(|entry| fs::read_dir(entry.path()).unwrap().flatten()) {
            let size = pack.metadata().unwrap().len() as usize;
            fs::remove_file(pack.path()).unwrap();
            fs::write(pack.path(), vec![0; size]).unwrap();
        }
        // The first tree fails while the others are still being read.
        let has_read_tree = AtomicBool::new(false);
        let storage = observed_storage(&repository, move |access| {
            if access == Access::Read(Kind::Pack) && has_read_tree.swap(true, Relaxed) {
                std::thread::sleep(std::time::Duration::from_millis(500));
            }
        });
        let all = optimus_common::backup::DataSubset {
            number: 1,
            total: 1,
        };
        let failure = open(&repository, storage).unwrap().check(Some(all));
        assert_eq!(failure.unwrap_err().kind, FailureKind::Damaged);
    }
}
