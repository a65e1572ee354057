//! Handlers for identity providers (SSO) and device logins.
//!
//! Whoever configures a provider controls which users it can authenticate as, so doing that requires full admin
//! permission.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::response::Response;
use http::HeaderValue;
use http::header::{ETAG, HOST, SET_COOKIE};
use optimus_api_types::providers::{
    DeviceLogin, DeviceLoginApproval, IdentityIssuer, IdentityIssuerRequest, IdentityProvider,
    IdentityProviderRequest, LoginOption, LoginOptions, LoginRedirect,
};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, UserName};
use optimus_control_plane::identity::workload_identity;
use optimus_core::state::access::{IdentityProviderRow, TEXT_MAX};
use optimus_core::state::{AccessChange, SecretVersion, State};

use super::access::{auth_attempt, commit_change, read_body};
use super::{ListQuery, ReadQuery, actions};
use crate::auth::oidc::{
    self, CallbackParams, OidcClient, PENDING_LOGIN_TTL, ProviderError, VerifiedIdentity,
};
use crate::auth::{AuthMethod, PrincipalKind, parse_device_code};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};

/// Maximum number of scopes, and of required claims.
const ITEMS_MAX: usize = 20;
/// Maximum size of the CA file.
const CA_MAX: usize = 64 << 10;

/// List the available login methods other than name and password.
#[utoipa::path(get, path = "/v1/login-options", tag = "access", operation_id = "login_options",
    responses((status = 200, body = LoginOptions)))]
pub(crate) async fn login_options(ctx: Ctx) -> Result<Response, ApiError> {
    // Read local state, so that the login page also works without a leader.
    let state = ctx.store().state();
    let rows = state
        .access
        .providers
        .iter()
        .filter(|(_, row)| row.acts_as.is_none());
    let providers = rows.map(|(name, row)| LoginOption {
        name: name.clone(),
        label: row.label.clone(),
    });
    ctx.json(
        state.index,
        &LoginOptions {
            providers: providers.collect(),
        },
    )
}

/// Returns the OAuth redirect URI, built from the scheme and host name that the client used.
fn redirect_uri(ctx: &Ctx) -> Result<String, ApiError> {
    let from_header = || {
        ctx.parts
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok())
    };
    let host = ctx
        .parts
        .uri
        .authority()
        .map(|authority| authority.as_str())
        .or_else(from_header);
    // The middleware has already validated the host.
    let host = host.ok_or_else(|| ApiError::bad_request("the request has no Host header"))?;
    Ok(format!("{}{host}/login", ctx.trace.scheme.prefix()))
}

fn find(state: &State, name: &Name) -> Result<Arc<IdentityProviderRow>, ApiError> {
    state
        .access
        .providers
        .get(name)
        .cloned()
        .ok_or_else(|| ProviderError::Unknown(name.clone()).into())
}

/// Finds a provider that is for interactive user logins.
fn find_login_provider(state: &State, name: &Name) -> Result<Arc<IdentityProviderRow>, ApiError> {
    find(state, name).and_then(|provider| {
        if provider.acts_as.is_none() {
            Ok(provider)
        } else {
            Err(ProviderError::Unknown(name.clone()).into())
        }
    })
}

/// Verifies a program's identity token and returns the user that the provider maps it to.
pub(super) async fn authenticate_program(
    ctx: &Ctx,
    name: &Name,
    token: &SecretValue,
) -> Result<UserName, ApiError> {
    let state = ctx.store().state();
    let auth = &ctx.shared.deps.auth;
    let provider = find(&state, name)?;
    let user = provider.acts_as.clone().ok_or_else(|| {
        ApiError::forbidden(
            format!("identity provider {name} is for user logins, not for programs"),
            "programs need a provider that is configured with --acts-as",
        )
    })?;
    let verification = auth.providers.verify_program_token(
        (name, &provider),
        token.reveal(),
        &*ctx.store().env.clock,
    );
    auth.with_throttle(auth_attempt(ctx), async {
        Ok::<_, ApiError>(verification.await?)
    })
    .await?;
    Ok(user)
}

/// Start a login with an identity provider. The response contains the URL to send the browser to, and sets a cookie
/// that the return request needs.
#[utoipa::path(post, path = "/v1/identity-providers/{provider}:begin", tag = "access", operation_id = "begin_login",
    responses((status = 200, body = LoginRedirect)))]
