//! RBAC handlers: users, roles, role bindings and access checks.
//!
//! A principal can never grant or gain more permissions than it has, whether through a role or by setting another
//! user's password.

use std::collections::BTreeSet;
use std::ops::Bound;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::access::{
    self, AccessCheck, AccessScope, Binding, BindingRequest, CallerIdentity, NewUser,
    PasswordRequest, RoleGrant, RoleRequest, User, UserRequest,
};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, UserName, codec};
use optimus_core::access::BuiltinRole;
use optimus_core::grants::{Grant, Grants};
use optimus_core::state::access::{AccessChangeError, Subject};
use optimus_core::state::{self, AccessChange, ApplyResult, Command, CommandError, State};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use utoipa::IntoParams;
use zeroize::Zeroizing;

use super::{ListQuery, ReadQuery, actions, two_factor};
use crate::auth::{
    AuthMethod, AuthRequest, Permission, Permissions, Principal, PrincipalKind, Scope,
};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::user_name;

pub(crate) fn scope_to_api(scope: &Scope) -> AccessScope {
    AccessScope {
        project: scope.project().cloned(),
        environment: scope.environment().cloned(),
    }
}

pub(crate) fn parse_scope(
    project: Option<Name>,
    environment: Option<Name>,
) -> Result<Scope, ApiError> {
    Scope::new(project, environment)
        .ok_or_else(|| ApiError::bad_request("an environment requires a project"))
}

fn grant_to_api(grant: &Grant) -> RoleGrant {
    let group = match &grant.binding.subject {
        Subject::User(_) => None,
        Subject::Group(name) => Some(name.clone()),
    };
    RoleGrant {
        role: grant.binding.role.clone(),
        at: scope_to_api(&grant.binding.scope),
        group,
    }
}

/// Commits an access change. The stored request fingerprint is blinded, so it reveals nothing about a password in the
/// body.
pub(crate) async fn commit_change(
    ctx: &Ctx,
    body: &[u8],
    change: AccessChange,
) -> Result<Committed, ApiError> {
    commit_change_with(ctx, body, |_| Ok(change)).await
}

/// Like [`commit_change`], for a change that depends on an existing object. A retry gets the stored result even if the
/// object is gone by then.
pub(crate) async fn commit_change_with(
    ctx: &Ctx,
    body: &[u8],
    change: impl FnOnce(&State) -> Result<AccessChange, ApiError>,
) -> Result<Committed, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let fingerprint =
        RequestFingerprint::from_request(ctx, &ctx.shared.deps.secrets.keyed_digest(body))?;
    commit(ctx, fingerprint, &query, |state| {
        change(state).map(Command::Access)
    })
    .await
}

/// Rejects all query parameters, so that `dry_run` is not silently ignored.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

