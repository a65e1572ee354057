//! Handlers for creating, listing, checking and browsing backups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use optimus_api_types::v1::{
    BackupFiles, BackupProgress, BackupRepository, BackupRun, BackupRunResponse, BackupUsage,
    CheckBackupsRequest, CreateBackupRequest, DownloadBackupRequest, DrillBackupRequest, Page,
    RecoveryPoint, RemoveBackupsRequest, RemoveBackupsResponse, WorkloadBackups,
};
use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupTaskOutput, FailureKind, Progress,
};
use optimus_common::spec::backup::destination::BackupDestination as BackupPlace;
use optimus_common::spec::backup::directory::{self, DIRECTORIES_MAX};
use optimus_common::{RunId, WorkloadKey};
use optimus_control_plane::leader::backups::{self, BackupKeys, RepositoryLocation};
use optimus_core::backups::{
    Deletion, has_incomplete_restore, is_read_only_point, pause, read_only_pause,
};
use optimus_core::state::{
    self, BackupRow, BackupStep, BackupTask, Command, CommandError, POINTS_MAX, State, Trigger,
};
use optimus_insight::view::{self, OperationRow};
use serde::Deserialize;
use tokio::sync::mpsc;
use utoipa::IntoParams;

use super::workloads::parse_key;
use super::{ReadQuery, ScopedQuery, WatchQuery, reads, restore_as};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::middleware::concurrency_limit::Permit as Waiting;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;
use crate::request::{access, watch};

/// Maximum time that a download waits for its first chunk. After that, the response starts without it.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn backup_row<'a>(
    state: &'a State,
    key: &WorkloadKey,
) -> Result<&'a Arc<BackupRow>, ApiError> {
    state
        .backups
        .get(key)
        .ok_or_else(|| CommandError::NoBackups(key.clone()).into())
}

/// Finds a recovery point by a prefix of its id.
pub(super) fn find_point<'a>(
    row: &'a BackupRow,
    key: &WorkloadKey,
    id: &str,
) -> Result<&'a Arc<state::RecoveryPoint>, ApiError> {
    Ok(optimus_core::backups::planner::find_backup(row, key, id)?)
}

/// List workloads that have backups or are configured for them, by project, environment and name.
#[utoipa::path(get, path = "/v1/backups", tag = "backups", operation_id = "list_backups", params(ScopedQuery),
    responses((status = 200, body = Page<WorkloadBackups>)))]
pub(crate) async fn list_backups(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "backups")?;
    let after = request.after.as_deref().map(parse_key).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let is_selected = |key: &WorkloadKey| {
        query.matches_environment(&key.project, &key.environment) && ctx.can_see(key)
    };
    // Hide removed workloads whose only remaining data is waiting for deletion.
    let is_pending_deletion = |key: &WorkloadKey, row: &BackupRow| {
        row.points.is_empty() && !row.deleted.is_empty() && state.workload(key).is_none()
    };
    let mut stored = (state.backups.range((from.clone(), Bound::Unbounded)))
        .filter(|(key, row)| is_selected(key) && !is_pending_deletion(key, row))
        .peekable();
    // A workload whose only data is in host paths has no row.
    let empty = Arc::new(BackupRow::default());
    let mut without_row = (state.workloads.range((from, Bound::Unbounded)))
        .filter(|(key, _)| is_selected(key) && !state.backups.contains_key(*key))
        .filter(|(key, _)| !optimus_core::backups::host_paths::unprotected(&state, key).is_empty())
        .map(|(key, _)| (key, &empty))
        .peekable();
    let rows = std::iter::from_fn(move || {
        let next_stored = stored.peek().map(|(key, _)| *key);
        without_row
            .next_if(|(key, _)| next_stored.is_none_or(|stored| *key < stored))
            .or_else(|| stored.next())
    });
    let page = request.list(
        state.index,
        rows,
        |(key, _)| key.to_string(),
        |(key, row)| Some(view::backups(&state, key, row, ctx.store().env.clock.now())),
    )?;
    ctx.page(&page)
}

