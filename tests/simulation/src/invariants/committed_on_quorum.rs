//! Committed on quorum: when a leader commits an entry, a quorum of its voters has stored it durably.

use optimus_raft::runtime::StoreEvent;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct CommittedOnQuorum;

impl Invariant for CommittedOnQuorum {
    fn name(&self) -> &'static str {
        "committed on quorum"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::Stored {
            server,
            what: StoreEvent::Committed(upto),
        } = *event
        else {
            return Ok(());
        };
        let server_model = model.server(server);
        // Check only the leader, and only entries that it is the first to commit.
        if !server_model.is_leader || model.committed.contains_key(&upto.index) {
            return Ok(());
        }
        let Some(voters) = server_model.memberships.values().next_back() else {
            return Ok(());
        };
        for set in voters {
            let holders = set
                .iter()
                .filter(|id| {
                    model
                        .servers
                        .get(id)
                        .is_some_and(|s| s.holds(upto.index, upto.leader))
                })
                .count();
            if holders * 2 <= set.len() {
                return Err(format!(
                    "server {server} committed {} with {holders} of {set:?} holding it",
                    upto.index
                ));
            }
        }
        Ok(())
    }
}
