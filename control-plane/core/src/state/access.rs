//! Stored users, roles, role bindings and credentials. Credentials are stored only as hashes or encrypted.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use optimus_common::{Cidr, InvitationId, KeyId, Name, SessionId, Span, Timestamp, UserName};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

use super::two_factor::{TwoFactor, TwoFactorChange, TwoFactorError};
use super::{SecretKey, SecretScope, SecretVersion, WrappedDataKey};
use crate::access::{Permission, Scope};

pub const USERS_MAX: usize = 10_000;
pub const ENDED_ADMIN_SESSIONS_MAX: usize = 4096;
pub const ROLES_MAX: usize = 200;
pub const BINDINGS_MAX: usize = 20_000;
pub const KEYS_MAX: usize = 10_000;
/// Maximum number of live API keys per user.
pub const KEYS_PER_USER_MAX: usize = 100;
/// Maximum number of sessions per user. A new one evicts the least recently used.
pub const SESSIONS_PER_USER_MAX: usize = 50;
/// Maximum number of groups that an identity provider may assign to a user.
pub const GROUPS_MAX: usize = 200;
/// Maximum stored length of a label, group, address or client name.
pub const TEXT_MAX: usize = 200;
/// Maximum number of scopes that an API key can be restricted to.
pub const KEY_SCOPES_MAX: usize = 100;
/// Maximum number of networks that an API key can be restricted to.
pub const KEY_NETWORKS_MAX: usize = 100;
/// For this long, the previous refresh token is accepted again if the current one is unused, since the response may
/// have been lost. A later reuse means that the token was stolen, and ends the session.
pub const REFRESH_REUSE_WINDOW: Span = Span::secs(30);
/// Maximum number of identity providers.
pub const PROVIDERS_MAX: usize = 100;
/// Maximum number of approved client logins whose session has not been claimed yet.
pub const PENDING_LOGINS_MAX: usize = 1000;
/// Maximum number of pending logins per user. The oldest are evicted, so that one user cannot fill the table.
pub const PENDING_LOGINS_PER_USER_MAX: usize = 10;
/// Federated users must log in at their provider again after this long, so that users removed there lose access.
pub const FEDERATED_SESSION_TTL: Span = Span::secs(7 * 24 * 3600);
/// Time a client has to claim an approved login.
pub const PENDING_LOGIN_TTL: Span = Span::secs(5 * 60);
/// Maximum number of pending invitations.
pub const INVITATIONS_MAX: usize = 500;
/// Maximum number of pending invitations per inviter, so that one user cannot fill the table.
pub const INVITATIONS_PER_USER_MAX: usize = 100;
/// Number of signing keys kept: the current one, and older ones whose tokens may still be valid.
pub const SIGNING_KEYS_KEPT: usize = 3;

/// The access control tables.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    pub users: OrdMap<UserName, Arc<User>>,
    /// Custom roles. The built-in roles are not stored.
    pub roles: OrdMap<Name, Arc<Role>>,
    /// Role bindings with their creation times.
    pub bindings: OrdMap<Binding, Timestamp>,
    pub keys: OrdMap<KeyId, Arc<ApiKey>>,
    pub sessions: OrdMap<SessionId, Arc<Session>>,
    /// Keys that sign access tokens, newest last.
    #[serde(rename = "signing")]
    pub signing_keys: Vec<Arc<SigningKey>>,
    /// Keys that sign workload identity tokens. Other systems fetch and cache their public parts.
    #[serde(rename = "vouching", default)]
    pub identity_keys: Vec<Arc<SigningKey>>,
    /// Issuer of workload identity tokens, as an `https://` URL. Defaults to `optimus:` followed by the cluster ID.
    #[serde(default)]
    pub issuer: Option<String>,
    /// External identity providers.
    pub providers: OrdMap<Name, Arc<IdentityProviderRow>>,
    /// Client logins that a user has approved, keyed by the hash of the secret that the client will present.
    #[serde(rename = "admissions")]
    pub approved_logins: OrdMap<Vec<u8>, ApprovedLogin>,
    /// Index of the last change to any permission.
    pub changed: u64,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub invitations: OrdMap<InvitationId, Arc<Invitation>>,
    /// The second factors of the users who have one.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub two_factor: OrdMap<UserName, Arc<TwoFactor>>,
    /// Whether every password login needs a second factor.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub two_factor_required: bool,
    /// The admin token's sessions that have logged out, with the times at which they would have expired.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub ended_admin_sessions: OrdMap<SessionId, Timestamp>,
}

