//! Handlers for project and environment quotas.

use std::ops::Bound;

use axum::response::Response;
use optimus_api_types::v1::{Page, Quota, QuotaLimits, RemoveResponse};
use optimus_common::Name;
use optimus_core::state::{self, Command, QuotaKey};
use optimus_insight::view;

use super::settings::{commit_removal, commit_update, read_body};
use super::{ReadQuery, ScopedQuery};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

fn quota_key(ctx: &Ctx, environment: bool) -> Result<QuotaKey, ApiError> {
    let environment = if environment {
        Some(ctx.name("env")?)
    } else {
        None
    };
    Ok(QuotaKey {
        project: ctx.name("project")?,
        environment,
    })
}

/// Parses `shop` or `shop/prod`, as stored in page tokens.
fn parse_scope(text: &str) -> Result<QuotaKey, ApiError> {
    let invalid_token = |_| ApiError::bad_request("query: invalid page_token");
    let (project, environment) = match text.split_once('/') {
        Some((project, environment)) => (
            project,
            Some(Name::new(environment).map_err(invalid_token)?),
        ),
        None => (text, None),
    };
    Ok(QuotaKey {
        project: Name::new(project).map_err(invalid_token)?,
        environment,
    })
}

/// List quotas and their usage, by project and environment.
#[utoipa::path(get, path = "/v1/quotas", tag = "placement", operation_id = "list_quotas", params(ScopedQuery),
    responses((status = 200, body = Page<Quota>)))]
pub(crate) async fn list_quotas(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "quotas")?;
    let after = request.after.as_deref().map(parse_scope).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let is_selected = |key: &QuotaKey| {
        query
            .project
            .as_ref()
            .is_none_or(|name| *name == key.project)
            && (query.environment.is_none() || query.environment == key.environment)
            && Scope::new(Some(key.project.clone()), key.environment.clone())
                .is_some_and(|at| ctx.principal().may(Permission::View, &at))
    };
    let rows = state
        .quotas
        .range((from, Bound::Unbounded))
        .filter(|(key, _)| is_selected(key));
    let page = request.list(
        state.index,
        rows,
        |(key, _)| key.to_string(),
        |(key, row)| Some(view::quota(&state, key, row)),
    )?;
    ctx.page(&page)
}

async fn show_quota(ctx: Ctx, environment: bool) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = quota_key(&ctx, environment)?;
    let state = ctx.read(query.fresh()).await?;
    let row = state
        .quotas
        .get(&key)
        .ok_or_else(|| ApiError::from(state::CommandError::NoSuchQuota(key.clone())))?;
    ctx.object(&state, &view::quota(&state, &key, row))
}

async fn put_quota(mut ctx: Ctx, environment: bool) -> Result<Response, ApiError> {
    let key = quota_key(&ctx, environment)?;
    let (
        bytes,
        QuotaLimits {
            cpu,
            memory,
            disk,
            copies,
            devices,
        },
    ) = read_body(&mut ctx).await?;
    let quota = state::Quota {
        cpu,
        memory,
        disk,
        replicas: copies,
        devices,
    };
    if quota == state::Quota::default() {
        return Err(ApiError::bad_request("the quota sets no limits").hint(
            "set at least one of cpu, memory, disk, replicas and devices, or delete the quota",
        ));
    }
    let command = Command::SetQuota {
        key: key.clone(),
        quota,
    };
    commit_update(ctx, &bytes, command, |state| {
        state
            .quotas
            .get(&key)
            .map(|row| view::quota(state, &key, row))
    })
    .await
}

async fn delete_quota(ctx: Ctx, environment: bool) -> Result<Response, ApiError> {
    let key = quota_key(&ctx, environment)?;
    commit_removal(ctx, Command::RemoveQuota { key }).await
}

/// Get a project's quota and its usage.
#[utoipa::path(get, path = "/v1/projects/{project}/quota", tag = "placement", operation_id = "get_project_quota", params(ReadQuery),
    responses((status = 200, body = Quota)))]
pub(crate) async fn get_project_quota(ctx: Ctx) -> Result<Response, ApiError> {
    show_quota(ctx, false).await
}

/// Set the total resources that a project may reserve across all its environments. Running replicas are not affected.
#[utoipa::path(put, path = "/v1/projects/{project}/quota", tag = "placement", operation_id = "set_project_quota", params(ChangeQuery),
    request_body = QuotaLimits, responses((status = 200, body = Quota)))]
pub(crate) async fn set_project_quota(ctx: Ctx) -> Result<Response, ApiError> {
    put_quota(ctx, false).await
}

/// Remove a project's quota.
#[utoipa::path(delete, path = "/v1/projects/{project}/quota", tag = "placement", operation_id = "remove_project_quota",
    params(ChangeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_project_quota(ctx: Ctx) -> Result<Response, ApiError> {
    delete_quota(ctx, false).await
}

/// Get an environment's quota and its usage.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/quota", tag = "placement", operation_id = "get_environment_quota",
    params(ReadQuery), responses((status = 200, body = Quota)))]
pub(crate) async fn get_environment_quota(ctx: Ctx) -> Result<Response, ApiError> {
    show_quota(ctx, true).await
}

/// Set the total resources that an environment may reserve. Running replicas are not affected.
#[utoipa::path(put, path = "/v1/projects/{project}/envs/{env}/quota", tag = "placement", operation_id = "set_environment_quota",
    params(ChangeQuery), request_body = QuotaLimits, responses((status = 200, body = Quota)))]
pub(crate) async fn set_environment_quota(ctx: Ctx) -> Result<Response, ApiError> {
    put_quota(ctx, true).await
}

/// Remove an environment's quota.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/quota", tag = "placement", operation_id = "remove_environment_quota",
    params(ChangeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_environment_quota(ctx: Ctx) -> Result<Response, ApiError> {
    delete_quota(ctx, true).await
}
