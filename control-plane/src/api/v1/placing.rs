//! Handlers for project and environment quotas, node pools and volumes.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use optimus_common::Name;
use optimus_common::api::v1::{Page, Pool, PoolSettings, Quota, QuotaLimits, RemoveResponse, Volume, VolumeRequest};
use optimus_common::protocol::VolumeDeleteRequest;
use optimus_core::state::{self, Command, QuotaKey, VolumeKey};
use optimus_core::view;
use serde::Deserialize;
use utoipa::IntoParams;

use super::{ListQuery, ReadQuery, ScopedQuery, actions, nodes};
use crate::agent_calls::AgentCallError;
use crate::api::context::{Ctx, Freshness};
use crate::api::idempotency::{self, ChangeQuery, RequestFingerprint};
use crate::api::json;
use crate::api::problem::ApiError;
use crate::auth::{Permission, Scope};

/// Maximum wait for an agent to delete a volume; the deletion continues afterwards. Shorter than the request timeout,
/// so that the response can explain what happened.
const ERASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Commits a removal.
async fn commit_removal(mut ctx: Ctx, command: Command) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let identity = RequestFingerprint::from_request(&ctx, &bytes)?;
    idempotency::commit(&ctx, identity, &query, |_| Ok(command)).await?.respond_removed(&ctx)
}

/// Commits a change and responds with the resulting object.
async fn commit_update<T: serde::Serialize>(
    ctx: Ctx,
    bytes: &[u8],
    command: Command,
    show: impl FnOnce(&state::State) -> Option<T>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let identity = RequestFingerprint::from_request(&ctx, bytes)?;
    let committed = idempotency::commit(&ctx, identity, &query, |_| Ok(command)).await?;
    // Another request may have removed the object in the meantime.
    let shown = show(&committed.state).ok_or_else(|| ApiError::conflict("it was removed by another request meanwhile"))?;
    committed.respond_with_object(&ctx, &shown)
}

async fn read_body<T: serde::de::DeserializeOwned + serde::Serialize>(ctx: &mut Ctx) -> Result<(Vec<u8>, T), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let value = json::parse(&bytes)?;
    Ok((bytes, value))
}

// ---- quotas ----

fn quota_key(ctx: &Ctx, environment: bool) -> Result<QuotaKey, ApiError> {
    let environment = if environment { Some(ctx.name("env")?) } else { None };
    Ok(QuotaKey { project: ctx.name("project")?, environment })
}

/// Parses `shop` or `shop/prod`, as stored in page tokens.
fn parse_scope(text: &str) -> Result<QuotaKey, ApiError> {
    let bad = |_| ApiError::bad_request("query: page_token is not one of ours");
    let (project, environment) = match text.split_once('/') {
        Some((project, environment)) => (project, Some(Name::new(environment).map_err(bad)?)),
        None => (text, None),
    };
    Ok(QuotaKey { project: Name::new(project).map_err(bad)?, environment })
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
    let wanted = |key: &QuotaKey| {
        query.project.as_ref().is_none_or(|name| *name == key.project)
            && (query.environment.is_none() || query.environment == key.environment)
            && Scope::new(Some(key.project.clone()), key.environment.clone()).is_some_and(|at| ctx.principal().may(Permission::View, &at))
    };
    let rows = state.quotas.range((from, Bound::Unbounded)).filter(|(key, _)| wanted(key));
    let page = request.list(state.index, rows, |(key, _)| key.to_string(), |(key, row)| Some(view::quota(&state, key, row)))?;
    ctx.page(&page)
}

async fn show_quota(ctx: Ctx, environment: bool) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = quota_key(&ctx, environment)?;
    let state = ctx.read(query.fresh()).await?;
    let row = state.quotas.get(&key).ok_or_else(|| ApiError::from(state::CommandError::NoSuchQuota(key.clone())))?;
    ctx.object(&state, &view::quota(&state, &key, row))
}

async fn put_quota(mut ctx: Ctx, environment: bool) -> Result<Response, ApiError> {
    let key = quota_key(&ctx, environment)?;
    let (bytes, QuotaLimits { cpu, memory, disk, copies, devices }) = read_body(&mut ctx).await?;
    let quota = state::Quota { cpu, memory, disk, copies, devices };
    if quota == state::Quota::default() {
        return Err(ApiError::bad_request("the quota limits nothing").hint("give one of cpu, memory, disk, copies, devices, or delete it"));
    }
    let command = Command::SetQuota { key: key.clone(), quota };
    commit_update(ctx, &bytes, command, |state| state.quotas.get(&key).map(|row| view::quota(state, &key, row))).await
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

// ---- pools ----

/// List node pools by name.
#[utoipa::path(get, path = "/v1/pools", tag = "placement", operation_id = "list_pools", params(ListQuery),
    responses((status = 200, body = Page<Pool>)))]
pub(crate) async fn list_pools(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "pools")?;
    let after = request.after.clone();
    let state = ctx.read(query.fresh()).await?;
    let names = view::pool_names(&state).into_iter().filter(|name| after.as_ref().is_none_or(|after| name > after));
    let page = request.list(state.index, names, String::clone, |name| view::pool(&state, &name))?;
    ctx.page(&page)
}

/// Get a pool: its placement strategy (`layout`), its nodes and their reserved resources.
#[utoipa::path(get, path = "/v1/pools/{pool}", tag = "placement", operation_id = "get_pool", params(ReadQuery),
    responses((status = 200, body = Pool)))]
pub(crate) async fn get_pool(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("pool")?;
    let state = ctx.read(query.fresh()).await?;
    let pool = view::pool(&state, name.as_str()).ok_or_else(|| ApiError::from(state::CommandError::NoSuchPool(name)))?;
    ctx.object(&state, &pool)
}

