//! The handler that lists changes.

use std::cmp::Reverse;

use axum::response::Response;
use optimus_api_types::v1::{Change, Page};
use optimus_common::{Name, Timestamp, WorkloadKey};
use optimus_core::state::EnvironmentKey;
use optimus_insight::view;

use super::reads;
use crate::problem::ApiError;
use crate::request::context::Ctx;

reads! {
    ChangesQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
        /// List only the changes that altered a workload with this name, and only its part in them.
        pub workload: Option<Name>,
    }
}

type Position<'a> = (Timestamp, u64, &'a EnvironmentKey);

/// Returns a page key that sorts like the position.
fn page_key((at, number, key): &Position<'_>) -> String {
    format!(
        "{:020} {number:020} {} {}",
        at.0, key.project, key.environment
    )
}

/// List changes, newest first. A change is one deploy, edit, rollback or other command, with every workload that it altered.
#[utoipa::path(get, path = "/v1/changes", tag = "deployments", operation_id = "list_changes", params(ChangesQuery),
    responses((status = 200, body = Page<Change>)))]
pub(crate) async fn list_changes(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangesQuery = ctx.query()?;
    let ChangesQuery {
        project,
        environment,
        workload,
        ..
    } = &query;
    let request = query.page_of(
        &ctx,
        format!("changes {project:?} {environment:?} {workload:?}"),
    )?;
    let after: Option<String> = request.after()?;
    let allows = |filter: &Option<Name>, name: &Name| filter.as_ref().is_none_or(|it| it == name);
    let is_selected = |key: &EnvironmentKey| {
        allows(project, &key.project) && allows(environment, &key.environment)
    };
    let is_shown = |key: &WorkloadKey| allows(workload, &key.workload) && ctx.can_see(key);
    let state = ctx.read(query.fresh()).await?;
    let mut positions: Vec<Position<'_>> = (state.changes.iter())
        .filter(|((key, number), _)| {
            is_selected(key) && state.members(key, *number).any(|(key, _)| is_shown(&key))
        })
        .map(|((key, number), change)| (change.at, *number, key))
        .collect();
    positions.sort_unstable_by_key(|position| Reverse(*position));
    let rows = (positions.into_iter()).skip_while(|position| {
        after
            .as_ref()
            .is_some_and(|after| page_key(position) >= *after)
    });
    let render = |(_, number, key): Position<'_>| view::change(&state, key, number, is_shown);
    ctx.page(&request.list(state.index, rows, page_key, render)?)
}
