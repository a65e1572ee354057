//! Handlers for browser and program logins, and for the resulting sessions.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{SET_COOKIE, USER_AGENT};
use http::{HeaderValue, StatusCode};
use optimus_api_types::access::{AccessTokenResponse, Session, TokenRequest};
use optimus_api_types::v1::{
    LoginCodeResponse, LoginRequest, Page, RemoveResponse, SessionResponse,
};
use optimus_common::secret::SecretValue;
use optimus_common::{SessionId, Span, UserName};
use optimus_control_plane::identity::pem;
use optimus_control_plane::store::AuditContext;
use optimus_core::state::access::Session as Row;
use optimus_core::state::{AccessChange, Actor, State};
use zeroize::Zeroizing;

use super::access::{auth_attempt, commit_change_with, propose, read_body};
use super::{ListQuery, ReadQuery, actions, invitations, providers, two_factor};
use crate::auth::oidc::CallbackParams;
use crate::auth::session::{COOKIE_NAME, SESSION_TTL};
use crate::auth::{
    AuthError, AuthMethod, LoginError, NewSession, PROGRAM_TTL, Permission, PrincipalKind, Scope,
    TokenPair,
};
use crate::problem::ApiError;
use crate::request::access::actor;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

/// Minimum length of a device secret, so that it cannot be guessed.
const DEVICE_SECRET_MIN: usize = 32;

/// Query parameters of [`create_login_code`].
#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct LoginCodeQuery {
    /// Create a code that every server accepts, for a link to the API domain. Using it requires a leader.
    #[serde(default)]
    pub any_server: bool,
}

/// Create a code that opens one browser session on this server. The code is valid for five minutes and appears only in
/// this response.
#[utoipa::path(post, path = "/v1/login-codes", tag = "access", operation_id = "create_login_code", params(LoginCodeQuery),
    responses((status = 201, body = LoginCodeResponse)))]
