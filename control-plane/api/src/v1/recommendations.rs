//! Handlers for the Council's recommendations. The permission that a request needs depends on the recommendation.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::council::{
    ApplyRecommendationResponse, CouncilAction, CouncilReplay, CouncilSubject, Recommendation,
    RecommendationRequest, SnoozeRequest,
};
use optimus_api_types::v1::{ActionResponse, Page};
use optimus_common::{DeploymentId, Name};
use optimus_core::state::{
    Applicant, Command, CommandError, CouncilChange, CouncilError, RecommendationKey,
    RecommendationRow, State,
};
use optimus_insight::{council, view};

use super::deployment_actions::REASON_MAX;
use super::settings::read_body;
use super::{ReadQuery, reads};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;

reads! {
    /// Query for a list of recommendations.
    RecommendationQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// Filter by workload name.
        pub workload: Option<Name>,
        /// Only the recommendations about this node, by name or ID.
        pub node: Option<String>,
        /// Include snoozed, dismissed and closed recommendations.
        pub all: Option<bool>,
    }
}

pub(super) fn is_visible(ctx: &Ctx, subject: &CouncilSubject) -> bool {
    subject.workload().map_or_else(
        || ctx.principal().may(Permission::Nodes, &Scope::Everything),
        |key| ctx.can_see(key),
    )
}

/// Returns the recommendation in the request's path. One that the caller may not see does not exist.
fn find(ctx: &Ctx, state: &State) -> Result<(RecommendationKey, Arc<RecommendationRow>), ApiError> {
    let id: u64 = ctx
        .param("recommendation")?
        .parse()
        .map_err(|_| ApiError::bad_request("recommendation: expected a number"))?;
    let found = state
        .council
        .recommendations
        .iter()
        .find(|(key, _)| key.1 == id && is_visible(ctx, &key.0));
    let missing = || {
        ApiError::not_found(format!("recommendation {id} not found"))
            .hint("`optimus council ls --all` lists the recommendations")
    };
    found
        .map(|(key, row)| (key.clone(), row.clone()))
        .ok_or_else(missing)
}

fn render(ctx: &Ctx, state: &State) -> Result<Recommendation, ApiError> {
    let (key, row) = find(ctx, state)?;
    Ok(view::recommendation(
        state,
        &key,
        &row,
        ctx.store().env.clock.now(),
    ))
}

/// List recommendations, newest first. By default, only those that are open or whose outcome is being watched.
#[utoipa::path(get, path = "/v1/recommendations", tag = "council", operation_id = "list_recommendations", params(RecommendationQuery),
    responses((status = 200, body = Page<Recommendation>)))]
pub(crate) async fn list_recommendations(ctx: Ctx) -> Result<Response, ApiError> {
    use optimus_api_types::council::RecommendationStatus::Dismissed;
    let query: RecommendationQuery = ctx.query()?;
    let RecommendationQuery {
        project,
        environment,
        workload,
        node,
        all,
        ..
    } = &query;
    let request = query.page_of(
        &ctx,
        format!("recommendations {project:?} {environment:?} {workload:?} {node:?} {all:?}"),
    )?;
    let after = request.after::<u64>()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    if node.is_some() {
        ctx.require(Permission::Nodes, &Scope::Everything)?;
    }
    let node = node
        .as_ref()
        .map(|node| find_node(&state, node).map(|row| CouncilSubject::Node(row.id)))
        .transpose()?;
    let is_selected = |subject: &CouncilSubject| {
        let names = subject.workload().map_or([None; 3], |key| {
            [
                Some(&key.project),
                Some(&key.environment),
                Some(&key.workload),
            ]
        });
        let has_names = [project, environment, workload]
            .into_iter()
            .zip(names)
            .all(|(wanted, name)| wanted.is_none() || wanted.as_ref() == name);
        has_names && node.as_ref().is_none_or(|node| node == subject) && is_visible(&ctx, subject)
    };
    let is_listed = |row: &RecommendationRow| {
        *all == Some(true) || (row.is_live() && row.status != Dismissed && !row.is_snoozed(now))
    };
    let rows = state
        .council
        .recommendations
        .iter()
        .filter(|(key, row)| after.is_none_or(|after| key.1 < after) && is_listed(row));
    let mut rows: Vec<_> = rows.filter(|(key, _)| is_selected(&key.0)).collect();
    rows.sort_by_key(|(key, _)| Reverse(key.1));
    ctx.page(&request.list(
        state.index,
        rows.into_iter(),
        |(key, _)| key.1.to_string(),
        |(key, row)| Some(view::recommendation(&state, key, row, now)),
    )?)
}

/// Get a recommendation with its evidence, votes and outcome.
#[utoipa::path(get, path = "/v1/recommendations/{recommendation}", tag = "council", operation_id = "get_recommendation",
    params(ReadQuery), responses((status = 200, body = Recommendation)))]
pub(crate) async fn get_recommendation(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(ctx.query::<ReadQuery>()?.fresh()).await?;
    ctx.object(&state, &render(&ctx, &state)?)
}

/// Deliberate again on a recommendation's stored snapshot, and compare the result. This changes nothing.
#[utoipa::path(get, path = "/v1/recommendations/{recommendation}/replay", tag = "council", operation_id = "replay_recommendation",
    params(ReadQuery), responses((status = 200, body = CouncilReplay)))]
pub(crate) async fn replay_recommendation(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(ctx.query::<ReadQuery>()?.fresh()).await?;
    ctx.json(state.index, &council::replay(&find(&ctx, &state)?.1))
}

