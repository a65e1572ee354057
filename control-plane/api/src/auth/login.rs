//! User logins. The initial login uses a password, an identity provider or an approved device login. After that, a
//! refresh token is exchanged every ten minutes.
//!
//! ```text
//! name, password ──▶ session ──▶ access token, 10 minutes
//!                       ▲        refresh token, single use ─┐
//!                       └───────────────────────────────────┘   reusing one ends the session
//! ```

use optimus_common::{SessionId, Span, Timestamp, UserName};
use optimus_control_plane::identity::workload_identity;
use optimus_control_plane::store::{ProposeError, Store};
use optimus_core::state::access::{PasswordHash, Session};
use optimus_core::state::{AccessChange, ApplyResult, Command, CommandError, State};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::credential::{Credential, CredentialKind};
use super::oidc::{ProviderError, VerifiedIdentity};
use super::password::{BadPassword, HasherBusy, PlainPassword, validate_new_password};
use super::{Auth, AuthError, AuthRequest, signing, throttle_key};

/// Lifetime of a browser session, regardless of activity.
pub const BROWSER_TTL: Span = Span::secs(12 * 3600);
/// Idle timeout of a program's session.
pub const SESSION_TTL: Span = Span::secs(30 * 24 * 3600);
/// Lifetime of a session for a program authenticated by an identity provider. The program uses a new identity token for
/// its next session.
pub const PROGRAM_TTL: Span = Span::secs(3600);
/// Maximum length of an account name in the failed-password throttle.
const ACCOUNT_MAX: usize = 128;

/// The reason a login failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("incorrect username or password")]
    WrongCredentials,
    #[error("the refresh token is invalid or has expired; log in again")]
    InvalidRefreshToken,
    #[error("the device login has not been approved yet")]
    NotAdmitted,
    #[error("too many concurrent logins")]
    Busy,
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Password(#[from] BadPassword),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Refused(#[from] CommandError),
    #[error("failed to create a token signing key")]
    NoSigner,
}

impl From<HasherBusy> for LoginError {
    fn from(_: HasherBusy) -> Self {
        LoginError::Busy
    }
}

/// A newly opened session. The credential is sent only to the client that logged in.
pub struct NewSession {
    pub session: SessionId,
    pub credential: Zeroizing<String>,
    pub expires_at: Timestamp,
}

/// Length of a device secret's hash. Users copy the hash by hand, so it is kept short.
const DEVICE_CODE_BYTES: usize = 16;

/// Returns the hash of a device secret. A user approves this hash to log the program in.
pub fn device_code_hash(secret: &str) -> Vec<u8> {
    Sha256::digest(secret.as_bytes())[..DEVICE_CODE_BYTES].to_vec()
}

/// Parses the hex form of a device secret's hash, as users pass it on.
pub fn parse_device_code(code: &str) -> Option<Vec<u8>> {
    let digits = code.len() == 2 * DEVICE_CODE_BYTES
        && code.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    digits.then(|| {
        (0..code.len())
            .step_by(2)
            .filter_map(|at| u8::from_str_radix(&code[at..at + 2], 16).ok())
            .collect()
    })
}

/// A program's access token and refresh token.
pub struct TokenPair {
    pub access: String,
    pub access_expires_at: Timestamp,
    pub refresh: Zeroizing<String>,
    pub refresh_expires_at: Timestamp,
}

impl Auth {
    /// Verifies a password and returns its user.
    ///
    /// Failures are throttled per account and address together, so guessing from one address does not lock out other
    /// addresses. The check takes equally long for a user that does not exist.
    pub async fn check_password(
        &self,
        store: &Store,
        user: &str,
        plaintext: PlainPassword,
        attempt: AuthRequest<'_>,
    ) -> Result<UserName, LoginError> {
        let client_network = throttle_key(attempt.address);
        let account = (
            user.chars().take(ACCOUNT_MAX).collect::<String>(),
            client_network,
        );
        let throttled_error = |retry_after| AuthError::Throttled { retry_after };
        self.failures
            .lock()
            .take(client_network, attempt.now)
            .map_err(throttled_error)?;
        self.password_failures
            .lock()
            .take(account.clone(), attempt.now)
            .map_err(throttled_error)?;
        let name = UserName::new(user).ok();
        let state = store.read().await?;
        let row = name
            .as_ref()
            .and_then(|name| state.access.users.get(name))
            .filter(|row| !row.disabled);
        let password = row.and_then(|row| row.password.clone());
        if !self.passwords.matches(plaintext, password).await? {
            return Err(LoginError::WrongCredentials);
        }
        self.password_failures.lock().reset(&account);
        self.failures.lock().refund(&client_network);
        name.ok_or(LoginError::WrongCredentials)
    }

