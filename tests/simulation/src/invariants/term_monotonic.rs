//! Monotonic term: a server's term never decreases, even across a restart.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct TermMonotonic;

impl Invariant for TermMonotonic {
    fn name(&self) -> &'static str {
        "monotonic term"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let (server, new_term) = match *event {
            Event::Stored {
                server,
                what: StoreEvent::Vote(term, ..),
            } => (server, *term),
            Event::Stored {
                server,
                what: StoreEvent::Opened { vote, .. },
            } => (server, vote.map_or(0, |v| v.0)),
            _ => return Ok(()),
        };
        let server_model = model.server(server);
        match server_model.vote {
            Some((term, ..)) if term > new_term && !server_model.damaged => Err(format!(
                "server {server} went from term {term} to {new_term}"
            )),
            _ => Ok(()),
        }
    }
}
