//! Monotonic vote: a server's vote never regresses to a lower term, to a candidate that does not supersede it, or from
//! granted to not granted (except through our own guard at startup).

use optimus_control_plane::raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct VoteMonotonic;

impl Invariant for VoteMonotonic {
    fn name(&self) -> &'static str {
        "monotonic vote"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let (server, now) = match *event {
            Event::Stored { server, what: StoreEvent::Vote(term, of, _) } => (server, Some((*term, *of))),
            Event::Stored { server, what: StoreEvent::Opened { vote, .. } } => (server, vote.map(|v| (v.0, v.1))),
            _ => return Ok(()),
        };
        let known = model.server(server);
        let held = known.vote.map(|v| (v.0, v.1));
        if held > now && !known.damaged {
            return Err(format!("server {server} had voted for {held:?}, now {now:?}"));
        }
        Ok(())
    }
}
