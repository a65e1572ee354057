//! Requests that counted repeats of events are recorded when they are due.

use super::ReconcilePass;
use crate::state::Command;

/// Maximum number of allocations per command.
const FLUSHES_MAX: usize = 256;

impl ReconcilePass<'_> {
    pub(super) fn flush_due_events(&mut self) {
        let state = self.state;
        let mut allocs = Vec::new();
        for (id, series) in &state.event_series {
            match series.due_at(self.now) {
                Some(at) if at <= self.now && allocs.len() < FLUSHES_MAX => allocs.push(*id),
                Some(at) => self.wake(at.max(self.now)),
                None => {}
            }
        }
        if !allocs.is_empty() {
            self.outcome.commands.push(Command::FlushEvents { allocs });
        }
    }
}