impl Access {
    pub(crate) fn is_default(access: &Arc<Access>) -> bool {
        **access == Access::default()
    }

    pub fn sessions_of<'a>(
        &'a self,
        user: &'a UserName,
    ) -> impl Iterator<Item = (&'a SessionId, &'a Arc<Session>)> {
        self.sessions
            .iter()
            .filter(move |(_, session)| session.user == *user)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct User {
    /// `None` if the user cannot log in with a password.
    #[serde(default)]
    pub password: Option<PasswordHash>,
    #[serde(default)]
    pub disabled: bool,
    /// Groups reported by the identity provider at the last login.
    #[serde(default)]
    pub groups: BTreeSet<String>,
    /// Issuer and subject of the federated identity linked to this user.
    #[serde(default)]
    pub identity: Option<(String, String)>,
    pub created_at: Timestamp,
}

/// An Argon2id password hash with its parameters.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    pub memory_kib: u32,
    pub passes: u32,
    pub lanes: u32,
    pub salt: Vec<u8>,
    pub hash: Vec<u8>,
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PasswordHash")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Permission names, so that a server can still read the role if it does not know one of them.
    pub permissions: BTreeSet<String>,
}

/// The principal of a role binding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    User(UserName),
    /// All users whom the identity provider reports as members of the group.
    Group(String),
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Subject::User(name) => write!(f, "{name}"),
            Subject::Group(name) => write!(f, "group {name}"),
        }
    }
}

/// A role binding, which grants a role to a subject within a scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Binding {
    pub subject: Subject,
    pub scope: Scope,
    pub role: Name,
}

impl std::fmt::Display for Binding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Binding {
            subject,
            scope,
            role,
        } = self;
        write!(f, "{subject} has role {role} in ")?;
        std::fmt::Display::fmt(scope, f)
    }
}

/// An API key. It acts on behalf of its user, with at most that user's permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    pub user: UserName,
    /// Display name.
    pub label: String,
    /// SHA-256 of its secret part.
    pub secret_hash: Vec<u8>,
    /// `None` grants all of the user's permissions.
    #[serde(default)]
    pub permissions: Option<BTreeSet<String>>,
    /// Scopes that the key is restricted to. Empty means no restriction.
    #[serde(rename = "places", default)]
    pub scopes: Vec<Scope>,
    /// Networks from which the key is accepted. Empty means any network.
    #[serde(default)]
    pub networks: Vec<Cidr>,
    pub created_at: Timestamp,
    #[serde(default)]
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to an hour.
    #[serde(default)]
    pub used_at: Option<Timestamp>,
}

impl ApiKey {
    /// Returns whether the key's own restrictions allow a permission in a scope.
    pub fn allows(&self, permission: Permission, at: &Scope) -> bool {
        self.permissions
            .as_ref()
            .is_none_or(|names| names.contains(permission.as_str()))
            && (self.scopes.is_empty() || self.scopes.iter().any(|scope| scope.covers(at)))
    }
}

/// An offer of a role to the first user who presents its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub role: Name,
    pub scope: Scope,
    pub note: Option<String>,
    /// SHA-256 of the token's secret part.
    pub secret_hash: Vec<u8>,
    /// `None` for root and the admin token.
    pub inviter: Option<UserName>,
    /// The API key that the inviter used. The invitation does not outlive it.
    pub inviter_key: Option<KeyId>,
    /// Whether accepting may create a user.
    pub allows_sign_up: bool,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}

