//! Leader completeness: an elected leader has every entry that was committed in an earlier term.

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct LeaderCompleteness;

impl Invariant for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader completeness"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::BecameLeader { server, term } = *event else {
            return Ok(());
        };
        let server_model = model.server(server);
        match model
            .committed
            .iter()
            .find(|(index, leader)| leader.0 < term && !server_model.holds(**index, **leader))
        {
            Some((index, leader)) => Err(format!(
                "server {server} leads term {term} without entry {index} of {leader:?}, which is committed"
            )),
            None => Ok(()),
        }
    }
}
