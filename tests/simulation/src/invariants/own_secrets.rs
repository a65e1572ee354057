//! I8: a node receives only the secrets of the allocations placed on it, in the versions pinned by their releases.

use optimus_core::state::{Alloc, SecretKey, State};

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct OwnSecrets {
    delivered: u64,
}

/// Returns whether an allocation should receive this value for this secret name.
fn is_entitled(state: &State, alloc: &Alloc, name: &str, value: &str) -> Option<bool> {
    let release = state
        .release(&alloc.key, alloc.release)
        .filter(|r| r.spec.secrets.iter().any(|requested| requested == name))?;
    let secret = state
        .secrets
        .get(&SecretKey::for_workload(&alloc.key, name))?;
    let version = secret
        .versions
        .iter()
        .find(|v| Some(&v.number) == release.secrets.get(name))?;
    Some(version.sealed == value.as_bytes())
}

impl Invariant for OwnSecrets {
    fn name(&self) -> &'static str {
        "own secrets only (I8)"
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        match *event {
            Event::Secret {
                node,
                generation,
                name,
                value,
            } => {
                self.delivered += 1;
                let Some(state) = model
                    .canon
                    .range(..=generation)
                    .next_back()
                    .and_then(|(_, c)| c.states.last())
                else {
                    return Ok(());
                };
                // Scan all allocations, because the per-node index is part of what is being checked.
                let mut node_allocs = state
                    .allocs
                    .values()
                    .filter(|a| a.node == node && !a.has_ended());
                if node_allocs.any(|a| is_entitled(state, a, name, value) == Some(true)) {
                    Ok(())
                } else {
                    Err(format!(
                        "{node} was given {name} at {generation}, and no copy there is to have it"
                    ))
                }
            }
            Event::End(_) if self.delivered == 0 => {
                Err("no node was given a secret, so the run says nothing of them".to_owned())
            }
            _ => Ok(()),
        }
    }
}
