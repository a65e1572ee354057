//! Leader append-only, and no gaps: a leader never removes entries from its log, and every log grows contiguously at
//! its end.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct LeaderAppendOnly;

impl Invariant for LeaderAppendOnly {
    fn name(&self) -> &'static str {
        "leader append-only"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        match *event {
            Event::Stored {
                server,
                what: StoreEvent::Truncating(from),
            } => {
                let server_model = model.server(server);
                // If its newest vote is for itself, the server has not yet learned of another leader.
                let own = server_model
                    .vote
                    .is_some_and(|(_, candidate, granted)| candidate == server && granted);
                if server_model.is_leader
                    && own
                    && server_model
                        .log
                        .keys()
                        .next_back()
                        .is_some_and(|last| last >= from)
                {
                    return Err(format!(
                        "server {server} leads and removes its entries from {from} on"
                    ));
                }
            }
            Event::Stored {
                server,
                what: StoreEvent::Appended(entries),
            } => {
                let mut next = model
                    .server(server)
                    .log
                    .keys()
                    .next_back()
                    .map(|last| last + 1);
                for entry in entries {
                    if next.is_some_and(|next| next != entry.index) {
                        return Err(format!(
                            "server {server} appended entry {}, expected {}",
                            entry.index,
                            next.unwrap_or(0)
                        ));
                    }
                    next = Some(entry.index + 1);
                }
            }
            _ => {}
        }
        Ok(())
    }
}