pub(crate) async fn create_login_code(ctx: Ctx) -> Result<Response, ApiError> {
    // The session has the admin token's privileges, so no role is enough to create one. Root is allowed because it
    // could read the token.
    if !ctx.principal().is_host_admin() {
        return Err(ApiError::forbidden(
            "creating a login link requires the admin token",
            "open the console and log in with your username and password",
        ));
    }
    let LoginCodeQuery { any_server } = ctx.query()?;
    let env = &ctx.store().env;
    let auth = &ctx.shared.deps.auth;
    let now = env.clock.now();
    let entropy = &*env.entropy;
    let (code, expires_at) = if any_server {
        auth.cluster_login_code(now, entropy)
    } else {
        auth.login_code(now, entropy)
    };
    let mut response = ctx.json(
        ctx.store().state().index,
        &LoginCodeResponse { code, expires_at },
    )?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Builds the audit actor for a request whose credential is in the body.
fn login_actor(ctx: &Ctx, principal: String) -> Actor {
    Actor {
        principal,
        ..actor(&ctx.trace, None, ctx.route, ctx.parts.uri.path())
    }
}

/// Opens a session for an authenticated user.
async fn open_session(
    ctx: &Ctx,
    name: &UserName,
    browser: bool,
    device: Option<&str>,
    ttl: Option<Span>,
) -> Result<NewSession, ApiError> {
    let client = ctx
        .parts
        .headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let from = (ctx.trace.client.to_string(), client);
    let audit = Arc::new(AuditContext::new(login_actor(ctx, format!("user {name}"))));
    let opening =
        ctx.shared
            .deps
            .auth
            .open_session(ctx.store(), name.clone(), browser, from, device, ttl);
    audit.scope(opening).await.map_err(|error| {
        let state = ctx.store().state();
        match state.access.users.get(name) {
            // The user has authenticated, so this reveals nothing to a stranger.
            Some(user) if user.disabled => ApiError::forbidden(
                format!("the account {name} is disabled"),
                format!("an administrator can enable it with `optimus access users enable {name}`"),
            ),
            _ => error.into(),
        }
    })
}

/// The fields that only a password login uses.
struct PasswordOptions {
    invitation: Option<SecretValue>,
    otp: Option<SecretValue>,
    totp_secret: Option<SecretValue>,
}

impl PasswordOptions {
    /// Rejects the fields in a kind of login that would ignore them.
    fn check_use(&self, user: Option<&str>) -> Result<(), ApiError> {
        let fields = [
            ("invitation", &self.invitation),
            ("otp", &self.otp),
            ("totp_secret", &self.totp_secret),
        ];
        match fields.iter().find(|(_, value)| value.is_some()) {
            Some((name, _)) if user.is_none() => Err(ApiError::bad_request(format!(
                "`{name}` requires `user` and `password`"
            ))),
            _ => Ok(()),
        }
    }
}

/// The result of a password login.
struct PasswordLogin {
    user: UserName,
    opened: NewSession,
    /// Set if the login enabled two-factor login.
    recovery_codes: Vec<SecretValue>,
}

/// Checks a password and the second factor, and opens a session. With an invitation, creates the user first.
async fn log_in_with_password(
    ctx: &Ctx,
    user: &str,
    password: &SecretValue,
    options: PasswordOptions,
    browser: bool,
) -> Result<PasswordLogin, ApiError> {
    let user = match &options.invitation {
        Some(token) => invitations::sign_up(ctx, token, user, password).await?,
        None => check_password(ctx, user, password).await?,
    };
    let otp = options.otp.as_ref();
    let mut recovery_codes = Vec::new();
    let mut has_second_factor = true;
    if let Some(secret) = &options.totp_secret {
        let audit = Arc::new(AuditContext::new(Actor {
            operation: "enable_two_factor".into(),
            ..login_actor(ctx, format!("user {user}"))
        }));
        recovery_codes = audit
            .scope(two_factor::enable(ctx, &user, secret, otp))
            .await?;
    } else {
        has_second_factor = two_factor::verify(ctx, &user, otp).await?;
    }
    let opened = open_session(ctx, &user, browser, None, None).await?;
    // A second factor may have been enabled or required since the check, which ended only the earlier sessions.
    if !has_second_factor && let Err(error) = two_factor::verify(ctx, &user, None).await {
        propose(ctx, AccessChange::EndSession { id: opened.session }).await?;
        return Err(error);
    }
    Ok(PasswordLogin {
        user,
        opened,
        recovery_codes,
    })
}

/// Checks a password, and records a wrong one in the audit log.
pub(super) async fn check_password(
    ctx: &Ctx,
    user: &str,
    password: &SecretValue,
) -> Result<UserName, ApiError> {
    let typed = Zeroizing::new(password.reveal().to_owned());
    let auth = &ctx.shared.deps.auth;
    let checked = auth
        .check_password(ctx.store(), user, typed, auth_attempt(ctx))
        .await;
    checked.map_err(|error| {
        if matches!(
            error,
            LoginError::WrongCredentials | LoginError::Auth(AuthError::Throttled { .. })
        ) {
            // Only log known user names, because the user may have typed a password into the name field.
            let known_user = UserName::new(user)
                .ok()
                .filter(|name| ctx.store().state().access.users.contains_key(name));
            let who = known_user.map_or_else(
                || "nobody known".to_owned(),
                |name| format!("somebody as {name}"),
            );
            ctx.shared.audit_buffer.record_denial(
                ctx.store(),
                login_actor(ctx, who),
                error.to_string(),
            );
        }
        error.into()
    })
}

/// Records a denied login in the audit log.
fn audit_denial(ctx: &Ctx, error: &ApiError) {
    if !error.status.is_server_error() {
        ctx.shared.audit_buffer.record_denial(
            ctx.store(),
            login_actor(ctx, "nobody known".into()),
            error.detail.clone(),
        );
    }
}

/// Opens a session for a browser that has returned from an identity provider.
async fn log_in_with_provider(
    ctx: &Ctx,
    callback: CallbackParams<'_>,
) -> Result<NewSession, ApiError> {
    let denied = |error: &ApiError| audit_denial(ctx, error);
    let identity = providers::complete_login(ctx, callback)
        .await
        .inspect_err(denied)?;
    let audit = Arc::new(AuditContext::new(login_actor(
        ctx,
        format!("identity provider {}", identity.issuer),
    )));
    let provisioned = audit
        .scope(ctx.shared.deps.auth.provision_user(ctx.store(), identity))
        .await;
    let name = provisioned.map_err(ApiError::from).inspect_err(denied)?;
    open_session(ctx, &name, true, None, None).await
}

/// Log in from a browser with a name and password, a login link's code, or an identity provider's code. The session is
/// an HttpOnly cookie that every server in the cluster accepts.
#[utoipa::path(post, path = "/v1/sessions", tag = "access", operation_id = "log_in", request_body = LoginRequest,
    responses((status = 201, body = SessionResponse)))]