    /// Validates a new password and returns the hash to store.
    pub async fn hash_new_password(
        &self,
        store: &Store,
        plaintext: PlainPassword,
    ) -> Result<PasswordHash, LoginError> {
        validate_new_password(&plaintext)?;
        Ok(self.passwords.hash(plaintext, &*store.env.entropy).await?)
    }

    /// Runs a login that counts as a failure for its address until it succeeds. Used where every attempt calls an
    /// external service.
    pub async fn with_throttle<T, E: From<AuthError>>(
        &self,
        attempt: AuthRequest<'_>,
        log_in: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let client_network = throttle_key(attempt.address);
        self.failures
            .lock()
            .take(client_network, attempt.now)
            .map_err(|retry_after| AuthError::Throttled { retry_after })?;
        let outcome = log_in.await;
        if outcome.is_ok() {
            self.failures.lock().refund(&client_network);
        }
        outcome
    }

    /// Creates or updates the user for a verified identity, including its groups. The user keeps its name even if it
    /// later changes at the provider.
    pub async fn provision_user(
        &self,
        store: &Store,
        verified: VerifiedIdentity,
    ) -> Result<UserName, LoginError> {
        let VerifiedIdentity {
            issuer,
            subject,
            name,
            groups,
            has_group_overage,
        } = verified;
        let state = store.read().await?;
        let identity = Some((issuer.clone(), subject.clone()));
        let existing = state
            .access
            .users
            .iter()
            .find(|(_, row)| row.identity == identity)
            .map(|(existing, _)| existing.clone());
        let name = existing.unwrap_or(name);
        check_applied(
            store
                .propose(Command::Access(AccessChange::SetFederatedUser {
                    name: name.clone(),
                    issuer,
                    subject,
                    groups,
                }))
                .await?,
        )?;
        // Without groups or a role of their own, the user would get a session that can do nothing.
        let user = optimus_core::state::access::Subject::User(name.clone());
        if has_group_overage
            && !state
                .access
                .bindings
                .keys()
                .any(|binding| binding.subject == user)
        {
            return Err(ProviderError::group_overage().into());
        }
        Ok(name)
    }

    /// Returns the user who approved the device login for `secret`.
    ///
    /// Reads only local state, because programs poll every second and unauthenticated clients could too. This puts no
    /// load on the leader. The authoritative check happens when the session is opened.
    pub fn device_approver(&self, store: &Store, secret: &str) -> Result<UserName, LoginError> {
        let state = store.state();
        let admission = state.access.approved_logins.get(&device_code_hash(secret));
        admission
            .map(|admission| admission.user.clone())
            .ok_or(LoginError::NotAdmitted)
    }