reads! {
    PointsQuery pages {
        /// Also list copies of the listed backups at other destinations.
        #[serde(default)]
        pub copies: bool,
    }
}

/// List a workload's recovery points, newest first.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/backups", tag = "backups",
    operation_id = "list_recovery_points", params(PointsQuery), responses((status = 200, body = Page<RecoveryPoint>)))]
pub(crate) async fn list_recovery_points(ctx: Ctx) -> Result<Response, ApiError> {
    let query: PointsQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let copies = query.copies;
    let request = query.page_of(&ctx, format!("backups of {key} {copies}"))?;
    let after: Option<String> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let points = &backup_row(&state, &key)?.points;
    let end = after
        .and_then(|id| points.iter().position(|point| point.snapshot == id))
        .unwrap_or(points.len());
    let originals: BTreeSet<&String> = points
        .iter()
        .filter(|point| point.copy_of.is_none())
        .map(|point| &point.snapshot)
        .collect();
    let is_listed = |point: &&Arc<state::RecoveryPoint>| {
        copies
            || point
                .copy_of
                .as_ref()
                .is_none_or(|of| !originals.contains(of))
    };
    let page = request.list(
        state.index,
        points[..end].iter().rev().filter(is_listed),
        |point| point.snapshot.clone(),
        |point| Some(view::recovery_point(&state, &key, point)),
    )?;
    ctx.page(&page)
}

fn find_run(state: &State, key: &WorkloadKey, number: u64) -> Result<BackupRun, ApiError> {
    let run = backup_row(state, key)?
        .run(number)
        .map(|run| view::backup_run(state, key, run));
    run.ok_or_else(|| {
        ApiError::not_found(format!(
            "backup run {number} of {key} not found; finished runs are retained for a limited time"
        ))
    })
}

/// Get a running or finished backup operation of a workload. To wait for a change, pass `wait` with `index` or
/// `If-None-Match`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/backup-runs/{number}", tag = "backups",
    operation_id = "get_backup_run", params(WatchQuery), responses((status = 200, body = BackupRun)))]
pub(crate) async fn get_backup_run(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let number = ctx
        .param("number")?
        .parse()
        .map_err(|_| ApiError::bad_request("the run must be a number, such as 12"))?;
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let render = |state: &State| ctx.render(&find_run(state, &key, number)?);
        state = watch::wait_for_change(
            &ctx,
            state,
            wait,
            |subject| watch::is_about(subject, &key),
            render,
        )
        .await?;
    }
    ctx.object(&state, &find_run(&state, &key, number)?)
}

/// Get the progress of a backup operation, as reported by its agent.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/backup-runs/{number}/progress", tag = "backups",
    operation_id = "get_backup_progress", params(ReadQuery), responses((status = 200, body = BackupProgress)))]
pub(crate) async fn get_backup_progress(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let number = ctx
        .param("number")?
        .parse()
        .map_err(|_| ApiError::bad_request("the run must be a number, such as 12"))?;
    let state = ctx.read(query.fresh()).await?;
    let row = backup_row(&state, &key)?;
    let run = row
        .run(number)
        .ok_or_else(|| ApiError::not_found(format!("backup run {number} of {key} not found")))?;
    let Some(node) = run.node.filter(|_| run.phase.is_on_agent()) else {
        return ctx.json(state.index, &BackupProgress::default());
    };
    // Send the same request as the leader did. An agent that is already working on it replies with its progress.
    let request = backups::request_for_run(
        &state,
        &BackupKeys(ctx.shared.deps.secrets.clone()),
        &key,
        run,
        node,
    )
    .map_err(ApiError::conflict)?;
    let event = ctx
        .shared
        .deps
        .agents
        .backup(node, request)
        .await?
        .recv()
        .await;
    let progress = match event {
        Some(BackupEvent::Progress(Progress {
            files,
            bytes,
            total_bytes,
        })) => {
            let previous_size = row
                .points
                .last()
                .filter(|_| run.task == BackupTask::Backup)
                .map(|point| point.bytes);
            BackupProgress {
                files,
                bytes,
                total_bytes: total_bytes
                    .or(previous_size.filter(|previous_size| *previous_size > bytes)),
            }
        }
        _ => BackupProgress::default(),
    };
    ctx.json(state.index, &progress)
}