pub(crate) async fn log_in(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        _,
        LoginRequest {
            code,
            user,
            password,
            state,
            iss,
            invitation,
            otp,
            totp_secret,
        },
    ) = read_body(&mut ctx).await?;
    let options = PasswordOptions {
        invitation,
        otp,
        totp_secret,
    };
    options.check_use(user.as_deref())?;
    let mut recovery_codes = Vec::new();
    let provider_state = state.clone();
    let (cookie, expires_at) = match (code, user, password, state) {
        (Some(code), None, None, None) => {
            let opened = ctx
                .shared
                .deps
                .auth
                .log_in(ctx.store(), &code, auth_attempt(&ctx))
                .await;
            let (cookie, expires_at) = opened.map_err(|error| match error {
                LoginError::Auth(AuthError::Invalid) => {
                    let detail = "the login link is invalid or has expired";
                    ApiError::unauthenticated(
                        detail,
                        "a link is valid for one use within five minutes; `optimus console` creates a new one",
                    )
                }
                other => other.into(),
            })?;
            (Zeroizing::new(cookie), expires_at)
        }
        (None, Some(user), Some(password), None) => {
            let login = log_in_with_password(&ctx, &user, &password, options, true).await?;
            recovery_codes = login.recovery_codes;
            (login.opened.credential, login.opened.expires_at)
        }
        (Some(code), None, None, Some(state)) => {
            let opened = log_in_with_provider(
                &ctx,
                CallbackParams {
                    code: &code,
                    state: &state,
                    issuer: iss.as_deref(),
                },
            )
            .await?;
            (opened.credential, opened.expires_at)
        }
        _ => {
            return Err(ApiError::bad_request(
                "specify `code`, or `user` and `password`, or `code` and `state`",
            ));
        }
    };
    let body = SessionResponse {
        expires_at,
        recovery_codes,
    };
    let mut response = ctx.json(ctx.store().state().index, &body)?;
    *response.status_mut() = StatusCode::CREATED;
    set_cookie(&mut response, &cookie, SESSION_TTL.as_secs());
    if let Some(state) = provider_state {
        providers::set_cookie(&mut response, &state, "", 0);
    }
    Ok(response)
}

/// End the current session.
#[utoipa::path(delete, path = "/v1/sessions", tag = "access", operation_id = "log_out",
    responses((status = 204, description = "The session was ended and its cookie cleared.")))]
pub(crate) async fn log_out(ctx: Ctx) -> Result<Response, ApiError> {
    match ctx.principal().kind() {
        PrincipalKind::User(_, AuthMethod::Session(id)) => {
            // A session that has already ended is not an error.
            ctx.store()
                .propose(optimus_core::state::Command::Access(
                    AccessChange::EndSession { id: *id },
                ))
                .await?;
        }
        _ => {
            let (auth, store) = (&ctx.shared.deps.auth, ctx.store());
            auth.log_out(&ctx.parts.headers, store.env.clock.now());
            let command = auth
                .admin_session(&ctx.parts.headers)
                .map(|(id, expires_at)| {
                    optimus_core::state::Command::Access(AccessChange::EndAdminSession {
                        id,
                        expires_at,
                    })
                });
            if let Some(command) = command {
                store.propose(command).await?;
            }
        }
    }
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    set_cookie(&mut response, "", 0);
    Ok(response)
}

fn set_cookie(response: &mut Response, value: &str, max_age: u64) {
    let text = format!(
        "{COOKIE_NAME}={value}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Strict"
    );
    response.headers_mut().append(
        SET_COOKIE,
        HeaderValue::try_from(text).expect("base64url and digits are a valid header value"),
    );
}

