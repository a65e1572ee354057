//! Resolves path parameters that both the handlers and the precondition checks need.

use std::sync::Arc;

use optimus_common::{NodeId, UserName};
use optimus_core::state::{self, State};

use super::context::Ctx;
use crate::problem::ApiError;

/// Finds a node by id or name. If several have the same name, prefers one that is up, then the newest.
pub(crate) fn find_node(state: &State, id_or_name: &str) -> Result<Arc<state::Node>, ApiError> {
    let by_id = id_or_name.parse::<NodeId>().ok().and_then(|id| state.nodes.get(&id));
    let by_name = || state.nodes.values().filter(|node| node.facts.name == id_or_name).max_by_key(|node| (node.up, node.id));
    by_id.or_else(by_name).cloned().ok_or_else(|| {
        let shown: String = id_or_name.chars().take(80).collect();
        ApiError::not_found(format!("node `{shown}` not found")).hint("`optimus nodes` lists the nodes")
    })
}

pub(crate) fn user_name(ctx: &Ctx) -> Result<UserName, ApiError> {
    UserName::new(ctx.param("user")?).map_err(|error| ApiError::bad_request(error.to_string()))
}