/// Commits a request for a backup run and responds with that run.
async fn request_run(
    ctx: &Ctx,
    bytes: &[u8],
    key: &WorkloadKey,
    task: impl FnOnce(&State) -> Result<BackupTask, ApiError>,
) -> Result<Response, ApiError> {
    request_run_for(ctx, bytes, key, None, task).await
}

/// Like [`request_run`], for a task that may create `new_database`.
pub(super) async fn request_run_for(
    ctx: &Ctx,
    bytes: &[u8],
    key: &WorkloadKey,
    new_database: Option<restore_as::Target>,
    task: impl FnOnce(&State) -> Result<BackupTask, ApiError>,
) -> Result<Response, ApiError> {
    commit_run(ctx, bytes, key, |state, id| {
        let task = task(state)?;
        Ok(match &new_database {
            Some(target) => {
                let database = restore_as::plan(ctx, state, key, target, &task)?;
                BackupStep::RestoreAs { id, task, database }
            }
            None => BackupStep::Request {
                id,
                task,
                trigger: Trigger::Request,
            },
        })
    })
    .await
}

/// Commits the step that queues a run with the given ID, and responds with that run.
async fn commit_run(
    ctx: &Ctx,
    bytes: &[u8],
    key: &WorkloadKey,
    step: impl FnOnce(&State, RunId) -> Result<BackupStep, ApiError>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(ctx, bytes)?;
    let id = RunId(fingerprint.id().0); // a retry requests the same run
    let committed = commit(ctx, fingerprint, &query, |state| {
        Ok(Command::Backup {
            key: key.clone(),
            step: step(state, id)?,
        })
    })
    .await?;
    let state = &committed.state;
    let row = backup_row(state, key)?;
    let run = row.runs.iter().find(|run| run.id == id);
    let run = run.ok_or_else(|| {
        ApiError::not_found(format!(
            "the backup run of {key} that this request started is no longer retained"
        ))
    })?;
    let backup = match &run.task {
        BackupTask::Restore { snapshot, .. } | BackupTask::Drill { snapshot } => {
            row.points.iter().find(|point| point.snapshot == *snapshot)
        }
        _ => None,
    };
    let backup = backup.map(|point| view::recovery_point(state, key, point));
    let response = committed.respond(
        ctx,
        &BackupRunResponse {
            index: committed.index(),
            run: view::backup_run(state, key, run),
            backup,
        },
    )?;
    Ok(committed.with_operation_location(ctx, response, Some(OperationRow::Backup(key, run))))
}

/// Back up a workload's volumes now, or node directories that belong to no workload. Backup operations on one workload
/// run one at a time.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:backup", tag = "backups", operation_id = "back_up",
    params(ChangeQuery), request_body = Option<CreateBackupRequest>, responses((status = 200, body = BackupRunResponse)))]
