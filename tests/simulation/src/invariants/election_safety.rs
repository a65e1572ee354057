//! Election safety: only one process leads under each leader ID (term and server). openraft's leader IDs include the
//! server, so the remaining risk is a server that resumes leadership after a restart without a new election.

use std::collections::BTreeMap;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct ElectionSafety {
    /// The incarnation in which each (term, server) pair led.
    led: BTreeMap<(u64, u64), u64>,
}

impl Invariant for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::BecameLeader { server, term } = *event else {
            return Ok(());
        };
        let incarnation = model.server(server).incarnation;
        let first = *self.led.entry((term, server)).or_insert(incarnation);
        if first != incarnation {
            return Err(format!(
                "server {server} leads term {term} in its lives {first} and {incarnation}, without an election between"
            ));
        }
        Ok(())
    }
}
