//! Single sign-on with OpenID Connect, using the authorization code flow with PKCE.
//!
//! ```text
//! page ── begin ──▶ server: returns the provider's login URL, and sets a cookie for this browser
//! browser ────────▶ provider: authenticates the user ──▶ redirects to /login?code=…&state=…
//! page ── code, state, cookie ──▶ server ── code, verifier, secret ──▶ provider: ID token ──▶ verified ──▶ session
//! ```
//! A pending login is not stored. State, nonce and verifier are derived from the cookie's seed with a key that all
//! servers share. Any server can therefore finish a login that another started, and the browser cannot derive these
//! values itself.
//!
//! The provider redirects to the console. A server-side callback was rejected, because it would need a cookie that is sent on
//! cross-site requests.

mod check;
mod fetch;
pub mod id_token;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::HeaderMap;
use optimus_common::env::{Clock, Env};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Span, Timestamp, UserName};
use optimus_control_plane::breakers::breaker::{Breaker, BreakerOpen};
use optimus_control_plane::identity::TokenBox;
use optimus_core::state::access::IdentityProviderRow;
use parking_lot::Mutex;
use serde_json::Value;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;

use fetch::{DiscoveryDocument, FetchError, TokenResponse};
use id_token::{Claims, ExpectedClaims, IdTokenError, Jwk};

pub use fetch::parse_certificates;

/// Time limit for completing a login at the provider.
pub const PENDING_LOGIN_TTL: Span = Span::secs(10 * 60);
/// The start of the name of each cookie that holds the seed of a pending login.
pub const COOKIE_PREFIX: &str = "__Host-optimus-login";
/// Time for which a provider's discovery document and keys are cached.
const DISCOVERY_TTL: Duration = Duration::from_secs(3600);
/// Minimum interval between refetches of a provider's keys, which a token with an unknown key triggers.
const KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests to providers. Further logins are asked to retry.
const CONCURRENT_REQUESTS_MAX: usize = 32;
const SEED_BYTES: usize = 32;

/// The reason a login with an identity provider failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    #[error("identity provider {0} not found")]
    Unknown(Name),
    #[error("this login has expired or was not started in this browser")]
    NotStarted,
    #[error("the identity provider is unavailable: {0}")]
    Unavailable(String),
    #[error("the identity provider rejected the login: {0}")]
    Refused(String),
    #[error("invalid token from the identity provider: {0}")]
    InvalidToken(#[from] IdTokenError),
    #[error("the identity provider's claims do not grant access: {0}")]
    ClaimsRejected(String),
    #[error("too many logins are waiting for identity providers")]
    Busy,
}

impl ProviderError {
    /// Explains why a user whose groups the provider left out has no access.
    pub fn group_overage() -> Self {
        ProviderError::ClaimsRejected(
            "your groups were left out because you are in too many (group overage; Entra ID sends at most 200); an administrator \
             can send only the groups assigned to the application, or use app roles with `--groups-claim roles`"
                .into(),
        )
    }
}

impl From<FetchError> for ProviderError {
    fn from(failure: FetchError) -> Self {
        match failure {
            FetchError::Unavailable(why) => ProviderError::Unavailable(why),
            FetchError::Refused(why) => ProviderError::Refused(why),
        }
    }
}

/// A login that has been started.
pub struct PendingLogin {
    /// The provider URL to redirect the browser to.
    pub url: String,
    /// Value of the cookie that the browser must return with.
    pub cookie: String,
    /// The `state` parameter that the provider will return.
    pub state: String,
}

/// A user identity asserted by a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedIdentity {
    pub issuer: String,
    pub subject: String,
    pub name: UserName,
    pub groups: BTreeSet<String>,
    /// The provider left out the groups because the user has too many, as Entra ID does above 200.
    pub has_group_overage: bool,
}

/// The parameters that the browser brings back from the provider.
pub struct CallbackParams<'a> {
    pub code: &'a str,
    pub state: &'a str,
    /// The `iss` parameter, if the provider sent one (RFC 9207).
    pub issuer: Option<&'a str>,
}

/// A provider's cached discovery document and keys.
#[derive(Clone)]
struct CachedProvider {
    /// The provider configuration that this entry was fetched for.
    config: Arc<IdentityProviderRow>,
    client: reqwest::Client,
    discovery: Arc<DiscoveryDocument>,
    keys: Arc<Vec<Jwk>>,
    fetched_at: Duration,
    /// Time of the last key refetch caused by an unknown key.
    keys_refreshed_at: Option<Duration>,
}