/// Log in as a program, or refresh its tokens.
#[utoipa::path(post, path = "/v1/tokens", tag = "access", operation_id = "create_tokens", request_body = TokenRequest,
    responses((status = 201, body = AccessTokenResponse)))]
pub(crate) async fn create_tokens(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        _,
        TokenRequest {
            user,
            password,
            refresh_token,
            device_secret,
            provider,
            identity_token,
            invitation,
            otp,
            totp_secret,
        },
    ) = read_body(&mut ctx).await?;
    let options = PasswordOptions {
        invitation,
        otp,
        totp_secret,
    };
    options.check_use(user.as_deref())?;
    let mut recovery_codes = Vec::new();
    let auth = ctx.shared.deps.auth.clone();
    let provider_token = match (provider, identity_token) {
        (None, None) => None,
        (Some(provider), Some(token)) => Some((provider, token)),
        _ => {
            return Err(ApiError::bad_request(
                "`identity_token` and `provider` must be specified together",
            ));
        }
    };
    let (user, tokens) = match (user, password, refresh_token, device_secret, provider_token) {
        (Some(user), Some(password), None, None, None) => {
            let login = log_in_with_password(&ctx, &user, &password, options, false).await?;
            recovery_codes = login.recovery_codes;
            let tokens = auth
                .issue_tokens(ctx.store(), &login.user, login.opened)
                .await?;
            (login.user, tokens)
        }
        (None, None, None, Some(secret), None) if secret.reveal().len() >= DEVICE_SECRET_MIN => {
            let user = auth.device_approver(ctx.store(), secret.reveal())?;
            let opened = open_session(&ctx, &user, false, Some(secret.reveal()), None).await?;
            let tokens = auth.issue_tokens(ctx.store(), &user, opened).await?;
            (user, tokens)
        }
        (None, None, None, None, Some((provider, token))) => {
            let user = providers::authenticate_program(&ctx, &provider, &token)
                .await
                .inspect_err(|error| audit_denial(&ctx, error))?;
            let opened = open_session(&ctx, &user, false, None, Some(PROGRAM_TTL)).await?;
            let tokens = auth.issue_tokens(ctx.store(), &user, opened).await?;
            (user, tokens)
        }
        (None, None, Some(token), None, None) => match auth
            .refresh(ctx.store(), token.reveal(), auth_attempt(&ctx))
            .await
        {
            Ok(fresh) => fresh,
            Err(error) => {
                if matches!(error, LoginError::InvalidRefreshToken) {
                    ctx.shared.audit_buffer.record_denial(
                        ctx.store(),
                        login_actor(&ctx, "nobody known".into()),
                        error.to_string(),
                    );
                }
                return Err(error.into());
            }
        },
        _ => {
            let options = "`user` and `password`, `provider` and `identity_token`, `refresh_token`, or a `device_secret` of at least 32 \
                 characters";
            return Err(ApiError::bad_request(format!("specify {options}")));
        }
    };
    let TokenPair {
        access,
        access_expires_at,
        refresh,
        refresh_expires_at,
    } = tokens;
    let state = ctx.store().state();
    let ca_pem = state
        .cluster
        .iter()
        .flat_map(|cluster| cluster.roots())
        .filter(|der| !der.is_empty())
        .map(pem)
        .collect();
    let body = AccessTokenResponse {
        user,
        access_token: SecretValue::new(access).map_err(ApiError::internal)?,
        expires_at: access_expires_at,
        refresh_token: SecretValue::new(refresh).map_err(ApiError::internal)?,
        refresh_expires_at,
        ca_pem,
        recovery_codes,
    };
    let mut response = ctx.json(state.index, &body)?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}

/// Get the public keys that verify access tokens and workload identity tokens, as a JSON Web Key Set.
#[utoipa::path(get, path = "/.well-known/jwks.json", tag = "access", operation_id = "jwks",
    responses((status = 200, body = serde_json::Value)))]
