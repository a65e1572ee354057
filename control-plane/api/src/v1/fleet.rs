//! Handlers for fleet-wide summaries and metrics.

use axum::response::Response;
use optimus_api_types::usage::MetricHistory;
use optimus_api_types::v1::{FleetSummary, GroupBy, WorkloadGroupSummary};
use optimus_insight::view;

use super::problems::with_health;
use super::{ReadQuery, reads};
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// Get fleet totals and the unhealthy workloads, limited to the workloads you may see.
#[utoipa::path(get, path = "/v1/fleet/summary", tag = "server", operation_id = "get_fleet_summary", params(ReadQuery),
    responses((status = 200, body = FleetSummary)))]
pub(crate) async fn get_fleet_summary(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let summaries = ctx.shared.streams.hub.workload_summaries(&state);
    ctx.object(
        &state,
        &with_health(&ctx, &state, |health| {
            view::fleet(health, &summaries, |key| ctx.can_see(key))
        }),
    )
}

/// Get the combined `cpu` and `memory_working` usage of all nodes for the last hour, sampled every 10 s since this
/// server started.
#[utoipa::path(get, path = "/v1/fleet/metrics", tag = "server", operation_id = "fleet_metrics",
    responses((status = 200, body = MetricHistory)))]
pub(crate) async fn fleet_metrics(ctx: Ctx) -> Result<Response, ApiError> {
    let now = ctx.store().env.clock.now();
    ctx.json(
        ctx.store().state().index,
        &ctx.shared.deps.agents.cluster_usage().history(now),
    )
}

reads! {
    SummaryQuery {
        #[serde(default)]
        #[param(inline)]
        pub group_by: GroupBy,
    }
}

/// Count the workloads you may see, and their replicas, by phase, project, environment or kind.
#[utoipa::path(get, path = "/v1/workloads:summarize", tag = "workloads", operation_id = "summarize_workloads", params(SummaryQuery),
    responses((status = 200, body = WorkloadGroupSummary)))]
pub(crate) async fn summarize_workloads(ctx: Ctx) -> Result<Response, ApiError> {
    let query: SummaryQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let summaries = ctx.shared.streams.hub.workload_summaries(&state);
    let groups = run_blocking(|| {
        view::summarize(&state, query.group_by, &summaries, |key| ctx.can_see(key))
    });
    ctx.object(
        &state,
        &WorkloadGroupSummary {
            groups,
            index: state.index,
        },
    )
}
