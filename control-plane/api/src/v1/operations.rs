//! Long-running operations of all kinds in one list, so that a client can wait for or cancel one without knowing its
//! kind.

use axum::response::Response;
use optimus_api_types::v1::{Operation, OperationState, Page};
use optimus_common::{DeploymentId, Timestamp};
use optimus_core::state::{BackupStep, Command, DeploymentAction, ObjectRef, State};
use optimus_insight::view::{self, OperationRow};

use super::{ScopedQuery, WatchQuery, actions};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;
use crate::request::watch;

/// An operation's position in the list, as stored in a page token.
type Cursor = (Timestamp, String);

fn cursor_of(row: &OperationRow<'_>) -> Cursor {
    (row.created_at(), row.id())
}

fn parse_cursor(token: &str) -> Option<Cursor> {
    let (at, id) = token.split_once('.')?;
    Some((Timestamp(at.parse().ok()?), id.to_owned()))
}

/// List deployments, builds, job runs and backup operations, newest first. Finished ones are retained for a limited
/// time.
#[utoipa::path(get, path = "/v1/operations", tag = "operations", operation_id = "list_operations", params(ScopedQuery),
    responses((status = 200, body = Page<Operation>)))]
pub(crate) async fn list_operations(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "operations")?;
    let last = request.after::<String>()?;
    let last = last
        .map(|text| {
            parse_cursor(&text).ok_or_else(|| ApiError::bad_request("query: invalid page_token"))
        })
        .transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let is_selected = |row: &OperationRow<'_>| {
        query.matches_environment(&row.key().project, &row.key().environment)
            && ctx.can_see(row.key())
    };
    let mut rows: Vec<(Cursor, OperationRow<'_>)> = OperationRow::all(&state)
        .filter(is_selected)
        .map(|row| (cursor_of(&row), row))
        .collect();
    rows.retain(|(cursor, _)| last.as_ref().is_none_or(|last| cursor < last));
    rows.sort_unstable_by(|(one, _), (other, _)| other.cmp(one));
    let token = |((at, id), _): &(Cursor, OperationRow<'_>)| format!("{}.{id}", at.0);
    let page = request.list(state.index, rows.into_iter(), token, |(_, row)| {
        Some(view::operation(&state, row))
    })?;
    ctx.page(&page)
}

fn find_operation<'a>(ctx: &Ctx, state: &'a State, id: &str) -> Result<OperationRow<'a>, ApiError> {
    let row = OperationRow::find(state, id).filter(|row| ctx.can_see(row.key()));
    row.ok_or_else(|| {
        ApiError::not_found(
            "operation not found; finished operations are retained for a limited time",
        )
    })
}

/// Get an operation. To wait for a change, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/operations/{id}", tag = "operations", operation_id = "get_operation", params(WatchQuery),
    responses((status = 200, body = Operation)))]
pub(crate) async fn get_operation(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let id = ctx.param("id")?.to_owned();
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let key = find_operation(&ctx, &state, &id)?.key().clone();
        let render =
            |state: &State| ctx.render(&view::operation(state, find_operation(&ctx, state, &id)?));
        state = watch::wait_for_change(
            &ctx,
            state,
            wait,
            |subject| watch::is_about(subject, &key),
            render,
        )
        .await?;
    }
    ctx.object(
        &state,
        &view::operation(&state, find_operation(&ctx, &state, &id)?),
    )
}

/// Cancel a deployment, build, job run or backup operation. The previous release and the previous data are kept or
/// restored.
#[utoipa::path(post, path = "/v1/operations/{id}:cancel", tag = "operations", operation_id = "cancel_operation", params(ChangeQuery),
    responses((status = 200, body = Operation)))]
pub(crate) async fn cancel_operation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let id = ctx.param("id")?.to_owned();
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let snapshot = ctx.store().state();
    let target = find_operation(&ctx, &snapshot, &id)?;
    let permission = match target {
        OperationRow::Run(_) => Permission::Run,
        OperationRow::Backup(..) => Permission::Backup,
        OperationRow::Deployment(_) | OperationRow::Build(_) => Permission::Deploy,
    };
    ctx.require(permission, &Scope::for_workload(target.key()))?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let next = DeploymentId(ctx.store().env.new_id());
    let command = |state: &State| {
        let target = find_operation(&ctx, state, &id)?;
        if view::operation(state, target).state > OperationState::Working {
            return Err(ApiError::conflict("the operation has already finished"));
        }
        match target {
            // An abort applies to the workload's waiting deployment first, if there is one.
            OperationRow::Deployment(row)
                if state
                    .workload(&row.key)
                    .and_then(|w| w.held)
                    .is_some_and(|held| held != row.id) =>
            {
                Err(ApiError::conflict(
                    "a newer deployment of the workload is waiting; cancel that one first",
                ))
            }
            OperationRow::Deployment(row) => {
                let object_ref = ObjectRef::Workload(row.key.clone());
                let abort = Command::ControlDeployment {
                    key: row.key.clone(),
                    action: DeploymentAction::Abort,
                    reason: None,
                    deployment: next,
                };
                // Guard against a concurrent deploy, whose deployment would be aborted instead.
                Ok(Command::If {
                    etag: state.etag(&object_ref),
                    object: object_ref,
                    then: Box::new(abort),
                })
            }
            OperationRow::Build(row) => super::builds::cancellation(&ctx, state, row),
            OperationRow::Run(row) => Ok(Command::CancelRun {
                key: row.job.clone(),
                number: row.number,
            }),
            OperationRow::Backup(_, run) if !run.is_cancellable() => Err(ApiError::conflict(
                "the restore cannot be cancelled: the restored data is already in place",
            )
            .hint("to undo it, restore a backup from before this restore")),
            OperationRow::Backup(key, run) => Ok(Command::Backup {
                key: key.clone(),
                step: BackupStep::Cancel {
                    number: run.number,
                    start: next,
                },
            }),
        }
    };
    let committed = commit(&ctx, fingerprint, &query, command).await?;
    committed.respond(
        &ctx,
        &view::operation(
            &committed.state,
            find_operation(&ctx, &committed.state, &id)?,
        ),
    )
}