/// Commits an access change that has no dry run and no idempotency key.
pub(super) async fn propose(ctx: &Ctx, change: AccessChange) -> Result<(), ApiError> {
    match ctx.store().propose(Command::Access(change)).await? {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Reads and parses a JSON body. The returned bytes are zeroized on drop.
pub(crate) async fn read_body<T: serde::de::DeserializeOwned + serde::Serialize>(
    ctx: &mut Ctx,
) -> Result<(Zeroizing<Vec<u8>>, T), ApiError> {
    let body = ctx.take_body();
    let bytes = Zeroizing::new(json::body_bytes(&ctx.parts.headers, body, false).await?);
    let parsed = json::parse(&bytes)?;
    Ok((bytes, parsed))
}

pub(crate) fn auth_attempt(ctx: &Ctx) -> AuthRequest<'_> {
    let clock = &ctx.store().env.clock;
    let address = ctx.trace.client;
    let now = clock.monotonic();
    let at = clock.now();
    AuthRequest {
        method: &ctx.parts.method,
        headers: &ctx.parts.headers,
        address,
        now,
        at,
    }
}

/// Prevents privilege escalation: fails unless the principal has all the given permissions in the given scope.
pub(super) fn require_all_permissions(
    principal: &Principal,
    may: Permissions,
    scope: &Scope,
) -> Result<(), ApiError> {
    match may
        .iter()
        .find(|permission| !principal.may(*permission, scope))
    {
        None => Ok(()),
        Some(missing) => {
            let detail = format!("this requires `{missing}` in {scope:#}, which you do not have");
            Err(ApiError::forbidden(
                detail,
                "you cannot grant or manage permissions that you do not have; ask a user who has all of them",
            ))
        }
    }
}

/// Fails if `user` has more permissions than the principal, or would have once enabled. Taking over that account would
/// escalate privileges.
pub(crate) fn require_authority_over(
    ctx: &Ctx,
    state: &State,
    user: &UserName,
) -> Result<(), ApiError> {
    Grants::for_user_even_if_disabled(&state.access, user)
        .0
        .iter()
        .try_for_each(|grant| {
            require_all_permissions(ctx.principal(), grant.permissions, &grant.binding.scope)
        })
}

fn reveal_secret(value: SecretValue) -> Zeroizing<String> {
    Zeroizing::new(value.reveal().to_owned())
}

/// Show your identity and permissions. A restricted API key sees only the roles that apply in its scopes.
#[utoipa::path(get, path = "/v1/me", tag = "access", operation_id = "whoami", responses((status = 200, body = CallerIdentity)))]
pub(crate) async fn whoami(ctx: Ctx) -> Result<Response, ApiError> {
    let principal = ctx.principal();
    let (user, session, key) = match principal.kind() {
        PrincipalKind::User(name, AuthMethod::Session(id)) => (Some(name.clone()), Some(*id), None),
        PrincipalKind::User(name, AuthMethod::Key(id)) => (
            Some(name.clone()),
            None,
            principal.key().map(|key| super::keys::to_api(*id, key)),
        ),
        _ => (None, None, None),
    };
    let cluster_wide = Permission::ALL
        .iter()
        .filter(|p| p.rank().is_some() && principal.may(**p, &Scope::Everything));
    let permissions = cluster_wide.map(|p| p.as_str().to_owned()).collect();
    let is_unrestricted = principal.may(Permission::Own, &Scope::Everything);
    let roles = principal
        .grants()
        .0
        .iter()
        .filter(|grant| is_unrestricted || principal.may_know_of(&grant.binding.scope))
        .map(grant_to_api)
        .collect();
    let state = ctx.store().state();
    let row = principal
        .user()
        .and_then(|name| state.access.users.get(name))
        .filter(|_| is_unrestricted);
    let identity = row.and_then(|row| row.identity.clone());
    ctx.json(
        state.index,
        &CallerIdentity {
            user,
            session,
            key,
            roles,
            permissions,
            provider: identity.map(|(issuer, _)| issuer),
            groups: row
                .iter()
                .flat_map(|row| row.groups.iter().cloned())
                .collect(),
        },
    )
}

/// Change your own password. This ends your other sessions.
#[utoipa::path(put, path = "/v1/me/password", tag = "access", operation_id = "change_password", params(ChangeQuery),
    request_body = PasswordRequest, responses((status = 200, body = User)))]
pub(crate) async fn change_password(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, PasswordRequest { present, new, otp }) = read_body(&mut ctx).await?;
    let PrincipalKind::User(name, AuthMethod::Session(session)) = ctx.principal().kind().clone()
    else {
        return Err(ApiError::forbidden(
            "only a logged-in user can change their own password",
            "run `optimus login` first; `optimus access users passwd` sets another user's password",
        ));
    };
    let auth = ctx.shared.deps.auth.clone();
    auth.check_password(
        ctx.store(),
        name.as_str(),
        reveal_secret(present),
        auth_attempt(&ctx),
    )
    .await?;
    let password = Some(
        auth.hash_new_password(ctx.store(), reveal_secret(new))
            .await?,
    );
    two_factor::verify(&ctx, &name, otp.as_ref()).await?;
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::SetUser {
            name: name.clone(),
            password,
            disabled: None,
            keep: Some(session),
        },
    )
    .await?;
    committed.respond_with_object(&ctx, &find_user(&committed.state, &name)?)
}

fn user_to_api(state: &State, name: &UserName, row: &state::access::User) -> User {
    let grants = Grants::for_user(&state.access, name);
    User {
        name: name.clone(),
        disabled: row.disabled,
        password: row.password.is_some(),
        two_factor: state.access.two_factor.contains_key(name),
        provider: row.identity.as_ref().map(|(issuer, _)| issuer.clone()),
        groups: row.groups.iter().cloned().collect(),
        roles: grants.0.iter().map(grant_to_api).collect(),
        created_at: row.created_at,
    }
}

fn find_user(state: &State, name: &UserName) -> Result<User, ApiError> {
    let missing = || {
        ApiError::from(CommandError::Access(AccessChangeError::NoSuchUser(
            name.clone(),
        )))
        .hint("`optimus access users` lists the users")
    };
    let row = state.access.users.get(name).ok_or_else(missing)?;
    Ok(user_to_api(state, name, row))
}

