//! Handlers for moving volumes between nodes.

use std::time::Duration;

use axum::response::Response;
use optimus_api_types::v1::{Volume, VolumeMoveRequest};
use optimus_common::model::disk::DiskTask;
use optimus_common::model::volumes::VolumeSource;
use optimus_common::{RunId, Span};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::state::{Command, CommandError, State, VolumeKey, VolumeMove, VolumeMoveStep};
use optimus_core::volume_moves::{self, DEFAULT_DEADLINE, MoveRefusal, MoveRequest};
use optimus_insight::view;

use super::actions;
use super::settings::read_body;
use super::volumes::volume_key;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;

const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
const DEADLINE_RANGE: (Span, Span) = (Span::secs(1), Span::secs(30 * 86_400));

/// Commits a command for an existing volume, and responds with the volume.
async fn commit_for_volume(
    ctx: &Ctx,
    bytes: &[u8],
    key: &VolumeKey,
    command: impl FnOnce(&State) -> Result<Command, ApiError>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let not_found = || ApiError::from(CommandError::NoSuchVolume(key.clone()));
    let fingerprint = RequestFingerprint::from_request(ctx, bytes)?;
    let committed = commit(ctx, fingerprint, &query, |state| {
        if state.volumes.contains_key(key) {
            command(state)
        } else {
            Err(not_found())
        }
    })
    .await?;
    let row = committed.state.volumes.get(key).ok_or_else(not_found)?;
    committed.respond(ctx, &view::volume(&committed.state, row))
}

/// Move a volume to another node, together with the volumes that its workloads also use. Their replicas are stopped
/// meanwhile. `last_move` shows the progress, and with `dry_run`, the data that would be lost.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}:move", tag = "placement", operation_id = "move_volume",
    params(ChangeQuery), request_body = VolumeMoveRequest, responses((status = 200, body = Volume)))]
pub(crate) async fn move_volume(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let (
        bytes,
        VolumeMoveRequest {
            to,
            source,
            allow_empty,
            deadline,
        },
    ) = read_body(&mut ctx).await?;
    let deadline = deadline.unwrap_or(DEFAULT_DEADLINE);
    if deadline < DEADLINE_RANGE.0 || deadline > DEADLINE_RANGE.1 {
        return Err(ApiError::bad_request(format!(
            "`deadline` must be between {} and {}",
            DEADLINE_RANGE.0, DEADLINE_RANGE.1
        )));
    }
    let id = RunId(ctx.store().env.new_id());
    let now = ctx.store().env.clock.now();
    let plan = |state: &State| {
        let request = MoveRequest {
            id,
            to: find_node(state, &to)?.id,
            source,
            deadline,
        };
        volume_moves::plan_move(state, &key, request, now)
            .map_err(|MoveRefusal { detail, hint }| ApiError::conflict(detail).hint(hint))
    };
    // A repeated request gets its stored result, so a refusal counts only inside the commit.
    let has_files = async {
        if source != VolumeSource::Target || allow_empty {
            return Ok(());
        }
        let state = ctx.read(Freshness::default()).await?;
        let row = plan(&state)?;
        check_files(&ctx, &key, &row, &state.volume_node_name(row.to)).await
    }
    .await;
    commit_for_volume(&ctx, &bytes, &key, |state| {
        let row = plan(state)?;
        has_files?;
        Ok(Command::MoveVolume {
            key: key.clone(),
            id,
            step: VolumeMoveStep::Begin(Box::new(row)),
        })
    })
    .await
}

/// Refuses an adoption unless its target, which is named `node`, has files of each volume.
async fn check_files(
    ctx: &Ctx,
    key: &VolumeKey,
    row: &VolumeMove,
    node: &str,
) -> Result<(), ApiError> {
    let task = DiskTask::FindVolumes {
        project: key.project.clone(),
        environment: key.environment.clone(),
        names: row.volumes.clone(),
    };
    let call = ctx.shared.deps.agents.disk(row.to, task);
    let found = tokio::time::timeout(AGENT_TIMEOUT, call)
        .await
        .unwrap_or(Err(AgentCallError::TimedOut))
        .map_err(|error| {
            ApiError::conflict(format!("the files on {node} could not be checked: {error}")).hint(
                "check that its agent is up and current, or skip the check with `--allow-empty`",
            )
        })?;
    let has_files = |name: &str| found.entries.iter().any(|entry| entry.name == name);
    let mut empty = Vec::from_iter(row.volumes.iter().map(|name| name.as_str()));
    empty.retain(|name| !has_files(name));
    if empty.is_empty() {
        return Ok(());
    }
    let detail = format!("node {node} has no files of volume {}", empty.join(", "));
    Err(ApiError::conflict(detail).hint(format!(
        "copy them to `volumes/{}/{}` in its agent's data directory, or pass `--allow-empty` to start without that data",
        key.project, key.environment
    )))
}

/// Cancel a volume's move. The volume stays on its node, and its replicas start there again.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}:cancel-move", tag = "placement",
    operation_id = "cancel_volume_move", params(ChangeQuery), responses((status = 200, body = Volume)))]
pub(crate) async fn cancel_volume_move(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_for_volume(&ctx, &bytes, &key, |state| {
        volume_moves::cancel(state, &key, &mut || ctx.store().env.new_id()).ok_or_else(|| {
            ApiError::conflict(format!(
                "volume {key} is not being moved, or has already reached its new node"
            ))
        })
    })
    .await
}
