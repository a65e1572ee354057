//! Keeps the backups of a database consistent with its pair: after a change of the primary, and during a restore.

use super::*;
use crate::{backups, databases};

/// Number of changes of the primary remembered per database. Those before its oldest backup are dropped earlier.
const PRIMARY_CHANGES_MAX: usize = POINTS_MAX;

fn record_change(row: &mut BackupRow, change: PrimaryChange) {
    let oldest = row
        .points
        .first()
        .map_or(change.at, |point| point.reported_at);
    row.primary_changes.retain(|old| old.at >= oldest);
    row.primary_changes.push(change);
    let excess = row
        .primary_changes
        .len()
        .saturating_sub(PRIMARY_CHANGES_MAX);
    row.primary_changes.drain(..excess);
    row.lost_node.take_if(|node| *node == change.to);
    row.wal = row
        .wal
        .iter()
        .map(|status| backups::wal_status_of_new_primary(row, status.to.clone(), change.at))
        .collect();
}

impl Applier<'_> {
    /// Records a new primary, and cancels the runs that would delay its first backup or read the old one's data.
    pub(super) fn hand_over_backups(&mut self, key: &WorkloadKey, to: NodeId, forced: bool) {
        let Some(mut row) = self.state.backups.get(key).map(|row| BackupRow::clone(row)) else {
            return;
        };
        record_change(
            &mut row,
            PrimaryChange {
                at: self.at,
                to,
                forced,
            },
        );
        let is_obsolete = |run: &&Arc<BackupRun>| match run.task {
            BackupTask::Backup => run.node.is_some(),
            BackupTask::Drill { .. } | BackupTask::Check { .. } | BackupTask::Copy { .. } => {
                run.trigger == Trigger::Schedule
            }
            _ => false,
        };
        let obsolete: Vec<u64> = row
            .live()
            .filter(is_obsolete)
            .map(|run| run.number)
            .collect();
        // The cancelled verifications stay due.
        let drilled = row.drilled.clone();
        let checked = row.checked.clone();
        for number in obsolete {
            self.change_run(&mut row, number, |run, _| run.cancelled = true);
            self.end_backup_run(
                key,
                &mut row,
                number,
                Err("the database's primary has changed".into()),
                None,
            );
        }
        self.state.backups.insert(
            key.clone(),
            Arc::new(BackupRow {
                drilled,
                checked,
                ..row
            }),
        );
    }

    /// Starts a new pair from the data that a step of an in-place restore has put in place. `before` is the run before
    /// that step.
    pub(super) fn follow_restore(
        &mut self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        before: &BackupRun,
        has_succeeded: bool,
    ) {
        let Some(node) = before.node.filter(|_| {
            backups::replaces_data(&before.task) && !backups::uses_dump_command(self.state, key)
        }) else {
            return;
        };
        if before.undo.is_some() {
            if let Some(previous) = row.replaced_primary.take() {
                self.dissolve_pair(key);
                self.bind_database_volume(key, previous);
            }
            return;
        }
        // The pair of a removed database applies again when it is deployed.
        let primary = self.state.databases.pairs.get(key).map(|pair| pair.primary);
        if before.phase == BackupPhase::Working
            && has_succeeded
            && (primary.is_some() || backups::is_paired(self.state, key))
        {
            row.replaced_primary = databases::volume_node(self.state, key);
            // The agent keeps only the data that it has replaced on its own node.
            if let Some(primary) = primary.filter(|primary| primary.node != node) {
                self.keep_diverged(key, primary.copy);
            }
            self.dissolve_pair(key);
            self.bind_database_volume(key, node);
        }
        if row.live().all(|run| run.number != before.number) {
            let previous = row.replaced_primary.take();
            if previous.is_some_and(|previous| previous != node) {
                let at = row.last_restore().map_or(self.at, |rewind| rewind.at);
                record_change(
                    row,
                    PrimaryChange {
                        at,
                        to: node,
                        forced: false,
                    },
                );
            }
        }
    }
}
