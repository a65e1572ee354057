//! Handlers for creating, listing and revoking API keys. Listings never include the secret.

use std::ops::Bound;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::access::{ApiKey, CreateKeyResponse, KeyRequest};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::KeyId;
use optimus_common::secret::SecretValue;
use optimus_core::state::access::{ApiKey as Row, KEY_NETWORKS_MAX, KEY_SCOPES_MAX, TEXT_MAX};
use optimus_core::state::{AccessChange, ApplyResult, Command, State};

use super::access::{
    commit_change_with, parse_scope, read_body, require_authority_over, scope_to_api as place,
};
use super::{ListQuery, ReadQuery, actions};
use crate::auth::credential::{Credential, CredentialKind};
use crate::auth::{AuthMethod, Permission, PrincipalKind, Scope};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};

pub(crate) fn to_api(id: KeyId, row: &Row) -> ApiKey {
    let Row {
        user,
        label,
        secret_hash: _,
        permissions,
        scopes,
        networks,
        created_at,
        expires_at,
        used_at,
    } = row;
    ApiKey {
        id,
        user: user.clone(),
        label: label.clone(),
        permissions: permissions
            .as_ref()
            .map(|names| names.iter().cloned().collect()),
        places: scopes.iter().map(place).collect(),
        networks: networks.clone(),
        created_at: *created_at,
        expires_at: *expires_at,
        used_at: *used_at,
    }
}

/// List your API keys. With the `access` permission, lists those of all users.
#[utoipa::path(get, path = "/v1/keys", tag = "access", operation_id = "list_keys", params(ListQuery),
    responses((status = 200, body = Page<ApiKey>)))]
pub(crate) async fn list_keys(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "keys")?;
    let after: Option<KeyId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let all = ctx.principal().may(Permission::Access, &Scope::Everything);
    let rows = state.access.keys.range((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ));
    let rows = rows.filter(|(_, row)| all || ctx.principal().user() == Some(&row.user));
    ctx.page(&request.list(
        state.index,
        rows,
        |(id, _)| id.to_string(),
        |(id, row)| Some(to_api(*id, row)),
    )?)
}

/// Get one of your API keys. With the `access` permission, gets any user's key.
#[utoipa::path(get, path = "/v1/keys/{key}", tag = "access", operation_id = "get_key", params(ReadQuery),
    responses((status = 200, body = ApiKey)))]
pub(crate) async fn get_key(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let id = key_id_param(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(id, find(&ctx, &state, id)?))
}

fn key_id_param(ctx: &Ctx) -> Result<KeyId, ApiError> {
    ctx.param("key")?
        .parse()
        .map_err(|_| ApiError::bad_request("the API key ID must be a UUID"))
}

fn find<'s>(ctx: &Ctx, state: &'s State, id: KeyId) -> Result<&'s Row, ApiError> {
    let all = ctx.principal().may(Permission::Access, &Scope::Everything);
    let row = state
        .access
        .keys
        .get(&id)
        .filter(|row| all || ctx.principal().user() == Some(&row.user));
    row.map(|row| &**row).ok_or_else(|| {
        ApiError::not_found(format!("API key {id} not found"))
            .hint("`optimus access keys` lists the API keys")
    })
}

/// Create an API key. The key acts as its user and never has more permissions than that user. The secret appears only
/// in this response.
///
/// A repeated request creates another key, because the secret is not stored and cannot be returned again.
#[utoipa::path(post, path = "/v1/keys", tag = "access", operation_id = "create_key", request_body = KeyRequest,
    responses((status = 201, body = CreateKeyResponse)))]
pub(crate) async fn create_key(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        _,
        KeyRequest {
            label,
            user,
            permissions,
            places,
            networks,
            ttl,
        },
    ) = read_body(&mut ctx).await?;
    if label.is_empty() || label.len() > TEXT_MAX || label.contains(char::is_control) {
        return Err(ApiError::bad_request(format!(
            "the key label must have 1 to {TEXT_MAX} bytes and no control characters"
        )));
    }
    if places.len() > KEY_SCOPES_MAX {
        return Err(ApiError::bad_request(format!(
            "an API key can be restricted to at most {KEY_SCOPES_MAX} scopes (`places`)"
        )));
    }
    if networks.len() > KEY_NETWORKS_MAX {
        return Err(ApiError::bad_request(format!(
            "an API key can be restricted to at most {KEY_NETWORKS_MAX} networks"
        )));
    }
    if let Some(error) = permissions
        .iter()
        .flatten()
        .find_map(|name| name.parse::<Permission>().err())
    {
        return Err(ApiError::bad_request(error.to_string()));
    }
    let places = places
        .into_iter()
        .map(|p| parse_scope(p.project, p.environment))
        .collect::<Result<Vec<_>, _>>()?;
    let state = ctx.read(Freshness::default()).await?;
    let user = match (user, ctx.principal().kind()) {
        // A key that could create keys would survive its own revocation.
        (_, PrincipalKind::User(_, AuthMethod::Key(_))) => {
            return Err(ApiError::forbidden(
                "an API key cannot create other API keys",
                "log in, then create the key",
            ));
        }
        (None, PrincipalKind::User(name, _)) => name.clone(),
        (Some(user), PrincipalKind::User(name, _)) if user == *name => user,
        (Some(user), _) => {
            ctx.require(Permission::Access, &Scope::Everything)?;
            require_authority_over(&ctx, &state, &user)?;
            user
        }
        (None, _) => {
            return Err(
                ApiError::bad_request("an API key must belong to a user; specify one")
                    .hint("`optimus access users add ci --no-password`"),
            );
        }
    };
    let env = &ctx.store().env;
    let id = env.new_id();
    let now = env.clock.now();
    let credential = Credential::generate(id, &*env.entropy);
    let row = Row {
        user,
        label,
        secret_hash: credential.hash(),
        permissions: permissions.map(|names| names.into_iter().collect()),
        scopes: places,
        networks,
        created_at: now,
        expires_at: ttl.map(|ttl| now + ttl),
        used_at: None,
    };
    let metadata = to_api(KeyId(id), &row);
    if let ApplyResult::Refused(refusal) = ctx
        .store()
        .propose(Command::Access(AccessChange::AddKey {
            id: KeyId(id),
            key: row,
        }))
        .await?
    {
        return Err(refusal.into());
    }
    let key =
        SecretValue::new(credential.expose(CredentialKind::Key)).map_err(ApiError::internal)?;
    let mut response = ctx.json(
        ctx.store().state().index,
        &CreateKeyResponse { key, of: metadata },
    )?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Revoke an API key. All servers reject it within five seconds.
#[utoipa::path(delete, path = "/v1/keys/{key}", tag = "access", operation_id = "revoke_key", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn revoke_key(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id = key_id_param(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let revoke = |state: &State| find(&ctx, state, id).map(|_| AccessChange::RemoveKey { id });
    commit_change_with(&ctx, &bytes, revoke)
        .await?
        .respond_removed(&ctx)
}
