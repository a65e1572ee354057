//! Handlers for previewing and starting a restore.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{BackupRunResponse, RestorePreview, RestoreRequest};
use optimus_common::backup::{BackupOperation, BackupTaskOutput, NOT_MOUNTED, RESTORE_WILL_FAIL};
use optimus_common::{Timestamp, WorkloadKey};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::backups::drift::{self, DriftError};
use optimus_core::backups::{
    AmbiguousRestore, Removals, alternatives, incomplete_load_before, last_sound_backup, rescan,
    versions,
};
use optimus_core::state::{self, BackupTask, CommandError, State};
use optimus_core::view;

use super::backups::{backup_row, call_agent_on, find_point, request_run_for};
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

/// Selects the recovery point for a restore request. Unless the request names one, a copy at another destination
/// substitutes for an unavailable or damaged original.
fn select_point<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    request: &RestoreRequest,
    now: Timestamp,
) -> Result<&'a Arc<state::RecoveryPoint>, ApiError> {
    let row = backup_row(state, key)?;
    let check = |point: &state::RecoveryPoint| {
        optimus_core::backups::check_restore(state, row, point, request.at)
    };
    let or_copy = |point: &'a Arc<state::RecoveryPoint>| {
        let own = alternatives::is_reachable(state, point).then_some(point);
        let available: Vec<_> = (own
            .into_iter()
            .chain(alternatives::copies(state, row, point)))
        .filter(|point| check(point).is_ok())
        .collect();
        let is_intact =
            |point: &&&Arc<state::RecoveryPoint>| !alternatives::is_damaged(state, key, row, point);
        let selected = available.iter().find(is_intact).or(available.first());
        selected.map_or(point, |point| *point)
    };
    if request.backup.is_none()
        && let Some(unread) = rescan::unread(state, key)
            .iter()
            .find(|unread| unread.is_pending())
    {
        return Err(ApiError::conflict(unread.describe()).hint(rescan::RETRY_HINT));
    }
    let point = match (&request.backup, request.at) {
        (Some(id), Some(at)) => find_point(row, key, id)
            .ok()
            .filter(|point| point.continuous)
            .filter(|point| row.point_before(at).is_some_and(|base| base.at == point.at))
            .ok_or_else(|| {
                ApiError::bad_request("with `at`, `backup` must be the database's newest backup before that time, or a copy of it")
            }),
        (Some(id), None) => find_point(row, key, id),
        (None, _) => select_unnamed(state, key, request, now).map(|selection| or_copy(selection.point)),
    }?;
    versions::check_restore(state, key, point, request.at, !request.beside)
        .map_err(|error| ApiError::conflict(error.to_string()))?;
    // A new database gets the data of a removed one only on an explicit request.
    if request.backup.is_none()
        && !request.beside
        && optimus_core::databases::release(state, key).is_some()
        && !row.covers(point, request.at.unwrap_or(Timestamp(u64::MAX)))
        && let Some(choices) = describe_removal(state, key, point)
    {
        return Err(ApiError::conflict(format!(
            "the current data of {key} has no backup for that time"
        ))
        .hint(choices));
    }
    check(point).map_err(ApiError::conflict)?;
    if let Some(at) = request.at.filter(|_| replays_wal(request)) {
        drift::check_archiving(state, key, point, at)
            .map_err(|error| ApiError::conflict(error.to_string()))?;
    }
    Ok(point)
}

struct Selection<'a> {
    point: &'a Arc<state::RecoveryPoint>,
    /// Why the point can only be previewed, and the commands to choose from.
    ambiguity: Option<(AmbiguousRestore, String)>,
}