/// OIDC client for all configured providers, with a cache and a circuit breaker for each.
pub struct OidcClient {
    cache: Mutex<BTreeMap<Name, CachedProvider>>,
    breakers: Mutex<BTreeMap<Name, Breaker>>,
    permits: Semaphore,
}

impl Default for OidcClient {
    fn default() -> Self {
        OidcClient {
            cache: Mutex::default(),
            breakers: Mutex::default(),
            permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
        }
    }
}

/// Records a provider request's outcome in its circuit breaker on drop. If dropped before the response, as when the
/// browser disconnects, the next request may proceed immediately.
struct BreakerGuard<'a> {
    breakers: &'a Mutex<BTreeMap<Name, Breaker>>,
    name: &'a Name,
    clock: &'a dyn Clock,
    succeeded: Option<bool>,
}

impl Drop for BreakerGuard<'_> {
    fn drop(&mut self) {
        let mut breakers = self.breakers.lock();
        let Some(breaker) = breakers.get_mut(self.name) else {
            return;
        };
        match self.succeeded {
            Some(success) => breaker.record(success, self.clock.monotonic()),
            None => breaker.abandon(self.clock.monotonic()),
        }
        if breaker.is_healthy() {
            breakers.remove(self.name);
        }
    }
}

/// Decodes unpadded base64url, as used in tokens.
fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

/// The secrets of one login, all derived from its seed.
struct LoginSecrets {
    state: String,
    nonce: String,
    verifier: String,
}

impl LoginSecrets {
    fn derive(tokens: &dyn TokenBox, name: &Name, seed: &[u8]) -> Self {
        let derive_secret = |purpose: &str| {
            URL_SAFE_NO_PAD
                .encode(tokens.derive(purpose, &[name.as_str().as_bytes(), b" ", seed].concat()))
        };
        LoginSecrets {
            state: derive_secret("state"),
            nonce: derive_secret("nonce"),
            verifier: derive_secret("verifier"),
        }
    }
}

/// Returns the name of one login's own cookie, which a login in another tab does not overwrite.
pub fn cookie_name(state: &str) -> String {
    format!(
        "{COOKIE_PREFIX}-{}",
        &blake3::hash(state.as_bytes()).to_hex()[..8]
    )
}

fn login_cookie<'a>(headers: &'a HeaderMap, state: &str) -> Option<&'a str> {
    super::session::cookie_named(&cookie_name(state), headers)
}

/// Builds the login cookie: `provider.expiry.seed.mac`.
fn encode_cookie(tokens: &dyn TokenBox, name: &Name, until: Timestamp, seed: &[u8]) -> String {
    let payload = format!("{name}.{}.{}", until.0, URL_SAFE_NO_PAD.encode(seed));
    let mac = tokens.derive("cookie", payload.as_bytes());
    format!("{payload}.{}", URL_SAFE_NO_PAD.encode(mac))
}

/// Verifies a login cookie and returns its provider and login secrets.
fn decode_cookie(
    tokens: &dyn TokenBox,
    cookie: &str,
    now: Timestamp,
) -> Option<(Name, LoginSecrets)> {
    let (payload, mac) = cookie.rsplit_once('.')?;
    if !bool::from(decode_base64url(mac)?.ct_eq(&tokens.derive("cookie", payload.as_bytes()))) {
        return None;
    }
    let mut parts = payload.split('.');
    let name = parts.next()?;
    let until = parts.next()?;
    let seed = parts.next()?;
    let name = Name::new(name).ok()?;
    let until = Timestamp(until.parse().ok()?);
    (now < until).then(|| {
        (
            name.clone(),
            LoginSecrets::derive(tokens, &name, &decode_base64url(seed).unwrap_or_default()),
        )
    })
}

