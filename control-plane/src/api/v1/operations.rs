//! Long-running operations of all kinds in one list, so that a client can wait for or cancel one without knowing its
//! kind.

use axum::response::Response;
use optimus_common::api::v1::{Operation, OperationState, Page};
use optimus_common::{DeploymentId, Reason, Timestamp};
use optimus_core::state::{BackupStep, BuildStep, Command, Row, State, Steering};
use optimus_core::view::{self, Work};

use super::{ScopedQuery, WatchQuery, actions};
use crate::api::context::{Ctx, to_json};
use crate::api::idempotency::{self, ChangeQuery, Identity};
use crate::api::problem::ApiError;
use crate::api::watch;
use crate::auth::{Permission, Scope};

/// An operation's position in the list, as stored in a page token.
type Place = (Timestamp, String);

fn place(work: &Work<'_>) -> Place {
    (work.created_at(), work.id())
}

fn after(token: &str) -> Option<Place> {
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
    let last = last.map(|text| after(&text).ok_or_else(|| ApiError::bad_request("query: page_token is not one of ours"))).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let wanted = |work: &Work<'_>| query.takes(&work.key().project, &work.key().environment) && ctx.sees(work.key());
    let mut rows: Vec<(Place, Work<'_>)> = Work::all(&state).filter(wanted).map(|work| (place(&work), work)).collect();
    rows.retain(|(place, _)| last.as_ref().is_none_or(|last| place < last));
    rows.sort_unstable_by(|(one, _), (other, _)| other.cmp(one));
    let token = |((at, id), _): &(Place, Work<'_>)| format!("{}.{id}", at.0);
    let page = request.list(state.index, rows.into_iter(), token, |(_, work)| Some(view::operation(&state, work)))?;
    ctx.page(&page)
}

fn the_work<'a>(ctx: &Ctx, state: &'a State, id: &str) -> Result<Work<'a>, ApiError> {
    let work = Work::find(state, id).filter(|work| ctx.sees(work.key()));
    work.ok_or_else(|| ApiError::not_found("there is no such operation; ended ones are kept for a while only"))
}

/// Get an operation. To wait for a change, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/operations/{id}", tag = "operations", operation_id = "get_operation", params(WatchQuery),
    responses((status = 200, body = Operation)))]
pub(crate) async fn get_operation(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let id = ctx.param("id")?.to_owned();
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::wanted(query.index, query.wait, &ctx.parts.headers)? {
        let key = the_work(&ctx, &state, &id)?.key().clone();
        let render = |state: &State| to_json(&view::operation(state, the_work(&ctx, state, &id)?));
        state = watch::changed(&ctx, state, wait, |subject| watch::is_about(subject, &key), render).await?;
    }
    ctx.object(&state, &view::operation(&state, the_work(&ctx, &state, &id)?))
}

/// Cancel a deployment, build, job run or backup operation. The previous release and the previous data are kept or
/// restored.
#[utoipa::path(post, path = "/v1/operations/{id}:cancel", tag = "operations", operation_id = "cancel_operation", params(ChangeQuery),
    responses((status = 200, body = Operation)))]
pub(crate) async fn cancel_operation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let id = ctx.param("id")?.to_owned();
    let bytes = actions::no_body(&mut ctx).await?;
    let known = ctx.store().state();
    let work = the_work(&ctx, &known, &id)?;
    let permission = match work {
        Work::Run(_) => Permission::Run,
        Work::Backup(..) => Permission::Backup,
        Work::Deployment(_) | Work::Build(_) => Permission::Deploy,
    };
    ctx.allow(permission, &Scope::of(work.key()))?;
    let identity = Identity::of(&ctx, &bytes)?;
    let next = DeploymentId(ctx.store().env.new_id());
    let command = |state: &State| {
        let work = the_work(&ctx, state, &id)?;
        if view::operation(state, work).state > OperationState::Working {
            return Err(ApiError::conflict("it is over already"));
        }
        match work {
            // An abort applies to the workload's waiting deployment first, if there is one.
            Work::Deployment(row) if state.workload(&row.key).and_then(|w| w.held).is_some_and(|held| held != row.id) => {
                Err(ApiError::conflict("a newer deployment of the workload waits; cancel that one first"))
            }
            Work::Deployment(row) => {
                let row_of = Row::Workload(row.key.clone());
                let abort = Command::Steer { key: row.key.clone(), act: Steering::Abort, why: None, deployment: next };
                // Guard against a concurrent deploy, whose deployment would be aborted instead.
                Ok(Command::If { stamp: state.stamp(&row_of), row: row_of, then: Box::new(abort) })
            }
            Work::Build(row) => Ok(Command::Build { id: row.id, step: BuildStep::Cancel { reason: Reason::CalledOff { why: None } } }),
            Work::Run(row) => Ok(Command::CancelRun { key: row.job.clone(), number: row.number }),
            Work::Backup(_, run) if !run.may_be_called_off() => {
                Err(ApiError::conflict("what was restored has its place already").hint("restore the backup of before that"))
            }
            Work::Backup(key, run) => {
                Ok(Command::Backup { key: key.clone(), step: BackupStep::Cancel { number: run.number, start: next } })
            }
        }
    };
    let committed = idempotency::commit(&ctx, identity, &query, command).await?;
    committed.answer(&ctx, &view::operation(&committed.state, the_work(&ctx, &committed.state, &id)?))
}
