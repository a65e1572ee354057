//! Handlers for creating, listing and revoking join tokens.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::v1::{
    ActiveJoinToken, JoinTokenRequest, JoinTokenResponse, Page, RemoveResponse,
};
use optimus_common::join_token::Role;
use optimus_common::reason::code;
use optimus_common::spec::FieldError;
use optimus_common::{Span, TokenId};
use optimus_control_plane::gateway::join::REUSABLE;
use optimus_control_plane::identity::join_tokens::JoinTokenError;
use optimus_core::state::{Command, JoinToken, State};

use super::{ListQuery, actions};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

pub const TTL_DEFAULT: Span = Span::secs(3600);
pub const TTL_MIN: Span = Span::secs(1);
pub const TTL_MAX: Span = Span::secs(30 * 24 * 3600);
pub const USES_MAX: u32 = 10_000;
const DEFAULT_REQUEST: JoinTokenRequest = JoinTokenRequest {
    ttl: None,
    uses: None,
    role: Role::Agent,
};

/// Query parameters of [`create_join_token`].
#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct CreateQuery {
    /// Create an agent token that is valid until it is revoked. It is reported with 4294967295 uses and an expiry in the year 9999.
    #[serde(default)]
    reusable: bool,
}

/// Create a join token. The token appears only in this response.
///
/// A repeated request creates another token, because the token is not stored and cannot be returned again.
#[utoipa::path(post, path = "/v1/join-tokens", tag = "nodes", operation_id = "create_join_token", request_body = Option<JoinTokenRequest>,
    params(CreateQuery), responses((status = 201, body = JoinTokenResponse)))]
pub(crate) async fn create_join_token(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let request = match bytes.as_slice() {
        [] => DEFAULT_REQUEST,
        bytes => json::parse(bytes)?,
    };
    if request.role == Role::Server {
        // A joining server receives the root key, which decrypts everything.
        ctx.require(Permission::Admin, &Scope::Everything)?;
    }
    let (ttl, uses) = match ctx.query()? {
        CreateQuery { reusable: false } => validate_limits(&request)?,
        CreateQuery { reusable: true } if request == DEFAULT_REQUEST => REUSABLE,
        CreateQuery { reusable: true } => {
            return Err(ApiError::bad_request(
                "a reusable join token is for agents, and takes no `ttl` or `uses`",
            ));
        }
    };
    let created = create(&ctx, request.role, ttl, uses).await?;
    let mut response = ctx.json(ctx.store().state().index, &created)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Returns the requested lifetime and number of uses, or their defaults.
fn validate_limits(request: &JoinTokenRequest) -> Result<(Span, u32), ApiError> {
    let ttl = request.ttl.unwrap_or(TTL_DEFAULT);
    let uses = request.uses.unwrap_or(1);
    let mut errors = Vec::new();
    if ttl < TTL_MIN || ttl > TTL_MAX {
        errors.push(FieldError {
            pointer: "/ttl".into(),
            message: format!("`{ttl}` is not between {TTL_MIN} and {TTL_MAX}"),
        });
    }
    if uses == 0 || uses > USES_MAX {
        errors.push(FieldError {
            pointer: "/uses".into(),
            message: format!("{uses} is not between 1 and {USES_MAX}"),
        });
    }
    if let Some(first) = errors.first() {
        let detail = format!("`{}`: {}", first.pointer, first.message);
        return Err(ApiError::invalid(code::BAD_REQUEST, detail, errors));
    }
    Ok((ttl, uses))
}

pub(super) async fn create(
    ctx: &Ctx,
    role: Role,
    ttl: Span,
    uses: u32,
) -> Result<JoinTokenResponse, ApiError> {
    ctx.shared
        .deps
        .joins
        .create(role, ttl, uses)
        .await
        .map_err(|error| match error {
            JoinTokenError::Refused(reason) => ApiError::conflict(reason),
            JoinTokenError::Propose(error) => error.into(),
        })
}

/// List the join tokens that are still valid, oldest first.
#[utoipa::path(get, path = "/v1/join-tokens", tag = "nodes", operation_id = "list_join_tokens", params(ListQuery),
    responses((status = 200, body = Page<ActiveJoinToken>)))]
pub(crate) async fn list_join_tokens(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "join tokens")?;
    let after: Option<TokenId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    let rows = state
        .tokens
        .range((
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        ))
        .map(|(_, row)| row);
    let rows = rows.filter(|row| row.expires_at > now && row.uses_left > 0);
    let to_api = |row: &Arc<JoinToken>| {
        let JoinToken {
            id,
            secret_hash: _,
            created_at,
            expires_at,
            uses_left,
            role,
        } = &**row;
        Some(ActiveJoinToken {
            id: *id,
            role: *role,
            uses_left: *uses_left,
            created_at: *created_at,
            expires_at: *expires_at,
        })
    };
    ctx.page(&request.list(state.index, rows, |row| row.id.to_string(), to_api)?)
}

/// Revoke a join token. Hosts that have already joined with it are not affected.
#[utoipa::path(delete, path = "/v1/join-tokens/{token}", tag = "nodes", operation_id = "revoke_join_token", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn revoke_join_token(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id: TokenId = ctx
        .param("token")?
        .parse()
        .map_err(|_| ApiError::bad_request("the join token ID must be a UUID"))?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let revoke = |state: &State| match state.tokens.contains_key(&id) {
        true => Ok(Command::RevokeToken { id }),
        false => Err(ApiError::not_found(format!("join token {id} not found"))
            .hint("`optimus nodes join-token ls` lists the join tokens")),
    };
    commit(&ctx, fingerprint, &query, revoke)
        .await?
        .respond_removed(&ctx)
}
