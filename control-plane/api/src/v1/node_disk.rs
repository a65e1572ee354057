//! Handlers that show what uses a node's disk, and free space on it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::{DiskEntry, DiskUsage, PruneNodeRequest, PruneNodeResponse};
use optimus_common::backup::BackupOperation;
use optimus_common::model::disk::DiskTask;
use optimus_common::{Name, NodeId, Span, WorkloadKey};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_control_plane::leader::backups::{RepositoryLocation, is_empty_repository};
use optimus_core::state::{BackupTask, RecoveryPoint, SecretScope, State};

use super::ReadQuery;
use super::backups::call_agent_on;
use super::node_maintenance::read_optional_body;
use super::workloads::parse_key;
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};
use crate::request::lookup::find_node;

/// The waits for an agent and for its repositories. Together, they stay below the CLI's timeout.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(8);

/// Measure what uses the disk of a node's data directory. Entries of environments that you may not view are merged.
#[utoipa::path(get, path = "/v1/nodes/{node}/disk", tag = "nodes", operation_id = "get_node_disk", params(ReadQuery),
    responses((status = 200, body = DiskUsage)))]
pub(crate) async fn get_node_disk(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let node = find_node(&state, ctx.param("node")?)?.id;
    ctx.json(
        state.index,
        &call_agent(&ctx, node, DiskTask::Measure).await?,
    )
}

/// Delete a node's unused caches, artifacts and images, and the data of removed backups in its own backup directory.
#[utoipa::path(post, path = "/v1/nodes/{node}:prune", tag = "nodes", operation_id = "prune_node",
    request_body = Option<PruneNodeRequest>, responses((status = 200, body = PruneNodeResponse)))]
pub(crate) async fn prune_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, PruneNodeRequest { previous_data }) = read_optional_body(&mut ctx).await?;
    let NoQuery {} = ctx.query()?;
    let state = ctx.read(Freshness::default()).await?;
    let node = find_node(&state, ctx.param("node")?)?.id;
    let names = previous_data.iter();
    let previous_data = names
        .map(|name| check_previous_data(&ctx, &state, name))
        .collect::<Result<_, _>>()?;
    let warnings = prune_repositories(&ctx, &state, node).await;
    let usage = call_agent(&ctx, node, DiskTask::Prune { previous_data }).await?;
    ctx.json(state.index, &PruneNodeResponse { usage, warnings })
}

/// Rejects every parameter, so that `dry_run` cannot be taken for a preview.
#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// Returns the named workload, unless the caller may not restore it, or a restore may have to put its data back.
fn check_previous_data(ctx: &Ctx, state: &State, name: &str) -> Result<WorkloadKey, ApiError> {
    let key = parse_key(name).map_err(|_| {
        ApiError::bad_request(format!("`{name:.200}` is not the full name of a workload"))
            .hint("use `project/env/workload`, as `optimus nodes disk` shows it")
    })?;
    let scope = Scope::Environment(key.project.clone(), key.environment.clone());
    ctx.require(Permission::Backup, &scope)?;
    let mut runs = state
        .backups
        .get(&key)
        .into_iter()
        .flat_map(|row| row.live());
    match runs.any(|run| matches!(run.task, BackupTask::Restore { .. })) {
        true => Err(ApiError::conflict(format!(
            "{key} is being restored, and may need its previous data"
        ))
        .hint("try again when the restore has ended")),
        false => Ok(key),
    }
}

async fn call_agent(ctx: &Ctx, node: NodeId, task: DiskTask) -> Result<DiskUsage, ApiError> {
    let call = ctx.shared.deps.agents.disk(node, task);
    let mut usage = tokio::time::timeout(AGENT_TIMEOUT, call)
        .await
        .unwrap_or(Err(AgentCallError::TimedOut))?;
    usage.merge_entries(|_, entry| is_hidden(ctx, entry));
    Ok(usage)
}

fn is_hidden(ctx: &Ctx, entry: &DiskEntry) -> bool {
    let mut parts = entry.name.split('/').map(Name::new);
    match (parts.next(), parts.next()) {
        (Some(Ok(project)), Some(Ok(environment))) => {
            !ctx.principal().can_see(&project, &environment)
        }
        (_, second) => second.is_some(),
    }
}

/// Ends the grace period of the unreferenced data in the node's default repositories. Returns the failures.
async fn prune_repositories(ctx: &Ctx, state: &State, node: NodeId) -> Vec<String> {
    let mut repositories = BTreeMap::new();
    for (key, row) in &state.backups {
        let deleted = row.deleted.iter().map(|deleted| &deleted.point);
        let mut points = row.points.iter().chain(deleted);
        if let Some(point) = points.find(|point| point.repository() == (Some(node), None)) {
            repositories.insert(SecretScope::for_workload(key), (key, point));
        }
    }
    let mut prunes = Vec::new();
    for (key, point) in repositories.into_values() {
        prunes.push(prune_repository(ctx, state, key, point));
    }
    join_all(prunes).await.into_iter().flatten().collect()
}

async fn prune_repository(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<String> {
    let scope = SecretScope::for_workload(key);
    let is_busy = state.backups.iter().any(|(other, row)| {
        row.live().next().is_some() && SecretScope::for_workload(other) == scope
    });
    if is_busy {
        return Some(format!(
            "the backups of {scope} are in use, and were not pruned"
        ));
    }
    let node = point.node;
    let operation = BackupOperation::Forget {
        snapshots: vec![],
        retain_for: Span(0),
        oldest: None,
        last: is_empty_repository(state, &scope, RepositoryLocation { node, to: None }),
    };
    let prune = call_agent_on(ctx, state, key, point, node, operation, |_| ());
    match tokio::time::timeout(REPOSITORY_TIMEOUT, prune).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(format!(
            "the backups of {scope} were not pruned: {}",
            error.detail
        )),
        Err(_) => Some(format!("the backups of {scope} are still being pruned")),
    }
}
