//! Committed immutable: a committed entry is never replaced or removed, on any server.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct CommittedImmutable;

impl Invariant for CommittedImmutable {
    fn name(&self) -> &'static str {
        "committed immutable"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        match *event {
            Event::Stored {
                server,
                what: StoreEvent::Committed(upto),
            } => {
                let server_model = model.server(server);
                for index in server_model.committed + 1..=upto.index {
                    let (Some(local), Some(first)) =
                        (server_model.log.get(&index), model.committed.get(&index))
                    else {
                        continue;
                    };
                    if local != first {
                        return Err(format!(
                            "entry {index} is committed as {local:?} on server {server}, it was as {first:?}"
                        ));
                    }
                }
                Ok(())
            }
            Event::Stored {
                server,
                what: StoreEvent::Truncating(from),
            } => {
                let server_model = model.server(server);
                let lost = server_model
                    .log
                    .range(from..)
                    .find(|(index, leader)| model.committed.get(index) == Some(leader));
                match lost {
                    Some((index, leader)) => Err(format!(
                        "server {server} removes entry {index} of {leader:?}, which is committed"
                    )),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