pub(crate) async fn begin_login(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("provider")?;
    let state = ctx.store().state();
    let env = &ctx.store().env;
    let auth = &ctx.shared.deps.auth;
    let provider = find_login_provider(&state, &name)?;
    let login = auth
        .providers
        .begin(auth.tokens(), (&name, &provider), &redirect_uri(&ctx)?, env)
        .await?;
    let mut response = ctx.json(state.index, &LoginRedirect { url: login.url })?;
    set_cookie(
        &mut response,
        &login.state,
        &login.cookie,
        PENDING_LOGIN_TTL.0 / 1000,
    );
    Ok(response)
}

/// Sets the cookie of the pending login with this `state`.
pub(super) fn set_cookie(response: &mut Response, state: &str, value: &str, max_age: u64) {
    let name = oidc::cookie_name(state);
    let text =
        format!("{name}={value}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Strict");
    response.headers_mut().append(
        SET_COOKIE,
        HeaderValue::try_from(text).expect("names, digits and base64url are a valid header value"),
    );
}

/// Completes an OIDC login after the browser returns from the provider, and returns the verified identity.
pub(super) async fn complete_login(
    ctx: &Ctx,
    callback: CallbackParams<'_>,
) -> Result<VerifiedIdentity, ApiError> {
    let env = &ctx.store().env;
    let auth = &ctx.shared.deps.auth;
    let headers = &ctx.parts.headers;
    let name =
        OidcClient::callback_provider(auth.tokens(), headers, callback.state, env.clock.now())?;
    let state = ctx.store().state();
    let provider = find_login_provider(&state, &name)?;
    let open = |version: &Arc<SecretVersion>| {
        ctx.shared
            .deps
            .secrets
            .open(&state, &IdentityProviderRow::secret_key(&name), version)
    };
    let secret = provider
        .secret
        .as_ref()
        .map(open)
        .transpose()
        .map_err(ApiError::internal)?;
    auth.providers
        .retain(|name| state.access.providers.contains_key(name));
    let redirect = redirect_uri(ctx)?;
    let verification = auth.providers.finish(
        auth.tokens(),
        (&name, &provider, secret),
        &redirect,
        headers,
        callback,
        env,
    );
    auth.with_throttle(auth_attempt(ctx), async { Ok(verification.await?) })
        .await
}

fn to_api(name: &Name, row: &IdentityProviderRow) -> IdentityProvider {
    let IdentityProviderRow {
        label,
        issuer,
        client_id,
        secret,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca_pem,
        acts_as,
        changed_at,
    } = row;
    IdentityProvider {
        name: name.clone(),
        label: label.clone(),
        issuer: issuer.clone(),
        client_id: client_id.clone(),
        client_secret: secret.is_some(),
        scopes: scopes.iter().cloned().collect(),
        name_claim: name_claim.clone(),
        groups_claim: groups_claim.clone(),
        require: require.clone(),
        ca_pem: ca_pem.clone(),
        acts_as: acts_as.clone(),
        changed_at: *changed_at,
        check: None,
    }
}

/// List identity providers.
#[utoipa::path(get, path = "/v1/identity-providers", tag = "access", operation_id = "list_identity_providers", params(ListQuery),
    responses((status = 200, body = Page<IdentityProvider>)))]
pub(crate) async fn list_identity_providers(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "identity providers")?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.access.providers.iter().filter(|(name, _)| {
        request
            .after
            .as_deref()
            .is_none_or(|after| name.as_str() > after)
    });
    ctx.page(&request.list(
        state.index,
        rows,
        |(name, _)| name.to_string(),
        |(name, row)| Some(to_api(name, row)),
    )?)
}

/// Get an identity provider, without its client secret.
#[utoipa::path(get, path = "/v1/identity-providers/{provider}", tag = "access", operation_id = "get_identity_provider",
    params(ReadQuery), responses((status = 200, body = IdentityProvider)))]
pub(crate) async fn get_identity_provider(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("provider")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&name, &*find(&state, &name)?))
}

/// Add or update an identity provider.
///
/// A provider can assert any identity and group membership, but cannot take over a user who has a local password.
///
/// The server contacts the provider and reports the result in `check`. A provider that fails the check is still saved,
/// because it may not be running yet. Use `dry_run` to check without saving.
#[utoipa::path(put, path = "/v1/identity-providers/{provider}", tag = "access", operation_id = "set_identity_provider",
    params(ChangeQuery), request_body = IdentityProviderRequest, responses((status = 200, body = IdentityProvider)))]
