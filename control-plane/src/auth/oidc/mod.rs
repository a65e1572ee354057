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

mod fetch;
pub mod word;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::HeaderMap;
use optimus_common::breaker::{Breaker, Wait};
use optimus_common::env::{Clock, Env};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Span, Timestamp, UserName};
use optimus_core::state::access::Provider;
use serde_json::Value;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;

use crate::identity::TokenBox;
use fetch::{Discovered, Failure, Given};
use word::{BadWord, Claims, Expected, Key};

pub use fetch::certificates;

/// Time limit for completing a login at the provider.
pub const BEGUN_TTL: Span = Span::secs(10 * 60);
/// Name of the cookie that holds the seed of a pending login.
pub const COOKIE_NAME: &str = "__Host-optimus-login";
/// Time for which a provider's discovery document and keys are cached.
const KNOWN_FOR: Duration = Duration::from_secs(3600);
/// Minimum interval between refetches of a provider's keys, which a token with an unknown key triggers.
const KEYS_EVERY: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests to providers. Further logins are asked to retry.
const ASKED_MAX: usize = 32;
const SEED_BYTES: usize = 32;

/// The reason a login with an identity provider failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    #[error("there is no identity provider {0}")]
    Unknown(Name),
    #[error("this log-in was not begun in this browser, or too long ago")]
    NotBegun,
    #[error("the identity provider does not answer as it should: {0}")]
    Away(String),
    #[error("the identity provider refused: {0}")]
    Refused(String),
    #[error("the identity provider's token is not taken: {0}")]
    Bad(#[from] BadWord),
    #[error("the identity provider does not say what lets you in: {0}")]
    NotLetIn(String),
    #[error("too many log-ins wait for identity providers")]
    Busy,
}

impl From<Failure> for ProviderError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Away(why) => ProviderError::Away(why),
            Failure::Refused(why) => ProviderError::Refused(why),
        }
    }
}

/// A login that has been started.
pub struct Begun {
    /// The provider URL to redirect the browser to.
    pub url: String,
    /// Value of the cookie that the browser must return with.
    pub cookie: String,
}

/// A user identity asserted by a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vouched {
    pub issuer: String,
    pub subject: String,
    pub name: UserName,
    pub groups: BTreeSet<String>,
}

/// The parameters that the browser brings back from the provider.
pub struct Returned<'a> {
    pub code: &'a str,
    pub state: &'a str,
    /// The `iss` parameter, if the provider sent one (RFC 9207).
    pub issuer: Option<&'a str>,
}

/// A provider's cached discovery document and keys.
#[derive(Clone)]
struct Known {
    /// The provider configuration that this entry was fetched for.
    of: Arc<Provider>,
    client: reqwest::Client,
    says: Arc<Discovered>,
    keys: Arc<Vec<Key>>,
    asked_at: Duration,
    /// Time of the last key refetch caused by an unknown key.
    keys_at: Option<Duration>,
}

/// OIDC client for all configured providers, with a cache and a circuit breaker for each.
pub struct Providers {
    known: Mutex<BTreeMap<Name, Known>>,
    breakers: Mutex<BTreeMap<Name, Breaker>>,
    asking: Semaphore,
}

impl Default for Providers {
    fn default() -> Self {
        Providers { known: Mutex::default(), breakers: Mutex::default(), asking: Semaphore::new(ASKED_MAX) }
    }
}

/// Records a provider request's outcome in its circuit breaker on drop. If dropped before the response, as when the
/// browser disconnects, the next request may proceed immediately.
struct Asking<'a> {
    breakers: &'a Mutex<BTreeMap<Name, Breaker>>,
    name: &'a Name,
    clock: &'a dyn Clock,
    answered: Option<bool>,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let mut breakers = self.breakers.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(breaker) = breakers.get_mut(self.name) else { return };
        match self.answered {
            Some(answered) => breaker.tell(answered, self.clock.monotonic()),
            None => breaker.give_up(self.clock.monotonic()),
        }
        if breaker.is_fine() {
            breakers.remove(self.name);
        }
    }
}

