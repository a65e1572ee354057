//! Log matching: two logs that contain the same entry also agree on the entry before it. This is checked for each
//! adjacent pair, so by induction it holds for whole logs.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct LogMatching;

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "log matching"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let (server, entries, mut before) = match *event {
            Event::Stored {
                server,
                what: StoreEvent::Appended(entries),
            } => {
                let server_model = model.server(server);
                (
                    server,
                    entries,
                    entries
                        .first()
                        .and_then(|e| server_model.log.get(&e.index.checked_sub(1)?).copied()),
                )
            }
            // The log as recovered after a crash.
            Event::Stored {
                server,
                what: StoreEvent::Opened {
                    entries, purged, ..
                },
            } => (server, entries, purged.as_ref().map(|p| p.leader)),
            _ => return Ok(()),
        };
        for entry in entries {
            let recorded = model.predecessor.get(&(entry.index, entry.leader));
            if let (Some(local), Some(recorded)) = (before, recorded)
                && local != *recorded
            {
                return Err(format!(
                    "entry {} of {:?} follows one of {local:?} on server {server}, of {recorded:?} elsewhere",
                    entry.index, entry.leader
                ));
            }
            before = Some(entry.leader);
        }
        Ok(())
    }
}