pub(crate) async fn start_backup(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let CreateBackupRequest {
        directories,
        on,
        force,
    } = if bytes.is_empty() {
        CreateBackupRequest::default()
    } else {
        json::parse(&bytes)?
    };
    if on.is_some() == directories.is_empty() {
        return Err(ApiError::bad_request(
            "`directories` and `on` (the node that has them) must be specified together",
        ));
    }
    if directories.len() > DIRECTORIES_MAX {
        return Err(ApiError::bad_request(format!(
            "`directories` can have at most {DIRECTORIES_MAX} entries"
        )));
    }
    directories
        .iter()
        .try_for_each(|path| directory::check(path))
        .map_err(|reason| ApiError::bad_request(format!("`directories`: {reason}")))?;
    let task = |state: &State| {
        match &on {
        Some(_) if state.workload(&key).is_some() => {
            Err(ApiError::conflict(format!("{key} is a workload; its project file defines what is backed up"))
                .hint("set backup = { directories = [\"/srv/uploads\"] } in the project file, or use another name for this backup"))
        }
        Some(node) => Ok(BackupTask::BackupDirectories { node: find_node(state, node)?.id, directories: directories.clone() }),
        None if state.workload(&key).is_none() => Err(CommandError::NoSuchWorkload(key.clone()).into()),
        None => {
            let pause = if force { read_only_pause(state, &key) } else { pause(state, &key) };
            if let Some(pause) = pause {
                return Err(ApiError::conflict(pause.to_string()).hint(pause.next_step(&key)));
            }
            let (volumes, directories) = optimus_core::backups::backup_sources(state, &key, &BackupTask::Backup);
            if volumes.is_empty() && directories.is_empty() && !optimus_core::backups::uses_dump_command(state, &key) {
                return Err(
                    ApiError::conflict(format!("{key} has no volumes to back up")).hint("add volumes = [\"data\"] to its project file")
                );
            }
            Ok(BackupTask::Backup)
        }
    }
    };
    commit_run(&ctx, &bytes, &key, |state, id| {
        let task = task(state)?;
        let accepts_data = force
            && task == BackupTask::Backup
            && has_incomplete_restore(state, &key, ctx.store().env.clock.now());
        let trigger = Trigger::Request;
        Ok(match accepts_data {
            true => BackupStep::AcceptData { id },
            false => BackupStep::Request { id, task, trigger },
        })
    })
    .await
}

/// Check that the repository contains all data that the backups need.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:check-backups", tag = "backups",
    operation_id = "check_backups", params(ChangeQuery), request_body = Option<CheckBackupsRequest>,
    responses((status = 200, body = BackupRunResponse)))]
pub(crate) async fn check_backups(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let CheckBackupsRequest {
        read_data,
        copies_in,
    } = if bytes.is_empty() {
        CheckBackupsRequest::default()
    } else {
        json::parse(&bytes)?
    };
    request_run(&ctx, &bytes, &key, |state| {
        let newest = newest_in(state, &key, copies_in.as_deref())?;
        Ok(BackupTask::Check {
            part: read_data.then_some((0, 1)),
            secondary_destination: newest.copy_destination().map(str::to_owned),
        })
    })
    .await
}

/// Run a restore drill: restore the newest backup to a scratch location, run the workload's check on it, and remove it.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:drill-backup", tag = "backups",
    operation_id = "drill_backup", params(ChangeQuery), request_body = Option<DrillBackupRequest>,
    responses((status = 200, body = BackupRunResponse)))]
pub(crate) async fn drill_backup(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let DrillBackupRequest { copies_in } = if bytes.is_empty() {
        DrillBackupRequest::default()
    } else {
        json::parse(&bytes)?
    };
    request_run(&ctx, &bytes, &key, |state| {
        let newest = newest_in(state, &key, copies_in.as_deref())?;
        let point = optimus_core::backups::planner::backup_to_verify(
            backup_row(state, &key)?,
            newest.copy_destination(),
        );
        Ok(BackupTask::Drill {
            snapshot: point.unwrap_or(newest).snapshot.clone(),
        })
    })
    .await
}

/// Remove backups together with their copies at other destinations. Their data is deleted a week later. Also requires
/// the `remove` permission.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:remove-backups", tag = "backups",
    operation_id = "remove_backups", params(ChangeQuery), request_body = RemoveBackupsRequest,
    responses((status = 200, body = RemoveBackupsResponse)))]
