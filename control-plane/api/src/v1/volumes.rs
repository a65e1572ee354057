//! Handlers for volumes.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::{Page, RemoveResponse, Volume, VolumeRequest};
use optimus_common::protocol::VolumeDeleteRequest;
use optimus_common::{Name, NodeId, RunId};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::databases;
use optimus_core::state::{self, Command, VolumeKey};
use optimus_insight::view;
use serde::Deserialize;
use utoipa::IntoParams;

use super::settings::{commit_update, read_body};
use super::{ReadQuery, ScopedQuery, actions};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;

/// Maximum wait for an agent to delete a volume; the deletion continues afterwards. Shorter than the request timeout,
/// so that the response can explain what happened.
const ERASE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn volume_key(ctx: &Ctx) -> Result<VolumeKey, ApiError> {
    Ok(VolumeKey {
        project: ctx.name("project")?,
        environment: ctx.name("env")?,
        name: ctx.name("volume")?,
    })
}

fn parse_volume(text: &str) -> Result<VolumeKey, ApiError> {
    let names: Vec<Name> = text
        .split('/')
        .filter_map(|part| Name::new(part).ok())
        .collect();
    match <[Name; 3]>::try_from(names) {
        Ok([project, environment, name]) => Ok(VolumeKey {
            project,
            environment,
            name,
        }),
        Err(_) => Err(ApiError::bad_request("query: invalid page_token")),
    }
}

/// List volumes and their users, by project, environment and name. An orphan is a volume that no replica holds and no
/// workload requests.
#[utoipa::path(get, path = "/v1/volumes", tag = "placement", operation_id = "list_volumes", params(ScopedQuery),
    responses((status = 200, body = Page<Volume>)))]
pub(crate) async fn list_volumes(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "volumes")?;
    let after = request.after.as_deref().map(parse_volume).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let is_selected = |key: &VolumeKey| {
        query.matches_environment(&key.project, &key.environment)
            && ctx.principal().can_see(&key.project, &key.environment)
    };
    let rows = state
        .volumes
        .range((from, Bound::Unbounded))
        .filter(|(key, _)| is_selected(key))
        .map(|(_, row)| row);
    let page = request.list(
        state.index,
        rows,
        |row: &&Arc<state::Volume>| row.key.to_string(),
        |row| Some(view::volume(&state, row)),
    )?;
    ctx.page(&page)
}

/// Get a volume and the replicas that hold it.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "get_volume",
    params(ReadQuery), responses((status = 200, body = Volume)))]
pub(crate) async fn get_volume(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = volume_key(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    let row = state
        .volumes
        .get(&key)
        .ok_or_else(|| ApiError::from(state::CommandError::NoSuchVolume(key.clone())))?;
    ctx.object(&state, &view::volume(&state, row))
}

/// Assign a volume to a node, without copying any data. Replicas that request the volume run on that node. To move a
/// volume that is in use, use `:move`.
#[utoipa::path(put, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "set_volume",
    params(ChangeQuery), request_body = VolumeRequest, responses((status = 200, body = Volume)))]
pub(crate) async fn set_volume(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let (bytes, VolumeRequest { node }) = read_body(&mut ctx).await?;
    let current = ctx.read(Freshness::default()).await?;
    let node = find_node(&current, &node)?.id;
    optimus_core::volume_moves::check_outdated_files(&current, &key, node)
        .map_err(|refused| ApiError::conflict(refused.detail).hint(refused.hint))?;
    let command = Command::SetVolume {
        volume: state::Volume {
            key: key.clone(),
            node,
        },
    };
    commit_update(ctx, &bytes, command, |state| {
        state.volumes.get(&key).map(|row| view::volume(state, row))
    })
    .await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveVolumeQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Also delete the volume's files. Its node must be up.
    #[serde(default)]
    files: bool,
}

