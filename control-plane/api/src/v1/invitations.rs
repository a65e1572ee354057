//! Handlers for invitations: single-use links that grant a role.
//!
//! The token travels only in URL fragments and request bodies, so it reaches no access log. The state machine decides
//! whether an invitation is still valid, so only one of several concurrent attempts succeeds.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::access::{
    CreateInvitationResponse, Invitation, InvitationRequest, InvitationToken, RoleGrant,
};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::secret::SecretValue;
use optimus_common::{InvitationId, Span, UserName};
use optimus_control_plane::store::AuditContext;
use optimus_core::state::access::{Invitation as Row, TEXT_MAX};
use optimus_core::state::{AccessChange, AccessChangeError, Actor, State};
use zeroize::Zeroizing;

use super::access::{
    NoQuery, auth_attempt, commit_change_with, find_role, parse_scope, propose, read_body,
    require_all_permissions, scope_to_api,
};
use super::{ListQuery, actions};
use crate::auth::credential::{Credential, CredentialKind};
use crate::auth::{AuthMethod, Permission, PrincipalKind, Scope};
use crate::problem::ApiError;
use crate::request::access::actor;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};

const TTL_DEFAULT: Span = Span::secs(7 * 24 * 3600);
const TTL_MIN: Span = Span::secs(1);
const TTL_MAX: Span = Span::secs(30 * 24 * 3600);

fn to_api(id: InvitationId, row: &Row) -> Invitation {
    let Row {
        role,
        scope,
        note,
        secret_hash: _,
        inviter,
        inviter_key: _,
        allows_sign_up,
        created_at,
        expires_at,
    } = row;
    Invitation {
        id,
        role: role.clone(),
        at: scope_to_api(scope),
        note: note.clone(),
        invited_by: inviter.clone(),
        allows_sign_up: *allows_sign_up,
        created_at: *created_at,
        expires_at: *expires_at,
    }
}

/// List the pending invitations in the scopes where you manage access.
#[utoipa::path(get, path = "/v1/invitations", tag = "access", operation_id = "list_invitations", params(ListQuery),
    responses((status = 200, body = Page<Invitation>)))]
pub(crate) async fn list_invitations(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "invitations")?;
    let after: Option<InvitationId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.access.invitations.range((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ));
    let rows = rows.filter(|(_, row)| {
        row.expires_at > ctx.received_at && ctx.principal().may(Permission::Access, &row.scope)
    });
    ctx.page(&request.list(
        state.index,
        rows,
        |(id, _)| id.to_string(),
        |(id, row)| Some(to_api(*id, row)),
    )?)
}

/// Create an invitation for a role that you may grant. The token appears only in this response.
///
/// The invitation becomes void when you can no longer grant the role, or when the API key that created it is revoked.
#[utoipa::path(post, path = "/v1/invitations", tag = "access", operation_id = "create_invitation", request_body = InvitationRequest,
    responses((status = 201, body = CreateInvitationResponse)))]
pub(crate) async fn create_invitation(mut ctx: Ctx) -> Result<Response, ApiError> {
    ctx.query::<NoQuery>()?;
    let (_, request) = read_body::<InvitationRequest>(&mut ctx).await?;
    let ttl = request.ttl.unwrap_or(TTL_DEFAULT);
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err(ApiError::bad_request(format!(
            "`ttl` must be between {TTL_MIN} and {TTL_MAX}"
        )));
    }
    let is_invalid = |note: &str| note.len() > TEXT_MAX || note.contains(char::is_control);
    if request.note.as_deref().is_some_and(is_invalid) {
        return Err(ApiError::bad_request(format!(
            "`note` must have at most {TEXT_MAX} bytes and no control characters"
        )));
    }
    let scope = parse_scope(request.project, request.environment)?;
    ctx.require(Permission::Access, &scope)?;
    let principal = ctx.principal();
    let inviter_key = match principal.kind() {
        PrincipalKind::User(_, AuthMethod::Key(id)) => Some(*id),
        PrincipalKind::User(..) | PrincipalKind::AdminToken | PrincipalKind::Root => None,
        PrincipalKind::Anonymous | PrincipalKind::Pipeline { .. } => {
            return Err(ApiError::forbidden(
                "a pipeline cannot create invitations",
                "log in, then create the invitation",
            ));
        }
    };
    let state = ctx.read(Freshness::default()).await?;
    find_role(&state, &request.role)?;
    require_all_permissions(principal, state.access.permissions(&request.role), &scope)?;
    let env = &ctx.store().env;
    let id = InvitationId(env.new_id());
    let now = env.clock.now();
    let credential = Credential::generate(id.0, &*env.entropy);
    let key_expiry = principal.key().and_then(|key| key.expires_at);
    let invitation = Row {
        role: request.role,
        scope,
        note: request.note.filter(|note| !note.is_empty()),
        secret_hash: credential.hash(),
        inviter: principal.user().cloned(),
        inviter_key,
        allows_sign_up: principal.may(Permission::Access, &Scope::Everything),
        created_at: now,
        expires_at: key_expiry.map_or(now + ttl, |expiry| expiry.min(now + ttl)),
    };
    let created = CreateInvitationResponse {
        token: SecretValue::new(credential.expose(CredentialKind::Invitation))
            .map_err(ApiError::internal)?,
        invitation: to_api(id, &invitation),
    };
    propose(&ctx, AccessChange::Invite { id, invitation }).await?;
    let mut response = ctx.json(ctx.store().state().index, &created)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Revoke a pending invitation.
