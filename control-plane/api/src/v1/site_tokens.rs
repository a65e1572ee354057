//! Issues the tokens that open private sites.

use axum::response::Response;
use optimus_api_types::v1::{SiteToken, SiteTokenRequest};
use optimus_common::gate::{CALLBACK_PATH, SITE_TOKEN_TTL, SiteClaims, TokenSource};
use optimus_common::spec::network::validate_host;
use optimus_core::ingress::gates::{find_route, gate_of};
use optimus_core::ingress::url_of;
use optimus_core::state::State;
use reqwest::Url;

use super::settings;
use crate::auth::{AuthError, AuthMethod, Principal, PrincipalKind};
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};

const URL_MAX: usize = 8192;
const STATE_LENGTH: usize = 64;

/// Create a token that opens a private site for one hour, or until the caller's session or key ends. The caller
/// must be allowed to view the site's environment.
#[utoipa::path(post, path = "/v1/site-tokens", tag = "ingress", operation_id = "create_site_token",
    request_body = SiteTokenRequest, responses((status = 200, body = SiteToken)))]
pub(crate) async fn create_site_token(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, request) = settings::read_body::<SiteTokenRequest>(&mut ctx).await?;
    let (url, host) = parse_url(&request.url).ok_or_else(|| {
        ApiError::bad_request(format!("`url` must be an HTTP or HTTPS URL of at most {URL_MAX} bytes, with a host name and without credentials"))
    })?;
    if request
        .state
        .as_ref()
        .is_some_and(|text| text.len() != STATE_LENGTH)
    {
        return Err(ApiError::bad_request("`state` is invalid").hint("open the site again"));
    }
    let state = ctx.read(Freshness::default()).await?;
    // Proxies trust the token up to this state's index, so the caller must still have access in this state.
    let auth = &ctx.shared.deps.auth;
    let principal = auth
        .revalidate(ctx.principal(), &state, ctx.received_at)
        .ok_or(AuthError::Invalid)?;
    let (prefix, key) = find_route(&state, &host, url.path())
        .filter(|(_, key)| principal.can_see(&key.project, &key.environment))
        .ok_or_else(|| {
            ApiError::not_found(format!(
                "site {host} not found, or you do not have access to it"
            ))
            .hint("ask an administrator for a role in the site's environment")
        })?;
    if !gate_of(&state, &key).is_some_and(|gate| gate.login) {
        return Err(ApiError::conflict(format!("{key} does not use login"))
            .hint("open the site directly, or set `ingress.auth = \"login\"`"));
    }
    let source = token_source(&ctx, &principal, &state);
    let latest = ctx.received_at + SITE_TOKEN_TTL;
    let claims = SiteClaims {
        host,
        project: key.project,
        environment: key.environment,
        user: principal.user().map_or_else(
            || format!("optimus:{}", principal.name()),
            ToString::to_string,
        ),
        expires_at: source.expires_at.map_or(latest, |end| end.min(latest)),
        source,
        state: request.state,
    };
    let token = ctx.shared.deps.secrets.sign_site_token(&claims);
    let mut login_url = None;
    if claims.state.is_some() {
        check_origin(&state, &url, &claims.host)?;
        login_url = Some(callback_url(url, &prefix, &token));
    }
    ctx.json(
        state.index,
        &SiteToken {
            token,
            expires_at: claims.expires_at,
            login_url,
        },
    )
}

fn token_source(ctx: &Ctx, principal: &Principal, state: &State) -> TokenSource {
    let admin_session = ctx.shared.deps.auth.admin_session(&ctx.parts.headers);
    let (credential, expires_at) = match principal.kind() {
        PrincipalKind::User(_, AuthMethod::Key(id)) => {
            (Some(id.0), principal.key().and_then(|key| key.expires_at))
        }
        PrincipalKind::User(_, AuthMethod::Session(id)) => {
            let session = state.access.sessions.get(id);
            (Some(id.0), session.map(|session| session.expires_at))
        }
        _ => (None, admin_session.map(|(_, end)| end)),
    };
    TokenSource {
        credential,
        admin_session: admin_session.map(|(id, _)| id.0),
        index: state.index,
        expires_at,
    }
}

/// Returns the URL and its host in the form that proxies compare.
fn parse_url(text: &str) -> Option<(Url, String)> {
    let url = Url::parse(text).ok().filter(|_| text.len() <= URL_MAX)?;
    let host = url.domain()?;
    let host = host.strip_suffix('.').unwrap_or(host).to_owned();
    let is_valid = matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && !host.contains('*')
        && validate_host(&host).is_ok();
    is_valid.then_some((url, host))
}

/// Ensures that a browser takes its token only to the ingress, or to a load balancer on a default port. Any workload
/// may listen on another port of the same host.
fn check_origin(state: &State, url: &Url, host: &str) -> Result<(), ApiError> {
    let expected = url_of(state, host).unwrap_or_default();
    let is_ingress = match url.port() {
        Some(port) => expected == format!("{}://{host}:{port}", url.scheme()),
        None => url.scheme() == "https" || expected.starts_with("http:"),
    };
    if is_ingress {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "login to {host} is not available with this scheme and port"
    ))
    .hint(format!("open {expected}")))
}

fn callback_url(mut url: Url, prefix: &str, token: &str) -> String {
    let next = match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    };
    url.set_path(&format!("{prefix}{CALLBACK_PATH}"));
    url.query_pairs_mut()
        .clear()
        .append_pair("token", token)
        .append_pair("next", &next);
    url.into()
}
