//! An allocation is never placed in a slot that already has one of the same release on a reachable node, however often
//! a plan is proposed.

use imbl::ordmap::DiffItem;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct PlacedOnce;

impl Invariant for PlacedOnce {
    fn name(&self) -> &'static str {
        "placed once"
    }

    fn on(&mut self, event: &Event<'_>, _: &Model) -> Result<(), String> {
        let Event::Applied {
            index,
            before,
            after,
            ..
        } = *event
        else {
            return Ok(());
        };
        for change in before.allocs.diff(&after.allocs) {
            let DiffItem::Add(_, new) = change else {
                continue;
            };
            let is_reachable = |node| after.nodes.get(node).is_some_and(|n| n.up);
            let rival = after.allocs_in_slot(&new.key, new.index).find(|a| {
                a.id != new.id
                    && a.run
                    && !a.is_leaving()
                    && a.release == new.release
                    && is_reachable(&a.node)
            });
            if let Some(rival) = rival {
                return Err(format!(
                    "{} of release {} was placed at {index} beside {}",
                    new.name(),
                    new.release,
                    rival.id
                ));
            }
        }
        Ok(())
    }
}