/// A login session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub user: UserName,
    /// A browser session uses a fixed cookie. Other sessions use single-use refresh tokens.
    pub browser: bool,
    /// SHA-256 of the part shared by all of the session's refresh tokens. Knowing that part proves past possession of
    /// one of them.
    #[serde(default)]
    pub family_hash: Vec<u8>,
    /// SHA-256 of the currently valid secret.
    pub secret_hash: Vec<u8>,
    /// Hash of the previous secret, and when it was replaced.
    #[serde(rename = "before", default)]
    pub previous_secret: Option<(Vec<u8>, Timestamp)>,
    pub created_at: Timestamp,
    pub used_at: Timestamp,
    pub expires_at: Timestamp,
    /// Hard limit beyond which refreshing cannot extend the session.
    #[serde(rename = "ends", default)]
    pub max_expires_at: Option<Timestamp>,
    /// Address from which the session was opened. `client` names the program.
    pub address: String,
    #[serde(default)]
    pub client: String,
}

/// A token signing key: Ed25519 for access tokens, P-256 for workload identity tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey {
    /// Key ID, as named in tokens.
    pub id: String,
    pub public: Vec<u8>,
    /// Encrypted with the root key.
    pub seed_sealed: Vec<u8>,
    pub created_at: Timestamp,
}

/// An OpenID Connect identity provider and the mapping of its claims.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityProviderRow {
    /// Display name.
    pub label: String,
    /// Issuer URL, such as `https://login.example.com/realms/staff`.
    pub issuer: String,
    pub client_id: String,
    /// Client secret. `None` for a public client that uses only PKCE.
    #[serde(default)]
    pub secret: Option<Arc<SecretVersion>>,
    /// OAuth scopes requested in addition to `openid`.
    pub scopes: BTreeSet<String>,
    /// The claim that provides the user name. `groups_claim` provides the groups.
    pub name_claim: String,
    pub groups_claim: String,
    /// Claims that a token must all have, with these values.
    #[serde(default)]
    pub require: BTreeMap<String, String>,
    /// CA certificate for the provider's TLS. `None` uses the host's trust store.
    #[serde(default)]
    pub ca_pem: Option<String>,
    /// If set, programs that present the provider's tokens act as this user. Otherwise users log in through the
    /// provider.
    #[serde(default)]
    pub acts_as: Option<UserName>,
    pub changed_at: Timestamp,
}

impl IdentityProviderRow {
    /// Returns the key under which the client secret is encrypted. It cannot collide with a workload's secret, whose
    /// name has no spaces.
    pub fn secret_key(name: &Name) -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("identity provider {name}"),
        }
    }
}

/// A client login that a user has approved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovedLogin {
    pub user: UserName,
    pub at: Timestamp,
}

