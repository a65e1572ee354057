//! The handler that lists preview environments.

use std::ops::Bound;

use axum::response::Response;
use optimus_api_types::pipelines::Preview;
use optimus_api_types::v1::Page;
use optimus_common::Name;
use optimus_insight::view;

use super::ScopedQuery;
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// List the preview environments of pull requests, by project and pull request number.
#[utoipa::path(get, path = "/v1/previews", tag = "pipelines", operation_id = "list_previews", params(ScopedQuery),
    responses((status = 200, body = Page<Preview>)))]
pub(crate) async fn list_previews(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "previews")?;
    let after = request.after.as_deref().map(parse_cursor).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state
        .pipelines
        .previews
        .range((
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        ))
        .map(|(_, row)| row);
    let rows = rows.filter(|row| {
        query.matches_environment(&row.project, &row.environment)
            && ctx.principal().can_see(&row.project, &row.environment)
    });
    let page = request.list(
        state.index,
        rows,
        |row| format!("{}/{}", row.project, row.pull_request.number),
        |row| Some(view::preview(row)),
    )?;
    ctx.page(&page)
}

fn parse_cursor(cursor: &str) -> Result<(Name, u64), ApiError> {
    let parsed = cursor
        .split_once('/')
        .and_then(|(project, number)| Some((Name::new(project).ok()?, number.parse().ok()?)));
    parsed.ok_or_else(|| ApiError::bad_request("query: page_token does not belong to this list"))
}