/// List users by name, with their roles.
#[utoipa::path(get, path = "/v1/users", tag = "access", operation_id = "list_users", params(ListQuery),
    responses((status = 200, body = Page<User>)))]
pub(crate) async fn list_users(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "users")?;
    let after: Option<UserName> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.access.users.range((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ));
    ctx.page(&request.list(
        state.index,
        rows,
        |(name, _)| name.to_string(),
        |(name, row)| Some(user_to_api(&state, name, row)),
    )?)
}

/// Get a user and their roles.
#[utoipa::path(get, path = "/v1/users/{user}", tag = "access", operation_id = "get_user", params(ReadQuery),
    responses((status = 200, body = User)))]
pub(crate) async fn get_user(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = user_name(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &find_user(&state, &name)?)
}

/// Add a user. A new user has no permissions until given a role.
#[utoipa::path(post, path = "/v1/users", tag = "access", operation_id = "add_user", params(ChangeQuery), request_body = NewUser,
    responses((status = 201, body = User)))]
pub(crate) async fn add_user(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, NewUser { name, password }) = read_body(&mut ctx).await?;
    let password = match password {
        Some(password) => Some(
            ctx.shared
                .deps
                .auth
                .hash_new_password(ctx.store(), reveal_secret(password))
                .await?,
        ),
        None => None,
    };
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::AddUser {
            name: name.clone(),
            password,
        },
    )
    .await?;
    let mut response = committed.respond(&ctx, &find_user(&committed.state, &name)?)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Set a user's password, or disable or enable the user.
#[utoipa::path(put, path = "/v1/users/{user}", tag = "access", operation_id = "set_user", params(ChangeQuery),
    request_body = UserRequest, responses((status = 200, body = User)))]
pub(crate) async fn set_user(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = user_name(&ctx)?;
    let (bytes, UserRequest { password, disabled }) = read_body(&mut ctx).await?;
    let state = ctx.read(Freshness::default()).await?;
    require_authority_over(&ctx, &state, &name)?;
    let password = match password {
        Some(password) => Some(
            ctx.shared
                .deps
                .auth
                .hash_new_password(ctx.store(), reveal_secret(password))
                .await?,
        ),
        None => None,
    };
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::SetUser {
            name: name.clone(),
            password,
            disabled,
            keep: None,
        },
    )
    .await?;
    committed.respond_with_object(&ctx, &find_user(&committed.state, &name)?)
}

/// Remove a user together with their role bindings, sessions and API keys.
#[utoipa::path(delete, path = "/v1/users/{user}", tag = "access", operation_id = "remove_user", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_user(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = user_name(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let remove = |state: &State| {
        require_authority_over(&ctx, state, &name)
            .map(|()| AccessChange::RemoveUser { name: name.clone() })
    };
    commit_change_with(&ctx, &bytes, remove)
        .await?
        .respond_removed(&ctx)
}

fn builtin_role_to_api(builtin: BuiltinRole) -> access::Role {
    let name = Name::new(builtin.as_str()).expect("built-in role names are valid");
    let permissions = builtin
        .permissions()
        .iter()
        .map(|p| p.as_str().to_owned())
        .collect();
    access::Role {
        name,
        built_in: true,
        about: Some(builtin.description().to_owned()),
        permissions,
    }
}

fn custom_role_to_api((name, row): (&Name, &std::sync::Arc<state::access::Role>)) -> access::Role {
    access::Role {
        name: name.clone(),
        built_in: false,
        about: None,
        permissions: row.permissions.iter().cloned().collect(),
    }
}

/// List roles, starting with the built-in ones.
#[utoipa::path(get, path = "/v1/roles", tag = "access", operation_id = "list_roles", params(ListQuery),
    responses((status = 200, body = Page<access::Role>)))]
pub(crate) async fn list_roles(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let request = query.page(&ctx, "roles")?;
    let all = BuiltinRole::ALL
        .into_iter()
        .map(builtin_role_to_api)
        .chain(state.access.roles.iter().map(custom_role_to_api));
    // Compare by sort position, because the last role returned may have been removed.
    let position = |name: &str| {
        (
            BuiltinRole::from_name(name).map_or(BuiltinRole::ALL.len(), |rank| rank as usize),
            name.to_owned(),
        )
    };
    let after = request.after.as_deref().map(position);
    let rows = all.filter(|role| {
        after
            .as_ref()
            .is_none_or(|after| position(role.name.as_str()) > *after)
    });
    ctx.page(&request.list(state.index, rows, |role| role.name.to_string(), Some)?)
}

