//! Prometheus federation and HTTP service discovery.

use axum::body::Body;
use axum::response::Response;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use optimus_api_types::prometheus::TargetGroup;
use optimus_common::WorkloadKey;
use optimus_control_plane::federation::{self, ApplicationMetrics, Query, Selector};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::context::{Consistency, Ctx, Freshness};

/// Maximum number of selectors per request.
const SELECTORS_MAX: usize = 100;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "documents the parameter; repeated ones are read from the query itself"
)]
pub(crate) struct FederateQuery {
    /// A Prometheus series selector. If repeated, series that match any selector are returned.
    #[serde(rename = "match[]")]
    #[param(rename = "match[]")]
    pub selector: Vec<String>,
}

/// Get the latest metrics of nodes, replicas, the ingress and applications, in the Prometheus text format. Every server
/// can return all of them.
///
/// `optimus_node_measured` is 0 for nodes whose metrics no reachable server has. A caller whose permission covers only
/// some projects or environments gets the series of their workloads.
#[utoipa::path(get, path = "/federate", tag = "server", operation_id = "federate", params(FederateQuery),
    responses((status = 200, description = "Prometheus text format.", body = String, content_type = "text/plain")))]
pub(crate) async fn federate(ctx: Ctx) -> Result<Response, ApiError> {
    let selectors = parse_selectors(ctx.parts.uri.query().unwrap_or_default())?;
    let state = ctx.read(local_state()).await?;
    let agents = &*ctx.shared.deps.agents;
    let clock = &*ctx.store().env.clock;
    let can_see_nodes = ctx.principal().may(Permission::Metrics, &Scope::Everything);
    let query = Query {
        selectors: &selectors,
        can_see_nodes,
        can_see: &|key| can_see_nodes || can_see_metrics(&ctx, key),
    };
    let applications = ApplicationMetrics::collect(&state, agents, clock, &query);
    let (usages, requests, applications) = tokio::join!(
        agents.usages(false),
        agents.request_counters(),
        applications
    );
    let applications = applications.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let body = federation::render(
        &state,
        &usages,
        &requests,
        applications,
        clock.monotonic(),
        &query,
    );
    let mut response = Response::new(Body::from(
        body.map_err(|error| ApiError::bad_request(error.to_string()))?,
    ));
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static(prometheus::TEXT_FORMAT),
    );
    Ok(response)
}

/// List the replicas that serve metrics on a port of their node, for Prometheus's `http_sd_configs`.
#[utoipa::path(get, path = "/v1/prometheus/targets", tag = "server", operation_id = "prometheus_targets",
    responses((status = 200, body = Vec<TargetGroup>)))]
pub(crate) async fn prometheus_targets(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(local_state()).await?;
    ctx.json(
        state.index,
        &federation::target_groups(&state, |key| can_see_metrics(&ctx, key)),
    )
}

/// Monitoring must not depend on a leader.
fn local_state() -> Freshness {
    Freshness {
        consistency: Some(Consistency::Stale),
        ..Freshness::default()
    }
}

fn can_see_metrics(ctx: &Ctx, key: &WorkloadKey) -> bool {
    ctx.principal().may(
        Permission::Metrics,
        &Scope::Environment(key.project.clone(), key.environment.clone()),
    )
}

fn parse_selectors(query: &str) -> Result<Vec<Selector>, ApiError> {
    let mut selectors = Vec::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if name != "match[]" {
            return Err(ApiError::bad_request(format!(
                "query: unknown parameter `{}`",
                name.chars().take(40).collect::<String>()
            )));
        }
        if selectors.len() >= SELECTORS_MAX {
            return Err(ApiError::bad_request(format!(
                "query: at most {SELECTORS_MAX} selectors are allowed"
            )));
        }
        selectors.push(
            Selector::parse(&value)
                .map_err(|error| ApiError::bad_request(format!("query: match[]: {error}")))?,
        );
    }
    if selectors.is_empty() {
        return Err(ApiError::bad_request("query: match[] is required")
            .hint(r#"to select all metrics: match[]={__name__=~".+"}"#));
    }
    Ok(selectors)
}
