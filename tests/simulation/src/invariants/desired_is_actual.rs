//! I3: within a bounded time after all faults are healed, the running processes match the desired state.

use std::collections::BTreeSet;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct DesiredIsActual;

impl Invariant for DesiredIsActual {
    fn name(&self) -> &'static str {
        "desired is actual (I3)"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::End(end) = event else {
            return Ok(());
        };
        if !end.writable {
            return Err("no write was accepted in time after the heal".to_owned());
        }
        if let Some(reason) = &end.unsettled {
            return Err(format!("not settled in time after the heal: {reason}"));
        }
        let Some(state) = model.newest() else {
            return Err("nothing was ever applied".to_owned());
        };
        let desired: BTreeSet<_> = state
            .allocs
            .values()
            .filter(|a| a.run)
            .map(|a| (a.node, a.id))
            .collect();
        let actual: BTreeSet<_> = end.processes.iter().copied().collect();
        match desired.symmetric_difference(&actual).next() {
            Some((node, alloc)) => {
                Err(format!("copy {alloc} on {node}: wanted and running differ"))
            }
            None => Ok(()),
        }
    }
}