pub(crate) async fn remove_backups(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    // Permission to create backups does not include deleting them.
    ctx.require(
        Permission::Remove,
        &Scope::Environment(key.project.clone(), key.environment.clone()),
    )?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let RemoveBackupsRequest {
        backups,
        all,
        anyway,
        keep_copies,
    } = json::parse(&bytes)?;
    if all != backups.is_empty() || backups.len() > POINTS_MAX {
        return Err(ApiError::bad_request(format!(
            "specify either `backups` (at most {POINTS_MAX}) or `all`"
        )));
    }
    if all && keep_copies {
        return Err(ApiError::bad_request("`keep_copies` needs `backups`"));
    }
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let mut selected = Deletion {
        ids: BTreeSet::new(),
        keeps_copies: keep_copies,
    };
    let mut warnings = vec![];
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let row = backup_row(state, &key)?;
        selected.ids = if all {
            row.points
                .iter()
                .map(|point| point.original().to_owned())
                .collect()
        } else if keep_copies {
            let snapshot = |id: &String| Ok(find_point(row, &key, id)?.snapshot.clone());
            backups
                .iter()
                .map(snapshot)
                .collect::<Result<_, ApiError>>()?
        } else {
            original_ids(row, &key, &backups)?
        };
        let mut points = row.points.iter().filter(|point| selected.includes(point));
        if points.any(|point| is_read_only_point(state, &key, point)) {
            return Err(ApiError::conflict(
                "the backups are in a destination that is attached read-only",
            ));
        }
        warnings = optimus_core::backups::deletion_warnings(state, &key, row, &selected);
        if !warnings.is_empty() && !anyway && !query.dry_run {
            return Err(ApiError::conflict(warnings.join("; "))
                .hint("set `force` to delete the backups regardless"));
        }
        Ok(Command::Backup {
            key: key.clone(),
            step: selected.step(),
        })
    })
    .await?;
    let index = committed.index();
    let changed = committed.has_changed() && !query.dry_run;
    let (backups, warnings) = if query.dry_run {
        (selected.ids.into_iter().collect(), warnings)
    } else {
        (vec![], vec![])
    };
    committed.respond(
        &ctx,
        &RemoveBackupsResponse {
            index,
            changed,
            backups,
            loses: warnings,
        },
    )
}

/// Resolves ids of backups or of their copies to the originals' ids. An original may survive only in its copies.
fn original_ids(
    row: &BackupRow,
    key: &WorkloadKey,
    named: &[String],
) -> Result<BTreeSet<String>, ApiError> {
    let mut original_by_id: BTreeMap<&str, &str> = BTreeMap::new();
    for point in &row.points {
        original_by_id
            .extend([point.snapshot.as_str(), point.original()].map(|id| (id, point.original())));
    }
    let original = |id: &String| match original_by_id.get(id.as_str()) {
        Some(original) => Ok((*original).to_owned()),
        None => find_point(row, key, id).map(|point| point.original().to_owned()),
    };
    named.iter().map(original).collect()
}

/// Returns the newest backup, or the newest copy at the destination `copies_in`.
fn newest_in<'a>(
    state: &'a State,
    key: &WorkloadKey,
    copies_in: Option<&str>,
) -> Result<&'a Arc<state::RecoveryPoint>, ApiError> {
    let row = backup_row(state, key)?;
    let Some(destination) = copies_in else {
        let newest = row.newest_in(None).or_else(|| row.points.last());
        return newest.ok_or_else(|| CommandError::NoBackups(key.clone()).into());
    };
    let matches_short_form =
        |to: &str| BackupPlace::parse(to).is_ok_and(|to| to.to_string() == destination);
    let is_at_destination = |point: &&Arc<state::RecoveryPoint>| {
        point
            .copy_destination()
            .is_some_and(|to| to == destination || matches_short_form(to))
    };
    row.points
        .iter()
        .rev()
        .find(is_at_destination)
        .ok_or_else(|| {
            ApiError::not_found(format!("that destination has no copy of a backup of {key}"))
                .hint("`optimus backup` shows the destinations that have copies")
        })
}

/// Sends a backup operation to the agent that has the recovery point's repository, and waits for the result.
pub(super) async fn call_agent(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    point: &state::RecoveryPoint,
    operation: BackupOperation,
) -> Result<BackupTaskOutput, ApiError> {
    let node =
        optimus_core::backups::node_for_repository(state, point).map_err(ApiError::conflict)?;
    call_agent_on(ctx, state, key, point, node, operation, |_| ()).await
}