/// Get a role.
#[utoipa::path(get, path = "/v1/roles/{role}", tag = "access", operation_id = "get_role", params(ReadQuery),
    responses((status = 200, body = access::Role)))]
pub(crate) async fn get_role(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("role")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &find_role(&state, &name)?)
}

pub(super) fn find_role(state: &State, name: &Name) -> Result<access::Role, ApiError> {
    let custom = || {
        state
            .access
            .roles
            .get_key_value(name)
            .map(custom_role_to_api)
    };
    let missing = || {
        ApiError::from(CommandError::Access(AccessChangeError::NoSuchRole(
            name.clone(),
        )))
        .hint("`optimus access roles` lists the roles")
    };
    BuiltinRole::from_name(name.as_str())
        .map(builtin_role_to_api)
        .or_else(custom)
        .ok_or_else(missing)
}

/// Create a role or set its permissions.
#[utoipa::path(put, path = "/v1/roles/{role}", tag = "access", operation_id = "set_role", params(ChangeQuery),
    request_body = RoleRequest, responses((status = 200, body = access::Role)))]
pub(crate) async fn set_role(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("role")?;
    let (bytes, RoleRequest { permissions }) = read_body(&mut ctx).await?;
    let parsed: Result<Permissions, _> = permissions
        .iter()
        .map(|name| name.parse::<Permission>())
        .collect();
    let requested = parsed.map_err(|error| {
        let known: Vec<_> = Permission::ALL
            .iter()
            .filter(|p| p.rank().is_some())
            .map(|p| p.as_str())
            .collect();
        ApiError::bad_request(error.to_string())
            .hint(format!("valid permissions: {}", known.join(", ")))
    })?;
    let current = ctx
        .read(Freshness::default())
        .await?
        .access
        .permissions(&name);
    require_all_permissions(ctx.principal(), requested, &Scope::Everything)?;
    require_all_permissions(ctx.principal(), current, &Scope::Everything)?;
    let permissions: BTreeSet<String> = permissions.into_iter().collect();
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::SetRole {
            name: name.clone(),
            permissions,
        },
    )
    .await?;
    committed.respond_with_object(&ctx, &find_role(&committed.state, &name)?)
}

/// Remove a role that has no bindings.
#[utoipa::path(delete, path = "/v1/roles/{role}", tag = "access", operation_id = "remove_role", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_role(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("role")?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_change(&ctx, &bytes, AccessChange::RemoveRole { name })
        .await?
        .respond_removed(&ctx)
}

fn binding_id(binding: &state::Binding) -> String {
    Sha256::digest(codec::to_msgpack(binding))
        .iter()
        .take(16)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn binding_to_api(binding: &state::Binding, since: optimus_common::Timestamp) -> Binding {
    let (user, group) = match &binding.subject {
        Subject::User(name) => (Some(name.clone()), None),
        Subject::Group(name) => (None, Some(name.clone())),
    };
    Binding {
        id: binding_id(binding),
        user,
        group,
        role: binding.role.clone(),
        at: scope_to_api(&binding.scope),
        since,
    }
}

/// List role bindings.
#[utoipa::path(get, path = "/v1/bindings", tag = "access", operation_id = "list_bindings", params(ListQuery),
    responses((status = 200, body = Page<Binding>)))]
pub(crate) async fn list_bindings(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "bindings")?;
    let state = ctx.read(query.fresh()).await?;
    // The cursor is the whole binding, so it stays valid even if that binding has been removed.
    let after = request
        .after
        .as_deref()
        .map(serde_json::from_str::<state::Binding>)
        .transpose();
    let after = after.map_err(|_| ApiError::bad_request("query: invalid page_token"))?;
    let rows = state.access.bindings.range((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ));
    let rows = rows.filter(|(binding, _)| ctx.principal().may(Permission::Access, &binding.scope));
    ctx.page(&request.list(
        state.index,
        rows,
        |(binding, _)| {
            serde_json::to_string(binding).expect("a role binding always serializes to JSON")
        },
        |(binding, since)| Some(binding_to_api(binding, *since)),
    )?)
}

/// Bind a role to a user or an identity provider group: cluster-wide, in a project or in one environment.
#[utoipa::path(post, path = "/v1/bindings", tag = "access", operation_id = "bind_role", params(ChangeQuery), request_body = BindingRequest,
    responses((status = 200, body = Binding)))]