/// Selects the recovery point for a request that names none.
fn select_unnamed<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    request: &RestoreRequest,
    now: Timestamp,
) -> Result<Selection<'a>, ApiError> {
    let row = backup_row(state, key)?;
    let point = match request.at {
        Some(at) => row.point_before(at).ok_or_else(|| {
            let oldest = row.points.first().map_or_else(
                || "it has no backups".to_owned(),
                |point| format!("the oldest is from {}", point.at),
            );
            ApiError::not_found(format!("{key} has no backup from before {at}; {oldest}"))
        })?,
        None => (row.current_points().next_back())
            .or(row.points.last())
            .ok_or_else(|| CommandError::NoBackups(key.clone()))?,
    };
    let removals = Removals::new(state, key, row, point, now);
    if let Some(loaded) = incomplete_load_before(row, point).filter(|_| request.at.is_none()) {
        let choices = format!(
            "`optimus backup restore {key} --backup {:.8}` repeats that restore; `--backup {:.8}` restores the backup of {}",
            loaded.snapshot, point.snapshot, point.at
        );
        let ambiguity = Some((AmbiguousRestore::PartlyLoaded, choices));
        return Ok(Selection { point, ambiguity });
    }
    if let Some(plan) = state.planned_restore(key, now).filter(|plan| {
        let is_planned = plan.until.is_none()
            && row
                .known_point(&plan.snapshot)
                .is_some_and(|planned| planned.at == point.at);
        request.at.is_none() && !request.beside && !is_planned
    }) {
        let choices = format!(
            "`{}` continues that restore; `--backup {:.8}` restores the backup of {}",
            alternatives::planned_command(state, key, plan),
            point.snapshot,
            point.at
        );
        let ambiguity = Some((AmbiguousRestore::StackIncomplete, choices));
        return Ok(Selection { point, ambiguity });
    }
    let is_planned = (state.planned_restore(key, now))
        .is_some_and(|plan| row.is_same_backup(&plan.snapshot, &point.snapshot));
    if request.at.is_none()
        && !request.rehearsal
        && !is_planned
        && row.suspect.contains(point.original())
    {
        let mut choices = format!("`--backup {:.8}` restores it regardless", point.snapshot);
        if let Some(sound) = last_sound_backup(row) {
            choices += &format!(
                "; `--backup {:.8}` restores the last backup before that, of {}",
                sound.snapshot, sound.at
            );
        }
        let ambiguity = Some((AmbiguousRestore::Suspect, choices));
        return Ok(Selection { point, ambiguity });
    }
    let selected = match request.at {
        // An upgrade is always rehearsed on the current data.
        _ if request.rehearsal => Ok(point),
        Some(at) => removals.check_time(at).map(|()| point),
        None => removals.default_point(),
    };
    Ok(Selection {
        point: selected.unwrap_or(point),
        ambiguity: selected.err().map(|error| (error, removals.choices())),
    })
}

fn find_ambiguity(
    state: &State,
    key: &WorkloadKey,
    request: &RestoreRequest,
    now: Timestamp,
) -> Option<(AmbiguousRestore, String)> {
    match request.backup {
        Some(_) => None,
        None => select_unnamed(state, key, request, now).ok()?.ambiguity,
    }
}

/// Before 0.4.0, the CLI names the previewed backup in every restore, as if the user had chosen it. Only a failed
/// preview stops it.
fn client_pins_preview(headers: &http::HeaderMap) -> bool {
    let agent = headers.get(http::header::USER_AGENT);
    matches!(
        agent.and_then(|agent| agent.to_str().ok()?.split_once('/')),
        Some(("optimus" | "optimus-mcp", "0.1.0" | "0.2.0" | "0.3.0"))
    )
}

/// Individual files are restored as the backup has them.
fn replays_wal(request: &RestoreRequest) -> bool {
    !request.beside || request.paths.is_empty()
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

/// Explains whether a backup is from before its volume was removed, or before its database changed its version.
fn describe_removal(
    state: &State,
    key: &WorkloadKey,
    point: &state::RecoveryPoint,
) -> Option<String> {
    if state
        .databases
        .upgrades
        .get(key)
        .is_none_or(|row| row.former.is_empty())
    {
        return state.backups.get(key)?.describe_removal(point);
    }
    let Some(former) = versions::former_server(state, key, point) else {
        let changed_at = state.databases.upgrades.get(key)?.former.last()?.until;
        return (point.reported_at <= changed_at).then(|| {
            format!(
                "backup {:.8} is of a removed database of the same name; `--backup` selects it",
                point.snapshot
            )
        });
    };
    if drift::origin(state, key, point).is_none() {
        return Some(format!(
            "backup {:.8} is from before the change of the version at {}, and its version was not recorded; `--backup` selects it",
            point.snapshot, former.until
        ));
    }
    Some(format!(
        "backup {:.8} has the data of PostgreSQL {} from before the change of the version at {}; `--backup` selects it",
        point.snapshot, former.server.version, former.until
    ))
}

async fn read_restore_request(ctx: &mut Ctx) -> Result<(Vec<u8>, RestoreRequest), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true)
        .await?
        .to_vec();
    let mut request = if bytes.is_empty() {
        RestoreRequest::default()
    } else {
        json::parse(&bytes)?
    };
    let now = ctx.store().env.clock.now();
    if let Some(at) = request.at.filter(|at| *at > now + CLOCK_SKEW_MAX) {
        return Err(ApiError::bad_request(format!(
            "{at} is in the future; the server's time is {now}"
        ))
        .hint("check the date and the time zone, or pass `--at 0s` for the latest state"));
    }
    request.beside |= request.new_database.is_some();
    Ok((bytes, request))
}

