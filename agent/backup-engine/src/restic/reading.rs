//! Lists and restores the files of a snapshot.

use optimus_common::backup::{
    BackupFailure, BackupTaskOutput, ENTRIES_MAX, FailureKind, RestoreParams, RestoreSummary,
    SnapshotEntry,
};
use optimus_common::time::Timestamp;

use super::Restic;
use crate::restore;
use crate::storage::Kind;

/// Maximum number of attempts of a read that overlaps with changes to the index.
const ATTEMPTS_MAX: usize = 4;

impl Restic {
    /// Runs a read that must not wait for a lock. A prune may replace files meanwhile, so a failed read is repeated if
    /// the index has changed.
    pub(super) fn without_lock<T>(
        &self,
        read: impl Fn() -> Result<T, BackupFailure>,
    ) -> Result<T, BackupFailure> {
        let index_files = || {
            let mut files = self.storage.list(Kind::Index).ok()?;
            files.sort();
            Some(files)
        };
        for _ in 1..ATTEMPTS_MAX {
            let before = index_files();
            match read() {
                Err(_) if index_files() != before => {}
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
        let node = restore::find_node(&repository, snapshot.tree, path)?;
        let nodes = match node.subtree {
            Some(tree) => {
                repository
                    .get_tree(&tree)
                    .map_err(self.classify_error(&guard, FailureKind::Damaged))?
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
            )?,
        };
        if let Some(replay) = &request.replay {
            restored.replay_end = Some(self.replay(&repository, &snapshot, request, replay)?);
        }
        Ok(restored)
    }
}
