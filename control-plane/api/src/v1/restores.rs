//! Handlers for previewing and starting a restore.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{BackupRunResponse, RestorePreview, RestoreRequest};
use optimus_common::WorkloadKey;
use optimus_common::backup::{BackupOperation, BackupTaskOutput, Finding};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::backups::drift::{self, DriftError};
use optimus_core::backups::planner::{
    Backup, Refusal, Removals, RestorePlan, plan_requested_restore, replays_wal,
};
use optimus_core::backups::{self, alternatives};
use optimus_core::state::{self, BackupTask, CommandError, State};
use optimus_insight::view;

use super::backups::{call_agent_on, request_run_for};
use super::restore_as;
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};
use crate::request::lookup::find_node;

/// How far a client's clock may be ahead when it requests a restore to the present.
const CLOCK_SKEW_MAX: optimus_common::Span = optimus_common::Span::secs(10);
const NODE_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let error = match &refusal {
            Refusal::NoBackups(key) => return CommandError::NoBackups(key.clone()).into(),
            Refusal::NoSuchBackup { .. } | Refusal::NoBackupBefore { .. } => {
                ApiError::not_found(refusal.to_string())
            }
            Refusal::NotTheBase => ApiError::bad_request(refusal.to_string()),
            _ => ApiError::conflict(refusal.to_string()),
        };
        refusal.hint().into_iter().fold(error, ApiError::hint)
    }
}

/// Returns the paths to restore, or none for the whole backup.
fn select_paths(
    state: &State,
    key: &WorkloadKey,
    point: &state::RecoveryPoint,
    request: &RestoreRequest,
) -> Result<Vec<String>, ApiError> {
    if request.beside {
        return Ok(request.paths.clone());
    }
    drift::in_place_paths(state, key, point, &request.paths).map_err(|error| match error {
        DriftError::NotAVolume => ApiError::bad_request(error.to_string()),
        _ => ApiError::conflict(error.to_string()),
    })
}

async fn read_restore_request(ctx: &mut Ctx) -> Result<(Vec<u8>, RestoreRequest), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let mut request: RestoreRequest = match bytes.is_empty() {
        true => RestoreRequest::default(),
        false => json::parse(&bytes)?,
    };
    if let Some(before) = request.before
        && *request.at.get_or_insert(before.at) != before.at
    {
        return Err(ApiError::bad_request("specify either `at` or `before`"));
    }
    let now = ctx.store().env.clock.now();
    if let Some(at) = request.at.filter(|at| *at > now + CLOCK_SKEW_MAX) {
        return Err(ApiError::bad_request(format!(
            "{at} is in the future; the server's time is {now}"
        ))
        .hint("check the date and the time zone, or pass `--at 0s` for the latest state"));
    }
    request.beside |= request.new_database.is_some();
    Ok((bytes.to_vec(), request))
}

/// Restore a backup in place, into new volumes, or as a new database. An in-place restore keeps the replaced data
/// alongside. It replaces the volumes that the workload still mounts, or the whole volumes in `paths`, such as `/data`.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:restore", tag = "backups", operation_id = "restore",
    params(ChangeQuery), request_body = Option<RestoreRequest>, responses((status = 200, body = BackupRunResponse)))]
pub(crate) async fn restore(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let (bytes, mut request) = read_restore_request(&mut ctx).await?;
    if !request.beside && (request.into.is_some() || request.on.is_some()) {
        return Err(ApiError::bad_request(
            "an in-place restore cannot target another environment or node; set `to_new_volume`",
        ));
    }
    if let Some(environment) = &request.into {
        let target = Scope::Environment(key.project.clone(), environment.clone());
        ctx.require(Permission::Backup, &target)?;
    }
    let new_database = restore_as::authorize(&ctx, &key, &request)?;
    request_run_for(&ctx, &bytes, &key, new_database, |state| {
        let now = ctx.store().env.clock.now();
        let plan = plan_requested_restore(state, &key, &mut request, now)?;
        let task = restore_task(state, &key, &request, plan.point)?;
        match plan.ambiguity {
            Some((error, choices)) => Err(ApiError::conflict(error.to_string()).hint(choices)),
            None => Ok(task),
        }
    })
    .await
}

fn restore_task(
    state: &State,
    key: &WorkloadKey,
    request: &RestoreRequest,
    point: &state::RecoveryPoint,
) -> Result<BackupTask, ApiError> {
    let paths = select_paths(state, key, point, request)?;
    let on = request.on.as_ref().map(|node| find_node(state, node));
    Ok(BackupTask::Restore {
        snapshot: point.snapshot.clone(),
        paths,
        in_place: !request.beside,
        until: request.at,
        into: request.into.clone(),
        on: on.transpose()?.map(|node| node.id),
        before: request.before,
    })
}

fn archive_is_missing(reason: &str) -> ApiError {
    ApiError::conflict(reason).hint(
        "a restore in place needs the WAL archive: mount its disk, or create the missing directory if the disk was erased; `--as` restores a new database without it",
    )
}

