//! Records the parts of a workload's spec that a later restore depends on.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::WorkloadKey;

use super::Applier;
use crate::state::{
    BackupOrigin, BackupRow, DatabaseServer, Feature, WalPause, Workload, inferred_history,
};

const WAL_PAUSES_MAX: usize = 16;

impl Applier<'_> {
    /// Records the database server that wrote the newest backup, and forgets those of removed backups.
    pub(super) fn record_backup_origin(
        &self,
        key: &WorkloadKey,
        row: &mut BackupRow,
    ) -> Option<()> {
        if !self.state.had(Feature::BackupOrigins) {
            return None;
        }
        let workload = self.state.workload(key)?;
        let release = self
            .state
            .release(key, workload.stable.unwrap_or(workload.release))?;
        let origin = BackupOrigin {
            engine: release.spec.database.as_ref()?.engine,
            server: DatabaseServer::of(&release.spec)?,
        };
        let kept: BTreeSet<&str> = row.points.iter().map(|point| point.original()).collect();
        row.origins.retain(|id, _| kept.contains(id.as_str()));
        row.origins
            .insert(row.points.last()?.snapshot.clone(), Arc::new(origin));
        Some(())
    }

    /// Records that a workload's next release turns WAL archiving off or on. Call it before the workload is stored.
    pub(super) fn record_wal_pause(&mut self, next: &Workload) -> Option<()> {
        let key = &next.key;
        let row = self.state.backups.get(key)?;
        let archives = |workload: &Workload| {
            let policy = &self.state.release(key, workload.release)?.spec.backup;
            Some(
                policy
                    .as_ref()
                    .is_some_and(|policy| policy.continuous.is_some()),
            )
        };
        let is_on = archives(next)?;
        let is_same = self
            .state
            .workload(key)
            .is_some_and(|old| archives(old) == Some(is_on));
        if is_same || !self.state.had(Feature::BackupOrigins) {
            return None;
        }
        let has_base = match row.epochs {
            Some(_) => row.current_points().any(|point| point.continuous),
            None => inferred_history::has_base_backup(row),
        };
        let pauses = &mut Arc::make_mut(self.state.backups.get_mut(key)?).wal_pauses;
        match pauses.last_mut().filter(|pause| pause.until.is_none()) {
            Some(pause) if is_on => pause.until = Some(self.at),
            None if !is_on && has_base => pauses.push(WalPause {
                from: self.at,
                until: None,
            }),
            _ => {}
        }
        let excess = pauses.len().saturating_sub(WAL_PAUSES_MAX);
        pauses.drain(..excess);
        Some(())
    }
}
