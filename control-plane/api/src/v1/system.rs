//! Handlers for the server itself: health, version, metrics, OpenAPI document and status.

use axum::body::Body;
use axum::response::Response;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use optimus_api_types::v1::{ClusterStatus, Version};
use optimus_insight::view;

use super::ReadQuery;
use super::problems::with_health;
use crate::problem::{ApiError, RETRY_DEFAULT};
use crate::request::context::Ctx;
use crate::request::route::{CLI_MIN, LATEST_VERSION};

fn text_response(kind: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Check that the server process is alive.
#[utoipa::path(get, path = "/healthz", tag = "server", operation_id = "healthz",
    responses((status = 200, description = "The server process is alive.", body = String, content_type = "text/plain")))]
pub(crate) async fn healthz(_ctx: Ctx) -> Result<Response, ApiError> {
    Ok(text_response("text/plain; charset=utf-8", "ok\n"))
}

/// Check that this server can accept writes, which requires a known leader.
#[utoipa::path(get, path = "/readyz", tag = "server", operation_id = "readyz",
    responses((status = 200, description = "The control plane has a leader.", body = String, content_type = "text/plain")))]
pub(crate) async fn readyz(ctx: Ctx) -> Result<Response, ApiError> {
    match ctx.store().leader() {
        Some(_) => Ok(text_response("text/plain; charset=utf-8", "ready\n")),
        None => Err(optimus_control_plane::store::ProposeError::NoLeader {
            retry_after: RETRY_DEFAULT.into(),
        }
        .into()),
    }
}

/// Get the server and API versions.
#[utoipa::path(get, path = "/v1/version", tag = "server", operation_id = "version", responses((status = 200, body = Version)))]
pub(crate) async fn version(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.store().state();
    let version = Version {
        version: env!("CARGO_PKG_VERSION").into(),
        api: (1..=LATEST_VERSION)
            .map(|version| format!("v{version}"))
            .collect(),
        min_client: format!("{}.{}.0", CLI_MIN.0, CLI_MIN.1),
        cluster: state.cluster.as_ref().map(|cluster| cluster.id),
    };
    ctx.json(state.index, &version)
}

/// Get metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "server", operation_id = "metrics",
    responses((status = 200, description = "Prometheus text format.", body = String, content_type = "text/plain")))]
pub(crate) async fn metrics(ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx
        .shared
        .deps
        .metrics
        .render(ctx.store())
        .map_err(ApiError::internal)?;
    Ok(text_response(prometheus::TEXT_FORMAT, body))
}

/// Get this OpenAPI document.
#[utoipa::path(get, path = "/v1/openapi.json", tag = "server", operation_id = "openapi",
    responses((status = 200, description = "OpenAPI 3.1.", body = serde_json::Value)))]
pub(crate) async fn openapi(ctx: Ctx) -> Result<Response, ApiError> {
    Ok(text_response(
        "application/json",
        (ctx.shared.openapi_document)(ctx.version),
    ))
}

/// Get a summary of the cluster's status.
#[utoipa::path(get, path = "/v1/status", tag = "server", operation_id = "get_status", params(ReadQuery),
    responses((status = 200, body = ClusterStatus)))]
pub(crate) async fn get_status(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let consensus = ctx.store().status();
    let summaries = ctx.shared.streams.hub.workload_summaries(&state);
    let status = with_health(&ctx, &state, |health| {
        view::status(
            health,
            consensus.leader,
            consensus.term,
            consensus.voters,
            &summaries,
            |key| ctx.can_see(key),
        )
    });
    let Some(status) = status else {
        return Err(
            ApiError::not_found("the cluster has not been created yet").retry(RETRY_DEFAULT)
        );
    };
    ctx.object(&state, &status)
}
