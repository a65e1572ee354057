//! Tracks the steps of a stack restore, so that one which broke off stays visible.

use super::*;

impl Applier<'_> {
    pub(super) fn plan_restore(
        &mut self,
        key: &WorkloadKey,
        snapshot: String,
        until: Option<Timestamp>,
    ) -> ApplyResult {
        let earlier = self.state.planned_restore(key, self.at);
        let plan = PlannedRestore {
            snapshot,
            until,
            planned_at: self.at,
            is_mixed: earlier.is_some_and(|plan| plan.is_mixed),
        };
        let Some(row) = self.state.backups.get_mut(key) else {
            return ApplyResult::Refused(CommandError::NoBackups(key.clone()));
        };
        Arc::make_mut(row).planned_restore = Some(plan);
        self.done()
    }

    /// Ends the plan of a workload whose data a restore of `snapshot` has replaced.
    pub(super) fn end_planned_restore(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        snapshot: &str,
    ) {
        let plan = row.planned_restore.take();
        let Some(plan) = plan.filter(|plan| row.is_same_backup(&plan.snapshot, snapshot)) else {
            return;
        };
        let waits = |other: &WorkloadKey, row: &BackupRow| {
            (&other.project, &other.environment) == (&key.project, &key.environment)
                && (row.planned_restore.as_ref())
                    .is_some_and(|theirs| theirs.planned_at == plan.planned_at)
        };
        let others: Vec<WorkloadKey> = (self.state.backups.iter())
            .filter(|(other, row)| *other != key && waits(other, row))
            .map(|(other, _)| other.clone())
            .collect();
        for other in others {
            let row = self.state.backups.get_mut(&other).map(Arc::make_mut);
            if let Some(plan) = row.and_then(|row| row.planned_restore.as_mut()) {
                plan.is_mixed = true;
            }
        }
    }
}