/// Apply a recommendation. A resize requires the `scale` permission, and a rollback `deploy`.
#[utoipa::path(post, path = "/v1/recommendations/{recommendation}:apply", tag = "council", operation_id = "apply_recommendation",
    params(ChangeQuery), request_body = Option<RecommendationRequest>, responses((status = 200, body = ApplyRecommendationResponse)))]
pub(crate) async fn apply_recommendation(ctx: Ctx) -> Result<Response, ApiError> {
    apply(ctx, false).await
}

/// Apply a recommendation despite a veto. This also requires the `approve` permission and a reason.
#[utoipa::path(post, path = "/v1/recommendations/{recommendation}:override", tag = "council", operation_id = "override_recommendation",
    params(ChangeQuery), request_body = RecommendationRequest, responses((status = 200, body = ApplyRecommendationResponse)))]
pub(crate) async fn override_recommendation(ctx: Ctx) -> Result<Response, ApiError> {
    apply(ctx, true).await
}

async fn apply(mut ctx: Ctx, overrides: bool) -> Result<Response, ApiError> {
    let (bytes, RecommendationRequest { revision, reason }) = read_request(&mut ctx).await?;
    if reason.is_some() != overrides {
        return Err(ApiError::bad_request(
            "`reason` is required to override a veto, and is not valid otherwise",
        ));
    }
    let deployment = DeploymentId(ctx.store().env.new_id());
    let committed = commit_change(&ctx, &bytes, revision, |key, row| {
        if let Some(workload) = key.0.workload().filter(|_| overrides) {
            ctx.require(Permission::Approve, &Scope::for_workload(workload))?;
        }
        Ok(CouncilChange::Apply {
            key,
            revision: row.revision,
            by: Applicant::User {
                override_reason: reason,
            },
            deployment,
        })
    })
    .await?;
    let state = &committed.state;
    let recommendation = render(&ctx, &committed.state)?;
    let deployment = recommendation
        .applied
        .as_ref()
        .and_then(|applied| state.deployments.get(&applied.deployment));
    let deployment = deployment.map(|row| view::deployment(state, row));
    let action = ActionResponse {
        report: None,
        others: vec![],
        index: committed.index(),
        deployment,
        changed: committed.has_changed(),
        hazards: vec![],
    };
    committed.respond(
        &ctx,
        &ApplyRecommendationResponse {
            recommendation,
            action,
        },
    )
}

/// Hide a recommendation for a while, during which it is not applied automatically. This requires the same permission
/// as applying it: `scale` for advice about a workload, and `nodes:admin` for a node or the cluster.
#[utoipa::path(post, path = "/v1/recommendations/{recommendation}:snooze", tag = "council", operation_id = "snooze_recommendation",
    params(ChangeQuery), request_body = SnoozeRequest, responses((status = 200, body = Recommendation)))]
pub(crate) async fn snooze_recommendation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, SnoozeRequest { duration }) = read_body(&mut ctx).await?;
    let until = ctx.store().env.clock.now() + duration;
    let committed = commit_change(&ctx, &bytes, None, |key, _| {
        Ok(CouncilChange::Snooze { key, until })
    })
    .await?;
    committed.respond(&ctx, &render(&ctx, &committed.state)?)
}

/// Hide a recommendation for as long as its cause lasts, and for at least 7 days. The permission is that of snoozing.
#[utoipa::path(post, path = "/v1/recommendations/{recommendation}:dismiss", tag = "council", operation_id = "dismiss_recommendation",
    params(ChangeQuery), request_body = Option<RecommendationRequest>, responses((status = 200, body = Recommendation)))]
pub(crate) async fn dismiss_recommendation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, RecommendationRequest { revision, reason }) = read_request(&mut ctx).await?;
    let committed = commit_change(&ctx, &bytes, revision, |key, _| {
        Ok(CouncilChange::Dismiss { key, reason })
    })
    .await?;
    committed.respond(&ctx, &render(&ctx, &committed.state)?)
}

async fn read_request(ctx: &mut Ctx) -> Result<(Vec<u8>, RecommendationRequest), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let request: RecommendationRequest = if bytes.is_empty() {
        RecommendationRequest::default()
    } else {
        json::parse(&bytes)?
    };
    if request.reason.as_ref().is_some_and(|reason| {
        reason.trim().is_empty() || reason.len() > REASON_MAX || reason.contains(char::is_control)
    }) {
        return Err(ApiError::bad_request(format!(
            "`reason` must be a single line of 1 to {REASON_MAX} bytes"
        )));
    }
    Ok((bytes, request))
}

/// Commits a change to the recommendation in the request's path, if the caller may perform its action.
async fn commit_change(
    ctx: &Ctx,
    body: &[u8],
    revision: Option<u64>,
    change: impl FnOnce(RecommendationKey, &RecommendationRow) -> Result<CouncilChange, ApiError>,
) -> Result<Committed, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let (key, row) = find(ctx, &*ctx.read(Freshness::default()).await?)?;
    match (key.0.workload(), row.deliberation.action) {
        (None, _) => ctx.require(Permission::NodesAdmin, &Scope::Everything)?,
        (Some(workload), Some(CouncilAction::RollBack { .. })) => {
            ctx.require(Permission::Deploy, &Scope::for_workload(workload))?
        }
        (Some(workload), _) => ctx.require(Permission::Scale, &Scope::for_workload(workload))?,
    }
    let fingerprint = RequestFingerprint::from_request(ctx, body)?;
    commit(ctx, fingerprint, &query, |_| {
        if revision.is_some_and(|seen| seen != row.revision) {
            return Err(CommandError::Council(CouncilError::Revised).into());
        }
        change(key, &row).map(Command::Council)
    })
    .await
}
