//! The handler for the list of problems and notices.

use axum::response::Response;
use optimus_api_types::alerts::AlertScope;
use optimus_api_types::problems::ProblemList;
use optimus_common::Name;
use optimus_core::state::State;
use optimus_insight::problems::Health;
use optimus_insight::view;

use super::alerts::may_view;
use super::reads;
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::context::Ctx;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 1000;

reads! {
    /// Query for the list of problems.
    ProblemsQuery {
        /// Filter by project. This leaves out nodes and the control plane.
        pub project: Option<Name>,
        /// Filter by environment name. Entries that belong to no environment are kept.
        pub environment: Option<Name>,
        /// Filter by workload name.
        pub workload: Option<Name>,
        /// The maximum number of problems, and of notices: 100 by default, at most 1000.
        pub limit: Option<u32>,
    }
}

/// Evaluates the health of `state` with this server's latest observation. Every server observes the whole cluster.
pub(super) fn with_health<T>(ctx: &Ctx, state: &State, read: impl FnOnce(&Health<'_>) -> T) -> T {
    let now = ctx.store().env.clock.now();
    let observation = ctx.shared.deps.telemetry.latest(now);
    let writes_snapshots = ctx.shared.deps.writes_snapshots;
    run_blocking(|| {
        read(&Health::new(state, observation.as_deref(), now).with_snapshots(writes_snapshots))
    })
}

/// List the current problems and notices that you may see. Firing alerts are included.
#[utoipa::path(get, path = "/v1/problems", tag = "events", operation_id = "get_problems", params(ProblemsQuery),
    responses((status = 200, body = ProblemList)))]
pub(crate) async fn get_problems(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ProblemsQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let summaries = ctx.shared.streams.hub.workload_summaries(&state);
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT).min(LIMIT_MAX) as usize;
    let matches = |wanted: &Option<Name>, found: &Option<Name>| wanted.is_none() || wanted == found;
    let is_selected = |scope: &AlertScope| {
        matches(&query.project, &scope.project)
            && (scope.environment.is_none() || matches(&query.environment, &scope.environment))
            && matches(&query.workload, &scope.workload)
            && may_view(&ctx, scope)
    };
    let list = with_health(&ctx, &state, |health| {
        view::problems(health, &summaries, limit, is_selected)
    });
    ctx.object(&state, &list)
}
