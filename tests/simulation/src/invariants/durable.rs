//! Entries, votes and snapshots that a store reported as durable survive a crash.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct Durable;

impl Invariant for Durable {
    fn name(&self) -> &'static str {
        "durable"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::Stored {
            server,
            what:
                StoreEvent::Opened {
                    vote,
                    purged,
                    entries,
                    snapshot,
                    ..
                },
        } = *event
        else {
            return Ok(());
        };
        let server_model = model.server(server);
        if server_model.damaged {
            return Ok(());
        }
        let purged = purged.as_ref().map_or(0, |p| p.index);
        let lost = server_model.log.iter().find(|(index, leader)| {
            **index > purged
                && !entries
                    .iter()
                    .any(|e| e.index == **index && e.leader == **leader)
        });
        if let Some((index, leader)) = lost {
            return Err(format!(
                "server {server} lost entry {index} of {leader:?}, which it had stored"
            ));
        }
        if server_model.vote.map(|v| (v.0, v.1)) > vote.map(|v| (v.0, v.1)) {
            return Err(format!(
                "server {server} lost its vote {:?}, it has {vote:?}",
                server_model.vote
            ));
        }
        if server_model.snapshot > snapshot.as_ref().map(|s| s.index) {
            return Err(format!(
                "server {server} lost its snapshot of {:?}, it has {snapshot:?}",
                server_model.snapshot
            ));
        }
        Ok(())
    }
}
