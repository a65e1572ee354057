//! The `after_stop` hook, which runs after an allocation has ended permanently.
//!
//! The hook is one more run of the allocation, with the same driver and the next attempt number. It therefore has the
//! same limits, files, logs and deadline as any run, and a restarted agent recovers it. A separate state machine drives
//! it. The allocation's final state is reported only after the hook ends, so the allocation keeps its placement,
//! volumes and devices until then.

use std::mem;
use std::sync::Arc;

use super::Worker;
use crate::alloc::machine::{Event, Machine, Policy};

impl Worker {
    /// Switches to the `after_stop` hook if the allocation has just ended and has one. Returns the event that launches
    /// it.
    pub(super) fn begin_after_stop(&mut self) -> Option<Event> {
        if !self.machine.is_final()
            || self.final_state.is_some()
            || !self.has_run
            || self.is_leaving()
        {
            return None;
        }
        let spec = self.spec.after_stop_spec()?;
        let machine = Machine::new(Policy::from_spec(&spec), self.machine.restart_streak());
        self.final_state = Some(mem::replace(&mut self.machine, machine).state().clone());
        self.spec = Arc::new(spec);
        self.skipped += 1; // the hook's attempt is not a restart
        Some(Event::Launch {
            attempt: self.attempt + 1,
        })
    }

    /// Persists the switch before the hook starts, so that the next agent does not mistake the hook for the workload.
    pub(super) async fn persist_after_stop(&mut self) {
        self.publish();
        self.ctx
            .ledger
            .record_durably(self.alloc.id, self.record())
            .await; // a write failure has already been logged
    }
}