/// Decodes unpadded base64url, as used in tokens.
fn decoded(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

/// The secrets of one login, all derived from its seed.
struct Flow {
    state: String,
    nonce: String,
    verifier: String,
}

impl Flow {
    fn of(tokens: &dyn TokenBox, name: &Name, seed: &[u8]) -> Self {
        let made = |what: &str| URL_SAFE_NO_PAD.encode(tokens.derive(what, &[name.as_str().as_bytes(), b" ", seed].concat()));
        Flow { state: made("state"), nonce: made("nonce"), verifier: made("verifier") }
    }
}

/// Builds the login cookie: `provider.expiry.seed.proof`.
fn cookie(tokens: &dyn TokenBox, name: &Name, until: Timestamp, seed: &[u8]) -> String {
    let said = format!("{name}.{}.{}", until.0, URL_SAFE_NO_PAD.encode(seed));
    let proof = tokens.derive("cookie", said.as_bytes());
    format!("{said}.{}", URL_SAFE_NO_PAD.encode(proof))
}

/// Verifies a login cookie and returns its provider and login secrets.
fn begun(tokens: &dyn TokenBox, cookie: &str, now: Timestamp) -> Option<(Name, Flow)> {
    let (said, proof) = cookie.rsplit_once('.')?;
    if !bool::from(decoded(proof)?.ct_eq(&tokens.derive("cookie", said.as_bytes()))) {
        return None;
    }
    let mut parts = said.split('.');
    let (name, until, seed) = (parts.next()?, parts.next()?, parts.next()?);
    let (name, until) = (Name::new(name).ok()?, Timestamp(until.parse().ok()?));
    (now < until).then(|| (name.clone(), Flow::of(tokens, &name, &decoded(seed).unwrap_or_default())))
}

impl Providers {
    /// Starts a login that redirects back to `redirect_uri`.
    ///
    /// # Errors
    /// Fails if the provider's login URL cannot be discovered.
    pub async fn begin(
        &self,
        tokens: &dyn TokenBox,
        (name, of): (&Name, &Arc<Provider>),
        page: &str,
        env: &Env,
    ) -> Result<Begun, ProviderError> {
        let known = self.known(name, of, &*env.clock).await?;
        let mut seed = [0u8; SEED_BYTES];
        env.entropy.fill(&mut seed);
        let Flow { state, nonce, verifier } = Flow::of(tokens, name, &seed);
        let mut url = reqwest::Url::parse(&known.says.authorization_endpoint)
            .ok()
            .filter(|url| url.scheme() == "https")
            .ok_or_else(|| ProviderError::Away("the address of its log-in is no https:// URL".into()))?;
        let scopes: Vec<&str> = std::iter::once("openid").chain(of.scopes.iter().map(String::as_str)).collect();
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", of.client_id.as_str()),
            ("redirect_uri", page),
            ("scope", scopes.join(" ").as_str()),
            ("state", state.as_str()),
            ("nonce", nonce.as_str()),
            ("code_challenge", URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier)).as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(Begun { url: url.into(), cookie: cookie(tokens, name, env.clock.now() + BEGUN_TTL, &seed) })
    }

    /// Returns the name of the provider that a browser is returning from.
    ///
    /// # Errors
    /// [`ProviderError::NotStarted`] if the login was not started in this browser.
    pub fn returned(tokens: &dyn TokenBox, headers: &HeaderMap, state: &str, now: Timestamp) -> Result<Name, ProviderError> {
        let found = super::session::cookie_named(COOKIE_NAME, headers).and_then(|cookie| begun(tokens, cookie, now));
        // The state check prevents login CSRF, in which another page logs this browser in as a different user.
        let (name, _) = found.filter(|(_, flow)| flow.state.as_bytes().ct_eq(state.as_bytes()).into()).ok_or(ProviderError::NotBegun)?;
        Ok(name)
    }

    /// Completes a login: redeems the code, verifies the ID token and returns the user's identity.
    ///
    /// # Errors
    /// [`ProviderError`] describes the problem for the administrator who configured the provider.
    pub async fn finish(
        &self,
        tokens: &dyn TokenBox,
        (name, of, secret): (&Name, &Arc<Provider>, Option<SecretValue>),
        page: &str,
        headers: &HeaderMap,
        returned: Returned<'_>,
        env: &Env,
    ) -> Result<Vouched, ProviderError> {
        let clock = &*env.clock;
        let found = super::session::cookie_named(COOKIE_NAME, headers).and_then(|cookie| begun(tokens, cookie, clock.now()));
        let (_, flow) = found.filter(|(at, flow)| at == name && flow.state == returned.state).ok_or(ProviderError::NotBegun)?;
        if returned.issuer.is_some_and(|issuer| issuer != of.issuer) {
            return Err(ProviderError::Refused("another provider has sent you back".into()));
        }
        let known = self.known(name, of, clock).await?;
        if known.says.says_who && returned.issuer.is_none() {
            return Err(ProviderError::Refused("nothing says that it was this one that has sent you back".into()));
        }
        let _place = self.asking.try_acquire().map_err(|_| ProviderError::Busy)?;
        let given = redeem(&known, secret, page, returned.code, &flow.verifier).await?;
        let mut claims = self.verified(name, &known, &given.id_token, Some(&flow.nonce), clock).await?;
        add_userinfo(&known, &given, &mut claims).await?;
        vouched(of, &claims)
    }

    /// Verifies a program's identity token and its required claims.
    ///
    /// # Errors
    /// [`ProviderError`] if the token is invalid, including one issued for another audience.
    pub async fn program(&self, (name, of): (&Name, &Arc<Provider>), token: &str, clock: &dyn Clock) -> Result<(), ProviderError> {
        let known = self.known(name, of, clock).await?;
        let claims = self.verified(name, &known, token, None, clock).await?;
        says_all(of, &claims)
    }

    /// Verifies a token and returns its claims, refetching the keys if the provider has rotated them.
    async fn verified(
        &self,
        name: &Name,
        known: &Known,
        token: &str,
        nonce: Option<&str>,
        clock: &dyn Clock,
    ) -> Result<Claims, ProviderError> {
        let expected = |now| Expected { issuer: &known.of.issuer, client: &known.of.client_id, nonce, now };
        match word::verify(token, &known.keys, expected(clock.now())) {
            Err(BadWord::UnknownKey) => {
                let keys = self.fresh_keys(name, known, clock).await?;
                Ok(word::verify(token, &keys, expected(clock.now()))?)
            }
            claims => Ok(claims?),
        }
    }

    /// Returns a provider's discovery document and keys, fetching them if they are not cached.
    async fn known(&self, name: &Name, of: &Arc<Provider>, clock: &dyn Clock) -> Result<Known, ProviderError> {
        let held = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let now = clock.monotonic();
        let fresh = |known: &&Known| known.of == *of && now.saturating_sub(known.asked_at) < KNOWN_FOR;
        if let Some(known) = held().get(name).filter(fresh) {
            return Ok(known.clone());
        }
        let _place = self.asking.try_acquire().map_err(|_| ProviderError::Busy)?;
        let may_ask = self.breakers.lock().unwrap_or_else(PoisonError::into_inner).entry(name.clone()).or_default().ask(now);
        may_ask.map_err(|Wait(pause)| {
            ProviderError::Away(format!("it has failed again and again, and is asked again in {}", Span::from(pause)))
        })?;
        let mut asking = Asking { breakers: &self.breakers, name, clock, answered: None };
        let asked = async {
            let client = fetch::client(of.ca_pem.as_deref())?;
            let says = fetch::discover(&client, &of.issuer).await?;
            let keys = Arc::new(fetch::keys(&client, &says).await?);
            Ok::<_, Failure>(Known { of: of.clone(), client, says: Arc::new(says), keys, asked_at: now, keys_at: None })
        };
        let answer = asked.await;
        asking.answered = Some(answer.is_ok());
        drop(asking);
        let known = answer?;
        held().insert(name.clone(), known.clone());
        Ok(known)
    }

    /// Refetches a provider's keys, unless the last refetch was too recent.
    async fn fresh_keys(&self, name: &Name, known: &Known, clock: &dyn Clock) -> Result<Arc<Vec<Key>>, ProviderError> {
        let now = clock.monotonic();
        if known.keys_at.is_some_and(|at| now.saturating_sub(at) < KEYS_EVERY) {
            return Err(BadWord::UnknownKey.into());
        }
        let keys = Arc::new(fetch::keys(&known.client, &known.says).await?);
        let next = Known { keys: keys.clone(), keys_at: Some(now), ..known.clone() };
        self.known.lock().unwrap_or_else(PoisonError::into_inner).insert(name.clone(), next);
        Ok(keys)
    }

    /// Drops the cached data of providers that have been removed.
    pub fn keep(&self, there: impl Fn(&Name) -> bool) {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).retain(|name, _| there(name));
        self.breakers.lock().unwrap_or_else(PoisonError::into_inner).retain(|name, _| there(name));
    }
}