/// Like `call_agent`, on another node that can read the repository.
pub(super) async fn call_agent_on(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    point: &state::RecoveryPoint,
    node: optimus_common::NodeId,
    operation: BackupOperation,
    adjust: impl FnOnce(&mut optimus_common::backup::BackupRequest),
) -> Result<BackupTaskOutput, ApiError> {
    let keys = BackupKeys(ctx.shared.deps.secrets.clone());
    let id = RunId(ctx.store().env.new_id());
    let location = RepositoryLocation {
        node,
        to: point.to.as_ref(),
    };
    let mut request = keys
        .build_request(state, key, id, 0, location, operation)
        .map_err(ApiError::conflict)?;
    adjust(&mut request);
    match backups::wait_for_result(&*ctx.shared.deps.agents, node, request).await? {
        BackupEvent::Done(output) => Ok(output),
        BackupEvent::Failed(failure) if failure.kind == FailureKind::Refused => {
            Err(ApiError::bad_request(failure.message))
        }
        BackupEvent::Failed(failure) => Err(read_failed(ctx, state, key, point, failure).await),
        BackupEvent::Progress(_) | BackupEvent::Chunk(_) => Err(ApiError::internal(
            "the agent's last message was not a result",
        )),
    }
}

/// Returns the error for a failed read of `point`, and records any corruption that it has found.
async fn read_failed(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    point: &state::RecoveryPoint,
    failure: optimus_common::backup::BackupFailure,
) -> ApiError {
    if let Some(step) =
        optimus_core::backups::corruption::step_for_error(state, key, point, &failure)
    {
        let command = Command::Backup {
            key: key.clone(),
            step,
        };
        if let Err(error) = ctx.store().propose(command).await {
            tracing::warn!(workload = %key, %error, "failed to record that a backup is corrupt");
        }
    }
    let findings = optimus_common::backup::Finding::of_result(&failure.findings, &failure.message);
    let mut error = ApiError::conflict(failure.message);
    error.findings = findings;
    error
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct FilesQuery {
    /// A directory in the backup, such as `/data/reports`. The top level contains the volumes.
    pub path: Option<String>,
}

/// List a directory in a backup.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/backups/{backup}/files", tag = "backups",
    operation_id = "list_backup_files", params(FilesQuery), responses((status = 200, body = BackupFiles)))]
pub(crate) async fn list_backup_files(ctx: Ctx) -> Result<Response, ApiError> {
    let FilesQuery { path } = ctx.query()?;
    let key = ctx.workload_key()?;
    let id = ctx.param("backup")?.to_owned();
    let state = ctx.read(Freshness::default()).await?;
    let point = find_point(backup_row(&state, &key)?, &key, &id)?.clone();
    let operation = BackupOperation::List {
        snapshot: point.snapshot.clone(),
        path: path.unwrap_or_else(|| "/".into()),
    };
    match call_agent(&ctx, &state, &key, &point, operation).await? {
        BackupTaskOutput::Entries { entries, more } => {
            ctx.json(state.index, &BackupFiles { entries, more })
        }
        _ => Err(ApiError::internal("unexpected response from the agent")),
    }
}

