//! A node is never declared down while some server receives its heartbeats continuously and can report them to the
//! leader.

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct NoFalseNodeDown {
    declared_down: u64,
}

impl Invariant for NoFalseNodeDown {
    fn name(&self) -> &'static str {
        "heard is up"
    }

    fn times_exercised(&self) -> Option<u64> {
        Some(self.declared_down)
    }

    fn on(&mut self, event: &Event<'_>, _: &Model) -> Result<(), String> {
        let Event::NodeDown { node, heard_by } = *event else {
            return Ok(());
        };
        self.declared_down += 1;
        heard_by.map_or(Ok(()), |server| {
            Err(format!(
                "{node} was declared down, and server {server} hears it"
            ))
        })
    }
}
