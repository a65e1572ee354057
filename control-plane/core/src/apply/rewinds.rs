//! Records the restores that have replaced a workload's data, which decide the backups that are in its history.

use optimus_common::Span;
use optimus_common::backup::Finding;

use super::*;
use crate::backups::read_only_pause;
use crate::state::{BackupRow, BackupTask, Rewind};

/// Number of in-place restores remembered per workload.
pub(super) const REWINDS_MAX: usize = 50;

impl Applier<'_> {
    /// Records that the workload has had the data of `snapshot`, replayed to `until`, since `at`.
    pub(super) fn record_rewind(
        &self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        snapshot: &str,
        until: Option<Timestamp>,
        at: Timestamp,
    ) {
        let point = row.points.iter().find(|point| point.snapshot == snapshot);
        // A rehearsal does not change the history of the other cluster's backups.
        let Some(point) = point.filter(|_| read_only_pause(self.state, key).is_none()) else {
            return;
        };
        let to = until.filter(|_| point.continuous).unwrap_or(point.at);
        // Recovery stops at the last commit, which may precede a backup that was reported after the request.
        let skipped = (row.points.iter().map(|later| later.at))
            .filter(|later| self.state.supports(Feature::FetchFirst) && point.at < *later);
        let to = skipped.fold(to, |to, later| to.min(later - Span(1)));
        row.rewinds.push(Rewind { to, at });
        let excess = row.rewinds.len().saturating_sub(REWINDS_MAX);
        row.rewinds.drain(..excess);
    }

    /// Records the restores of a move that has assigned its volumes to the target.
    pub(super) fn record_move_restores(&mut self, moved: &VolumeMove) {
        if !self.state.supports(Feature::RetentionTerms) {
            return; // Each was recorded when it ended.
        }
        for (owner, id) in moved.runs() {
            let Some(stored) = self.state.backups.get(owner).cloned() else {
                continue;
            };
            let run = (stored.runs.iter())
                .find(|run| run.id == *id && !run.has_found(Finding::NothingToAdopt));
            if let Some(BackupTask::Restore {
                snapshot, until, ..
            }) = run.map(|run| &run.task)
            {
                let mut row = BackupRow::clone(&stored);
                self.record_rewind(owner, &mut row, snapshot, *until, self.at);
                self.end_planned_restore(owner, &mut row, snapshot);
                self.state.backups.insert(owner.clone(), Arc::new(row));
            }
        }
    }
}