pub(crate) async fn set_identity_provider(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("provider")?;
    let (bytes, request) = read_body::<IdentityProviderRequest>(&mut ctx).await?;
    let secret = request.client_secret.clone();
    let mut provider = validate_provider(&name, request)?;
    let state = ctx.read(Freshness::default()).await?;
    let data_key = match secret {
        Some(secret) => {
            let (sealed, data_key) = seal(&ctx, &state, &name, &secret)?;
            let created_at = ctx.store().env.clock.now();
            provider.secret = Some(Arc::new(SecretVersion {
                number: 1,
                sealed,
                created_at,
            }));
            Some(data_key)
        }
        None => None,
    };
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::SetProvider {
            name: name.clone(),
            provider,
            data_key,
        },
    )
    .await?;
    let row = find(&committed.state, &name)?;
    let mut saved = to_api(&name, &row);
    // The ETag must match that of a GET, which has no check result.
    let etag = committed
        .respond_with_object(&ctx, &saved)?
        .headers_mut()
        .remove(ETAG);
    saved.check = Some(ctx.shared.deps.auth.providers.check(&name, &row).await);
    let mut response = committed.respond(&ctx, &saved)?;
    if let Some(etag) = etag {
        response.headers_mut().insert(ETAG, etag);
    }
    Ok(response)
}

fn seal(
    ctx: &Ctx,
    state: &State,
    name: &Name,
    secret: &SecretValue,
) -> Result<(Vec<u8>, optimus_core::state::WrappedDataKey), ApiError> {
    ctx.shared
        .deps
        .secrets
        .seal(state, &IdentityProviderRow::secret_key(name), secret)
        .map_err(ApiError::internal)
}

fn validate_issuer(text: &str) -> Result<(), ApiError> {
    let url = reqwest::Url::parse(text)
        .ok()
        .filter(|url| url.scheme() == "https" && url.query().is_none() && url.fragment().is_none());
    if text.len() > TEXT_MAX
        || url.is_none_or(|url| !url.username().is_empty() || url.password().is_some())
    {
        return Err(ApiError::bad_request(format!(
            "`issuer` must be an https:// URL of at most {TEXT_MAX} bytes without a query"
        )));
    }
    Ok(())
}

/// Validates a request and converts it to the stored provider.
fn validate_provider(
    name: &Name,
    request: IdentityProviderRequest,
) -> Result<IdentityProviderRow, ApiError> {
    let IdentityProviderRequest {
        label,
        issuer,
        client_id,
        client_secret: _,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca_pem,
        acts_as,
    } = request;
    if acts_as.is_some() && require.is_empty() {
        // Without required claims, a shared issuer such as GitHub would admit anyone's pipelines.
        let error = ApiError::bad_request(
            "anyone with a token from this provider could act as that user; restrict the accepted claims with `require`",
        );
        return Err(error.hint("--require repository=our-team/shop"));
    }
    validate_issuer(&issuer)?;
    let scopes = scopes.unwrap_or_else(|| vec!["profile".into(), "email".into()]);
    let label = label.unwrap_or_else(|| name.to_string());
    let name_claim = name_claim.unwrap_or_else(|| "preferred_username".into());
    let groups_claim = groups_claim.unwrap_or_else(|| "groups".into());
    let is_text =
        |text: &str| (1..=TEXT_MAX).contains(&text.len()) && !text.contains(char::is_control);
    let texts = [
        ("label", &label),
        ("issuer", &issuer),
        ("client_id", &client_id),
        ("name_claim", &name_claim),
        ("groups_claim", &groups_claim),
    ];
    if let Some((field, _)) = texts.into_iter().find(|(_, text)| !is_text(text)) {
        return Err(ApiError::bad_request(format!(
            "`{field}` must have 1 to {TEXT_MAX} bytes and no control characters"
        )));
    }
    let is_scope = |scope: &String| is_text(scope) && !scope.contains(' ');
    if scopes.len() > ITEMS_MAX || !scopes.iter().all(is_scope) {
        return Err(ApiError::bad_request(format!(
            "`scopes` must have at most {ITEMS_MAX} entries, each a single word"
        )));
    }
    if require.len() > ITEMS_MAX
        || !require
            .iter()
            .all(|(claim, value)| is_text(claim) && is_text(value))
    {
        return Err(ApiError::bad_request(format!(
            "`require` must have at most {ITEMS_MAX} claims, each with a value"
        )));
    }
    if let Some(pem) = &ca_pem {
        let read = if pem.len() > CA_MAX {
            Err(format!("longer than {CA_MAX} bytes"))
        } else {
            oidc::parse_certificates(pem).map(drop)
        };
        read.map_err(|reason| ApiError::bad_request(format!("invalid `ca_pem`: {reason}")))?;
    }
    let scopes: BTreeSet<String> = scopes
        .into_iter()
        .filter(|scope| scope != "openid")
        .collect();
    let changed_at = optimus_common::Timestamp::default();
    Ok(IdentityProviderRow {
        label,
        issuer,
        client_id,
        secret: None,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca_pem,
        acts_as,
        changed_at,
    })
}