/// Exchanges an authorization code for tokens.
async fn redeem(known: &Known, secret: Option<SecretValue>, page: &str, code: &str, verifier: &str) -> Result<Given, Failure> {
    let client_id = known.of.client_id.as_str();
    let mut form = vec![("grant_type", "authorization_code"), ("code", code), ("redirect_uri", page), ("code_verifier", verifier)];
    let mut request = known.client.post(&known.says.token_endpoint);
    let methods = known.says.token_endpoint_auth_methods_supported.as_deref();
    let basic = methods.is_none_or(|all| all.iter().any(|method| method == "client_secret_basic"));
    match &secret {
        Some(secret) if basic => {
            // Both parts are form-encoded before they are joined (RFC 6749, section 2.3.1).
            let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            let pair = zeroize::Zeroizing::new(format!("{}:{}", encoded(client_id), encoded(secret.reveal())));
            request = request.header(http::header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(pair.as_bytes())));
        }
        Some(secret) => form.extend([("client_id", client_id), ("client_secret", secret.reveal())]),
        None => form.push(("client_id", client_id)),
    }
    let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
    fetch::ask(request.header(http::header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(body)).await
}

/// Adds claims from the userinfo endpoint, where many providers report names and groups. The ID token's claims take
/// precedence.
async fn add_userinfo(known: &Known, given: &Given, claims: &mut Claims) -> Result<(), ProviderError> {
    let of = &known.of;
    let mut wanted = [&of.name_claim, &of.groups_claim].into_iter().chain(of.require.keys());
    let (Some(url), Some(token)) = (&known.says.userinfo_endpoint, &given.access_token) else { return Ok(()) };
    if wanted.all(|name| word::claim(claims, name).is_some()) {
        return Ok(());
    }
    let more: Claims = fetch::ask(known.client.get(url).bearer_auth(token)).await?;
    if more.get("sub") != claims.get("sub") {
        return Err(BadWord::Claim("sub").into());
    }
    for (name, value) in more {
        claims.entry(name).or_insert(value);
    }
    Ok(())
}