/// Remove a volume. Fails while a replica holds it or a workload requests it. The files stay on the node unless `files`
/// is set.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "remove_volume",
    params(RemoveVolumeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_volume(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let RemoveVolumeQuery { dry_run, files } = ctx.query()?;
    let state = ctx.read(Freshness::default()).await?;
    let volume = state
        .volumes
        .get(&key)
        .filter(|_| files)
        .map(|row| view::volume(&state, row));
    if files
        && state
            .volumes
            .get(&key)
            .is_some_and(|row| !state.nodes.contains_key(&row.node))
    {
        let detail = format!(
            "the node of volume {key} was removed, so the volume's files cannot be deleted"
        );
        return Err(ApiError::conflict(detail)
            .hint("remove only the volume: `optimus volume rm` without --files, or omit `files` in the API"));
    }
    if let Some(volume) = volume.as_ref().filter(|volume| !volume.node_up) {
        let detail = format!(
            "node {} is down, so the volume's files cannot be deleted",
            volume.node_name
        );
        return Err(ApiError::conflict(detail)
            .hint("retry when the node is back, or remove only the volume and leave its files: `optimus volume rm` without --files, or omit `files` in the API"));
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &ChangeQuery { dry_run }, |state| {
        let mut users = state
            .volume_holders(&key)
            .filter_map(|alloc| state.workload(&alloc.key));
        if let Some(user) = users.find(|user| user.removing) {
            let detail = format!(
                "volume {key} is in use by {}, which is being removed",
                user.key
            );
            return Err(
                ApiError::conflict(detail).hint("try again when its last replica has stopped")
            );
        }
        Ok(Command::RemoveVolume {
            key: key.clone(),
            keeps_files: !files,
        })
    })
    .await?;
    if !files || dry_run {
        return committed.respond_removed(&ctx);
    }
    // Use a status that clients do not retry: a retry would find no volume and report success.
    let files_remain = |message: String| {
        ApiError::conflict(message)
            .hint("create the volume again on the same node, then remove it with its files")
    };
    let Some(volume) = volume.filter(|_| !committed.replayed) else {
        return Err(files_remain(
            "only the first attempt of this request reported whether the volume and its files were deleted".into(),
        ));
    };
    // Delete the files last, when the volume can no longer be assigned to a replica.
    let (erased, mut leftovers) = tokio::join!(
        erase(&ctx, &key, volume.node),
        erase_elsewhere(&ctx, &state, &key, volume.node)
    );
    // After a refusal the agent deletes nothing more, so the volume can safely be listed again.
    if let Err(AgentCallError::Refused(reason)) = &erased
        && reinstate(
            &ctx,
            state::Volume {
                key,
                node: volume.node,
            },
        )
        .await
    {
        let detail = format!(
            "the volume was kept, because {} failed to delete its files: {reason}",
            volume.node_name
        );
        leftovers.insert(0, detail);
        return Err(ApiError::conflict(leftovers.join("; ")).hint(
            "correct this on the node and retry, or omit `files` to remove only the volume",
        ));
    }
    leftovers.extend(
        erased
            .err()
            .map(|error| describe_leftover(&volume.node_name, &error.to_string())),
    );
    if !leftovers.is_empty() {
        return Err(files_remain(format!(
            "the volume was removed, but {}",
            leftovers.join("; ")
        )));
    }
    committed.respond_removed(&ctx)
}

async fn erase(ctx: &Ctx, key: &VolumeKey, node: NodeId) -> Result<(), AgentCallError> {
    let VolumeKey {
        project,
        environment,
        name,
    } = key.clone();
    let request = VolumeDeleteRequest {
        project,
        environment,
        name,
    };
    let erased = ctx.shared.deps.agents.erase_volume(node, request);
    tokio::time::timeout(ERASE_TIMEOUT, erased)
        .await
        .unwrap_or(Err(AgentCallError::TimedOut))
}

/// Deletes the files on the other nodes that have had the volume, or an instance of its database. A new volume of the
/// same name would start with them. Returns the failures.
async fn erase_elsewhere(
    ctx: &Ctx,
    state: &state::State,
    key: &VolumeKey,
    own: NodeId,
) -> Vec<String> {
    let history =
        databases::owner_of(key).and_then(|owner| state.databases.pair_histories.get(&owner));
    let mut nodes = history
        .map(|history| history.nodes.clone())
        .unwrap_or_default();
    let left = state.volume_leftovers.get(key).into_iter();
    nodes.extend(left.flat_map(|left| left.iter()));
    nodes.remove(&own);
    let failures = join_all(nodes.into_iter().map(|node| async move {
        let cause = match state.nodes.get(&node) {
            None => return None, // No replica can start on a removed node.
            Some(row) if !row.up => "the node is down".to_owned(),
            Some(_) => match erase(ctx, key, node).await {
                Ok(()) => {
                    record_erased(ctx, state, key, node).await;
                    return None;
                }
                Err(error) => error.to_string(),
            },
        };
        Some(describe_leftover(&state.volume_node_name(node), &cause))
    }));
    failures.await.into_iter().flatten().collect()
}

/// Records that a node no longer has outdated files. If this fails, a user has to choose the next volume's node.
async fn record_erased(ctx: &Ctx, state: &state::State, key: &VolumeKey, node: NodeId) {
    if !state.nodes_with_outdated_files(key).contains(&node) {
        return;
    }
    let command = Command::MoveVolume {
        key: key.clone(),
        id: RunId(ctx.store().env.new_id()),
        step: state::VolumeMoveStep::Erased(node),
    };
    if let Err(error) = ctx.store().propose(command).await {
        tracing::warn!(volume = %key, %error, "failed to record the deletion of outdated files");
    }
}

fn describe_leftover(node: &str, cause: &str) -> String {
    format!("some of its files on {node} were not deleted: {cause}")
}

/// Undoes the removal of a volume, unless it has been created again. Returns whether it succeeded.
async fn reinstate(ctx: &Ctx, volume: state::Volume) -> bool {
    if ctx.store().state().volumes.contains_key(&volume.key) {
        return false;
    }
    let applied = ctx.store().propose(Command::SetVolume { volume }).await;
    applied.is_ok_and(|result| !matches!(result, state::ApplyResult::Refused(_)))
}
