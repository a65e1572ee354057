//! Resolves path parameters that both the handlers and the precondition checks need.

use std::sync::Arc;

use optimus_common::{NodeId, UserName};
use optimus_core::state::{self, State};

use super::context::Ctx;
use crate::problem::ApiError;

/// Maximum number of candidates listed for an ambiguous name.
const CANDIDATES_MAX: usize = 10;

/// Finds a node by its id, its name, or the last 8 hex digits of its id. Fails if several nodes match.
pub(crate) fn find_node(state: &State, id_or_name: &str) -> Result<Arc<state::Node>, ApiError> {
    if let Some(node) = id_or_name
        .parse::<NodeId>()
        .ok()
        .and_then(|id| state.nodes.get(&id))
    {
        return Ok(node.clone());
    }
    let mut found: Vec<_> = state
        .nodes
        .values()
        .filter(|node| node.facts.name == id_or_name)
        .collect();
    if found.is_empty() {
        found = state
            .nodes
            .values()
            .filter(|node| node.id.short() == id_or_name)
            .collect();
    }
    let shown: String = id_or_name.chars().take(80).collect();
    match found.as_slice() {
        [node] => Ok(Arc::clone(node)),
        [] => Err(ApiError::not_found(format!("node `{shown}` not found"))
            .hint("`optimus nodes` lists the nodes")),
        several => {
            let describe = |node: &&Arc<state::Node>| {
                format!(
                    "{} ({}, {}, joined {})",
                    node.id,
                    if node.up { "up" } else { "down" },
                    node.facts.address,
                    node.joined_at
                )
            };
            let candidates: Vec<String> =
                several.iter().take(CANDIDATES_MAX).map(describe).collect();
            Err(ApiError::conflict(format!(
                "`{shown}` matches {} nodes: {}",
                several.len(),
                candidates.join(", ")
            ))
            .hint("use the ID of the node instead"))
        }
    }
}

pub(crate) fn user_name(ctx: &Ctx) -> Result<UserName, ApiError> {
    UserName::new(ctx.param("user")?).map_err(|error| ApiError::bad_request(error.to_string()))
}
