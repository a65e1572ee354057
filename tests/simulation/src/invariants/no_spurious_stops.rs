//! I5: an agent is told to stop an allocation only if the state requires it, never because a restarted server is behind
//! or a connection was re-established. Agent restarts are tested with real processes (`agent/tests`).

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct NoSpuriousStops {
    stops: u64,
}

impl Invariant for NoSpuriousStops {
    fn name(&self) -> &'static str {
        "undisturbed (I5)"
    }

    fn times_exercised(&self) -> Option<u64> {
        Some(self.stops)
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::Stopped {
            node,
            alloc,
            generation,
        } = *event
        else {
            return Ok(());
        };
        self.stops += 1;
        let state = model
            .canon
            .range(..=generation)
            .next_back()
            .and_then(|(_, c)| c.states.last());
        match state.and_then(|state| state.allocs.get(&alloc)) {
            Some(row) if row.run => Err(format!(
                "{node} was made to stop {} by the set of {generation}, where it should run",
                row.name()
            )),
            _ => Ok(()),
        }
    }
}
