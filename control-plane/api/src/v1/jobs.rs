//! Handlers for jobs and their runs.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use base64::Engine as _;
use optimus_api_types::v1::{Job, JobRun, Page, RunRequest, RunResponse};
use optimus_common::{RunId, WorkloadKey};
use optimus_core::state::{self, Command, JobRunRequest, State};
use optimus_insight::view;

use super::workloads::parse_key;
use super::{ListQuery, ReadQuery, ScopedQuery, WatchQuery, actions};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;
use crate::request::watch;

/// List jobs with their schedule and latest run, by project, environment and name.
#[utoipa::path(get, path = "/v1/jobs", tag = "jobs", operation_id = "list_jobs", params(ScopedQuery),
    responses((status = 200, body = Page<Job>)))]
pub(crate) async fn list_jobs(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "jobs")?;
    let after = request.after.as_deref().map(parse_key).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    // Every job has a row from its first reconcile pass on. Each job that is filtered out costs one comparison.
    let rows = state
        .jobs
        .range((from, Bound::Unbounded))
        .filter_map(|(key, _)| state.workload(key));
    let rows = rows.filter(|row| {
        query.matches_environment(&row.key.project, &row.key.environment) && ctx.can_see(&row.key)
    });
    let page = request.list(
        state.index,
        rows,
        |row: &&Arc<state::Workload>| row.key.to_string(),
        |row| view::job(&state, row, now),
    )?;
    ctx.page(&page)
}

fn find_job<'a>(state: &'a State, key: &WorkloadKey) -> Result<&'a Arc<state::Workload>, ApiError> {
    let row = state
        .workload(key)
        .ok_or_else(|| ApiError::not_found(format!("workload {key} not found")))?;
    let is_job = state
        .release(key, row.release)
        .is_some_and(|r| r.spec.kind == optimus_common::spec::Kind::Job);
    if is_job {
        Ok(row)
    } else {
        Err(ApiError::conflict(format!("{key} is not a job")).hint("`optimus jobs` lists the jobs"))
    }
}

/// List a job's retained runs, newest first.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/runs", tag = "jobs", operation_id = "list_runs",
    params(ListQuery), responses((status = 200, body = Page<JobRun>)))]
pub(crate) async fn list_runs(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let request = query.page(&ctx, format!("runs {key}"))?;
    let after: Option<u64> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    find_job(&state, &key)?;
    let now = ctx.store().env.clock.now();
    let rows = state
        .runs_of(&key)
        .rev()
        .filter(|run| after.is_none_or(|after| run.number < after));
    let page = request.list(
        state.index,
        rows,
        |run: &&Arc<state::JobRun>| run.number.to_string(),
        |run| Some(view::job_run(&state, run, now)),
    )?;
    ctx.page(&page)
}

fn run_number_param(ctx: &Ctx) -> Result<u64, ApiError> {
    ctx.param("number")?
        .parse()
        .map_err(|_| ApiError::bad_request("the run must be a number, such as 12"))
}

fn find_run<'a>(
    state: &'a State,
    key: &WorkloadKey,
    number: u64,
) -> Result<&'a Arc<state::JobRun>, ApiError> {
    find_job(state, key)?;
    state.run(key, number).ok_or_else(|| {
        ApiError::not_found(format!(
            "run {number} of {key} not found; finished runs are retained for a limited time"
        ))
        .hint(format!("`optimus runs {key}` lists the retained runs"))
    })
}

/// Get a run. To wait for a change, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/runs/{number}", tag = "jobs",
    operation_id = "get_run", params(WatchQuery), responses((status = 200, body = JobRun)))]
pub(crate) async fn get_run(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let number = run_number_param(&ctx)?;
    let mut state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let render =
            |state: &State| ctx.render(&view::job_run(state, find_run(state, &key, number)?, now));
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
        &view::job_run(&state, find_run(&state, &key, number)?, now),
    )
}

/// Start a run of a job. The run is queued if the concurrency limit is reached, and rejected (429) if the queue is
/// full.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:run", tag = "jobs", operation_id = "start_run",
    params(ChangeQuery), request_body = Option<RunRequest>, responses((status = 200, body = RunResponse)))]
pub(crate) async fn start_run(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let RunRequest { params, payload } = if bytes.is_empty() {
        RunRequest::default()
    } else {
        json::parse(&bytes)?
    };
    let payload = match payload {
        Some(text) => {
            let decoded = base64::engine::general_purpose::STANDARD.decode(text);
            Some(Arc::new(decoded.map_err(|_| {
                ApiError::bad_request("`payload` is not base64")
            })?))
        }
        None => None,
    };
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    // A retry requests the same run.
    let id = RunId(fingerprint.id().0);
    let request = JobRunRequest {
        key: key.clone(),
        id,
        params,
        payload,
    };
    let committed = commit(&ctx, fingerprint, &query, |_| {
        Ok(Command::StartRun(request))
    })
    .await?;
    let state = &committed.state;
    let Some(run) = state.runs_of(&key).rev().find(|run| run.id == id) else {
        return Err(ApiError::not_found(format!(
            "the run of {key} that this request started is no longer retained"
        )));
    };
    let response = run_response(&ctx, &committed, run)?;
    Ok(committed.with_operation_location(&ctx, response, Some(view::OperationRow::Run(run))))
}

/// Cancel a queued or active run and stop its replicas.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/runs/{number}:cancel", tag = "jobs",
    operation_id = "cancel_run", params(ChangeQuery), responses((status = 200, body = RunResponse)))]
pub(crate) async fn cancel_run(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let number = run_number_param(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let command = Command::CancelRun {
        key: key.clone(),
        number,
    };
    let committed = commit(&ctx, fingerprint, &query, |state| {
        find_run(state, &key, number).map(|_| command)
    })
    .await?;
    run_response(&ctx, &committed, find_run(&committed.state, &key, number)?)
}

fn run_response(
    ctx: &Ctx,
    committed: &Committed,
    run: &state::JobRun,
) -> Result<Response, ApiError> {
    let run = view::job_run(&committed.state, run, ctx.store().env.clock.now());
    committed.respond(
        ctx,
        &RunResponse {
            index: committed.index(),
            run,
            changed: committed.has_changed(),
        },
    )
}

/// Get a job.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/job", tag = "jobs", operation_id = "get_job",
    params(ReadQuery), responses((status = 200, body = Job)))]
pub(crate) async fn get_job(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    let job = view::job(&state, find_job(&state, &key)?, ctx.store().env.clock.now());
    ctx.object(
        &state,
        &job.ok_or_else(|| ApiError::conflict(format!("{key} is not a job")))?,
    )
}