/// Download a file or directory from a backup as a tar archive. If the response is aborted, the archive is incomplete.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:download-backup", tag = "backups",
    operation_id = "download_backup", request_body = DownloadBackupRequest,
    responses((status = 200, content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn download_backup(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let DownloadBackupRequest { backup, path } = json::parse(&bytes)?;
    let state = ctx.read(Freshness::default()).await?;
    let point = find_point(backup_row(&state, &key)?, &key, &backup)?;
    let node =
        optimus_core::backups::node_for_repository(&state, point).map_err(ApiError::conflict)?;
    let id = RunId(ctx.store().env.new_id());
    let location = RepositoryLocation {
        node,
        to: point.to.as_ref(),
    };
    let operation = BackupOperation::Fetch {
        snapshot: point.snapshot.clone(),
        path,
    };
    let request = BackupKeys(ctx.shared.deps.secrets.clone())
        .build_request(&state, &key, id, 0, location, operation)
        .map_err(ApiError::conflict)?;
    // A download may take long, so it counts as a stream instead of an in-flight request.
    let permit = ctx.begin_wait()?;
    let mut events = ctx.shared.deps.agents.backup(node, request).await?;
    // Wait for the first chunk, because an error can be sent as an error response only before the response starts.
    let deadline = tokio::time::sleep(FIRST_CHUNK_TIMEOUT);
    tokio::pin!(deadline);
    let first = loop {
        tokio::select! {
            event = events.recv() => match event {
                Some(BackupEvent::Progress(_)) => {}
                Some(BackupEvent::Failed(failure)) => return Err(read_failed(&ctx, &state, &key, point, failure).await),
                Some(event) => break Some(event),
                None => return Err(ApiError::conflict("the agent closed the stream unexpectedly")),
            },
            () = &mut deadline => break None,
        }
    };
    let body = futures_util::stream::unfold(Some((first, events, permit)), next_chunk);
    let revoked = access::wait_until_revoked(ctx.shared.clone(), ctx.authorized.clone());
    let mut response = Response::new(Body::from_stream(access::while_allowed(body, revoked)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
    ctx.add_state_headers(&mut response, state.index);
    Ok(response)
}

type DownloadState = Option<(Option<BackupEvent>, mpsc::Receiver<BackupEvent>, Waiting)>;

async fn next_chunk(state: DownloadState) -> Option<(io::Result<Bytes>, DownloadState)> {
    let (mut first, mut events, permit) = state?;
    loop {
        let event = match first.take() {
            Some(event) => Some(event),
            None => tokio::time::timeout(backups::IDLE_TIMEOUT, events.recv())
                .await
                .unwrap_or_default(),
        };
        match event {
            Some(BackupEvent::Chunk(bytes)) => {
                return Some((Ok(bytes.into()), Some((None, events, permit))));
            }
            Some(BackupEvent::Progress(_)) => {}
            Some(BackupEvent::Done(_)) => return None,
            Some(BackupEvent::Failed(failure)) => {
                return Some((Err(io::Error::other(failure.message)), None));
            }
            None => {
                return Some((
                    Err(io::Error::other("the agent closed the stream unexpectedly")),
                    None,
                ));
            }
        }
    }
}

/// Get the storage used by the repository that holds a workload's newest backup.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/backup-usage", tag = "backups",
    operation_id = "get_backup_usage", params(ReadQuery), responses((status = 200, body = BackupUsage)))]
pub(crate) async fn get_backup_usage(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let point = backup_row(&state, &key)?
        .points
        .last()
        .cloned()
        .ok_or_else(|| ApiError::from(CommandError::NoBackups(key.clone())))?;
    match call_agent(&ctx, &state, &key, &point, BackupOperation::Usage).await? {
        BackupTaskOutput::Usage(usage) => {
            let optimus_common::backup::RepositoryUsage {
                stored_bytes,
                snapshots,
                restored_bytes,
                unique_bytes,
                wal_bytes,
            } = usage;
            ctx.json(
                state.index,
                &BackupUsage {
                    stored_bytes,
                    backups: snapshots,
                    restored_bytes,
                    unique_bytes,
                    wal_bytes,
                },
            )
        }
        _ => Err(ApiError::internal("unexpected response from the agent")),
    }
}

/// List backup repositories and their storage use, by project, environment and destination.
#[utoipa::path(get, path = "/v1/backups/repositories", tag = "backups", operation_id = "list_backup_repositories", params(ScopedQuery),
    responses((status = 200, body = Page<BackupRepository>)))]
pub(crate) async fn list_backup_repositories(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "repositories")?;
    let after = request.after.clone();
    let state = ctx.read(query.fresh()).await?;
    let by_id = view::repositories(&state);
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let rows = by_id.range((from, Bound::Unbounded));
    let rows = rows.filter(|(_, row)| {
        query.matches_environment(&row.project, &row.environment)
            && ctx.principal().can_see(&row.project, &row.environment)
    });
    let page = request.list(
        state.index,
        rows,
        |(id, _)| (*id).clone(),
        |(_, row)| Some(row.clone()),
    )?;
    ctx.page(&page)
}
