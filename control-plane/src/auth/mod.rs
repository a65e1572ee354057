//! Authentication and authorization.
//!
//! [`Auth::authenticate`] is the single entry point: it turns a request's headers into a [`Principal`], or rejects
//! them. The API calls it for every route before the handler runs, and then checks the principal's permissions.
//!
//! ```text
//! optimus_admin_…   the admin token of the cluster's servers: full access
//! header.claims.sig an access token: valid for ten minutes, tied to a stored session  (jwt, login)
//! opt_key_…         an API key: acts as its user, within the key's own limits         (credential)
//! cookie            a session of the admin token (session), or of a user              (login)
//! ```
//! A user's session starts with a password, with an identity provider ([`oidc`]), or, for a program without a browser,
//! with a user's approval of a device login. Root on a server's host needs no credential, because it can open the Unix
//! socket there.
//!
//! Sessions, keys and roles are looked up in the replicated state on every request, so a revocation takes effect as
//! soon as it reaches a server. [`state_freshness`] ensures that this state is at most five seconds old.

pub mod confirm;
pub mod copies;
pub mod credential;
pub mod jwt;
mod login;
pub mod oidc;
pub mod password;
pub mod session;
pub mod signing;
pub mod throttle;
mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::header::{AUTHORIZATION, ORIGIN, UPGRADE};
use http::{HeaderMap, Method};
use optimus_common::env::Entropy;
use optimus_common::{KeyId, Name, SessionId, Span, Timestamp, UserName};
pub use optimus_core::access::{Grants, Permission, Permissions, Scope};
use optimus_core::state::access::{Access, ApiKey};
use optimus_core::state::{AccessChange, State};

pub use login::{LoginError, Opened, PROGRAM_TTL, Tokens, parse_admission};
pub use throttle::{FAILURES_BURST, FAILURES_PER_SECOND, THROTTLED_ADDRESSES_MAX};
pub use token::{AdminToken, TokenFileError, load_or_create};

use crate::identity::TokenBox;
use confirm::Confirmed;
use credential::{Credential, Kind};
use jwt::Claims;
use password::Passwords;
use session::Sessions;
use throttle::{Throttle, network};
use token::TokenHash;

/// File name of the admin token in a server's data directory.
pub const TOKEN_FILE: &str = "admin.token";
/// Capacity of the caches of verified access tokens and of users' grants. A full cache is cleared.
const REMEMBERED_MAX: usize = 4096;
/// Granularity of the last-used time of keys and sessions.
const USED_EVERY: Span = Span::secs(3600);
/// Minimum interval between one server's last-used updates.
const TOLD_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of keys, and of sessions, in one last-used update.
const TOLD_MAX: usize = 1000;

/// The authenticated sender of a request and its permissions. The name appears in logs and contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    name: Arc<str>,
    who: Who,
    grants: Arc<Grants>,
    /// The API key used, which may restrict the user's permissions.
    key: Option<Arc<ApiKey>>,
}

/// The kind of caller behind a [`Principal`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    /// An unauthenticated caller of a public route.
    Anonymous,
    /// The holder of a server's admin token.
    AdminToken,
    /// Root on this server's host, connected through the Unix socket in the data directory.
    Root,
    User(UserName, By),
}

/// The credential that a user authenticated with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum By {
    Session(SessionId),
    Key(KeyId),
}

impl fmt::Display for By {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            By::Session(id) => write!(f, "session {id}"),
            By::Key(id) => write!(f, "key {id}"),
        }
    }
}

impl Principal {
    pub fn anonymous() -> Self {
        Principal { name: "anonymous".into(), who: Who::Anonymous, grants: Arc::default(), key: None }
    }

    pub fn admin_token() -> Self {
        Principal { name: "admin".into(), who: Who::AdminToken, grants: Arc::default(), key: None }
    }

    /// Creates the principal for root on the named server's host.
    pub fn root(server: &str) -> Self {
        Principal { name: format!("root@{server}").into(), who: Who::Root, grants: Arc::default(), key: None }
    }

