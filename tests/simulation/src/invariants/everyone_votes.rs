//! Everyone votes: after all faults are healed, no membership change is left incomplete, whichever leader started it,
//! and every server is a voter.

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct EveryoneVotes;

impl Invariant for EveryoneVotes {
    fn name(&self) -> &'static str {
        "everyone votes"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::End(end) = event else {
            return Ok(());
        };
        end.states
            .iter()
            .find_map(|(server, state)| model.pending_membership_change(*server, state))
            .map_or(Ok(()), Err)
    }
}
