//! Handler for this server's recent API statistics.

use axum::response::Response;
use optimus_api_types::analytics::{Analytics, BreakerView};

use crate::middleware::analytics::AnalyticsSummary;
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// Show this server's request statistics for the last 30 to 60 minutes: latency and errors by route, the slowest
/// requests and the busiest clients.
#[utoipa::path(get, path = "/v1/analytics", tag = "server", operation_id = "get_analytics", responses((status = 200, body = Analytics)))]
pub(crate) async fn get_analytics(ctx: Ctx) -> Result<Response, ApiError> {
    let AnalyticsSummary {
        since,
        requests,
        errors,
        routes,
        slowest,
        clients,
    } = ctx.shared.analytics.summary(ctx.store().env.clock.now());
    let breakers = ctx.shared.deps.breakers.open();
    let breakers = breakers
        .into_iter()
        .map(|(target, breaker_state)| BreakerView {
            of: target.to_string(),
            state: breaker_state.as_str().into(),
        })
        .collect();
    let streams = u64::try_from(ctx.shared.streams.hub.metrics.open.get()).unwrap_or(0);
    let server = ctx.store().status().server;
    let analytics_body = Analytics {
        server,
        since,
        requests,
        errors,
        routes,
        slowest,
        clients,
        streams,
        breakers,
    };
    ctx.json(ctx.store().state().index, &analytics_body)
}
