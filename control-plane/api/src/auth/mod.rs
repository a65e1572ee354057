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
//!
//! Each refresh token is derived from the previous one with a key that only servers have, so a lost response can be repeated
//! without being stored. A repeat is accepted for 30 s, and only while the next token is unused.

pub mod credential;
pub mod join_secret;
mod login;
pub mod oidc;
pub mod password;
pub mod session;
pub mod signing;
pub mod state_freshness;
pub mod throttle;
pub mod totp;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, ORIGIN, UPGRADE};
use http::{HeaderMap, Method};
use optimus_common::env::Entropy;
use optimus_common::{KeyId, Name, SessionId, Span, Timestamp, UserName};
use optimus_control_plane::identity::TokenBox;
use optimus_control_plane::identity::admin_token::{AdminToken, TokenHash};
use optimus_control_plane::identity::jwt::{self, Claims};
use optimus_control_plane::store::Store;
use optimus_core::state::access::{Access, ApiKey};
use optimus_core::state::{AccessChange, ApplyResult, Command, State, idempotent_request_id};
use parking_lot::Mutex;

pub use optimus_core::access::{Permission, Permissions, Scope};
pub use optimus_core::grants::Grants;

pub use login::{LoginError, NewSession, PROGRAM_TTL, TokenPair, parse_device_code};
pub use throttle::{FAILURES_BURST, FAILURES_PER_SECOND, THROTTLED_ADDRESSES_MAX};

use credential::{Credential, CredentialKind};
use join_secret::{JoinSecretError, JoinSecrets};
use password::PasswordHasher;
use session::AdminSessions;
use state_freshness::StateFreshness;
use throttle::{Throttle, throttle_key};

/// Capacity of the caches of verified access tokens and of users' grants. A full cache is cleared.
const CACHE_MAX: usize = 4096;
/// Granularity of the last-used time of keys and sessions.
const LAST_USED_GRANULARITY: Span = Span::secs(3600);
/// Minimum interval between one server's last-used updates.
const USAGE_FLUSH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of keys, and of sessions, in one last-used update.
const USAGE_BATCH_MAX: usize = 1000;
/// Number of recent join exchanges that a server remembers in order to reject replays. The oldest is dropped.
const JOIN_NONCES_MAX: usize = 4096;

/// The authenticated sender of a request and its permissions. The name appears in logs and contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    name: Arc<str>,
    kind: PrincipalKind,
    grants: Arc<Grants>,
    /// The API key used, which may restrict the user's permissions.
    key: Option<Arc<ApiKey>>,
}

/// The kind of caller behind a [`Principal`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrincipalKind {
    /// An unauthenticated caller of a public route.
    Anonymous,
    /// The holder of a server's admin token.
    AdminToken,
    /// Root on this server's host, connected through the Unix socket in the data directory.
    Root,
    User(UserName, AuthMethod),
    /// A project's pipeline, which calls the API from inside the leader and has no credential.
    Pipeline {
        permissions: Permissions,
        scopes: Vec<Scope>,
    },
}

/// The credential that a user authenticated with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    Session(SessionId),
    Key(KeyId),
}

impl fmt::Display for AuthMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthMethod::Session(id) => write!(f, "session {id}"),
            AuthMethod::Key(id) => write!(f, "key {id}"),
        }
    }
}

impl Principal {
    pub fn anonymous() -> Self {
        Principal {
            name: "anonymous".into(),
            kind: PrincipalKind::Anonymous,
            grants: Arc::default(),
            key: None,
        }
    }

    pub fn admin_token() -> Self {
        Principal {
            name: "admin".into(),
            kind: PrincipalKind::AdminToken,
            grants: Arc::default(),
            key: None,
        }
    }

    /// Creates the principal for root on the named server's host.
    pub fn root(server: &str) -> Self {
        Principal {
            name: format!("root@{server}").into(),
            kind: PrincipalKind::Root,
            grants: Arc::default(),
            key: None,
        }
    }

