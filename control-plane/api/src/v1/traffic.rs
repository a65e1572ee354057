//! Request rate, errors and latency at the ingress.

use axum::response::Response;
use optimus_api_types::v1::TrafficHistory;
use optimus_common::{Name, WorkloadKey};

use super::{ReadQuery, reads, workloads};
use crate::problem::ApiError;
use crate::request::context::Ctx;

reads! {
    TrafficQuery {
        /// Count only workloads of this project.
        pub project: Option<Name>,
        /// Count only workloads in environments with this name.
        pub environment: Option<Name>,
    }
}

/// Get a workload's request rate, error rate and latency over the last hour, as measured by the ingress.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/traffic", tag = "workloads",
    operation_id = "workload_traffic", params(ReadQuery), responses((status = 200, body = TrafficHistory)))]
pub(crate) async fn workload_traffic(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    workloads::find_workload(&state, &key)?;
    let history = ctx
        .shared
        .deps
        .agents
        .request_history()
        .history(ctx.store().env.clock.now(), &|other| *other == key);
    ctx.json(
        state.index,
        &TrafficHistory {
            workloads: vec![],
            ..history
        },
    )
}

/// Get the combined request rate, error rate and latency over the last hour of all workloads that the caller may view,
/// and list the busiest.
#[utoipa::path(get, path = "/v1/traffic", tag = "workloads", operation_id = "cluster_traffic", params(TrafficQuery),
    responses((status = 200, body = TrafficHistory)))]
pub(crate) async fn cluster_traffic(ctx: Ctx) -> Result<Response, ApiError> {
    let query: TrafficQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let is_selected = |key: &WorkloadKey| {
        query
            .project
            .as_ref()
            .is_none_or(|name| *name == key.project)
            && query
                .environment
                .as_ref()
                .is_none_or(|name| *name == key.environment)
            && state.workloads.contains_key(key)
            && ctx.can_see(key)
    };
    ctx.json(
        state.index,
        &ctx.shared
            .deps
            .agents
            .request_history()
            .history(ctx.store().env.clock.now(), &is_selected),
    )
}