pub(crate) async fn bind_role(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        bytes,
        BindingRequest {
            user,
            group,
            role,
            project,
            environment,
        },
    ) = read_body(&mut ctx).await?;
    let subject = match (user, group) {
        (Some(user), None) => Subject::User(user),
        (None, Some(group)) if (1..=state::access::TEXT_MAX).contains(&group.len()) => {
            Subject::Group(group)
        }
        _ => {
            return Err(ApiError::bad_request(
                "specify exactly one of `user` and `group`",
            ));
        }
    };
    let scope = parse_scope(project, environment)?;
    ctx.require(Permission::Access, &scope)?;
    let before = ctx.read(Freshness::default()).await?;
    require_all_permissions(ctx.principal(), before.access.permissions(&role), &scope)?;
    let binding = state::Binding {
        subject,
        scope,
        role,
    };
    let committed = commit_change(&ctx, &bytes, AccessChange::Bind(binding.clone())).await?;
    let since = committed
        .state
        .access
        .bindings
        .get(&binding)
        .copied()
        .unwrap_or_default();
    committed.respond(&ctx, &binding_to_api(&binding, since))
}

/// Remove a role binding.
#[utoipa::path(delete, path = "/v1/bindings/{binding}", tag = "access", operation_id = "unbind_role", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn unbind_role(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id = ctx.param("binding")?.to_owned();
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let unbind = |state: &State| {
        let mut rows = state
            .access
            .bindings
            .keys()
            .filter(|binding| ctx.principal().may(Permission::Access, &binding.scope));
        let found = rows.find(|binding| binding_id(binding) == id).cloned();
        let binding = found.ok_or_else(|| {
            ApiError::not_found("role binding not found")
                .hint("`optimus access ls` lists the role bindings")
        })?;
        require_all_permissions(
            ctx.principal(),
            state.access.permissions(&binding.role),
            &binding.scope,
        )?;
        Ok(AccessChange::Unbind(binding))
    };
    commit_change_with(&ctx, &bytes, unbind)
        .await?
        .respond_removed(&ctx)
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct CheckQuery {
    /// The user to check. Defaults to the caller.
    pub user: Option<UserName>,
    /// The permission, such as `deploy`. `GET /v1/roles` lists all permissions.
    pub permission: String,
    pub project: Option<Name>,
    pub environment: Option<Name>,
}

/// Check whether a user has a permission in a scope, and through which role.
#[utoipa::path(get, path = "/v1/access:check", tag = "access", operation_id = "check_access", params(CheckQuery),
    responses((status = 200, body = AccessCheck)))]
pub(crate) async fn check_access(ctx: Ctx) -> Result<Response, ApiError> {
    let CheckQuery {
        user,
        permission,
        project,
        environment,
    } = ctx.query()?;
    let permission: Permission = permission
        .parse()
        .map_err(|error| ApiError::bad_request(format!("query: {error}")))?;
    let scope = parse_scope(project, environment)?;
    let state = ctx.read(Freshness::default()).await?;
    let other_user = user.filter(|user| ctx.principal().user() != Some(user));
    let Some(user) = other_user.or_else(|| ctx.principal().user().cloned()) else {
        let reason = "the admin token and root on a server have all permissions".to_owned();
        return ctx.json(
            state.index,
            &AccessCheck {
                allowed: true,
                reason,
                by: None,
            },
        );
    };
    if ctx.principal().user() != Some(&user) {
        ctx.require(Permission::Access, &Scope::Everything)?;
    }
    ctx.json(
        state.index,
        &evaluate_access(&state, &user, permission, &scope),
    )
}

fn evaluate_access(
    state: &State,
    user: &UserName,
    permission: Permission,
    at: &Scope,
) -> AccessCheck {
    let denied = |reason: String| AccessCheck {
        allowed: false,
        reason,
        by: None,
    };
    match state.access.users.get(user) {
        None => return denied(format!("user {user} not found")),
        Some(row) if row.disabled => return denied(format!("{user} is disabled")),
        Some(_) => {}
    }
    let grants = Grants::for_user(&state.access, user);
    if let Some(grant) = grants.find(permission, at) {
        return AccessCheck {
            allowed: true,
            reason: format!("{}, which grants `{permission}`", grant.binding),
            by: Some(grant_to_api(grant)),
        };
    }
    let elsewhere: Vec<String> = grants
        .0
        .iter()
        .filter(|grant| grant.permissions.contains(permission))
        .map(|grant| grant.binding.scope.to_string())
        .collect();
    denied(match (grants.0.is_empty(), elsewhere.is_empty()) {
        (true, _) => format!("{user} has no roles"),
        (_, true) => format!("none of the roles of {user} grants `{permission}`"),
        (_, false) => format!(
            "{user} has `{permission}` in {}, but not in {at}",
            elsewhere.join(", ")
        ),
    })
}