/// Remove an identity provider. Existing sessions stay valid; end them with `DELETE /v1/sessions/{session}`.
#[utoipa::path(delete, path = "/v1/identity-providers/{provider}", tag = "access", operation_id = "remove_identity_provider",
    params(ChangeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_identity_provider(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("provider")?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_change(&ctx, &bytes, AccessChange::RemoveProvider { name })
        .await?
        .respond_removed(&ctx)
}

/// Approve a device login, for a program that runs without a browser. The program gets its own session as your user.
#[utoipa::path(post, path = "/v1/device-logins", tag = "access", operation_id = "admit_device", params(ChangeQuery),
    request_body = DeviceLogin, responses((status = 200, body = DeviceLoginApproval)))]
pub(crate) async fn approve_device_login(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, DeviceLogin { code }) = read_body(&mut ctx).await?;
    // An API key that could approve device logins would escape its own limits and survive its revocation.
    let PrincipalKind::User(user, AuthMethod::Session(_)) = ctx.principal().kind().clone() else {
        return Err(ApiError::forbidden(
            "only a logged-in user can approve a device login",
            "log in, then open the link again",
        ));
    };
    let hash = parse_device_code(&code).ok_or_else(|| {
        ApiError::bad_request(
            "`code` must be the 32 hex digits shown by the program that is logging in",
        )
    })?;
    let committed = commit_change(
        &ctx,
        &bytes,
        AccessChange::ApproveLogin {
            hash,
            user: user.clone(),
        },
    )
    .await?;
    committed.respond(&ctx, &DeviceLoginApproval { user })
}

fn issuer_to_api(state: &State) -> Result<IdentityIssuer, ApiError> {
    let cluster = state
        .cluster
        .as_ref()
        .ok_or_else(|| ApiError::internal("the cluster has not been created yet"))?
        .id;
    Ok(IdentityIssuer {
        issuer: workload_identity::issuer(&state.access, cluster),
    })
}

/// Get the issuer of workload identity tokens.
#[utoipa::path(get, path = "/v1/identity-issuer", tag = "access", operation_id = "get_identity_issuer",
    responses((status = 200, body = IdentityIssuer)))]
pub(crate) async fn get_identity_issuer(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(Freshness::default()).await?;
    ctx.object(&state, &issuer_to_api(&state)?)
}

/// Set the issuer URL of workload identity tokens. Verifiers fetch `/.well-known/openid-configuration` from it, served
/// by this cluster or by a copy of that document.
#[utoipa::path(put, path = "/v1/identity-issuer", tag = "access", operation_id = "set_identity_issuer", params(ChangeQuery),
    request_body = IdentityIssuerRequest, responses((status = 200, body = IdentityIssuer)))]
pub(crate) async fn set_identity_issuer(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, IdentityIssuerRequest { issuer }) = read_body(&mut ctx).await?;
    if let Some(url) = &issuer {
        validate_issuer(url)?;
    }
    let committed = commit_change(&ctx, &bytes, AccessChange::SetIssuer { url: issuer }).await?;
    committed.respond_with_object(&ctx, &issuer_to_api(&committed.state)?)
}

/// Replace the key that signs access tokens. Existing tokens are rejected immediately. Sessions stay valid and get new
/// tokens.
#[utoipa::path(post, path = "/v1/signing-keys:replace", tag = "access", operation_id = "replace_signing_keys", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn rotate_signing_keys(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let key = ctx.shared.deps.auth.replace_signing_keys(ctx.store())?;
    commit_change(&ctx, &bytes, key)
        .await?
        .respond_removed(&ctx)
}