/// One change to the access control tables.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AccessChange {
    AddUser {
        name: UserName,
        password: Option<PasswordHash>,
    },
    RemoveUser {
        name: UserName,
    },
    /// Updates the given fields. A new password ends all of the user's sessions except `keep`.
    SetUser {
        name: UserName,
        password: Option<PasswordHash>,
        disabled: Option<bool>,
        keep: Option<SessionId>,
    },
    SetRole {
        name: Name,
        permissions: BTreeSet<String>,
    },
    RemoveRole {
        name: Name,
    },
    Bind(Binding),
    Unbind(Binding),
    AddKey {
        id: KeyId,
        key: ApiKey,
    },
    RemoveKey {
        id: KeyId,
    },
    OpenSession {
        id: SessionId,
        session: Session,
    },
    /// Rotates a refresh token from `presented` to `next`; all values are hashes. Presenting an outdated token of the
    /// same family ends the session.
    Refresh {
        id: SessionId,
        family: Vec<u8>,
        presented: Vec<u8>,
        next: Vec<u8>,
        expires_at: Timestamp,
    },
    EndSession {
        id: SessionId,
    },
    /// Records the logout of a browser session of the admin token. Such sessions are not stored.
    EndAdminSession {
        id: SessionId,
        expires_at: Timestamp,
    },
    /// Updates the last-use time of these keys and sessions.
    Used {
        keys: Vec<KeyId>,
        sessions: Vec<SessionId>,
    },
    /// Adds a signing key, unless another was added after `after`, the newest key that the proposer knew.
    AddSigningKey {
        key: SigningKey,
        after: Option<String>,
        /// The key signs workload identity tokens.
        #[serde(rename = "vouches", default)]
        for_workload_identity: bool,
    },
    /// Creates or updates a user after a login through an identity provider.
    #[serde(rename = "Vouched")]
    SetFederatedUser {
        name: UserName,
        issuer: String,
        subject: String,
        groups: BTreeSet<String>,
    },
    /// Creates or updates a provider. Without a new secret, the old one is kept only if the issuer is unchanged, so
    /// that it is never sent to another host.
    SetProvider {
        name: Name,
        provider: IdentityProviderRow,
        /// The data key that encrypts the secret.
        #[serde(rename = "vault")]
        data_key: Option<WrappedDataKey>,
    },
    RemoveProvider {
        name: Name,
    },
    /// Approves a client login. The client that presents the secret with this hash gets one session as `user`, within a
    /// short time.
    #[serde(rename = "Admit")]
    ApproveLogin {
        hash: Vec<u8>,
        user: UserName,
    },
    /// Claims an approved login and opens its session.
    #[serde(rename = "OpenAdmitted")]
    OpenApprovedSession {
        hash: Vec<u8>,
        id: SessionId,
        session: Session,
    },
    /// Replaces all signing keys, which invalidates every token they signed.
    ReplaceSigningKeys {
        key: SigningKey,
        /// The key for workload identity tokens.
        #[serde(rename = "vouching")]
        identity_key: SigningKey,
    },
    SetIssuer {
        url: Option<String>,
    },
    Invite {
        id: InvitationId,
        invitation: Invitation,
    },
    RevokeInvitation {
        id: InvitationId,
    },
    /// Consumes an invitation and grants its role. With a password, `user` is created and must not exist yet.
    AcceptInvitation {
        id: InvitationId,
        user: UserName,
        password: Option<PasswordHash>,
    },
    TwoFactor(TwoFactorChange),
}

/// The reason why an [`AccessChange`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessChangeError {
    #[error("there is no user {0}")]
    NoSuchUser(UserName),
    #[error("there is no role {0}")]
    NoSuchRole(Name),
    #[error("there is no such binding: {0}")]
    NoSuchBinding(Binding),
    #[error("there is no API key {0}")]
    NoSuchKey(KeyId),
    #[error("there is no session {0}")]
    NoSuchSession(SessionId),
    #[error("user {0} already exists")]
    UserExists(UserName),
    #[error("role {0} is built in and cannot be changed")]
    BuiltIn(Name),
    #[error("the role {0} is in use: {1}")]
    RoleInUse(Name, Binding),
    #[error("there is no identity provider {0}")]
    NoSuchProvider(Name),
    #[error("the login was not approved, or the approval has expired")]
    #[serde(rename = "NotAdmitted")]
    LoginNotApproved,
    /// A federated login named a user that is local or linked to another identity.
    #[error(
        "user {0} was created manually, or belongs to a different account at the identity provider"
    )]
    #[serde(rename = "Another")]
    IdentityMismatch(UserName),
    #[error("the invitation is invalid, has expired, was revoked or has already been used")]
    InvalidInvitation,
    #[error("this invitation cannot create an account; log in first, then accept it")]
    SignUpNotAllowed,
    #[error("{0}")]
    TwoFactor(TwoFactorError),
}

impl AccessChangeError {
    /// Returns whether the error is about an object that does not exist.
    pub fn is_not_found(&self) -> bool {
        use AccessChangeError::*;
        matches!(
            self,
            NoSuchUser(_)
                | NoSuchRole(_)
                | NoSuchBinding(_)
                | NoSuchKey(_)
                | NoSuchSession(_)
                | NoSuchProvider(_)
                | InvalidInvitation
        )
    }
}
