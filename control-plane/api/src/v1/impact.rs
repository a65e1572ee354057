//! The handler that predicts the impact of losing a host.

use axum::response::Response;
use optimus_api_types::v1::ImpactReport;
use optimus_common::Name;
use optimus_insight::impact;

use super::reads;
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::lookup::find_node;

reads! {
    /// Query for the impact of losing a host.
    ImpactQuery {
        /// The name or ID of one node. By default, every host that is up is simulated, as far as the cluster's size allows.
        pub node: Option<String>,
    }
}

/// Predict what losing each host would do now: what keeps serving, pauses or stays down, and which data is lost.
#[utoipa::path(get, path = "/v1/impact", tag = "nodes", operation_id = "get_impact", params(ImpactQuery),
    responses((status = 200, body = ImpactReport)))]
pub(crate) async fn get_impact(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ImpactQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let node = match &query.node {
        Some(name) => Some(find_node(&state, name)?.id),
        None => None,
    };
    let now = ctx.store().env.clock.now();
    let observation = ctx.shared.deps.telemetry.latest(now);
    let report = run_blocking(|| {
        let is_visible =
            |project: &Name, environment: &Name| ctx.principal().can_see(project, environment);
        impact::report(&state, observation.as_deref(), node, now, &is_visible)
    });
    ctx.json(state.index, &report)
}