    fn user_by(name: UserName, by: By, grants: Arc<Grants>, key: Option<Arc<ApiKey>>) -> Self {
        Principal { name: format!("user:{name}").into(), who: Who::User(name, by), grants, key }
    }

    /// Returns the principal's unique name. A user's name starts with `user:`.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub fn is_anonymous(&self) -> bool {
        self.who == Who::Anonymous
    }

    /// Returns whether the principal has full access through control of a server's host (admin token or root), as
    /// opposed to a role.
    pub fn holds_the_host(&self) -> bool {
        matches!(self.who, Who::AdminToken | Who::Root)
    }

    pub fn who(&self) -> &Who {
        &self.who
    }

    pub fn user(&self) -> Option<&UserName> {
        match &self.who {
            Who::User(name, _) => Some(name),
            _ => None,
        }
    }

    pub fn grants(&self) -> &Grants {
        &self.grants
    }

    /// Returns the API key used, with its restrictions.
    pub fn key(&self) -> Option<&ApiKey> {
        self.key.as_deref()
    }

    /// Returns whether the principal has a permission in a scope. Every route, list and stream relies on this check.
    pub fn may(&self, permission: Permission, at: &Scope) -> bool {
        match (&self.who, permission) {
            (_, Permission::Public) | (Who::AdminToken | Who::Root, _) => true,
            (Who::Anonymous, _) => false,
            (Who::User(..), Permission::Own) => self.key.as_ref().is_none_or(|key| key.permissions.is_none() && key.places.is_empty()),
            (Who::User(..), _) => {
                self.grants.by(permission, at).is_some() && self.key.as_ref().is_none_or(|key| allows(key, permission, at))
            }
        }
    }

    /// Returns whether the principal has a permission in at least one scope, and may therefore request a filtered list.
    pub fn may_somewhere(&self, permission: Permission) -> bool {
        match (&self.who, &self.key) {
            (Who::User(..), None) => permission == Permission::Own || self.grants.anywhere(permission),
            (Who::User(..), Some(key)) => {
                let places = self.grants.0.iter().filter(|grant| grant.may.contains(permission)).map(|grant| &grant.binding.scope);
                // If two scopes overlap, one contains the other, so testing each scope is enough.
                places.chain(&key.places).any(|place| self.may(permission, place))
            }
            _ => self.may(permission, &Scope::Everything),
        }
    }

    /// Returns whether the principal may view an environment.
    pub fn sees(&self, project: &Name, environment: &Name) -> bool {
        // Fast path: most principals can see everything, which needs no scope to be built.
        let everything = self.key.is_none() && self.may(Permission::View, &Scope::Everything);
        everything || self.may(Permission::View, &Scope::Environment(project.clone(), environment.clone()))
    }

    /// Returns whether the principal may know that a scope exists. If not, a denial must look like "not found".
    pub fn knows(&self, at: &Scope) -> bool {
        match self.who {
            Who::AdminToken | Who::Root => true,
            Who::Anonymous => false,
            Who::User(..) => {
                let within = |key: &ApiKey| key.places.is_empty() || key.places.iter().any(|place| place.covers(at) || at.covers(place));
                self.grants.knows(at) && self.key.as_ref().is_none_or(|key| within(key))
            }
        }
    }
}

fn allows(key: &ApiKey, permission: Permission, at: &Scope) -> bool {
    key.permissions.as_ref().is_none_or(|names| names.contains(permission.as_str()))
        && (key.places.is_empty() || key.places.iter().any(|place| place.covers(at)))
}

