//! Handlers for listing and inspecting projects.

use axum::response::Response;
use optimus_api_types::environments::Project;
use optimus_api_types::v1::Page;
use optimus_core::state::EnvironmentKey;
use optimus_insight::view;

use super::{ListQuery, ReadQuery};
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// List projects by name, each limited to the environments you may see.
#[utoipa::path(get, path = "/v1/projects", tag = "environments", operation_id = "list_projects", params(ListQuery),
    responses((status = 200, body = Page<Project>)))]
pub(crate) async fn list_projects(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "projects")?;
    let state = ctx.read(query.fresh()).await?;
    let all = view::projects(&state, |key| is_visible(&ctx, key)).into_iter();
    let rows = all.filter(|(name, _)| {
        request
            .after
            .as_deref()
            .is_none_or(|after| name.as_str() > after)
    });
    ctx.page(&request.list(
        state.index,
        rows,
        |(name, _)| name.to_string(),
        |(name, environments)| Some(view::project(&state, name, &environments)),
    )?)
}

/// Get a project, limited to the environments you may see.
#[utoipa::path(get, path = "/v1/projects/{project}", tag = "environments", operation_id = "get_project", params(ReadQuery),
    responses((status = 200, body = Project)))]
pub(crate) async fn get_project(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("project")?;
    let state = ctx.read(query.fresh()).await?;
    let environments =
        view::projects(&state, |key| key.project == name && is_visible(&ctx, key)).remove(&name);
    let missing = || {
        ApiError::not_found(format!("project {name} not found"))
            .hint("`optimus projects` lists the projects you can access")
    };
    ctx.object(
        &state,
        &view::project(&state, &name, &environments.ok_or_else(missing)?),
    )
}

fn is_visible(ctx: &Ctx, key: &EnvironmentKey) -> bool {
    ctx.principal().can_see(&key.project, &key.environment)
}