impl OidcClient {
    /// Starts a login that redirects back to `redirect_uri`.
    ///
    /// # Errors
    /// Fails if the provider's login URL cannot be discovered.
    pub async fn begin(
        &self,
        tokens: &dyn TokenBox,
        (name, provider): (&Name, &Arc<IdentityProviderRow>),
        redirect_uri: &str,
        env: &Env,
    ) -> Result<PendingLogin, ProviderError> {
        let cached = self.discover(name, provider, &*env.clock).await?;
        let mut seed = [0u8; SEED_BYTES];
        env.entropy.fill(&mut seed);
        let LoginSecrets {
            state,
            nonce,
            verifier,
        } = LoginSecrets::derive(tokens, name, &seed);
        let mut url = reqwest::Url::parse(&cached.discovery.authorization_endpoint)
            .ok()
            .filter(|url| url.scheme() == "https")
            .ok_or_else(|| {
                ProviderError::Unavailable(
                    "its authorization endpoint is not an https:// URL".into(),
                )
            })?;
        let scopes: Vec<&str> = std::iter::once("openid")
            .chain(provider.scopes.iter().map(String::as_str))
            .collect();
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", provider.client_id.as_str()),
            ("redirect_uri", redirect_uri),
            ("scope", scopes.join(" ").as_str()),
            ("state", state.as_str()),
            ("nonce", nonce.as_str()),
            (
                "code_challenge",
                URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier)).as_str(),
            ),
            ("code_challenge_method", "S256"),
        ]);
        Ok(PendingLogin {
            url: url.into(),
            cookie: encode_cookie(tokens, name, env.clock.now() + PENDING_LOGIN_TTL, &seed),
            state,
        })
    }

    /// Returns the name of the provider that a browser is returning from.
    ///
    /// # Errors
    /// [`ProviderError::NotStarted`] if the login was not started in this browser.
    pub fn callback_provider(
        tokens: &dyn TokenBox,
        headers: &HeaderMap,
        state: &str,
        now: Timestamp,
    ) -> Result<Name, ProviderError> {
        let found =
            login_cookie(headers, state).and_then(|cookie| decode_cookie(tokens, cookie, now));
        // The state check prevents login CSRF, in which another page logs this browser in as a different user.
        let (name, _) = found
            .filter(|(_, flow)| flow.state.as_bytes().ct_eq(state.as_bytes()).into())
            .ok_or(ProviderError::NotStarted)?;
        Ok(name)
    }

    /// Completes a login: redeems the code, verifies the ID token and returns the user's identity.
    ///
    /// # Errors
    /// [`ProviderError`] describes the problem for the administrator who configured the provider.
    pub async fn finish(
        &self,
        tokens: &dyn TokenBox,
        (name, provider, secret): (&Name, &Arc<IdentityProviderRow>, Option<SecretValue>),
        redirect_uri: &str,
        headers: &HeaderMap,
        callback: CallbackParams<'_>,
        env: &Env,
    ) -> Result<VerifiedIdentity, ProviderError> {
        let clock = &*env.clock;
        let found = login_cookie(headers, callback.state)
            .and_then(|cookie| decode_cookie(tokens, cookie, clock.now()));
        let (_, flow) = found
            .filter(|(cookie_provider, flow)| {
                cookie_provider == name && flow.state == callback.state
            })
            .ok_or(ProviderError::NotStarted)?;
        if callback
            .issuer
            .is_some_and(|issuer| issuer != provider.issuer)
        {
            return Err(ProviderError::Refused(
                "the callback came from a different issuer".into(),
            ));
        }
        let cached = self.discover(name, provider, clock).await?;
        if cached.discovery.says_who && callback.issuer.is_none() {
            return Err(ProviderError::Refused(
                "the callback does not identify its issuer".into(),
            ));
        }
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_| ProviderError::Busy)?;
        let token_response =
            exchange_code(&cached, secret, redirect_uri, callback.code, &flow.verifier).await?;
        let mut claims = self
            .verify_token(
                name,
                &cached,
                &token_response.id_token,
                Some(&flow.nonce),
                clock,
            )
            .await?;
        add_userinfo(&cached, &token_response, &mut claims).await?;
        identity_from_claims(provider, &claims)
    }

    /// Verifies a program's identity token and its required claims.
    ///
    /// # Errors
    /// [`ProviderError`] if the token is invalid, including one issued for another audience.
    pub async fn verify_program_token(
        &self,
        (name, provider): (&Name, &Arc<IdentityProviderRow>),
        token: &str,
        clock: &dyn Clock,
    ) -> Result<(), ProviderError> {
        let cached = self.discover(name, provider, clock).await?;
        let claims = self.verify_token(name, &cached, token, None, clock).await?;
        check_required_claims(provider, &claims)
    }

    /// Verifies a token and returns its claims, refetching the keys if the provider has rotated them.
    async fn verify_token(
        &self,
        name: &Name,
        cached: &CachedProvider,
        token: &str,
        nonce: Option<&str>,
        clock: &dyn Clock,
    ) -> Result<Claims, ProviderError> {
        let expected = |now| ExpectedClaims {
            issuer: &cached.config.issuer,
            client: &cached.config.client_id,
            nonce,
            now,
        };
        match id_token::verify(token, &cached.keys, expected(clock.now())) {
            Err(IdTokenError::UnknownKey) => {
                let keys = self.refresh_keys(name, cached, clock).await?;
                Ok(id_token::verify(token, &keys, expected(clock.now()))?)
            }
            claims => Ok(claims?),
        }
    }

    /// Returns a provider's discovery document and keys, fetching them if they are not cached.
    async fn discover(
        &self,
        name: &Name,
        provider: &Arc<IdentityProviderRow>,
        clock: &dyn Clock,
    ) -> Result<CachedProvider, ProviderError> {
        let lock_cache = || self.cache.lock();
        let now = clock.monotonic();
        let fresh = |cached: &&CachedProvider| {
            cached.config == *provider && now.saturating_sub(cached.fetched_at) < DISCOVERY_TTL
        };
        if let Some(cached) = lock_cache().get(name).filter(fresh) {
            return Ok(cached.clone());
        }
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_| ProviderError::Busy)?;
        let breaker_result = self
            .breakers
            .lock()
            .entry(name.clone())
            .or_default()
            .try_acquire(now);
        breaker_result.map_err(|BreakerOpen(pause)| {
            ProviderError::Unavailable(format!(
                "it failed repeatedly; the circuit breaker allows a retry in {}",
                Span::from(pause)
            ))
        })?;
        let mut guard = BreakerGuard {
            breakers: &self.breakers,
            name,
            clock,
            succeeded: None,
        };
        let request = async {
            let client = fetch::client(provider.ca_pem.as_deref())?;
            let document = fetch::discover(&client, &provider.issuer).await?;
            let keys = Arc::new(fetch::keys(&client, &document).await?);
            Ok::<_, FetchError>(CachedProvider {
                config: provider.clone(),
                client,
                discovery: Arc::new(document),
                keys,
                fetched_at: now,
                keys_refreshed_at: None,
            })
        };
        let result = request.await;
        guard.succeeded = Some(result.is_ok());
        drop(guard);
        let cached = result?;
        lock_cache().insert(name.clone(), cached.clone());
        Ok(cached)
    }

    /// Refetches a provider's keys, unless the last refetch was too recent.
    async fn refresh_keys(
        &self,
        name: &Name,
        cached: &CachedProvider,
        clock: &dyn Clock,
    ) -> Result<Arc<Vec<Jwk>>, ProviderError> {
        let now = clock.monotonic();
        if cached
            .keys_refreshed_at
            .is_some_and(|at| now.saturating_sub(at) < KEY_REFRESH_INTERVAL)
        {
            return Err(IdTokenError::UnknownKey.into());
        }
        let keys = Arc::new(fetch::keys(&cached.client, &cached.discovery).await?);
        let next = CachedProvider {
            keys: keys.clone(),
            keys_refreshed_at: Some(now),
            ..cached.clone()
        };
        self.cache.lock().insert(name.clone(), next);
        Ok(keys)
    }

    /// Drops the cached data of providers that have been removed.
    pub fn retain(&self, exists: impl Fn(&Name) -> bool) {
        self.cache.lock().retain(|name, _| exists(name));
        self.breakers.lock().retain(|name, _| exists(name));
    }
}

