//! Handlers for pipeline runs.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::pipelines::{
    GitRef, PipelineActionRequest, PipelineRun, PipelineRunResponse, PipelineTrigger,
    StartPipelineRequest,
};
use optimus_api_types::v1::Page;
use optimus_common::Name;
use optimus_control_plane::git::is_ref_name;
use optimus_core::state::{self, Command, NewPipelineRun, PipelineChange, State};
use optimus_insight::view;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::WatchQuery;
use super::deployment_actions::REASON_MAX;
use super::repositories::{ProjectQuery, find_repository};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;
use crate::request::watch;

/// List pipeline runs, newest first. Each project retains a limited number of finished runs.
#[utoipa::path(get, path = "/v1/pipeline-runs", tag = "pipelines", operation_id = "list_pipeline_runs", params(ProjectQuery),
    responses((status = 200, body = Page<PipelineRun>)))]
pub(crate) async fn list_pipeline_runs(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ProjectQuery = ctx.query()?;
    let request = query.page(&ctx, "pipeline runs")?;
    let after: Option<u64> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let projects = state
        .pipelines
        .repositories
        .keys()
        .filter(|project| query.selects(&ctx, project));
    let runs = projects.flat_map(|project| state.pipeline_runs(project));
    let mut rows: Vec<&Arc<state::PipelineRun>> = runs
        .filter(|run| after.is_none_or(|after| run.created_index < after))
        .collect();
    rows.sort_unstable_by_key(|run| Reverse(run.created_index));
    ctx.page(&request.list(
        state.index,
        rows.into_iter(),
        |run| run.created_index.to_string(),
        |run| Some(view::pipeline_run(&state, run)),
    )?)
}

/// Get a pipeline run with its stages. To wait for a change, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/projects/{project}/pipeline-runs/{number}", tag = "pipelines", operation_id = "get_pipeline_run",
    params(WatchQuery), responses((status = 200, body = PipelineRun)))]
pub(crate) async fn get_pipeline_run(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let number = run_number(&ctx)?;
    let wait = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)?;
    let mut state = ctx.read(query.fresh()).await?;
    // The run's revision shows exactly whether it has changed since the client's index, so events are not consulted.
    let revision = find_run(&state, &project, number)?.revision;
    if let Some(mut wait) = wait.filter(|wait| wait.index.is_none_or(|index| revision <= index)) {
        wait.index = Some(state.index);
        let render = |state: &State| {
            ctx.render(&view::pipeline_run(
                state,
                find_run(state, &project, number)?,
            ))
        };
        state = watch::wait_for_change(&ctx, state, wait, |_| false, render).await?;
    }
    ctx.object(
        &state,
        &view::pipeline_run(&state, find_run(&state, &project, number)?),
    )
}

/// Start a pipeline run for the current commit of a branch or tag.
#[utoipa::path(post, path = "/v1/projects/{project}/pipeline-runs", tag = "pipelines", operation_id = "start_pipeline_run",
    params(ChangeQuery), request_body = Option<StartPipelineRequest>, responses((status = 200, body = PipelineRunResponse)))]
pub(crate) async fn start_pipeline_run(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let (fingerprint, StartPipelineRequest { branch, tag }) = read_optional_body(&mut ctx).await?;
    if branch
        .iter()
        .chain(&tag)
        .any(|name| !is_ref_name(&format!("refs/heads/{name}")))
    {
        return Err(ApiError::bad_request(
            "the branch or tag name is not valid in git",
        ));
    }
    let requested = match (branch, tag) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request(
                "specify at most one of `branch` and `tag`",
            ));
        }
        (Some(name), None) => Some(GitRef::Branch { name }),
        (None, Some(name)) => Some(GitRef::Tag { name }),
        (None, None) => None,
    };
    let git_ref = |state: &State| match &requested {
        Some(git_ref) => Ok(git_ref.clone()),
        None => find_repository(state, &project).map(|row| GitRef::Branch {
            name: row.settings.default_branch.clone(),
        }),
    };
    let start = |state: &State| {
        let trigger = PipelineTrigger::Manual;
        let by = Some(ctx.principal().name().to_string());
        let run = NewPipelineRun {
            git_ref: git_ref(state)?,
            sha: None,
            pull_request: None,
            reopened: false,
            trigger,
            by,
        };
        Ok(Command::Pipeline {
            project: project.clone(),
            change: PipelineChange::Start(run),
        })
    };
    let committed = commit(&ctx, fingerprint, &query, start).await?;
    let run = committed
        .state
        .started_run(&project, &git_ref(&committed.state)?, committed.index());
    respond(
        &ctx,
        &committed,
        run.ok_or_else(|| {
            ApiError::not_found("the pipeline run that this request started is no longer retained")
        })?,
    )
}

/// Cancel a pipeline run, and abort the builds, jobs and deployments of its current stage.
#[utoipa::path(post, path = "/v1/projects/{project}/pipeline-runs/{number}:cancel", tag = "pipelines",
    operation_id = "cancel_pipeline_run", params(ChangeQuery), request_body = Option<PipelineActionRequest>,
    responses((status = 200, body = PipelineRunResponse)))]
