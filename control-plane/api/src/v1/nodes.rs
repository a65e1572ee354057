//! Handlers for listing, inspecting and removing nodes.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, Node, Page};
use optimus_common::NodeId;
use optimus_common::gauge::Gauge;
use optimus_common::{Bytes, Millicores};
use optimus_core::state::{self, Command, State};
use optimus_insight::view;

use super::{ListQuery, ReadQuery, actions};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;
use crate::request::lookup::find_node;

/// List nodes in the order they joined.
#[utoipa::path(get, path = "/v1/nodes", tag = "nodes", operation_id = "list_nodes", params(ListQuery),
    responses((status = 200, body = Page<Node>)))]
pub(crate) async fn list_nodes(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "nodes")?;
    let after: Option<NodeId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let rows = state
        .nodes
        .range((from, Bound::Unbounded))
        .map(|(_, row)| row);
    let page = request.list(
        state.index,
        rows,
        |row: &&Arc<state::Node>| row.id.to_string(),
        |row| Some(measured_node(&ctx, &state, row)),
    )?;
    ctx.page(&page)
}

/// Get a node by id or name.
#[utoipa::path(get, path = "/v1/nodes/{node}", tag = "nodes", operation_id = "get_node", params(ReadQuery),
    responses((status = 200, body = Node)))]
pub(crate) async fn get_node(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let node = find_node(&state, ctx.param("node")?)?;
    ctx.object(&state, &measured_node(&ctx, &state, &node))
}

/// Returns a node with what it really uses, which is not part of the state.
fn measured_node(ctx: &Ctx, state: &state::State, row: &state::Node) -> Node {
    let now = ctx.store().env.clock.now();
    let observation = ctx.shared.deps.telemetry.latest(now);
    let gauge = |gauge| observation.as_ref()?.nodes.get(&row.id)?.get(gauge);
    Node {
        cpu_used: gauge(Gauge::Cpu).map(|used| Millicores(used as u32)),
        memory_used: gauge(Gauge::Memory).map(|used| Bytes(used as u64)),
        ..view::node(state, row, now)
    }
}

/// Remove a node permanently. Its certificate is revoked, its sessions end, and its replicas start on other nodes.
#[utoipa::path(delete, path = "/v1/nodes/{node}", tag = "nodes", operation_id = "remove_node", params(ChangeQuery),
    responses((status = 200, body = ActionResponse)))]
pub(crate) async fn remove_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let id_or_name = ctx.param("node")?.to_owned();
    let remove = |state: &State| {
        let node = find_node(state, &id_or_name)?;
        // Removal marks the node's replicas as gone immediately, but an exclusive replica may keep running until its
        // lease ends.
        if let Some(alloc) = state.allocs_on(node.id).find(|alloc| {
            is_exclusive(state, alloc) && (alloc.run || node.up && !alloc.has_ended())
        }) {
            let detail = format!(
                "{} is exclusive and still runs on {}; it must stop before the node can be removed",
                alloc.subject(),
                node.facts.name
            );
            return Err(
                ApiError::conflict(detail).hint("drain the node first, or stop the workload")
            );
        }
        Ok(Command::RemoveNode { node: node.id })
    };
    actions::commit_action_with(ctx, &bytes, remove).await
}

fn is_exclusive(state: &State, alloc: &state::Alloc) -> bool {
    state
        .release(&alloc.key, alloc.release)
        .is_some_and(|release| release.spec.placement.exclusive)
}