/// Exchanges an authorization code for tokens.
async fn exchange_code(
    cached: &CachedProvider,
    secret: Option<SecretValue>,
    redirect_uri: &str,
    code: &str,
    verifier: &str,
) -> Result<TokenResponse, FetchError> {
    let client_id = cached.config.client_id.as_str();
    let mut form = vec![
        ("grant_type", "authorization_code"),
        ("code", code),
        ("redirect_uri", redirect_uri),
        ("code_verifier", verifier),
    ];
    let mut request = cached.client.post(&cached.discovery.token_endpoint);
    let methods = cached
        .discovery
        .token_endpoint_auth_methods_supported
        .as_deref();
    let basic = methods.is_none_or(|all| all.iter().any(|method| method == "client_secret_basic"));
    match &secret {
        Some(secret) if basic => {
            // Both parts are form-encoded before they are joined (RFC 6749, section 2.3.1).
            let encoded =
                |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            let pair = zeroize::Zeroizing::new(format!(
                "{}:{}",
                encoded(client_id),
                encoded(secret.reveal())
            ));
            request = request.header(
                http::header::AUTHORIZATION,
                format!("Basic {}", STANDARD.encode(pair.as_bytes())),
            );
        }
        Some(secret) => form.extend([("client_id", client_id), ("client_secret", secret.reveal())]),
        None => form.push(("client_id", client_id)),
    }
    let body = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(form)
        .finish();
    fetch::send_json(
        request
            .header(
                http::header::CONTENT_TYPE,
                "application/x-www-form-urlencoded",
            )
            .body(body),
    )
    .await
}