/// Set a pool's placement strategy. Running replicas are not moved.
#[utoipa::path(put, path = "/v1/pools/{pool}", tag = "placement", operation_id = "set_pool", params(ChangeQuery),
    request_body = PoolSettings, responses((status = 200, body = Pool)))]
pub(crate) async fn set_pool(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("pool")?;
    let (bytes, settings) = read_body(&mut ctx).await?;
    let command = Command::SetPool { pool: view::pool_row(name.clone(), settings) };
    commit_update(ctx, &bytes, command, |state| view::pool(state, name.as_str())).await
}

/// Remove a pool's settings. Its nodes stay in the pool.
#[utoipa::path(delete, path = "/v1/pools/{pool}", tag = "placement", operation_id = "remove_pool", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_pool(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("pool")?;
    commit_removal(ctx, Command::RemovePool { name }).await
}

// ---- volumes ----

fn volume_key(ctx: &Ctx) -> Result<VolumeKey, ApiError> {
    Ok(VolumeKey { project: ctx.name("project")?, environment: ctx.name("env")?, name: ctx.name("volume")? })
}

fn parse_volume(text: &str) -> Result<VolumeKey, ApiError> {
    let names: Vec<Name> = text.split('/').filter_map(|part| Name::new(part).ok()).collect();
    match <[Name; 3]>::try_from(names) {
        Ok([project, environment, name]) => Ok(VolumeKey { project, environment, name }),
        Err(_) => Err(ApiError::bad_request("query: page_token is not one of ours")),
    }
}

/// List volumes and their users, by project, environment and name. An orphan is a volume that no replica holds and no
/// workload requests.
#[utoipa::path(get, path = "/v1/volumes", tag = "placement", operation_id = "list_volumes", params(ScopedQuery),
    responses((status = 200, body = Page<Volume>)))]
pub(crate) async fn list_volumes(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "volumes")?;
    let after = request.after.as_deref().map(parse_volume).transpose()?;
    let state = ctx.read(query.fresh()).await?;
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let wanted = |key: &VolumeKey| {
        query.matches_environment(&key.project, &key.environment) && ctx.principal().can_see(&key.project, &key.environment)
    };
    let rows = state.volumes.range((from, Bound::Unbounded)).filter(|(key, _)| wanted(key)).map(|(_, row)| row);
    let page = request.list(state.index, rows, |row: &&Arc<state::Volume>| row.key.to_string(), |row| Some(view::volume(&state, row)))?;
    ctx.page(&page)
}

/// Get a volume and the replicas that hold it.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "get_volume",
    params(ReadQuery), responses((status = 200, body = Volume)))]
pub(crate) async fn get_volume(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = volume_key(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    let row = state.volumes.get(&key).ok_or_else(|| ApiError::from(state::CommandError::NoSuchVolume(key.clone())))?;
    ctx.object(&state, &view::volume(&state, row))
}

/// Assign a volume to a node. Replicas that request the volume run on that node. A volume in use cannot be moved.
#[utoipa::path(put, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "set_volume",
    params(ChangeQuery), request_body = VolumeRequest, responses((status = 200, body = Volume)))]
pub(crate) async fn set_volume(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let (bytes, VolumeRequest { node }) = read_body(&mut ctx).await?;
    let node = nodes::find(&*ctx.read(Freshness::default()).await?, &node)?.id;
    let command = Command::SetVolume { volume: state::Volume { key: key.clone(), node } };
    commit_update(ctx, &bytes, command, |state| state.volumes.get(&key).map(|row| view::volume(state, row))).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveVolumeQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Also delete the volume's files. Its node must be up.
    #[serde(default)]
    files: bool,
}

/// Remove a volume. Fails while a replica holds it or a workload requests it. The files stay on the node unless `files`
/// is set.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/volumes/{volume}", tag = "placement", operation_id = "remove_volume",
    params(RemoveVolumeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_volume(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = volume_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let RemoveVolumeQuery { dry_run, files } = ctx.query()?;
    let state = ctx.read(Freshness::default()).await?;
    let volume = state.volumes.get(&key).filter(|_| files).map(|row| view::volume(&state, row));
    if let Some(volume) = volume.as_ref().filter(|volume| !volume.node_up) {
        let away = format!("{} does not answer, so the files cannot be deleted", volume.node_name);
        return Err(ApiError::conflict(away).hint("leave out `files`, and they stay there"));
    }
    let identity = RequestFingerprint::from_request(&ctx, &bytes)?;
    let command = Command::RemoveVolume { key: key.clone() };
    let committed = idempotency::commit(&ctx, identity, &ChangeQuery { dry_run }, |_| Ok(command)).await?;
    if !files || dry_run {
        return committed.respond_removed(&ctx);
    }
    // Use a status that clients do not retry: a retry would find no volume and report success.
    let left = |what: String| ApiError::conflict(what).hint("make the volume again on the same node, and remove it with its files");
    let Some(volume) = volume.filter(|_| !committed.replayed) else {
        return Err(left("the volume is removed; only the first try of this request was told whether its files are, too".into()));
    };
    // Delete the files last, when the volume can no longer be assigned to a replica.
    let VolumeKey { project, environment, name } = key;
    let erased = ctx.shared.deps.agents.erase_volume(volume.node, VolumeDeleteRequest { project, environment, name });
    let erased = tokio::time::timeout(ERASE_TIMEOUT, erased).await.unwrap_or(Err(AgentCallError::TimedOut));
    erased.map_err(|why| left(format!("the volume is removed, but not all of its files on {}: {why}", volume.node_name)))?;
    committed.respond_removed(&ctx)
}
