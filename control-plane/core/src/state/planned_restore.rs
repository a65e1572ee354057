//! The part of a stack restore that a workload still waits for. The client runs the steps, and may never finish them.

use optimus_common::{Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::State;

/// An unfinished restore expires after this time, because a repair by hand cannot be detected.
pub const RESTORE_ABANDONED_AFTER: Span = Span::secs(7 * 24 * 3600);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedRestore {
    pub snapshot: String,
    /// The time up to which the WAL is replayed.
    pub until: Option<Timestamp>,
    pub planned_at: Timestamp,
    /// Another workload of the stack has been restored, so their data no longer match.
    pub is_mixed: bool,
}

impl State {
    /// Returns the restore that a workload waits for. A stack that was started before any data changed waits for none.
    pub fn planned_restore(&self, key: &WorkloadKey, now: Timestamp) -> Option<&PlannedRestore> {
        let plan = self.backups.get(key)?.planned_restore.as_ref()?;
        let has_stayed_stopped = self.workload(key).is_some_and(|row| {
            let started = row.deployment.and_then(|id| self.deployments.get(&id));
            row.stopped && started.is_none_or(|started| started.created_at <= plan.planned_at)
        });
        ((plan.is_mixed || has_stayed_stopped)
            && now.since(plan.planned_at) < RESTORE_ABANDONED_AFTER)
            .then_some(plan)
    }
}