/// The reason a request failed authentication or authorization.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("the request carries no credential")]
    Missing,
    #[error("the credential is not valid, or no longer")]
    Invalid,
    #[error("`{0}` is not allowed with this credential")]
    Forbidden(Permission),
    #[error("`{0}` is not allowed with this credential in {1}")]
    ForbiddenIn(Permission, Scope),
    /// The API key was used from outside its allowed networks, and may have been stolen.
    #[error("this API key is not taken from {0}")]
    Elsewhere(IpAddr),
    /// The principal may not know whether this scope exists.
    #[error("there is no {0}, or you may not know of it")]
    Hidden(Scope),
    #[error("a change with a browser's session must come from a page of this server")]
    ForeignPage,
    /// Too many wrong credentials came from one address. A correct one is still accepted.
    #[error("too many wrong credentials from this address")]
    Throttled { retry_after: Duration },
    /// This server's state may be stale, so a role or session may have been revoked without its knowledge.
    #[error("this server has not heard of the leader for too long to know who may do what; only its own host is served")]
    Unconfirmed { retry_after: Duration },
}

/// The parts of a request that matter for authentication.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
    pub address: IpAddr,
    /// Monotonic time.
    pub now: Duration,
    /// Wall-clock time, used for session expiry.
    pub at: Timestamp,
}