    /// Creates the principal for a project's pipeline. Whatever its role, it cannot approve or act outside the project.
    pub(crate) fn pipeline(
        project: &Name,
        permissions: Permissions,
        mut scopes: Vec<Scope>,
    ) -> Self {
        scopes.retain(|scope| scope.project() == Some(project));
        let permissions = permissions
            .iter()
            .filter(|permission| *permission != Permission::Approve)
            .collect();
        let kind = PrincipalKind::Pipeline {
            permissions,
            scopes,
        };
        Principal {
            name: format!("pipeline:{project}").into(),
            kind,
            grants: Arc::default(),
            key: None,
        }
    }

    fn for_user(
        name: UserName,
        auth_method: AuthMethod,
        grants: Arc<Grants>,
        key: Option<Arc<ApiKey>>,
    ) -> Self {
        Principal {
            name: format!("user:{name}").into(),
            kind: PrincipalKind::User(name, auth_method),
            grants,
            key,
        }
    }

    /// Returns the principal's unique name. A user's name starts with `user:`.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub fn is_pipeline(&self) -> bool {
        matches!(self.kind(), PrincipalKind::Pipeline { .. })
    }

    pub fn is_anonymous(&self) -> bool {
        self.kind == PrincipalKind::Anonymous
    }

    /// Returns whether the principal has full access through control of a server's host (admin token or root), as
    /// opposed to a role.
    pub fn is_host_admin(&self) -> bool {
        matches!(self.kind, PrincipalKind::AdminToken | PrincipalKind::Root)
    }

    pub fn kind(&self) -> &PrincipalKind {
        &self.kind
    }

    pub fn user(&self) -> Option<&UserName> {
        match &self.kind {
            PrincipalKind::User(name, _) => Some(name),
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
        match (&self.kind, permission) {
            (_, Permission::Public) | (PrincipalKind::AdminToken | PrincipalKind::Root, _) => true,
            (PrincipalKind::Anonymous, _) => false,
            (
                PrincipalKind::Pipeline {
                    permissions,
                    scopes,
                },
                _,
            ) => permissions.contains(permission) && scopes.iter().any(|scope| scope.covers(at)),
            (PrincipalKind::User(..), Permission::Own) => self
                .key
                .as_ref()
                .is_none_or(|key| key.permissions.is_none() && key.scopes.is_empty()),
            (PrincipalKind::User(..), _) => {
                self.grants.find(permission, at).is_some()
                    && self
                        .key
                        .as_ref()
                        .is_none_or(|key| key.allows(permission, at))
            }
        }
    }

    /// Returns whether the principal has a permission in at least one scope, and may therefore request a filtered list.
    pub fn may_somewhere(&self, permission: Permission) -> bool {
        match (&self.kind, &self.key) {
            // A restricted key may see the part of its user's identity that concerns its scopes.
            (PrincipalKind::User(..), _) if permission == Permission::Own => true,
            (PrincipalKind::User(..), None) => self.grants.allows_anywhere(permission),
            (PrincipalKind::User(..), Some(key)) => {
                let scopes = self
                    .grants
                    .0
                    .iter()
                    .filter(|grant| grant.permissions.contains(permission))
                    .map(|grant| &grant.binding.scope);
                // If two scopes overlap, one contains the other, so testing each scope is enough.
                scopes
                    .chain(&key.scopes)
                    .any(|key_scope| self.may(permission, key_scope))
            }
            (PrincipalKind::Pipeline { scopes, .. }, _) => {
                scopes.iter().any(|scope| self.may(permission, scope))
            }
            _ => self.may(permission, &Scope::Everything),
        }
    }

    /// Returns whether the principal may view an environment.
    pub fn can_see(&self, project: &Name, environment: &Name) -> bool {
        // Fast path: most principals can see everything, which needs no scope to be built.
        let everything = self.key.is_none() && self.may(Permission::View, &Scope::Everything);
        everything
            || self.may(
                Permission::View,
                &Scope::Environment(project.clone(), environment.clone()),
            )
    }

    /// Returns whether the principal may know that a scope exists. If not, a denial must look like "not found".
    pub fn may_know_of(&self, at: &Scope) -> bool {
        match &self.kind {
            PrincipalKind::AdminToken | PrincipalKind::Root => true,
            PrincipalKind::Pipeline { scopes, .. } => {
                scopes.iter().any(|scope| scope.project() == at.project())
            }
            PrincipalKind::Anonymous => false,
            PrincipalKind::User(..) => {
                let within = |key: &ApiKey| {
                    key.scopes.is_empty()
                        || key
                            .scopes
                            .iter()
                            .any(|key_scope| key_scope.covers(at) || at.covers(key_scope))
                };
                self.grants.can_see(at) && self.key.as_ref().is_none_or(|key| within(key))
            }
        }
    }
}