/// Runs a preview on a node that sees the same WAL as the restore will.
async fn preview_on_agent(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    request: &RestoreRequest,
    point: &state::RecoveryPoint,
    operation: BackupOperation,
) -> Result<BackupTaskOutput, ApiError> {
    let replays = matches!(operation, BackupOperation::Restore { until: Some(_), .. });
    let node = match replays && request.on.is_none() {
        true => backups::node_for_replay_preview(state, key, point),
        false => backups::node_for_repository(state, point),
    };
    let node = node.map_err(ApiError::conflict)?;
    // Another node would retry for minutes if the repository's node has just stopped.
    let repository_is_down = async {
        while alternatives::is_reachable(&ctx.store().state(), point) {
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
        }
    };
    let is_direct = backups::node_for_repository(state, point) == Ok(node);
    tokio::select! {
        result = call_agent_on(ctx, state, key, point, node, operation, |call| call.before = request.before) => result,
        () = repository_is_down, if !is_direct => Err(AgentCallError::NotConnected.into()),
    }
}

/// Previews the planned backup. If that fails or finds a gap in the WAL, one of its copies substitutes for it.
async fn read_backup_or_copy(
    ctx: &Ctx,
    state: &State,
    request: &RestoreRequest,
    plan: &RestorePlan<'_>,
    operation: impl Fn(&state::RecoveryPoint) -> BackupOperation,
) -> Result<(Arc<state::RecoveryPoint>, BackupTaskOutput), ApiError> {
    let is_complete = |result: &Result<BackupTaskOutput, ApiError>| match result {
        Ok(BackupTaskOutput::Restored(preview)) => (preview.replay_end.as_ref().zip(request.at))
            .is_none_or(|(reached, at)| reached.gap_before(at).is_none()),
        _ => false,
    };
    let (key, point) = (plan.key, plan.point);
    let result = preview_on_agent(ctx, state, key, request, point, operation(point)).await;
    let archives_there = backups::policy(state, key)
        .is_some_and(|(_, policy)| policy.continuous.is_some() && policy.to == point.to);
    if let Err(error) = &result
        && error.findings.contains(&Finding::NotMounted)
        && archives_there
        && point.continuous
        && !request.beside
    {
        return Err(archive_is_missing(&error.detail));
    }
    if !is_complete(&result) {
        for copy in &plan.copies {
            let other = preview_on_agent(ctx, state, key, request, copy, operation(copy)).await;
            if is_complete(&other) {
                return Ok((Arc::clone(copy), other?));
            }
        }
    }
    let hint = format!(
        "if this backup is lost or damaged, choose a copy or an earlier one with `--backup`; `optimus backup ls {key}` lists them"
    );
    let advise = |error: ApiError| match plan.row.points.len() {
        1 => error,
        _ => error.hint(hint),
    };
    Ok((Arc::clone(point), result.map_err(advise)?))
}

/// Preview what a restore would write.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:preview-restore", tag = "backups",
    operation_id = "preview_restore", request_body = Option<RestoreRequest>, responses((status = 200, body = RestorePreview)))]
pub(crate) async fn preview_restore(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let (_, mut request) = read_restore_request(&mut ctx).await?;
    let state = ctx.read(Freshness::default()).await?;
    let now = ctx.store().env.clock.now();
    let target = restore_as::authorize(&ctx, &key, &request)?;
    let plan = plan_requested_restore(&state, &key, &mut request, now)?;
    let point = plan.point;
    if let Some(target) = target {
        let task = restore_task(&state, &key, &request, point)?;
        restore_as::plan(&ctx, &state, &key, &target, &task)?;
    }
    // Individual files can be previewed without `to_new_volume`.
    request.beside |= drift::replaced_volumes(point, &request.paths).len() < request.paths.len();
    let paths = select_paths(&state, &key, point, &request)?;
    let until = (request.at).filter(|_| point.continuous && replays_wal(&request));
    let replaces_data = !request.beside;
    // Let the agent refuse a swap before the workload stops. With `until`, the flag would also select the live WAL
    // directory, which a preview must not write to.
    let in_place = replaces_data && until.is_none() && !backups::uses_dump_command(&state, &key);
    let operation = |point: &state::RecoveryPoint| BackupOperation::Restore {
        snapshot: point.snapshot.clone(),
        paths: paths.clone(),
        volumes: drift::replaced_volumes(point, if replaces_data { &paths } else { &[] }),
        directories: point.directories.clone(),
        in_place,
        dry_run: true,
        until,
        load: None,
        into: None,
    };
    let (point, output) = read_backup_or_copy(&ctx, &state, &request, &plan, operation).await?;
    let BackupTaskOutput::Restored(preview) = output else {
        return Err(ApiError::internal("unexpected response from the agent"));
    };
    if let Some(reason) = (preview.missing_archive).filter(|_| replaces_data && point.continuous) {
        return Err(archive_is_missing(&reason));
    }
    let reached = preview.replay_end;
    let preview = RestorePreview {
        backup: view::recovery_point(&state, &key, &point),
        files: preview.files,
        bytes: preview.bytes,
        warning: Removals::new(Backup::new(&state, &key, plan.row, &point), now).warning(),
        loses: plan.describe(&state, &request, &point, &paths, reached.as_ref()),
        reached,
        at: request.at,
    };
    ctx.json(state.index, &preview)
}