/// The unverified credential of a request.
enum Given<'a> {
    Bearer(&'a str),
    Cookie(&'a str),
    Unreadable,
}

impl<'a> Given<'a> {
    fn of(headers: &'a HeaderMap) -> Option<Self> {
        let mut given = headers.get_all(AUTHORIZATION).iter();
        match (given.next(), given.next()) {
            (None, _) => session::cookie(headers).map(Given::Cookie),
            (Some(value), None) => Some(value.to_str().ok().and_then(bearer).map_or(Given::Unreadable, Given::Bearer)),
            (Some(_), Some(_)) => Some(Given::Unreadable), // two Authorization headers are ambiguous
        }
    }
}

/// Verifies credentials. Holds the admin token's hash, a key derived from the token, and caches of the state.
pub struct Auth {
    admin: TokenHash,
    sessions: Sessions,
    tokens: Arc<dyn TokenBox>,
    passwords: Passwords,
    failures: Mutex<Throttle<IpAddr>>,
    /// Failed password attempts, by account and address.
    guesses: Mutex<Throttle<(String, IpAddr)>>,
    /// Access tokens with a verified signature, by token hash, with the id of the signing key.
    verified: Mutex<BTreeMap<[u8; 32], (Claims, String)>>,
    /// Cached grants by user, valid as of [`Access::changed`].
    grants: Mutex<(u64, BTreeMap<UserName, Arc<Grants>>)>,
    used: Mutex<Used>,
    pub confirmed: Confirmed,
    pub providers: oidc::Providers,
}

/// Keys and sessions whose last-used time needs updating, at most [`USAGE_BATCH_MAX`] of each.
#[derive(Default)]
struct Used {
    keys: BTreeSet<KeyId>,
    sessions: BTreeSet<SessionId>,
    told_at: Option<Duration>,
}

fn note<T: Ord>(used: &mut BTreeSet<T>, id: T) {
    if used.len() < TOLD_MAX {
        used.insert(id);
    }
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Auth {
    pub fn new(admin: &AdminToken, tokens: Arc<dyn TokenBox>) -> Self {
        Auth {
            admin: admin.hash(),
            sessions: Sessions::new(admin),
            tokens,
            passwords: Passwords::new(),
            failures: Mutex::new(Throttle::new(FAILURES_BURST, FAILURES_PER_SECOND)),
            guesses: Mutex::new(Throttle::new(throttle::PASSWORDS_BURST, throttle::PASSWORDS_PER_SECOND)),
            verified: Mutex::default(),
            grants: Mutex::default(),
            used: Mutex::default(),
            confirmed: Confirmed::default(),
            providers: oidc::Providers::default(),
        }
    }

    /// Returns the token key store, which among other things proves that an OIDC login started in this cluster.
    pub(crate) fn tokens(&self) -> &dyn TokenBox {
        &*self.tokens
    }

    /// Returns whether the request's credential is only accepted while the state is fresh. This holds for everything
    /// except the admin token and its sessions, used from this server's own host.
    pub fn asks_the_state(&self, headers: &HeaderMap, address: IpAddr) -> bool {
        let here = address.to_canonical().is_loopback();
        match Given::of(headers) {
            Some(Given::Bearer(text)) => !here || text.starts_with(Kind::Key.prefix()) || jwt::looks_like(text),
            Some(Given::Cookie(text)) => !here || text.starts_with(Kind::Session.prefix()),
            Some(Given::Unreadable) | None => false,
        }
    }

    /// Authenticates a request.
    ///
    /// A wrong credential counts against the client address. A correct one is accepted regardless of earlier failures
    /// from that address, so that one client cannot lock out another.
    ///
    /// # Errors
    /// [`AuthError::Missing`] without a credential, or the reason the credential was rejected.
    pub fn identify(&self, attempt: Attempt<'_>, state: &State) -> Result<Principal, AuthError> {
        let Some(given) = Given::of(attempt.headers) else { return Err(AuthError::Missing) };
        let principal = match given {
            Given::Unreadable => None,
            Given::Cookie(text) if text.starts_with(Kind::Session.prefix()) => self.by_cookie(text, attempt, state),
            Given::Cookie(text) => self.sessions.knows(text, attempt.at).then(Principal::admin_token),
            Given::Bearer(text) if text.starts_with(Kind::Key.prefix()) => self.by_key(text, attempt, state),
            Given::Bearer(text) if jwt::looks_like(text) => self.by_token(text, attempt, state),
            Given::Bearer(text) => self.admin.matches(text).then(Principal::admin_token),
        };
        let Some(principal) = principal else { return Err(self.wrong(attempt)) };
        if let Some(key) = principal.key()
            && !(key.networks.is_empty() || key.networks.iter().any(|network| network.holds(attempt.address)))
        {
            return Err(AuthError::Elsewhere(attempt.address));
        }
        // CSRF protection. A browser sends the cookie no matter which page triggers the request. SameSite blocks other
        // sites, and requiring an Origin also blocks other ports of this host. A foreign Origin was rejected earlier. A
        // WebSocket upgrade counts as a change, because it starts as a GET but can then do anything.
        let changes = !attempt.method.is_safe() || attempt.headers.contains_key(UPGRADE);
        if matches!(given, Given::Cookie(_)) && changes && !attempt.headers.contains_key(ORIGIN) {
            return Err(AuthError::ForeignPage);
        }
        Ok(principal)
    }

    /// Re-evaluates a principal against a newer state, for long-running requests. Returns `None` if its session or key
    /// is no longer valid.
    pub fn again(&self, principal: &Principal, state: &State, at: Timestamp) -> Option<Principal> {
        let Who::User(name, by) = &principal.who else { return Some(principal.clone()) };
        let access = &state.access;
        let key = match by {
            By::Session(id) => access.sessions.get(id).filter(|session| session.expires_at > at).map(|_| None)?,
            By::Key(id) => Some(access.keys.get(id).filter(|key| key.expires_at.is_none_or(|until| until > at))?.clone()),
        };
        Some(Principal::user_by(name.clone(), *by, self.grants_of(access, name)?, key))
    }

    fn wrong(&self, attempt: Attempt<'_>) -> AuthError {
        match held(&self.failures).take(network(attempt.address), attempt.now) {
            Ok(()) => AuthError::Invalid,
            Err(retry_after) => AuthError::Throttled { retry_after },
        }
    }

    fn by_cookie(&self, text: &str, attempt: Attempt<'_>, state: &State) -> Option<Principal> {
        let given = Credential::parse(Kind::Session, text)?;
        let id = SessionId(given.id);
        let session = state.access.sessions.get(&id).filter(|session| session.browser && session.expires_at > attempt.at)?;
        if !given.matches(&session.secret_hash) {
            return None;
        }
        if attempt.at.since(session.used_at) > USED_EVERY {
            note(&mut held(&self.used).sessions, id);
        }
        Some(Principal::user_by(session.user.clone(), By::Session(id), self.grants_of(&state.access, &session.user)?, None))
    }

    fn by_key(&self, text: &str, attempt: Attempt<'_>, state: &State) -> Option<Principal> {
        let given = Credential::parse(Kind::Key, text)?;
        let id = KeyId(given.id);
        let key = state.access.keys.get(&id).filter(|key| key.expires_at.is_none_or(|until| until > attempt.at))?;
        if !given.matches(&key.secret_hash) {
            return None;
        }
        if key.used_at.is_none_or(|used| attempt.at.since(used) > USED_EVERY) {
            note(&mut held(&self.used).keys, id);
        }
        Some(Principal::user_by(key.user.clone(), By::Key(id), self.grants_of(&state.access, &key.user)?, Some(key.clone())))
    }

    fn by_token(&self, text: &str, attempt: Attempt<'_>, state: &State) -> Option<Principal> {
        let signing = &state.access.signing;
        let hash = *blake3::hash(text.as_bytes()).as_bytes();
        let known = held(&self.verified).get(&hash).cloned();
        let (claims, _) = match known {
            Some((claims, key)) => {
                Some((claims, key)).filter(|(c, key)| c.is_good_at(attempt.at) && signing.iter().any(|k| k.id == *key))?
            }
            None => {
                let fresh = jwt::verify(text, signing, state.cluster.as_ref()?.id, attempt.at)?;
                let mut verified = held(&self.verified);
                if verified.len() >= REMEMBERED_MAX {
                    verified.clear();
                }
                verified.insert(hash, fresh.clone());
                fresh
            }
        };
        let session = state.access.sessions.get(&claims.sid)?;
        let goes_on = !session.browser && session.user == claims.sub && session.expires_at > attempt.at;
        let grants = self.grants_of(&state.access, &claims.sub).filter(|_| goes_on)?;
        Some(Principal::user_by(claims.sub, By::Session(claims.sid), grants, None))
    }

    /// Returns a user's grants, or `None` if the user is removed or disabled.
    fn grants_of(&self, access: &Access, user: &UserName) -> Option<Arc<Grants>> {
        access.users.get(user).filter(|row| !row.disabled)?;
        let mut remembered = held(&self.grants);
        if remembered.0 != access.changed || remembered.1.len() >= REMEMBERED_MAX {
            *remembered = (access.changed, BTreeMap::new());
        }
        Some(remembered.1.entry(user.clone()).or_insert_with(|| Arc::new(Grants::of(access, user))).clone())
    }

    /// Returns the pending last-used updates for keys and sessions, if a flush is due.
    pub fn take_used(&self, now: Duration) -> Option<AccessChange> {
        let mut used = held(&self.used);
        let told = used.told_at.is_some_and(|told| now.saturating_sub(told) < TOLD_EVERY);
        if told || used.keys.is_empty() && used.sessions.is_empty() {
            return None;
        }
        let Used { keys, sessions, .. } = std::mem::replace(&mut *used, Used { told_at: Some(now), ..Used::default() });
        Some(AccessChange::Used { keys: keys.into_iter().collect(), sessions: sessions.into_iter().collect() })
    }

    /// Creates a code that opens one session, and returns it with its expiry time.
    pub fn login_code(&self, at: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        self.sessions.code(at, entropy)
    }

    /// Exchanges a login code for a session. Returns the cookie value and its expiry time.
    ///
    /// # Errors
    /// A wrong code counts against the client address like any other wrong credential.
    pub fn log_in(&self, code: &str, attempt: Attempt<'_>, entropy: &dyn Entropy) -> Result<(String, Timestamp), AuthError> {
        self.sessions.open(code, attempt.at, entropy).ok_or_else(|| self.wrong(attempt))
    }

    /// Ends the admin token session whose cookie the request carries.
    pub fn log_out(&self, headers: &HeaderMap, at: Timestamp) {
        if let Some(cookie) = session::cookie(headers) {
            self.sessions.end(cookie, at);
        }
    }
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Auth")
    }
}

/// Extracts the token from `Bearer TOKEN`. The scheme is case-insensitive (RFC 9110).
fn bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