/// The reason a request failed authentication or authorization.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("the request has no credential")]
    Missing,
    #[error("the credential is invalid or has expired")]
    Invalid,
    #[error("permission denied: this credential does not have `{0}`")]
    Forbidden(Permission),
    #[error("permission denied: this credential does not have `{0}` in {1}")]
    ForbiddenIn(Permission, Scope),
    /// The API key was used from outside its allowed networks, and may have been stolen.
    #[error("this API key is not allowed from address {0}")]
    AddressNotAllowed(IpAddr),
    /// The principal may not know whether this scope exists.
    #[error("{0} not found, or you do not have access to it")]
    Hidden(Scope),
    #[error("a write with a session cookie must come from this server's origin")]
    MissingOrigin,
    /// Too many wrong credentials came from one address. A correct one is still accepted.
    #[error("too many failed authentication attempts from this address")]
    Throttled { retry_after: Duration },
    /// This server's state may be stale, so a role or session may have been revoked without its knowledge.
    #[error(
        "this server has been out of contact with the leader for too long to verify permissions; it only serves requests from \
     its own host"
    )]
    StaleState { retry_after: Duration },
}

/// The parts of a request that matter for authentication.
#[derive(Debug, Clone, Copy)]
pub struct AuthRequest<'a> {
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
    pub address: IpAddr,
    /// Monotonic time.
    pub now: Duration,
    /// Wall-clock time, used for session expiry.
    pub at: Timestamp,
}

