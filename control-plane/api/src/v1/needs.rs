//! Handlers that compare what workloads need with what the nodes can provide.

use axum::response::Response;
use optimus_api_types::v1::{DatabaseOffers, DeployRequest, NeedsResponse};
use optimus_common::WorkloadKey;
use optimus_common::spec::database::Engine;
use optimus_insight::view;

use super::ReadQuery;
use super::deploy::{apply_environment_defaults, validate_request};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};

/// List the runtimes, database servers, PHP extensions and container engines that a deploy needs and no node can
/// provide. Changes nothing.
///
/// The artifacts need not be uploaded yet, so any digest can stand for one.
#[utoipa::path(post, path = "/v1/needs:check", tag = "workloads", operation_id = "check_needs", request_body = DeployRequest,
    responses((status = 200, body = NeedsResponse)))]
pub(crate) async fn check_needs(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: DeployRequest = json::parse(&bytes)?;
    validate_request(&request)?;
    let project = request.spec.project.clone();
    let environment = request.spec.environment.clone();
    let scope = Scope::Environment(project.clone(), environment.clone());
    ctx.require(Permission::Deploy, &scope)?;
    let state = ctx.read(Freshness::default()).await?;
    let spec = apply_environment_defaults(&state, request.spec, &request.unsaid)?;
    let unmet = spec.workloads.into_iter().filter_map(|(workload, spec)| {
        let key = WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload,
        };
        view::planned_need(&state, &key, &state.merged_spec(&key, &spec))
    });
    let unmet = unmet.collect();
    ctx.json(state.index, &NeedsResponse { unmet })
}

/// Get the version of each database engine that the nodes of the default pool can run.
#[utoipa::path(get, path = "/v1/database-offers", tag = "databases", operation_id = "get_database_offers", params(ReadQuery),
    responses((status = 200, body = DatabaseOffers)))]
pub(crate) async fn get_database_offers(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let offers = Engine::ALL.map(|engine| view::database_offer(&state, engine));
    let offers = offers.into();
    ctx.json(state.index, &DatabaseOffers { offers })
}