#[utoipa::path(delete, path = "/v1/invitations/{id}", tag = "access", operation_id = "revoke_invitation", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn revoke_invitation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id: InvitationId = ctx
        .param("id")?
        .parse()
        .map_err(|_| ApiError::bad_request("the invitation ID must be a UUID"))?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let revoke = |state: &State| match state.access.invitations.get(&id) {
        Some(row) if ctx.principal().may(Permission::Access, &row.scope) => {
            Ok(AccessChange::RevokeInvitation { id })
        }
        _ => Err(ApiError::not_found(format!("invitation {id} not found"))
            .hint("it may have been accepted; `optimus access` lists the role bindings")),
    };
    commit_change_with(&ctx, &bytes, revoke)
        .await?
        .respond_removed(&ctx)
}

fn request_actor(ctx: &Ctx) -> Actor {
    actor(
        &ctx.trace,
        Some(ctx.principal()),
        ctx.route,
        ctx.parts.uri.path(),
    )
}

/// Finds the pending invitation of a token. The error does not reveal why a token is invalid.
async fn find(ctx: &Ctx, token: &SecretValue) -> Result<Invitation, ApiError> {
    let state = ctx.store().read().await?;
    let found = Credential::parse(CredentialKind::Invitation, token.reveal()).and_then(|token| {
        let id = InvitationId(token.id);
        let row = state.access.pending_invitation(id, ctx.received_at)?;
        token.matches(&row.secret_hash).then(|| to_api(id, row))
    });
    found.ok_or_else(|| {
        let detail = AccessChangeError::InvalidInvitation.to_string();
        ctx.shared
            .audit_buffer
            .record_denial(ctx.store(), request_actor(ctx), detail.clone());
        ApiError::not_found(detail)
            .hint("if you have accepted it, log in; otherwise ask for a new link")
    })
}

/// Counts a failure of `attempt` against the client address, like a wrong password.
async fn throttled<T>(
    ctx: &Ctx,
    attempt: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    ctx.shared
        .deps
        .auth
        .with_throttle(auth_attempt(ctx), attempt)
        .await
}

/// Show the role that an invitation grants, without accepting it.
#[utoipa::path(post, path = "/v1/invitations:inspect", tag = "access", operation_id = "inspect_invitation", request_body = InvitationToken,
    responses((status = 200, body = Invitation)))]
pub(crate) async fn inspect_invitation(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, InvitationToken { token }) = read_body(&mut ctx).await?;
    let mut invitation = throttled(&ctx, find(&ctx, &token)).await?;
    invitation.note = None;
    ctx.json(ctx.store().state().index, &invitation)
}

/// Accept an invitation as the logged-in user. To create an account instead, send `invitation` to `POST /v1/sessions`
/// or `POST /v1/tokens`.
#[utoipa::path(post, path = "/v1/invitations:accept", tag = "access", operation_id = "accept_invitation", request_body = InvitationToken,
    responses((status = 200, body = RoleGrant)))]
pub(crate) async fn accept_invitation(mut ctx: Ctx) -> Result<Response, ApiError> {
    ctx.query::<NoQuery>()?;
    let (_, InvitationToken { token }) = read_body(&mut ctx).await?;
    let PrincipalKind::User(user, AuthMethod::Session(_)) = ctx.principal().kind().clone() else {
        return Err(ApiError::forbidden(
            "only a logged-in user can accept an invitation",
            "run `optimus login` first, or open the link in a browser",
        ));
    };
    let Invitation { id, role, at, .. } = throttled(&ctx, find(&ctx, &token)).await?;
    propose(
        &ctx,
        AccessChange::AcceptInvitation {
            id,
            user,
            password: None,
        },
    )
    .await?;
    let index = ctx.store().read().await?.index;
    ctx.json(
        index,
        &RoleGrant {
            role,
            at,
            group: None,
        },
    )
}

/// Accepts an invitation by creating a user. It never changes an existing user.
pub(super) async fn sign_up(
    ctx: &Ctx,
    token: &SecretValue,
    name: &str,
    password: &SecretValue,
) -> Result<UserName, ApiError> {
    let user = UserName::new(name).map_err(|error| ApiError::bad_request(error.to_string()))?;
    // A taken name also counts as a failure, which limits probing for usernames.
    let attempt = async {
        let id = find(ctx, token).await?.id;
        if ctx.store().state().access.users.contains_key(&user) {
            let error = ApiError::conflict(format!("the username {user} is taken"));
            return Err(error.hint("choose another name; if the account is yours, log in and then accept the invitation"));
        }
        let password = Zeroizing::new(password.reveal().to_owned());
        let hash = ctx
            .shared
            .deps
            .auth
            .hash_new_password(ctx.store(), password)
            .await?;
        let change = AccessChange::AcceptInvitation {
            id,
            user: user.clone(),
            password: Some(hash),
        };
        let audit = Arc::new(AuditContext::new(Actor {
            principal: format!("invited user {user}"),
            operation: "accept_invitation".into(),
            ..request_actor(ctx)
        }));
        audit.scope(propose(ctx, change)).await
    };
    throttled(ctx, Box::pin(attempt)).await?;
    Ok(user)
}