/// The unverified credential of a request.
enum PresentedCredential<'a> {
    Bearer(&'a str),
    Cookie(&'a str),
    Unreadable,
}

impl<'a> PresentedCredential<'a> {
    fn from_headers(headers: &'a HeaderMap) -> Option<Self> {
        let mut presented = headers.get_all(AUTHORIZATION).iter();
        match (presented.next(), presented.next()) {
            (None, _) => session::cookie(headers).map(PresentedCredential::Cookie),
            (Some(value), None) => Some(
                value
                    .to_str()
                    .ok()
                    .and_then(bearer)
                    .map_or(PresentedCredential::Unreadable, PresentedCredential::Bearer),
            ),
            (Some(_), Some(_)) => Some(PresentedCredential::Unreadable), // two Authorization headers are ambiguous
        }
    }
}

/// Verifies credentials. Holds the admin token's hash, a key derived from the token, and caches of the state.
pub struct Auth {
    admin: TokenHash,
    sessions: AdminSessions,
    tokens: Arc<dyn TokenBox>,
    passwords: PasswordHasher,
    failures: Mutex<Throttle<IpAddr>>,
    /// Failed password attempts, by account and address.
    password_failures: Mutex<Throttle<(String, IpAddr)>>,
    /// Access tokens with a verified signature, by token hash, with the id of the signing key.
    verified: Mutex<BTreeMap<[u8; 32], (Claims, String)>>,
    /// Cached grants by user, valid as of [`Access::changed`].
    grants: Mutex<(u64, BTreeMap<UserName, Arc<Grants>>)>,
    pending_usage: Mutex<PendingUsage>,
    pub(crate) join_secrets: JoinSecrets,
    join_nonces: Mutex<VecDeque<[u8; 32]>>,
    pub freshness: StateFreshness,
    pub providers: oidc::OidcClient,
}

/// Keys and sessions whose last-used time needs updating, at most [`USAGE_BATCH_MAX`] of each.
#[derive(Default)]
struct PendingUsage {
    keys: BTreeSet<KeyId>,
    sessions: BTreeSet<SessionId>,
    flushed_at: Option<Duration>,
}

fn record_use<T: Ord>(used: &mut BTreeSet<T>, id: T) {
    if used.len() < USAGE_BATCH_MAX {
        used.insert(id);
    }
}

impl Auth {
    pub fn new(admin: &AdminToken, tokens: Arc<dyn TokenBox>) -> Self {
        Auth {
            admin: admin.hash(),
            sessions: AdminSessions::new(admin),
            tokens,
            passwords: PasswordHasher::new(),
            failures: Mutex::new(Throttle::new(FAILURES_BURST, FAILURES_PER_SECOND)),
            password_failures: Mutex::new(Throttle::new(
                throttle::PASSWORDS_BURST,
                throttle::PASSWORDS_PER_SECOND,
            )),
            verified: Mutex::default(),
            grants: Mutex::default(),
            pending_usage: Mutex::default(),
            join_secrets: JoinSecrets::default(),
            join_nonces: Mutex::default(),
            freshness: StateFreshness::default(),
            providers: oidc::OidcClient::default(),
        }
    }

    /// Lets hosts that hold one of these secrets request a join token.
    pub fn with_join_secrets(self, join_secrets: JoinSecrets) -> Self {
        Auth {
            join_secrets,
            ..self
        }
    }

    /// Records the nonce of a verified join exchange. A replay reveals no token, but many would fill the token table.
    pub(crate) fn use_join_nonce(&self, nonce: [u8; 32]) -> Result<(), JoinSecretError> {
        let mut nonces = self.join_nonces.lock();
        if nonces.contains(&nonce) {
            return Err(JoinSecretError::Replayed);
        }
        nonces.truncate(JOIN_NONCES_MAX - 1);
        nonces.push_front(nonce);
        Ok(())
    }

    /// Returns the token key store, which among other things proves that an OIDC login started in this cluster.
    pub(crate) fn tokens(&self) -> &dyn TokenBox {
        &*self.tokens
    }

    /// Returns whether the request's credential is only accepted while the state is fresh. This holds for everything
    /// except the admin token and its sessions, used from this server's own host.
    pub fn requires_fresh_state(&self, headers: &HeaderMap, address: IpAddr) -> bool {
        let is_local = address.to_canonical().is_loopback();
        match PresentedCredential::from_headers(headers) {
            Some(PresentedCredential::Bearer(text)) => {
                !is_local
                    || text.starts_with(CredentialKind::Key.prefix())
                    || jwt::looks_like_jwt(text)
            }
            Some(PresentedCredential::Cookie(text)) => {
                !is_local || text.starts_with(CredentialKind::Session.prefix())
            }
            Some(PresentedCredential::Unreadable) | None => false,
        }
    }

    /// Authenticates a request.
    ///
    /// A wrong credential counts against the client address. A correct one is accepted regardless of earlier failures
    /// from that address, so that one client cannot lock out another.
    ///
    /// # Errors
    /// [`AuthError::Missing`] without a credential, or the reason the credential was rejected.
    pub fn authenticate(
        &self,
        attempt: AuthRequest<'_>,
        state: &State,
    ) -> Result<Principal, AuthError> {
        let Some(presented) = PresentedCredential::from_headers(attempt.headers) else {
            return Err(AuthError::Missing);
        };
        let principal = match presented {
            PresentedCredential::Unreadable => None,
            PresentedCredential::Cookie(text)
                if text.starts_with(CredentialKind::Session.prefix()) =>
            {
                self.authenticate_cookie(text, attempt, state)
            }
            PresentedCredential::Cookie(text) => {
                let ended = &state.access.ended_admin_sessions;
                let session = self.sessions.identify(text);
                let is_open = session.is_some_and(|(id, _)| !ended.contains_key(&id));
                (is_open && self.sessions.is_valid(text, attempt.at)).then(Principal::admin_token)
            }
            PresentedCredential::Bearer(text) if text.starts_with(CredentialKind::Key.prefix()) => {
                self.authenticate_key(text, attempt, state)
            }
            PresentedCredential::Bearer(text) if jwt::looks_like_jwt(text) => {
                self.authenticate_token(text, attempt, state)
            }
            PresentedCredential::Bearer(text) => {
                self.admin.matches(text).then(Principal::admin_token)
            }
        };
        let Some(principal) = principal else {
            return Err(self.record_failure(attempt));
        };
        if let Some(key) = principal.key()
            && !(key.networks.is_empty()
                || key
                    .networks
                    .iter()
                    .any(|network| network.contains(attempt.address)))
        {
            return Err(AuthError::AddressNotAllowed(attempt.address));
        }
        // CSRF protection. A browser sends the cookie no matter which page triggers the request. SameSite blocks other
        // sites, and requiring an Origin also blocks other ports of this host. A foreign Origin was rejected earlier. A
        // WebSocket upgrade counts as a change, because it starts as a GET but can then do anything.
        let is_mutating = !attempt.method.is_safe() || attempt.headers.contains_key(UPGRADE);
        if matches!(presented, PresentedCredential::Cookie(_))
            && is_mutating
            && !attempt.headers.contains_key(ORIGIN)
        {
            return Err(AuthError::MissingOrigin);
        }
        Ok(principal)
    }

    /// Re-evaluates a principal against a newer state, for long-running requests. Returns `None` if its session or key
    /// is no longer valid.
    pub fn revalidate(
        &self,
        principal: &Principal,
        state: &State,
        at: Timestamp,
    ) -> Option<Principal> {
        let PrincipalKind::User(name, auth_method) = &principal.kind else {
            return Some(principal.clone());
        };
        let access = &state.access;
        let key = match auth_method {
            AuthMethod::Session(id) => access
                .sessions
                .get(id)
                .filter(|session| session.expires_at > at)
                .map(|_| None)?,
            AuthMethod::Key(id) => Some(
                access
                    .keys
                    .get(id)
                    .filter(|key| key.expires_at.is_none_or(|until| until > at))?
                    .clone(),
            ),
        };
        Some(Principal::for_user(
            name.clone(),
            *auth_method,
            self.grants_of(access, name)?,
            key,
        ))
    }

    fn record_failure(&self, attempt: AuthRequest<'_>) -> AuthError {
        match self
            .failures
            .lock()
            .take(throttle_key(attempt.address), attempt.now)
        {
            Ok(()) => AuthError::Invalid,
            Err(retry_after) => AuthError::Throttled { retry_after },
        }
    }

    fn authenticate_cookie(
        &self,
        text: &str,
        attempt: AuthRequest<'_>,
        state: &State,
    ) -> Option<Principal> {
        let presented = Credential::parse(CredentialKind::Session, text)?;
        let id = SessionId(presented.id);
        let session = state
            .access
            .sessions
            .get(&id)
            .filter(|session| session.browser && session.expires_at > attempt.at)?;
        if !presented.matches(&session.secret_hash) {
            return None;
        }
        if attempt.at.since(session.used_at) > LAST_USED_GRANULARITY {
            record_use(&mut self.pending_usage.lock().sessions, id);
        }
        Some(Principal::for_user(
            session.user.clone(),
            AuthMethod::Session(id),
            self.grants_of(&state.access, &session.user)?,
            None,
        ))
    }

    fn authenticate_key(
        &self,
        text: &str,
        attempt: AuthRequest<'_>,
        state: &State,
    ) -> Option<Principal> {
        let presented = Credential::parse(CredentialKind::Key, text)?;
        let id = KeyId(presented.id);
        let key = state
            .access
            .keys
            .get(&id)
            .filter(|key| key.expires_at.is_none_or(|until| until > attempt.at))?;
        if !presented.matches(&key.secret_hash) {
            return None;
        }
        if key
            .used_at
            .is_none_or(|used| attempt.at.since(used) > LAST_USED_GRANULARITY)
        {
            record_use(&mut self.pending_usage.lock().keys, id);
        }
        Some(Principal::for_user(
            key.user.clone(),
            AuthMethod::Key(id),
            self.grants_of(&state.access, &key.user)?,
            Some(key.clone()),
        ))
    }

    fn authenticate_token(
        &self,
        text: &str,
        attempt: AuthRequest<'_>,
        state: &State,
    ) -> Option<Principal> {
        let signing = &state.access.signing_keys;
        let hash = *blake3::hash(text.as_bytes()).as_bytes();
        let cached = self.verified.lock().get(&hash).cloned();
        let (claims, _) = match cached {
            Some((claims, key)) => Some((claims, key)).filter(|(c, key)| {
                c.is_valid_at(attempt.at) && signing.iter().any(|k| k.id == *key)
            })?,
            None => {
                let fresh = jwt::verify(text, signing, state.cluster.as_ref()?.id, attempt.at)?;
                let mut verified = self.verified.lock();
                if verified.len() >= CACHE_MAX {
                    verified.clear();
                }
                verified.insert(hash, fresh.clone());
                fresh
            }
        };
        let session = state.access.sessions.get(&claims.sid)?;
        let is_valid =
            !session.browser && session.user == claims.sub && session.expires_at > attempt.at;
        let grants = self
            .grants_of(&state.access, &claims.sub)
            .filter(|_| is_valid)?;
        Some(Principal::for_user(
            claims.sub,
            AuthMethod::Session(claims.sid),
            grants,
            None,
        ))
    }

    /// Returns a user's grants, or `None` if the user is removed or disabled.
    fn grants_of(&self, access: &Access, user: &UserName) -> Option<Arc<Grants>> {
        access.users.get(user).filter(|row| !row.disabled)?;
        let mut cache = self.grants.lock();
        if cache.0 != access.changed || cache.1.len() >= CACHE_MAX {
            *cache = (access.changed, BTreeMap::new());
        }
        Some(
            cache
                .1
                .entry(user.clone())
                .or_insert_with(|| Arc::new(Grants::for_user(access, user)))
                .clone(),
        )
    }

    /// Returns the pending last-used updates for keys and sessions, if a flush is due.
    pub fn take_usage_update(&self, now: Duration) -> Option<AccessChange> {
        let mut used = self.pending_usage.lock();
        let flushed = used
            .flushed_at
            .is_some_and(|flushed| now.saturating_sub(flushed) < USAGE_FLUSH_INTERVAL);
        if flushed || used.keys.is_empty() && used.sessions.is_empty() {
            return None;
        }
        let PendingUsage { keys, sessions, .. } = std::mem::replace(
            &mut *used,
            PendingUsage {
                flushed_at: Some(now),
                ..PendingUsage::default()
            },
        );
        Some(AccessChange::Used {
            keys: keys.into_iter().collect(),
            sessions: sessions.into_iter().collect(),
        })
    }

    /// Creates a code that opens one session, and returns it with its expiry time.
    pub fn login_code(&self, at: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        self.sessions.issue_code(at, entropy)
    }

    /// Like [`Auth::login_code`], but every server accepts the code, as long as the cluster has a leader.
    pub fn cluster_login_code(&self, at: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        self.sessions.issue_cluster_code(at, entropy)
    }

    /// Exchanges a login code for a session. Returns the cookie value and its expiry time.
    ///
    /// # Errors
    /// A wrong code counts against the client address like any other wrong credential.
    pub async fn log_in(
        &self,
        store: &Store,
        code: &str,
        attempt: AuthRequest<'_>,
    ) -> Result<(String, Timestamp), LoginError> {
        let entropy = &*store.env.entropy;
        let session = if self.sessions.is_cluster_code(code, attempt.at) {
            // The state remembers a request ID for much longer than a code is valid, and refuses a second request that
            // has the same ID but another digest. The command itself changes nothing.
            let id = idempotent_request_id("login codes", code);
            let digest = store.env.new_id().as_bytes().to_vec();
            let claimed = store
                .propose_idempotent(id, digest, Command::Audit(vec![]))
                .await
                .map_err(LoginError::Propose)?;
            (!matches!(claimed, ApplyResult::Refused(_)))
                .then(|| self.sessions.open(attempt.at, entropy))
        } else {
            self.sessions.redeem_code(code, attempt.at, entropy)
        };
        session.ok_or_else(|| LoginError::Auth(self.record_failure(attempt)))
    }

    /// Returns the ID and the expiry time of the admin token session whose cookie the request carries.
    pub(crate) fn admin_session(&self, headers: &HeaderMap) -> Option<(SessionId, Timestamp)> {
        match PresentedCredential::from_headers(headers)? {
            PresentedCredential::Cookie(cookie) => self.sessions.identify(cookie),
            _ => None,
        }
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
mod tests;