/// Checks that all of the provider's required claims are present.
fn says_all(of: &Provider, claims: &Claims) -> Result<(), ProviderError> {
    match of.require.iter().find(|(name, value)| !word::says(claims, name, value)) {
        Some((name, value)) => Err(ProviderError::NotLetIn(format!("`{name}` is not `{value}`"))),
        None => Ok(()),
    }
}

/// Builds the user's identity from the claims, according to the provider's configuration.
fn vouched(of: &Provider, claims: &Claims) -> Result<Vouched, ProviderError> {
    says_all(of, claims)?;
    let said = word::claim(claims, &of.name_claim).and_then(Value::as_str);
    let said = said.ok_or_else(|| ProviderError::NotLetIn(format!("there is no `{}`, which is to be your name here", of.name_claim)))?;
    if of.name_claim == "email" && word::says(claims, "email_verified", "false") {
        return Err(ProviderError::NotLetIn("your address has not been verified there".into()));
    }
    let name = UserName::new(&said.to_ascii_lowercase()).map_err(|error| {
        ProviderError::NotLetIn(format!("`{}` is `{}`, and {error}", of.name_claim, said.chars().take(60).collect::<String>()))
    })?;
    let groups = match word::claim(claims, &of.groups_claim) {
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Some(Value::String(one)) => BTreeSet::from([one.clone()]),
        _ => BTreeSet::new(),
    };
    let subject = claims.get("sub").and_then(Value::as_str).ok_or(BadWord::Claim("sub"))?.to_owned();
    Ok(Vouched { issuer: of.issuer.clone(), subject, name, groups })
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