pub(crate) async fn cancel_pipeline_run(ctx: Ctx) -> Result<Response, ApiError> {
    commit_run_action(
        ctx,
        |run, by, PipelineActionRequest { stage, reason }| match stage {
            Some(_) => Err(ApiError::bad_request(
                "`stage` is only valid for a retry or an approval",
            )),
            None => Ok(PipelineChange::Cancel { run, by, reason }),
        },
    )
    .await
}

/// Retry a failed or cancelled pipeline run from a stage, with the same commit.
#[utoipa::path(post, path = "/v1/projects/{project}/pipeline-runs/{number}:retry", tag = "pipelines",
    operation_id = "retry_pipeline_run", params(ChangeQuery), request_body = Option<PipelineActionRequest>,
    responses((status = 200, body = PipelineRunResponse)))]
pub(crate) async fn retry_pipeline_run(ctx: Ctx) -> Result<Response, ApiError> {
    commit_run_action(
        ctx,
        |run, by, PipelineActionRequest { stage, reason }| match reason {
            Some(_) => Err(ApiError::bad_request(
                "`reason` is only valid for a cancellation or an approval",
            )),
            None => Ok(PipelineChange::Retry { run, stage, by }),
        },
    )
    .await
}

/// Approve the waiting stage of a pipeline run. A deployment to a protected environment needs its own approval.
#[utoipa::path(post, path = "/v1/projects/{project}/pipeline-runs/{number}:approve", tag = "pipelines",
    operation_id = "approve_pipeline_run", params(ChangeQuery), request_body = Option<PipelineActionRequest>,
    responses((status = 200, body = PipelineRunResponse)))]
pub(crate) async fn approve_pipeline_run(ctx: Ctx) -> Result<Response, ApiError> {
    commit_run_action(ctx, |run, by, PipelineActionRequest { stage, reason }| {
        Ok(PipelineChange::Approve {
            run,
            stage,
            by,
            reason,
        })
    })
    .await
}

/// Accept the hazards that hold a pipeline run, by naming all of them in `accept`. This does not replace an approval.
#[utoipa::path(post, path = "/v1/projects/{project}/pipeline-runs/{number}:accept", tag = "pipelines",
    operation_id = "accept_pipeline_run", params(ChangeQuery), responses((status = 200, body = PipelineRunResponse)))]
pub(crate) async fn accept_pipeline_run(ctx: Ctx) -> Result<Response, ApiError> {
    let names = ctx.accepted.clone();
    commit_run_action(ctx, |run, by, request| {
        match request == PipelineActionRequest::default() {
            true => Ok(PipelineChange::Accept { run, names, by }),
            false => Err(ApiError::bad_request("an acceptance has only `accept`")),
        }
    })
    .await
}

/// Commits the change that `make_change` builds from the run's number, the caller's name and the request body.
async fn commit_run_action(
    mut ctx: Ctx,
    make_change: impl FnOnce(u64, String, PipelineActionRequest) -> Result<PipelineChange, ApiError>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let number = run_number(&ctx)?;
    let (fingerprint, request) = read_optional_body::<PipelineActionRequest>(&mut ctx).await?;
    for (field, text) in [("stage", &request.stage), ("reason", &request.reason)] {
        if text
            .as_ref()
            .is_some_and(|text| text.len() > REASON_MAX || text.contains(char::is_control))
        {
            return Err(ApiError::bad_request(format!(
                "`{field}` must be a single line of at most {REASON_MAX} bytes"
            )));
        }
    }
    let command = Command::Pipeline {
        project: project.clone(),
        change: make_change(number, ctx.principal().name().to_string(), request)?,
    };
    let committed = commit(&ctx, fingerprint, &query, |state| {
        find_run(state, &project, number).map(|_| command)
    })
    .await?;
    respond(
        &ctx,
        &committed,
        find_run(&committed.state, &project, number)?,
    )
}

async fn read_optional_body<T: DeserializeOwned + Serialize + Default>(
    ctx: &mut Ctx,
) -> Result<(RequestFingerprint, T), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let request = if bytes.is_empty() {
        T::default()
    } else {
        json::parse(&bytes)?
    };
    Ok((RequestFingerprint::from_request(ctx, &bytes)?, request))
}

fn respond(
    ctx: &Ctx,
    committed: &Committed,
    run: &state::PipelineRun,
) -> Result<Response, ApiError> {
    let run = view::pipeline_run(&committed.state, run);
    committed.respond(
        ctx,
        &PipelineRunResponse {
            index: committed.index(),
            run,
            changed: committed.has_changed(),
        },
    )
}

fn run_number(ctx: &Ctx) -> Result<u64, ApiError> {
    ctx.param("number")?
        .parse()
        .map_err(|_| ApiError::bad_request("the run number must be a positive integer"))
}

fn find_run<'a>(
    state: &'a State,
    project: &Name,
    number: u64,
) -> Result<&'a Arc<state::PipelineRun>, ApiError> {
    state.pipeline_run(project, number).ok_or_else(|| {
        ApiError::not_found(format!(
            "pipeline run {number} not found in project {project}"
        ))
        .hint("`optimus pipelines` lists the retained runs")
    })
}