    /// Opens a browser session with a cookie, or a program session with a refresh token. A device login consumes its
    /// secret. With `ttl`, the session ends at that time regardless of activity.
    pub async fn open_session(
        &self,
        store: &Store,
        user: UserName,
        browser: bool,
        (address, client): (String, String),
        device_secret: Option<&str>,
        ttl: Option<Span>,
    ) -> Result<NewSession, LoginError> {
        let env = &store.env;
        let id = env.new_id();
        let now = env.clock.now();
        let credential = Credential::generate(id, &*env.entropy);
        let expires_at = now + if browser { BROWSER_TTL } else { SESSION_TTL };
        let session = Session {
            user,
            browser,
            family_hash: credential.family_hash(),
            secret_hash: credential.hash(),
            previous_secret: None,
            created_at: now,
            used_at: now,
            expires_at,
            max_expires_at: ttl.map(|ttl| now + ttl),
            address,
            client,
        };
        let change = match device_secret {
            Some(secret) => AccessChange::OpenApprovedSession {
                hash: device_code_hash(secret),
                id: SessionId(id),
                session,
            },
            None => AccessChange::OpenSession {
                id: SessionId(id),
                session,
            },
        };
        check_applied(store.propose(Command::Access(change)).await?)?;
        // Use the stored expiry time, which is shorter for users from an identity provider.
        let expires_at = store
            .read()
            .await?
            .access
            .sessions
            .get(&SessionId(id))
            .map_or(expires_at, |session| session.expires_at);
        let kind = if browser {
            CredentialKind::Session
        } else {
            CredentialKind::Refresh
        };
        Ok(NewSession {
            session: SessionId(id),
            credential: credential.expose(kind),
            expires_at,
        })
    }

    /// Issues the tokens for a newly opened session.
    pub async fn issue_tokens(
        &self,
        store: &Store,
        user: &UserName,
        opened: NewSession,
    ) -> Result<TokenPair, LoginError> {
        let (signer, cluster) = signing::ensure_signer(&*self.tokens, store).await?;
        let (access, access_expires_at) =
            signer.sign(cluster, user, opened.session, store.env.clock.now());
        Ok(TokenPair {
            access,
            access_expires_at,
            refresh: opened.credential,
            refresh_expires_at: opened.expires_at,
        })
    }

    /// Exchanges a refresh token for new tokens. The old refresh token is consumed.
    pub async fn refresh(
        &self,
        store: &Store,
        text: &str,
        attempt: AuthRequest<'_>,
    ) -> Result<(UserName, TokenPair), LoginError> {
        let invalid_token = || match self.record_failure(attempt) {
            AuthError::Invalid => LoginError::InvalidRefreshToken,
            throttled => throttled.into(),
        };
        let presented_token =
            Credential::parse(CredentialKind::Refresh, text).ok_or_else(invalid_token)?;
        let id = SessionId(presented_token.id);
        // Anyone can forge a well-formed token, so check it before writing to the Raft log.
        let has_session = |state: &State| {
            state
                .access
                .sessions
                .get(&id)
                .is_some_and(|row| row.family_hash == presented_token.family_hash())
        };
        if !has_session(&store.state()) && !has_session(&*store.read().await?) {
            return Err(invalid_token());
        }
        let next = presented_token.next(self.tokens.next_secret(presented_token.secret()));
        let expires_at = attempt.at + SESSION_TTL;
        let change = AccessChange::Refresh {
            id,
            family: presented_token.family_hash(),
            presented: presented_token.hash(),
            next: next.hash(),
            expires_at,
        };
        check_applied(store.propose(Command::Access(change)).await?)?;
        // The stored session shows whether the refresh was accepted.
        let state = store.read().await?;
        let session = state
            .access
            .sessions
            .get(&id)
            .filter(|session| session.secret_hash == next.hash());
        let session = session
            .filter(|s| {
                state
                    .access
                    .users
                    .get(&s.user)
                    .is_some_and(|row| !row.disabled)
            })
            .ok_or_else(invalid_token)?;
        let opened = NewSession {
            session: id,
            credential: next.expose(CredentialKind::Refresh),
            expires_at: session.expires_at,
        };
        Ok((
            session.user.clone(),
            self.issue_tokens(store, &session.user, opened).await?,
        ))
    }

    /// Returns a change that replaces all signing keys with new ones.
    pub fn replace_signing_keys(&self, store: &Store) -> Result<AccessChange, LoginError> {
        let key = signing::new_key(&*self.tokens, &store.env).ok_or(LoginError::NoSigner)?;
        let identity_key =
            workload_identity::new_key(&*self.tokens, &store.env).ok_or(LoginError::NoSigner)?;
        Ok(AccessChange::ReplaceSigningKeys { key, identity_key })
    }
}

pub(super) fn check_applied(applied: ApplyResult) -> Result<(), LoginError> {
    match applied {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}