/// Restore a backup in place, into new volumes, or as a new database. An in-place restore keeps the replaced data
/// alongside. It replaces the volumes that the workload still mounts, or the whole volumes in `paths`, such as `/data`.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:restore", tag = "backups", operation_id = "restore",
    params(ChangeQuery), request_body = Option<RestoreRequest>, responses((status = 200, body = BackupRunResponse)))]
pub(crate) async fn restore(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let (bytes, request) = read_restore_request(&mut ctx).await?;
    if !request.beside && (request.into.is_some() || request.on.is_some()) {
        return Err(ApiError::bad_request(
            "an in-place restore cannot target another environment or node; set `to_new_volume`",
        ));
    }
    if let Some(environment) = &request.into {
        ctx.require(
            Permission::Backup,
            &Scope::Environment(key.project.clone(), environment.clone()),
        )?;
    }
    let new_database = restore_as::authorize(&ctx, &key, &request)?;
    request_run_for(&ctx, &bytes, &key, new_database, |state| {
        let now = ctx.store().env.clock.now();
        let task = restore_task(state, &key, &request, now)?;
        match find_ambiguity(state, &key, &request, now) {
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
    now: Timestamp,
) -> Result<BackupTask, ApiError> {
    let point = select_point(state, key, request, now)?;
    let snapshot = point.snapshot.clone();
    let paths = select_paths(state, key, point, request)?;
    let on = request
        .on
        .as_ref()
        .map(|node| find_node(state, node))
        .transpose()?
        .map(|node| node.id);
    let RestoreRequest {
        backup: _,
        at: until,
        paths: _,
        beside,
        into,
        on: _,
        new_database: _,
        rehearsal: _,
    } = request.clone();
    Ok(BackupTask::Restore {
        snapshot,
        paths,
        in_place: !beside,
        until,
        into,
        on,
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
        true => optimus_core::backups::node_for_replay_preview(state, key, point),
        false => optimus_core::backups::node_for_repository(state, point),
    };
    let node = node.map_err(ApiError::conflict)?;
    // Another node would retry for minutes if the repository's node has just stopped.
    let repository_is_down = async {
        while alternatives::is_reachable(&ctx.store().state(), point) {
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
        }
    };
    let is_direct = optimus_core::backups::node_for_repository(state, point) == Ok(node);
    tokio::select! {
        result = call_agent_on(ctx, state, key, point, node, operation) => result,
        () = repository_is_down, if !is_direct => Err(AgentCallError::NotConnected.into()),
    }
}

/// Previews `point`. If that fails or finds a gap in the WAL, a copy substitutes for an unnamed backup.
async fn read_backup_or_copy(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    request: &RestoreRequest,
    point: &Arc<state::RecoveryPoint>,
    operation: impl Fn(&state::RecoveryPoint) -> BackupOperation,
) -> Result<(Arc<state::RecoveryPoint>, BackupTaskOutput), ApiError> {
    let is_complete = |result: &Result<BackupTaskOutput, ApiError>| match result {
        Ok(BackupTaskOutput::Restored(preview)) => (preview.replay_end.as_ref().zip(request.at))
            .is_none_or(|(reached, at)| reached.gap_before(at).is_none()),
        _ => false,
    };
    let row = backup_row(state, key)?;
    let result = preview_on_agent(ctx, state, key, request, point, operation(point)).await;
    let archives_there = optimus_core::backups::policy(state, key)
        .is_some_and(|(_, policy)| policy.continuous.is_some() && policy.to == point.to);
    if let Err(error) = &result
        && error.detail.contains(NOT_MOUNTED)
        && archives_there
        && point.continuous
        && !request.beside
    {
        return Err(archive_is_missing(&error.detail));
    }
    if request.backup.is_none() && !is_complete(&result) {
        for copy in alternatives::copies(state, row, point) {
            if optimus_core::backups::check_restore(state, row, copy, request.at).is_err() {
                continue;
            }
            let other = preview_on_agent(ctx, state, key, request, copy, operation(copy)).await;
            if is_complete(&other) {
                return Ok((copy.clone(), other?));
            }
        }
    }
    let hint = format!(
        "if this backup is lost or damaged, choose a copy or an earlier one with `--backup`; `optimus backup ls {key}` lists them"
    );
    let advise = |error: ApiError| match row.points.len() {
        1 => error,
        _ => error.hint(hint),
    };
    Ok((point.clone(), result.map_err(advise)?))
}

/// Preview what a restore would write.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:preview-restore", tag = "backups",
    operation_id = "preview_restore", request_body = Option<RestoreRequest>, responses((status = 200, body = RestorePreview)))]
pub(crate) async fn preview_restore(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let (_, mut request) = read_restore_request(&mut ctx).await?;
    let state = ctx.read(Freshness::default()).await?;
    let now = ctx.store().env.clock.now();
    if let Some(target) = restore_as::authorize(&ctx, &key, &request)? {
        restore_as::plan(
            &ctx,
            &state,
            &key,
            &target,
            &restore_task(&state, &key, &request, now)?,
        )?;
    }
    let point = select_point(&state, &key, &request, now)?.clone();
    let ambiguity = find_ambiguity(&state, &key, &request, now);
    if let Some((error, choices)) = &ambiguity
        && client_pins_preview(&ctx.parts.headers)
    {
        return Err(ApiError::conflict(error.to_string()).hint(choices.clone()));
    }
    // Individual files can be previewed without `to_new_volume`.
    request.beside |= drift::replaced_volumes(&point, &request.paths).len() < request.paths.len();
    let paths = select_paths(&state, &key, &point, &request)?;
    let until = request
        .at
        .filter(|_| point.continuous && replays_wal(&request));
    let replaces_data = !request.beside;
    // Let the agent refuse a swap before the workload stops. With `until`, the flag would also select the live WAL
    // directory, which a preview must not write to.
    let in_place = replaces_data
        && until.is_none()
        && optimus_core::backups::policy(&state, &key)
            .is_none_or(|(_, policy)| policy.dump.is_none());
    let operation = |point: &state::RecoveryPoint| BackupOperation::Restore {
        snapshot: point.snapshot.clone(),
        paths: paths.clone(),
        volumes: if replaces_data {
            drift::replaced_volumes(point, &paths)
        } else {
            point.volumes.clone()
        },
        directories: point.directories.clone(),
        in_place,
        dry_run: true,
        until,
        load: None,
        into: None,
    };
    let (point, previewed) =
        read_backup_or_copy(&ctx, &state, &key, &request, &point, operation).await?;
    match previewed {
        BackupTaskOutput::Restored(preview) => {
            if let Some(reason) = preview
                .missing_archive
                .filter(|_| replaces_data && point.continuous)
            {
                return Err(archive_is_missing(&reason));
            }
            let backup = view::recovery_point(&state, &key, &point);
            let mut loses = optimus_core::backups::restore_losses(
                &state,
                &key,
                &point,
                request.at,
                preview.replay_end.as_ref(),
                replaces_data,
            );
            if replaces_data {
                loses.extend(drift::volume_warnings(&state, &key, &point, &paths));
            }
            if ambiguity.is_none() && backup.suspect {
                loses.push(format!(
                    "backup {:.8} was taken while a restore was incomplete, so it may have partial or mixed data",
                    point.snapshot
                ));
            }
            if request.backup.is_none()
                && (backup_row(&state, &key)?.originals())
                    .any(|original| point.copy_of.as_ref() == Some(&original.snapshot))
            {
                loses.push(format!("this is a copy in a secondary destination, because the original is unavailable or damaged; run `optimus backup check {key} --read-data` before you rely on new backups"));
            }
            loses.extend(ambiguity.map(|(error, _)| format!("{RESTORE_WILL_FAIL}{error}")));
            ctx.json(
                state.index,
                &RestorePreview {
                    warning: Removals::new(&state, &key, backup_row(&state, &key)?, &point, now)
                        .warning()
                        .or_else(|| describe_removal(&state, &key, &point)),
                    backup,
                    files: preview.files,
                    bytes: preview.bytes,
                    reached: preview.replay_end,
                    loses: rescan::unread(&state, &key)
                        .iter()
                        .map(rescan::UnreadRepository::describe)
                        .chain(loses)
                        .collect(),
                },
            )
        }
        _ => Err(ApiError::internal("unexpected response from the agent")),
    }
}
