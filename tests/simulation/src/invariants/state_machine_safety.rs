//! State machine safety: all servers apply the same command at each index, and reach the same state.

use std::collections::BTreeMap;

use optimus_core::state_compare::StateComparator;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct StateMachineSafety {
    /// For each server, an incremental comparison with the server that applied the entry first.
    comparers: BTreeMap<u64, StateComparator>,
}

impl Invariant for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state machine safety"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        match *event {
            Event::Applied {
                server,
                index,
                n,
                proposal,
                after,
                ..
            } => {
                let canon = model.canon.get(&index);
                if let Some(other) = canon
                    .and_then(|c| c.proposals.get(n))
                    .filter(|other| *other != proposal)
                {
                    return Err(format!(
                        "server {server} applied another command {n} at {index}: {proposal:?}, others {other:?}"
                    ));
                }
                let Some(other) = canon.and_then(|c| c.states.get(n)) else {
                    self.comparers.insert(server, StateComparator::new(after)); // this server is the first to apply it
                    return Ok(());
                };
                if !self
                    .comparers
                    .entry(server)
                    .or_default()
                    .are_equal(after, other)
                {
                    return Err(format!(
                        "server {server} has another state after command {n} at {index}; {}",
                        difference(other, after)
                    ));
                }
            }
            Event::Restored { server, state } if state.index > 0 => {
                let Some(canon) = model.canon.get(&state.index).and_then(|c| c.states.last())
                else {
                    return Ok(());
                };
                if !self
                    .comparers
                    .entry(server)
                    .or_default()
                    .are_equal(state, canon)
                {
                    return Err(format!(
                        "server {server} restored another state at {}; {}",
                        state.index,
                        difference(canon, state)
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Lists the tables that differ.
fn difference(a: &optimus_core::state::State, b: &optimus_core::state::State) -> String {
    let tables = [
        ("nodes", a.nodes == b.nodes),
        ("workloads", a.workloads == b.workloads),
        ("releases", a.releases == b.releases),
        ("allocs", a.allocs == b.allocs),
        ("deployments", a.deployments == b.deployments),
        ("events", a.events == b.events),
        ("requests", a.requests == b.requests),
        ("failures", a.failures == b.failures),
        ("secrets", a.secrets == b.secrets),
        ("audit", a.audit == b.audit),
    ];
    let differ: Vec<&str> = tables
        .iter()
        .filter(|(_, same)| !same)
        .map(|(name, _)| *name)
        .collect();
    format!("tables that differ: {differ:?}")
}
