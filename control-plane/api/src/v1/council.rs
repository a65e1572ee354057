//! Handlers for the Council itself: rounds on request, self-healing policies, right-sizing and forecasts.

use axum::response::Response;
use optimus_api_types::council::{
    CouncilRound, CouncilStatus, HealingPolicy, HealingPolicyRequest, Outlook,
};
use optimus_common::{NodeId, Span};
use optimus_control_plane::council::{all_subjects, read_sources, run_round};
use optimus_core::state::{Command, CommandError, CouncilChange, EnvironmentKey, State};
use optimus_insight::council::outlook;
use tokio::sync::Mutex;

use super::actions::read_empty_body;
use super::recommendations::is_visible;
use super::settings::{commit_update, read_body};
use super::{ReadQuery, reads};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};
use crate::request::lookup::find_node;

const WATCH_RANGE: (Span, Span) = (Span::secs(1), Span::secs(7 * 86_400));

/// Requests that read the history of many subjects run one at a time, so that they cannot occupy every core.
static LARGE_READ: Mutex<()> = Mutex::const_new(());

reads! {
    /// Query for forecasts.
    ForecastQuery {
        /// Only the forecast of this node, by name or ID.
        pub node: Option<String>,
    }
}

fn status(state: &State) -> CouncilStatus {
    CouncilStatus {
        paused_since: state.council.paused_since,
        weights: state.council.all_weights(),
    }
}

/// Get the minds' weights, and whether automatic actions are paused.
#[utoipa::path(get, path = "/v1/council", tag = "council", operation_id = "get_council", params(ReadQuery),
    responses((status = 200, body = CouncilStatus)))]
pub(crate) async fn get_council(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(ctx.query::<ReadQuery>()?.fresh()).await?;
    ctx.object(&state, &status(&state))
}

/// Pause all automatic actions in the cluster. Recommendations are still made.
#[utoipa::path(post, path = "/v1/council:pause", tag = "council", operation_id = "pause_council", params(ChangeQuery),
    responses((status = 200, body = CouncilStatus)))]
pub(crate) async fn pause_council(ctx: Ctx) -> Result<Response, ApiError> {
    set_paused(ctx, true).await
}

/// Resume automatic actions.
#[utoipa::path(post, path = "/v1/council:resume", tag = "council", operation_id = "resume_council", params(ChangeQuery),
    responses((status = 200, body = CouncilStatus)))]
pub(crate) async fn resume_council(ctx: Ctx) -> Result<Response, ApiError> {
    set_paused(ctx, false).await
}

async fn set_paused(mut ctx: Ctx, paused: bool) -> Result<Response, ApiError> {
    let bytes = read_empty_body(&mut ctx).await?;
    commit_update(
        ctx,
        &bytes,
        Command::Council(CouncilChange::SetPaused(paused)),
        |state| Some(status(state)),
    )
    .await
}

/// Deliberate now on everything that the caller can see. This updates recommendations, but applies none.
#[utoipa::path(post, path = "/v1/council:run", tag = "council", operation_id = "run_council", responses((status = 200, body = CouncilRound)))]
pub(crate) async fn run_council(mut ctx: Ctx) -> Result<Response, ApiError> {
    read_empty_body(&mut ctx).await?;
    let _turn = LARGE_READ.lock().await;
    let state = ctx.read(Freshness::default()).await?;
    let subjects = all_subjects(&state)
        .into_iter()
        .filter(|subject| is_visible(&ctx, subject))
        // A round can start automatic actions, so viewing a subject is not enough.
        .filter(|subject| {
            let scope = subject
                .workload()
                .map_or(Scope::Everything, Scope::for_workload);
            ctx.principal().may(Permission::Scale, &scope)
        })
        .collect();
    let deps = &ctx.shared.deps;
    let (round, _) = run_round(&deps.store, &*deps.agents, &deps.telemetry, subjects).await?;
    ctx.json(deps.store.state().index, &round)
}

fn environment_key(ctx: &Ctx) -> Result<EnvironmentKey, ApiError> {
    Ok(EnvironmentKey {
        project: ctx.name("project")?,
        environment: ctx.name("env")?,
    })
}

/// Get an environment's self-healing policy.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/healing", tag = "council", operation_id = "get_healing_policy",
    params(ReadQuery), responses((status = 200, body = HealingPolicy)))]
pub(crate) async fn get_healing_policy(ctx: Ctx) -> Result<Response, ApiError> {
    let key = environment_key(&ctx)?;
    let query = ctx.query::<ReadQuery>()?;
    let state = ctx.read(query.fresh()).await?;
    if !state.environments.contains_key(&key) {
        return Err(CommandError::NoSuchEnvironment(key).into());
    }
    ctx.object(&state, &state.council.policy(&key))
}

/// Change an environment's self-healing policy.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/healing:set", tag = "council", operation_id = "set_healing_policy",
    params(ChangeQuery), request_body = HealingPolicyRequest, responses((status = 200, body = HealingPolicy)))]
pub(crate) async fn set_healing_policy(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = environment_key(&ctx)?;
    let (bytes, change) = read_body::<HealingPolicyRequest>(&mut ctx).await?;
    if change
        .watch
        .is_some_and(|watch| watch < WATCH_RANGE.0 || watch > WATCH_RANGE.1)
    {
        return Err(ApiError::bad_request(format!(
            "`watch` must be between {} and {}",
            WATCH_RANGE.0, WATCH_RANGE.1
        )));
    }
    let command = Command::Council(CouncilChange::SetPolicy {
        environment: key.clone(),
        change,
    });
    commit_update(ctx, &bytes, command, |state| {
        Some(state.council.policy(&key))
    })
    .await
}

/// Get a workload's right size and its forecasts, from the history of its metrics.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/outlook", tag = "council",
    operation_id = "get_workload_outlook", params(ReadQuery), responses((status = 200, body = Outlook)))]
pub(crate) async fn get_workload_outlook(ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let query = ctx.query::<ReadQuery>()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    if state.workload(&key).is_none() {
        return Err(CommandError::NoSuchWorkload(key).into());
    }
    let found = read_sources(
        state.clone(),
        &ctx.shared.deps.telemetry,
        now,
        move |sources| outlook::of_workload(sources, &key),
    )
    .await;
    ctx.json(state.index, &found)
}

/// Get the forecasts for the loss of a node in each pool, and for each node's data disk.
#[utoipa::path(get, path = "/v1/council/outlook", tag = "council", operation_id = "get_cluster_outlook", params(ForecastQuery),
    responses((status = 200, body = Outlook)))]
pub(crate) async fn get_cluster_outlook(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ForecastQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    let node: Option<NodeId> = query
        .node
        .as_ref()
        .map(|node| find_node(&state, node).map(|row| row.id))
        .transpose()?;
    let _turn = if node.is_none() {
        Some(LARGE_READ.lock().await)
    } else {
        None
    };
    let forecasts = read_sources(
        state.clone(),
        &ctx.shared.deps.telemetry,
        now,
        move |sources| match node {
            Some(node) => Vec::from_iter(outlook::disk(sources, node)),
            None => outlook::node_loss(sources)
                .into_iter()
                .chain(
                    sources
                        .state
                        .nodes
                        .keys()
                        .filter_map(|id| outlook::disk(sources, *id)),
                )
                .collect(),
        },
    )
    .await;
    ctx.json(
        state.index,
        &Outlook {
            forecasts,
            ..Outlook::default()
        },
    )
}
