//! Handlers for source builds and their logs.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use optimus_api_types::v1::{Build, LogRecord, Page};
use optimus_common::protocol::{BuildLogRequest, LogLine};
use optimus_common::{BuildId, Reason};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_core::state::{self, BuildStep, Command, State};
use optimus_insight::view;
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::IntoParams;

use super::{ScopedQuery, WatchQuery, actions};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::ndjson::{self, HEARTBEAT_INTERVAL};
use crate::request::watch;
use crate::v1::logs::TAIL_MAX;

/// Time limit for the node to start its response.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct BuildLogQuery {
    /// Keep streaming new lines until the build ends.
    #[serde(default)]
    pub follow: bool,
    /// Return only this many lines from the end of the log.
    pub tail: Option<u32>,
}

/// List builds, newest first. Finished builds are retained for a limited time.
#[utoipa::path(get, path = "/v1/builds", tag = "builds", operation_id = "list_builds", params(ScopedQuery),
    responses((status = 200, body = Page<Build>)))]
pub(crate) async fn list_builds(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "builds")?;
    let after: Option<BuildId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let until = after.map_or(Bound::Unbounded, Bound::Excluded);
    let rows = state
        .builds
        .range((Bound::Unbounded, until))
        .rev()
        .map(|(_, row)| row);
    let rows = rows.filter(|row| {
        query.matches_environment(&row.key.project, &row.key.environment) && ctx.can_see(&row.key)
    });
    let page = request.list(
        state.index,
        rows,
        |row: &&Arc<state::Build>| row.id.to_string(),
        |row| Some(view::build(&state, row)),
    )?;
    ctx.page(&page)
}

fn build_id_param(ctx: &Ctx) -> Result<BuildId, ApiError> {
    ctx.param("id")?.parse().map_err(|_| {
        ApiError::bad_request("the build ID must be a UUID; GET /v1/builds lists the builds")
    })
}

fn find_build<'a>(
    ctx: &Ctx,
    state: &'a State,
    id: BuildId,
) -> Result<&'a Arc<state::Build>, ApiError> {
    let row = state.builds.get(&id).filter(|row| ctx.can_see(&row.key));
    row.ok_or_else(|| {
        ApiError::not_found(format!(
            "build {id} not found; finished builds are retained for a limited time"
        ))
    })
}

/// Get a build. To wait for a change, pass `wait` with `index` or `If-None-Match`.
#[utoipa::path(get, path = "/v1/builds/{id}", tag = "builds", operation_id = "get_build", params(WatchQuery),
    responses((status = 200, body = Build)))]
pub(crate) async fn get_build(ctx: Ctx) -> Result<Response, ApiError> {
    let query: WatchQuery = ctx.query()?;
    let id = build_id_param(&ctx)?;
    let mut state = ctx.read(query.fresh()).await?;
    if let Some(wait) = watch::parse_long_poll(query.index, query.wait, &ctx.parts.headers)? {
        let key = find_build(&ctx, &state, id)?.key.clone();
        let render = |state: &State| ctx.render(&view::build(state, find_build(&ctx, state, id)?));
        state = watch::wait_for_change(
            &ctx,
            state,
            wait,
            |subject| watch::is_about(subject, &key),
            render,
        )
        .await?;
    }
    ctx.object(&state, &view::build(&state, find_build(&ctx, &state, id)?))
}

/// Cancel a build. Deployments that wait for it are cancelled too. Running replicas are not affected.
#[utoipa::path(post, path = "/v1/builds/{id}:cancel", tag = "builds", operation_id = "cancel_build", params(ChangeQuery),
    responses((status = 200, body = Build)))]
pub(crate) async fn cancel_build(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let id = build_id_param(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let key = find_build(&ctx, &ctx.store().state(), id)?.key.clone();
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(key.project, key.environment),
    )?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        cancellation(&ctx, state, find_build(&ctx, state, id)?)
    })
    .await?;
    committed.respond(
        &ctx,
        &view::build(&committed.state, find_build(&ctx, &committed.state, id)?),
    )
}

/// Returns the command that cancels a build. Environments with the same source share a build, so the caller must be
/// allowed to deploy to each one that waits for it.
pub(super) fn cancellation(
    ctx: &Ctx,
    state: &State,
    build: &state::Build,
) -> Result<Command, ApiError> {
    let is_needed_elsewhere = state.deployments_awaiting(build).any(|held| {
        !ctx.principal()
            .may(Permission::Deploy, &Scope::for_workload(&held.key))
    });
    if is_needed_elsewhere {
        return Err(ApiError::forbidden(
            "an environment to which you cannot deploy also waits for this build",
            "abort your own deployment instead",
        ));
    }
    Ok(Command::Build {
        id: build.id,
        step: BuildStep::Cancel {
            reason: Reason::Aborted { why: None },
        },
    })
}

/// Stream a build's logs as NDJSON. The node that ran the build retains them for a limited time.
///
/// With `follow`, a blank line is sent after every 10 s of silence.
#[utoipa::path(get, path = "/v1/builds/{id}/logs", tag = "builds", operation_id = "build_logs", params(BuildLogQuery),
    responses((status = 200, body = LogRecord, content_type = "application/x-ndjson")))]
pub(crate) async fn build_logs(ctx: Ctx) -> Result<Response, ApiError> {
    let BuildLogQuery { follow, tail } = ctx.query()?;
    if tail.is_some_and(|tail| tail > TAIL_MAX) {
        return Err(ApiError::bad_request(format!(
            "query: tail must be at most {TAIL_MAX}"
        )));
    }
    let id = build_id_param(&ctx)?;
    let state = ctx.read(Freshness::default()).await?;
    let build = find_build(&ctx, &state, id)?;
    ctx.require(
        Permission::Logs,
        &Scope::Environment(build.key.project.clone(), build.key.environment.clone()),
    )?;
    let Some(node) = build.node else {
        return Err(
            ApiError::conflict("the build has not started on a node yet")
                .hint("GET the build with `wait`"),
        );
    };
    let permit = ctx.begin_wait()?;
    let opening = ctx.shared.deps.agents.build_log(
        node,
        BuildLogRequest {
            build: id,
            tail,
            follow,
        },
    );
    let mut chunks = tokio::time::timeout(OPEN_TIMEOUT, opening)
        .await
        .unwrap_or(Err(AgentCallError::TimedOut))?;
    Ok(ndjson::respond(
        &ctx,
        state.index,
        permit,
        move |lines| async move {
            let mut last_sent = Instant::now();
            loop {
                tokio::select! {
                    () = lines.ended() => return,
                    chunk = chunks.recv() => {
                        let Some(chunk) = chunk else { return };
                        let records: Vec<LogRecord> = chunk.lines.into_iter().map(record).collect();
                        if !lines.send(&records).await {
                            return;
                        }
                    }
                    () = tokio::time::sleep_until(last_sent + HEARTBEAT_INTERVAL) => if !lines.heartbeat().await {
                        return;
                    },
                }
                last_sent = Instant::now();
            }
        },
    ))
}

fn record(line: LogLine) -> LogRecord {
    let LogLine { at, stderr, text } = line;
    LogRecord {
        at,
        replica: "build".into(),
        stream: if stderr { "stderr" } else { "stdout" }.into(),
        text,
        ..LogRecord::default()
    }
}
