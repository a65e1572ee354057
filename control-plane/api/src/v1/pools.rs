//! Handlers for node pools.

use axum::response::Response;
use optimus_api_types::v1::{Page, Pool, PoolSettings, RemoveResponse};
use optimus_core::state::{self, Command};
use optimus_insight::view;

use super::settings::{commit_removal, commit_update, read_body};
use super::{ListQuery, ReadQuery};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

/// List node pools by name.
#[utoipa::path(get, path = "/v1/pools", tag = "placement", operation_id = "list_pools", params(ListQuery),
    responses((status = 200, body = Page<Pool>)))]
pub(crate) async fn list_pools(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "pools")?;
    let after = request.after.clone();
    let state = ctx.read(query.fresh()).await?;
    let names = view::pool_names(&state)
        .into_iter()
        .filter(|name| after.as_ref().is_none_or(|after| name > after));
    let page = request.list(state.index, names, String::clone, |name| {
        view::pool(&state, &name)
    })?;
    ctx.page(&page)
}

/// Get a pool: its placement strategy (`layout`), its nodes and their reserved resources.
#[utoipa::path(get, path = "/v1/pools/{pool}", tag = "placement", operation_id = "get_pool", params(ReadQuery),
    responses((status = 200, body = Pool)))]
pub(crate) async fn get_pool(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("pool")?;
    let state = ctx.read(query.fresh()).await?;
    let pool = view::pool(&state, name.as_str())
        .ok_or_else(|| ApiError::from(state::CommandError::NoSuchPool(name)))?;
    ctx.object(&state, &pool)
}

/// Set a pool's placement strategy. Running replicas are not moved.
#[utoipa::path(put, path = "/v1/pools/{pool}", tag = "placement", operation_id = "set_pool", params(ChangeQuery),
    request_body = PoolSettings, responses((status = 200, body = Pool)))]
pub(crate) async fn set_pool(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("pool")?;
    let (bytes, settings) = read_body(&mut ctx).await?;
    let command = Command::SetPool {
        pool: view::pool_row(name.clone(), settings),
    };
    commit_update(ctx, &bytes, command, |state| {
        view::pool(state, name.as_str())
    })
    .await
}

/// Remove a pool's settings. Its nodes stay in the pool.
#[utoipa::path(delete, path = "/v1/pools/{pool}", tag = "placement", operation_id = "remove_pool", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_pool(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("pool")?;
    commit_removal(ctx, Command::RemovePool { name }).await
}
