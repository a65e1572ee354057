//! Monotonic vote: a server's vote never regresses to a lower term, to a candidate that does not supersede it, or from
//! granted to not granted (except through our own guard at startup).

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct VoteMonotonic;

impl Invariant for VoteMonotonic {
    fn name(&self) -> &'static str {
        "monotonic vote"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let (server, new_vote) = match *event {
            Event::Stored {
                server,
                what: StoreEvent::Vote(term, candidate, _),
            } => (server, Some((*term, *candidate))),
            Event::Stored {
                server,
                what: StoreEvent::Opened { vote, .. },
            } => (server, vote.map(|v| (v.0, v.1))),
            _ => return Ok(()),
        };
        let server_model = model.server(server);
        let previous_vote = server_model.vote.map(|v| (v.0, v.1));
        if previous_vote > new_vote && !server_model.damaged {
            return Err(format!(
                "server {server} had voted for {previous_vote:?}, now {new_vote:?}"
            ));
        }
        Ok(())
    }
}
