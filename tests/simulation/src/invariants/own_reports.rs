//! A node's status reports affect only its own allocations.

use imbl::ordmap::DiffItem;
use optimus_core::state::Command;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct OwnReports;

impl Invariant for OwnReports {
    fn name(&self) -> &'static str {
        "own reports only"
    }

    fn on(&mut self, event: &Event<'_>, _: &Model) -> Result<(), String> {
        let Event::Applied {
            index,
            proposal,
            before,
            after,
            ..
        } = *event
        else {
            return Ok(());
        };
        let Command::Report { node, .. } = &proposal.command else {
            return Ok(());
        };
        let mut touched = before
            .allocs
            .diff(&after.allocs)
            .filter_map(|change| match change {
                DiffItem::Update {
                    old: (_, old),
                    new: (_, new),
                } => (old.status != new.status).then_some(old),
                DiffItem::Remove(_, old) => Some(old),
                DiffItem::Add(..) => None,
            });
        match touched.find(|a| a.node != *node) {
            Some(alloc) => Err(format!(
                "{node} was believed about {} of another node at {index}",
                alloc.name()
            )),
            None => Ok(()),
        }
    }
}