/// Adds claims from the userinfo endpoint, where many providers report names and groups. The ID token's claims take
/// precedence.
async fn add_userinfo(
    cached: &CachedProvider,
    token_response: &TokenResponse,
    claims: &mut Claims,
) -> Result<(), ProviderError> {
    let provider = &cached.config;
    let mut needed_claims = [&provider.name_claim, &provider.groups_claim]
        .into_iter()
        .chain(provider.require.keys());
    let (Some(url), Some(token)) = (
        &cached.discovery.userinfo_endpoint,
        &token_response.access_token,
    ) else {
        return Ok(());
    };
    if needed_claims.all(|name| id_token::claim(claims, name).is_some()) {
        return Ok(());
    }
    let userinfo: Claims = fetch::send_json(cached.client.get(url).bearer_auth(token)).await?;
    if userinfo.get("sub") != claims.get("sub") {
        return Err(IdTokenError::Claim("sub").into());
    }
    for (name, value) in userinfo {
        claims.entry(name).or_insert(value);
    }
    Ok(())
}

/// Checks that all of the provider's required claims are present.
fn check_required_claims(
    provider: &IdentityProviderRow,
    claims: &Claims,
) -> Result<(), ProviderError> {
    match provider
        .require
        .iter()
        .find(|(name, value)| !id_token::claim_matches(claims, name, value))
    {
        Some((name, value)) => Err(ProviderError::ClaimsRejected(format!(
            "claim `{name}` is not `{value}`"
        ))),
        None => Ok(()),
    }
}

/// Builds the user's identity from the claims, according to the provider's configuration.
fn identity_from_claims(
    provider: &IdentityProviderRow,
    claims: &Claims,
) -> Result<VerifiedIdentity, ProviderError> {
    check_required_claims(provider, claims)?;
    let username = id_token::claim(claims, &provider.name_claim).and_then(Value::as_str);
    let username = username.ok_or_else(|| {
        ProviderError::ClaimsRejected(format!(
            "the username claim `{}` is missing",
            provider.name_claim
        ))
    })?;
    if provider.name_claim == "email" && id_token::claim_matches(claims, "email_verified", "false")
    {
        return Err(ProviderError::ClaimsRejected(
            "your email address is not verified".into(),
        ));
    }
    let name = UserName::new(&username.to_ascii_lowercase()).map_err(|error| {
        ProviderError::ClaimsRejected(format!(
            "claim `{}` is `{}`, which is not a valid username: {error}",
            provider.name_claim,
            username.chars().take(60).collect::<String>()
        ))
    })?;
    let groups: BTreeSet<String> = match id_token::claim(claims, &provider.groups_claim) {
        Some(Value::Array(all)) => all
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        Some(Value::String(one)) => BTreeSet::from([one.clone()]),
        _ => BTreeSet::new(),
    };
    let subject = claims
        .get("sub")
        .and_then(Value::as_str)
        .ok_or(IdTokenError::Claim("sub"))?
        .to_owned();
    let is_distributed = claims
        .get("_claim_names")
        .is_some_and(|names| names.get(provider.groups_claim.as_str()).is_some());
    let is_flagged =
        provider.groups_claim == "groups" && id_token::claim_matches(claims, "hasgroups", "true");
    let has_group_overage = groups.is_empty() && (is_distributed || is_flagged);
    Ok(VerifiedIdentity {
        issuer: provider.issuer.clone(),
        subject,
        name,
        groups,
        has_group_overage,
    })
}

#[cfg(test)]
mod tests;