pub(crate) async fn jwks(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.store().state();
    let access_keys = state.access.signing_keys.iter().map(|key| {
        let x = URL_SAFE_NO_PAD.encode(&key.public);
        serde_json::json!({ "kty": "OKP", "crv": "Ed25519", "use": "sig", "alg": "EdDSA", "kid": key.id, "x": x })
    });
    let workload_keys = state.access.identity_keys.iter().filter_map(|key| {
        // An uncompressed point: the byte 4, then x and y.
        let (x, y) = key.public.get(1..65)?.split_at(32);
        let x = URL_SAFE_NO_PAD.encode(x);
        let y = URL_SAFE_NO_PAD.encode(y);
        Some(serde_json::json!({ "kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": key.id, "x": x, "y": y }))
    });
    ctx.json(
        state.index,
        &serde_json::json!({ "keys": workload_keys.chain(access_keys).collect::<Vec<_>>() }),
    )
}

/// Get the OpenID Connect discovery document for verifying workload identity tokens. Returns 404 until an issuer is
/// set.
#[utoipa::path(get, path = "/.well-known/openid-configuration", tag = "access", operation_id = "openid_configuration",
    responses((status = 200, body = serde_json::Value)))]
pub(crate) async fn openid_configuration(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.store().state();
    let Some(issuer) = &state.access.issuer else {
        let error = ApiError::not_found("this cluster has no token issuer URL");
        return Err(error.hint("`optimus access issuer https://...` sets one"));
    };
    let keys = format!("{}/.well-known/jwks.json", issuer.trim_end_matches('/'));
    let document = serde_json::json!({
        "issuer": issuer,
        "jwks_uri": keys,
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"],
        "claims_supported": ["iss", "sub", "aud", "exp", "nbf", "iat", "project", "environment", "workload", "release", "allocation", "node"],
    });
    ctx.json(state.index, &document)
}

/// List your sessions. With the `access` permission, lists those of all users.
#[utoipa::path(get, path = "/v1/sessions", tag = "access", operation_id = "list_sessions", params(ListQuery),
    responses((status = 200, body = Page<Session>)))]
pub(crate) async fn list_sessions(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "sessions")?;
    let after: Option<SessionId> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.access.sessions.range((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ));
    let rows = rows.filter(|(_, row)| row.expires_at > ctx.received_at && is_visible(&ctx, row));
    ctx.page(&request.list(
        state.index,
        rows,
        |(id, _)| id.to_string(),
        |(id, row)| Some(to_api(&ctx, *id, row)),
    )?)
}

/// Get one of your sessions. With the `access` permission, gets any user's session.
#[utoipa::path(get, path = "/v1/sessions/{session}", tag = "access", operation_id = "get_session", params(ReadQuery),
    responses((status = 200, body = Session)))]
pub(crate) async fn get_session(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let id = session_id_param(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&ctx, id, find(&ctx, &state, id)?))
}

fn to_api(ctx: &Ctx, id: SessionId, row: &Row) -> Session {
    Session {
        id,
        user: row.user.clone(),
        browser: row.browser,
        created_at: row.created_at,
        used_at: row.used_at,
        expires_at: row.expires_at,
        address: row.address.clone(),
        client: row.client.clone(),
        current: matches!(ctx.principal().kind(), PrincipalKind::User(_, AuthMethod::Session(current)) if *current == id),
    }
}

fn is_visible(ctx: &Ctx, row: &Row) -> bool {
    ctx.principal().user() == Some(&row.user)
        || ctx.principal().may(Permission::Access, &Scope::Everything)
}

fn session_id_param(ctx: &Ctx) -> Result<SessionId, ApiError> {
    ctx.param("session")?
        .parse()
        .map_err(|_| ApiError::bad_request("the session ID must be a UUID"))
}

fn find<'s>(ctx: &Ctx, state: &'s State, id: SessionId) -> Result<&'s Row, ApiError> {
    let row = state
        .access
        .sessions
        .get(&id)
        .filter(|row| is_visible(ctx, row));
    row.map(|row| &**row).ok_or_else(|| {
        ApiError::not_found(format!("session {id} not found"))
            .hint("`optimus access sessions` lists the sessions")
    })
}

/// Revoke a session. All servers reject it within five seconds.
#[utoipa::path(delete, path = "/v1/sessions/{session}", tag = "access", operation_id = "revoke_session", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn revoke_session(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id = session_id_param(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let revoke = |state: &State| find(&ctx, state, id).map(|_| AccessChange::EndSession { id });
    commit_change_with(&ctx, &bytes, revoke)
        .await?
        .respond_removed(&ctx)
}
