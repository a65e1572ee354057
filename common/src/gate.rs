//! The routing data and the tokens of private sites.
//!
//! Servers sign site tokens with Ed25519, and proxies verify them with the public key in [`LoginSettings`]. The key signs
//! nothing else, so a site token is not valid at the API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{Name, WorkloadKey};
use crate::secret::SecretBytes;
use crate::spec::network::Route;
use crate::time::{Span, Timestamp};

/// The path under a private route at which the proxy exchanges a token for a cookie.
pub const CALLBACK_PATH: &str = "/.optimus-login";
/// The maximum lifetime of a user's token. It bounds the delay of a revocation on a node that has no server.
pub const SITE_TOKEN_TTL: Span = Span::secs(3600);
/// The variable that holds the token of a pipeline check. Nodes mask its value like a secret.
pub const CHECK_TOKEN_VARIABLE: &str = "PIPELINE_SITE_TOKEN";
/// The start of the user name in the token of a pipeline check. The project follows.
pub const CHECK_USER_PREFIX: &str = "pipeline:";
/// The start of every token: `{"host":"` in base64.
pub const TOKEN_PREFIX: &str = "eyJob3N0Ijoi";
const TOKEN_LENGTH_MAX: usize = 2048;

/// The access rules of a private service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gate {
    /// The service's routes. They are kept here so that a proxy that cannot enforce the gate does not serve them.
    pub routes: Vec<Route>,
    /// Whether users can log in.
    pub login: bool,
    /// The name of the secret for basic authentication.
    pub basic_auth: Option<String>,
    /// The [`password_digest`] of each entry of that secret. Only ingress nodes receive them.
    pub passwords: Vec<SecretBytes>,
    /// The path prefixes that need no authentication.
    pub exempt: Vec<String>,
}

/// The cluster-wide settings that proxies need for logins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoginSettings {
    /// The URL of the API domain, if there is one.
    pub console_url: Option<String>,
    /// The console at a server's own address, where visitors log in if there is no API domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_url: Option<String>,
    #[serde(with = "serde_bytes")]
    pub public_key: Vec<u8>,
    /// Set while any site requires login.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub visitors: Option<Arc<Visitors>>,
}

/// The sessions and API keys whose site tokens are still valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Visitors {
    /// The state index that the list reflects. It advances with every change to users, roles, keys or sessions.
    pub index: u64,
    /// The scopes that each credential may view. A scope is empty for the cluster, or has a project and perhaps an
    /// environment.
    pub scopes: BTreeMap<Uuid, Vec<Vec<Name>>>,
    /// The admin token's sessions that have logged out. The servers have no list of the open ones.
    pub ended_admin_sessions: BTreeSet<Uuid>,
}

impl Visitors {
    /// Returns whether a token's credential has been removed, or may no longer view the token's environment.
    pub fn has_revoked(&self, claims: &SiteClaims) -> bool {
        let TokenSource {
            credential,
            admin_session,
            index,
            ..
        } = claims.source;
        if let Some(session) = admin_session {
            return self.ended_admin_sessions.contains(&session);
        }
        // A list that is older than the token may lack its credential, which the issuing server has checked.
        let Some(credential) = credential.filter(|_| index <= self.index) else {
            return false;
        };
        let site = [&claims.project, &claims.environment];
        let mut scopes = self.scopes.get(&credential).into_iter().flatten();
        !scopes.any(|scope| scope.iter().zip(site).all(|(name, own)| name == own))
    }
}

/// The credential with which a site token was requested. The default is never revoked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TokenSource {
    /// The ID of a user's session or API key.
    pub credential: Option<Uuid>,
    /// The ID of a browser session of the admin token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_session: Option<Uuid>,
    /// The state index at which the credential was checked.
    pub index: u64,
    /// The expiry of the credential, which also ends the streams that the token has opened.
    pub expires_at: Option<Timestamp>,
}

/// The contents of a site token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteClaims {
    pub host: String,
    pub project: Name,
    pub environment: Name,
    /// The name that the application receives.
    pub user: String,
    pub expires_at: Timestamp,
    /// For a browser, the [`login_state`] of its nonce. The token travels in a URL, and is useless without that nonce.
    pub state: Option<String>,
    #[serde(default)]
    pub source: TokenSource,
}

impl SiteClaims {
    /// Returns the token for these claims.
    pub fn encode(&self, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
        let json = serde_json::to_vec(self).expect("the claims have only strings and numbers");
        let signature = URL_SAFE_NO_PAD.encode(sign(&json));
        format!("{}.{signature}", URL_SAFE_NO_PAD.encode(json))
    }

    /// Returns a token's claims if `verify` accepts its message and signature.
    pub fn decode(token: &str, verify: impl FnOnce(&[u8], &[u8]) -> bool) -> Option<Self> {
        let (json, signature) = token
            .split_once('.')
            .filter(|_| token.len() <= TOKEN_LENGTH_MAX)?;
        let json = URL_SAFE_NO_PAD.decode(json).ok()?;
        if !verify(&json, &URL_SAFE_NO_PAD.decode(signature).ok()?) {
            return None;
        }
        serde_json::from_slice(&json).ok()
    }

    /// Returns whether the claims are valid for a request. The environment counts, because several can share a host.
    pub fn admit(&self, host: &str, service: &WorkloadKey, now: Timestamp) -> bool {
        self.host == host
            && self.project == service.project
            && self.environment == service.environment
            && now < self.expires_at
    }
}

/// Replaces the tokens of pipeline checks in `text` with `***`.
pub fn mask_check_tokens(text: &mut String) {
    if !text.contains(TOKEN_PREFIX) {
        return;
    }
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
    for word in text.clone().split(is_separator) {
        let claims = SiteClaims::decode(word, |_, _| true);
        if claims.is_some_and(|claims| claims.user.starts_with(CHECK_USER_PREFIX)) {
            *text = text.replace(word, "***");
        }
    }
}

/// Returns the public value that stands for a browser's nonce: 64 hexadecimal digits.
pub fn login_state(nonce: &str) -> String {
    blake3::hash(nonce.as_bytes()).to_hex().to_string()
}

/// Hashes `USER:PASSWORD`. The result compares in constant time.
pub fn password_digest(service: &WorkloadKey, credentials: &str) -> blake3::Hash {
    let salt = blake3::derive_key(
        "optimus basic authentication 1",
        service.to_string().as_bytes(),
    );
    blake3::keyed_hash(&salt, credentials.as_bytes())
}

/// Hashes the `USER:PASSWORD` lines of a secret. Comments, empty passwords and htpasswd hashes admit nobody.
pub fn password_digests(service: &WorkloadKey, secret: &str) -> Vec<SecretBytes> {
    let is_hash = |password: &str| {
        ["$2a$", "$2b$", "$2y$", "$apr1$", "$5$", "$6$", "{SHA}"]
            .iter()
            .any(|prefix| password.starts_with(prefix))
    };
    let is_entry = |line: &&str| {
        line.split_once(':').is_some_and(|(user, password)| {
            !(user.is_empty() || user.starts_with('#') || password.is_empty() || is_hash(password))
        })
    };
    secret
        .lines()
        .map(str::trim)
        .filter(is_entry)
        .map(|line| password_digest(service, line).as_bytes().to_vec().into())
        .collect()
}
