//! Handlers for listing and inspecting allocations (replicas).

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{Allocation, Explanation, Page};
use optimus_common::protocol::{ONE_OFF_SLOT, Phase, RELEASE_SLOT};
use optimus_common::{AllocId, Name, NodeId, WorkloadKey};
use optimus_core::state::{Alloc, State};
use optimus_insight::view;
use serde::Serialize;

use super::problems::with_health;
use super::{ReadQuery, reads, workloads};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::lookup::find_node;

reads! {
    CopiesQuery pages {
        /// Include replicas that have ended.
        #[serde(default)]
        pub all: bool,
    }
}

reads! {
    AllocationsQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// Filter by workload name.
        pub workload: Option<Name>,
        /// Filter by node (id or name).
        pub node: Option<String>,
        /// Include replicas that have ended.
        #[serde(default)]
        pub all: bool,
    }
}

/// Returns a workload's allocations, sorted by slot and age.
pub(crate) fn for_workload(state: &State, key: &WorkloadKey) -> Vec<Arc<Alloc>> {
    let mut allocs: Vec<Arc<Alloc>> = state.allocs_of(key).cloned().collect();
    allocs.sort_by_key(|alloc| (alloc.index, alloc.id));
    allocs
}

/// List a workload's replicas.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations", tag = "allocations",
    operation_id = "list_workload_allocations", params(CopiesQuery), responses((status = 200, body = Page<Allocation>)))]
pub(crate) async fn list_workload_allocations(ctx: Ctx) -> Result<Response, ApiError> {
    let query: CopiesQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let scope = format!("allocations {key} {}", query.all);
    let request = query.page_of(&ctx, scope)?;
    let after = request.after.as_deref().map(parse_cursor).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    workloads::find_workload(&state, &key)?;
    let rows = for_workload(&state, &key).into_iter();
    let rows = rows.filter(|alloc| {
        (query.all || !alloc.has_ended())
            && after.is_none_or(|after| (alloc.index, alloc.id) > after)
    });
    let page = request.list(
        state.index,
        rows,
        |alloc| format!("{}/{}", alloc.index, alloc.id),
        |alloc| Some(view::allocation(&state, &alloc)),
    )?;
    ctx.page(&page)
}

fn parse_cursor(text: &str) -> Result<(u32, AllocId), ApiError> {
    let parsed = text
        .split_once('/')
        .and_then(|(index, id)| Some((index.parse().ok()?, id.parse().ok()?)));
    parsed.ok_or_else(|| ApiError::bad_request("query: invalid page_token"))
}

/// List the replicas of all workloads, oldest first.
#[utoipa::path(get, path = "/v1/allocations", tag = "allocations", operation_id = "list_allocations", params(AllocationsQuery),
    responses((status = 200, body = Page<Allocation>)))]
pub(crate) async fn list_allocations(ctx: Ctx) -> Result<Response, ApiError> {
    let query: AllocationsQuery = ctx.query()?;
    let AllocationsQuery {
        project,
        environment,
        workload,
        node,
        all,
        ..
    } = &query;
    let scope = format!("allocations {project:?} {environment:?} {workload:?} {node:?} {all}");
    let request = query.page_of(&ctx, scope)?;
    let after: Option<AllocId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let node: Option<NodeId> = node
        .as_ref()
        .map(|node| find_node(&state, node).map(|node| node.id))
        .transpose()?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let prefilter = request.prefilter(&AllocationOutline::FIELDS);
    let rows = state
        .allocs
        .range((from, Bound::Unbounded))
        .map(|(_, alloc)| alloc)
        .filter(|alloc| {
            project
                .as_ref()
                .is_none_or(|name| *name == alloc.key.project)
                && environment
                    .as_ref()
                    .is_none_or(|name| *name == alloc.key.environment)
                && workload
                    .as_ref()
                    .is_none_or(|name| *name == alloc.key.workload)
                && node.is_none_or(|node| node == alloc.node)
                && (*all || !alloc.has_ended())
                && ctx.can_see(&alloc.key)
                && prefilter
                    .as_ref()
                    .is_none_or(|prefilter| prefilter.may_match(&AllocationOutline::new(alloc)))
        });
    let page = request.list(
        state.index,
        rows,
        |alloc: &&Arc<Alloc>| alloc.id.to_string(),
        |alloc| Some(view::allocation(&state, alloc)),
    )?;
    ctx.page(&page)
}

/// The fields of an [`Allocation`] that are cheap to compute and that rule out most rows of a search for problems.
#[derive(Serialize)]
struct AllocationOutline {
    phase: Phase,
    ready: bool,
    restarts: u32,
}

impl AllocationOutline {
    const FIELDS: [&'static str; 3] = ["phase", "ready", "restarts"];

    fn new(row: &Alloc) -> Self {
        AllocationOutline {
            phase: row.phase(),
            ready: row.is_ready(),
            restarts: row.status.as_ref().map_or(0, |status| status.restarts),
        }
    }
}

/// Finds an allocation by id or name (`web-0`). If a slot has several, prefers the one that should be running, then the
/// newest.
pub(crate) fn find(
    state: &State,
    key: &WorkloadKey,
    id_or_name: &str,
) -> Result<Arc<Alloc>, ApiError> {
    workloads::find_workload(state, key)?;
    if let Ok(id) = id_or_name.parse::<AllocId>()
        && let Some(alloc) = state.allocs.get(&id).filter(|alloc| alloc.key == *key)
    {
        return Ok(alloc.clone());
    }
    let index: Option<u32> = id_or_name
        .strip_prefix(key.workload.as_str())
        .and_then(|rest| rest.strip_prefix('-'))
        .and_then(|n| match n {
            "release" => Some(RELEASE_SLOT),
            "run" => Some(ONE_OFF_SLOT),
            _ => n.parse().ok(),
        });
    let in_slot = state
        .all_allocs_of(key)
        .filter(|alloc| Some(alloc.index) == index);
    let best = in_slot.max_by_key(|alloc| (alloc.run, !alloc.has_ended(), alloc.release, alloc.id));
    best.cloned().ok_or_else(|| {
        ApiError::not_found(format!("workload {key} has no replica `{id_or_name}`")).hint(format!(
            "its replicas are named {}-0, {0}-1, ...",
            key.workload
        ))
    })
}

/// Get a replica by id or name.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}", tag = "allocations",
    operation_id = "get_allocation", params(ReadQuery), responses((status = 200, body = Allocation)))]
pub(crate) async fn get_allocation(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let alloc = find(&state, &key, ctx.param("allocation")?)?;
    ctx.object(&state, &view::allocation(&state, &alloc))
}

/// Explain a replica's current state.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:explain",
    tag = "allocations", operation_id = "explain_allocation", params(ReadQuery), responses((status = 200, body = Explanation)))]
pub(crate) async fn explain_allocation(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let alloc = find(&state, &key, ctx.param("allocation")?)?;
    let explanation = view::explain_allocation(&state, &alloc, ctx.store().env.clock.now());
    let problems = state
        .workload(&key)
        .map(|row| with_health(&ctx, &state, |health| health.workload(row)));
    ctx.object(
        &state,
        &view::with_problems(explanation, &problems.unwrap_or_default()),
    )
}
