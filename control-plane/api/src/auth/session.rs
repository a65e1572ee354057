//! Browser sessions for the admin token. A single-use code is exchanged for a cookie that every server in the cluster
//! can verify.
//!
//! ```text
//! optimus console --(admin token)--> code, in the memory of one server, 5 minutes, one use
//! page            --(code)---------> cookie = expiry | nonce | MAC      key: from the admin token, which all servers have
//! ```
//! Only codes, and cookies that logged out before they expired, are stored. Changing the admin token ends all sessions.
//!
//! The ingress may send a browser to any server, so a link to the API domain has a cluster-wide code instead. It is
//! signed like a cookie, with a key of its own, and its use is recorded in the Raft log.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::COOKIE;
use optimus_common::env::Entropy;
use optimus_common::{SessionId, Timestamp};
use optimus_control_plane::identity::admin_token::AdminToken;
use parking_lot::Mutex;

/// Lifetime of a login code.
pub const CODE_TTL: Duration = Duration::from_secs(5 * 60);
/// Lifetime of a session.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// The `__Host-` prefix restricts the cookie to this host and to HTTPS, for the whole site (RFC 6265bis).
pub const COOKIE_NAME: &str = "__Host-optimus";
/// Maximum number of outstanding codes. At the limit, the oldest is dropped.
const CODES_MAX: usize = 16;
/// Maximum number of logged-out cookies remembered. At the limit, the one that expires first is dropped.
const LOGGED_OUT_MAX: usize = 4096;

const NONCE_BYTES: usize = 16;
const MAC_BYTES: usize = 32;
const COOKIE_BYTES: usize = 8 + NONCE_BYTES + MAC_BYTES;

type Nonce = [u8; NONCE_BYTES];

#[derive(Default)]
struct Inner {
    /// Hash and expiry time of each code, oldest first.
    codes: Vec<([u8; 32], Timestamp)>,
    logged_out: BTreeMap<Nonce, Timestamp>,
}

pub(super) struct AdminSessions {
    key: [u8; 32],
    code_key: [u8; 32],
    inner: Mutex<Inner>,
}

impl AdminSessions {
    pub fn new(admin: &AdminToken) -> Self {
        let key = blake3::derive_key(
            "optimus 2026-11-24 sessions of browsers",
            admin.expose().as_bytes(),
        );
        let code_key = blake3::derive_key(
            "optimus 2026-12-26 cluster-wide login codes",
            admin.expose().as_bytes(),
        );
        AdminSessions {
            key,
            code_key,
            inner: Mutex::default(),
        }
    }

    /// Creates a code for one session, and returns it with its expiry time.
    pub fn issue_code(&self, now: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        let mut bytes = [0u8; NONCE_BYTES];
        entropy.fill(&mut bytes);
        let code = URL_SAFE_NO_PAD.encode(bytes);
        let expires_at = now + CODE_TTL.into();
        let mut inner = self.inner.lock();
        if inner.codes.len() >= CODES_MAX {
            inner.codes.remove(0);
        }
        inner
            .codes
            .push((*blake3::hash(code.as_bytes()).as_bytes(), expires_at));
        (code, expires_at)
    }

    /// Consumes a code and returns the session's cookie value and expiry time.
    pub fn redeem_code(
        &self,
        code: &str,
        now: Timestamp,
        entropy: &dyn Entropy,
    ) -> Option<(String, Timestamp)> {
        let hash = blake3::hash(code.as_bytes());
        let mut inner = self.inner.lock();
        inner.codes.retain(|(_, until)| *until > now);
        // The comparison is constant-time, although the hash of a guess would reveal little.
        let at = inner.codes.iter().position(|(stored, _)| hash == *stored)?;
        inner.codes.remove(at);
        drop(inner);
        Some(self.open(now, entropy))
    }

    /// Creates a code that every server can verify, and returns it with its expiry time.
    pub fn issue_cluster_code(&self, now: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        sign(&self.code_key, now + CODE_TTL.into(), entropy)
    }

    /// Returns whether `code` is an unexpired cluster-wide code. It may have been used already.
    pub fn is_cluster_code(&self, code: &str, now: Timestamp) -> bool {
        verify(&self.code_key, code).is_some_and(|(_, until)| until > now)
    }

    /// Opens a session, and returns its cookie value and expiry time.
    pub fn open(&self, now: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
        sign(&self.key, now + SESSION_TTL.into(), entropy)
    }

    /// Returns whether the cookie belongs to a valid session.
    pub fn is_valid(&self, cookie: &str, now: Timestamp) -> bool {
        verify(&self.key, cookie).is_some_and(|(nonce, until)| {
            until > now && !self.inner.lock().logged_out.contains_key(&nonce)
        })
    }

    /// Returns the ID and the expiry time of a cookie's session.
    pub fn identify(&self, cookie: &str) -> Option<(SessionId, Timestamp)> {
        let (nonce, until) = verify(&self.key, cookie)?;
        Some((SessionId(uuid::Uuid::from_bytes(nonce)), until))
    }

    /// Ends a session on this server, which works without a quorum.
    pub fn end(&self, cookie: &str, now: Timestamp) {
        let Some((nonce, until)) = verify(&self.key, cookie) else {
            return;
        };
        let mut inner = self.inner.lock();
        inner.logged_out.retain(|_, until| *until > now);
        if inner.logged_out.len() >= LOGGED_OUT_MAX
            && let Some(soonest) = inner
                .logged_out
                .iter()
                .min_by_key(|(_, until)| **until)
                .map(|(nonce, _)| *nonce)
        {
            inner.logged_out.remove(&soonest);
        }
        inner.logged_out.insert(nonce, until);
    }
}

/// Encodes `expiry | nonce | MAC`, and returns it with the expiry time.
fn sign(key: &[u8; 32], expires_at: Timestamp, entropy: &dyn Entropy) -> (String, Timestamp) {
    let mut bytes = [0u8; COOKIE_BYTES];
    bytes[..8].copy_from_slice(&expires_at.0.to_be_bytes());
    entropy.fill(&mut bytes[8..8 + NONCE_BYTES]);
    let mac = blake3::keyed_hash(key, &bytes[..8 + NONCE_BYTES]);
    bytes[8 + NONCE_BYTES..].copy_from_slice(mac.as_bytes());
    (URL_SAFE_NO_PAD.encode(bytes), expires_at)
}

fn verify(key: &[u8; 32], signed: &str) -> Option<(Nonce, Timestamp)> {
    let bytes: [u8; COOKIE_BYTES] = URL_SAFE_NO_PAD.decode(signed).ok()?.try_into().ok()?;
    let (payload, mac) = bytes.split_at(8 + NONCE_BYTES);
    let mac: [u8; MAC_BYTES] = mac.try_into().ok()?;
    if blake3::keyed_hash(key, payload) != mac {
        return None;
    }
    let (until, nonce) = payload.split_at(8);
    Some((
        nonce.try_into().ok()?,
        Timestamp(u64::from_be_bytes(until.try_into().ok()?)),
    ))
}

/// Returns the session cookie, if the request has exactly one.
pub fn cookie(headers: &HeaderMap) -> Option<&str> {
    cookie_named(COOKIE_NAME, headers)
}

/// Returns the named cookie, if the request has exactly one.
pub fn cookie_named<'a>(wanted: &str, headers: &'a HeaderMap) -> Option<&'a str> {
    let pairs = headers
        .get_all(COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'));
    let mut matching = pairs
        .filter_map(|pair| pair.trim().split_once('='))
        .filter(|(name, _)| *name == wanted)
        .map(|(_, value)| value);
    match (matching.next(), matching.next()) {
        (Some(value), None) => Some(value),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    #[derive(Default)]
    struct CountingEntropy(AtomicU8);
    impl Entropy for CountingEntropy {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(self.0.fetch_add(1, Ordering::Relaxed));
        }
    }

    const NOW: Timestamp = Timestamp(1_000_000_000_000);

    #[test]
    fn login_code_is_single_use_and_expires() {
        let entropy = CountingEntropy::default();
        let sessions = AdminSessions::new(&AdminToken::generate(&entropy));
        let (code, until) = sessions.issue_code(NOW, &entropy);
        assert!(sessions.redeem_code("AAAA", NOW, &entropy).is_none());
        assert!(sessions.redeem_code(&code, NOW, &entropy).is_some());
        assert!(
            sessions.redeem_code(&code, NOW, &entropy).is_none(),
            "a code must not be redeemable twice"
        );
        let (late, _) = sessions.issue_code(NOW, &entropy);
        assert!(
            sessions.redeem_code(&late, until, &entropy).is_none(),
            "an expired code must be rejected"
        );
        let codes: Vec<_> = (0..=CODES_MAX)
            .map(|_| sessions.issue_code(NOW, &entropy).0)
            .collect();
        assert!(
            sessions.redeem_code(&codes[0], NOW, &entropy).is_none()
                && sessions.redeem_code(&codes[1], NOW, &entropy).is_some()
        );
    }

    #[test]
    fn cookie_is_valid_on_every_server_until_it_expires() {
        let entropy = CountingEntropy::default();
        let token = AdminToken::generate(&entropy);
        let issuer = AdminSessions::new(&token);
        let other_server = AdminSessions::new(&token);
        let (cookie, until) = issuer
            .redeem_code(&issuer.issue_code(NOW, &entropy).0, NOW, &entropy)
            .unwrap();
        assert!(
            issuer.is_valid(&cookie, NOW)
                && other_server.is_valid(&cookie, NOW)
                && !other_server.is_valid(&cookie, until)
        );
        assert!(
            !AdminSessions::new(&AdminToken::generate(&entropy)).is_valid(&cookie, NOW),
            "a different admin token must not accept the cookie"
        );
        let mut forged = URL_SAFE_NO_PAD.decode(&cookie).unwrap();
        for at in 0..forged.len() {
            forged[at] ^= 1;
            assert!(
                !issuer.is_valid(&URL_SAFE_NO_PAD.encode(&forged), NOW),
                "byte {at} changed"
            );
            forged[at] ^= 1;
        }
        for bad in ["", "x", "====", &cookie[1..]] {
            assert!(!issuer.is_valid(bad, NOW), "{bad}");
        }
        issuer.end(&cookie, NOW);
        assert!(!issuer.is_valid(&cookie, NOW));
    }

    #[test]
    fn cluster_code_is_valid_on_every_server_but_not_as_a_cookie() {
        let entropy = CountingEntropy::default();
        let admin = AdminToken::generate(&entropy);
        let issuer = AdminSessions::new(&admin);
        let other_server = AdminSessions::new(&admin);
        let (code, until) = issuer.issue_cluster_code(NOW, &entropy);
        assert!(
            other_server.is_cluster_code(&code, NOW) && !other_server.is_cluster_code(&code, until)
        );
        assert!(
            !issuer.is_valid(&code, NOW)
                && !issuer.is_cluster_code(&issuer.open(NOW, &entropy).0, NOW)
        );
    }

    #[test]
    fn cookie_is_found_among_others_and_duplicates_are_rejected() {
        let cookie_from = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(COOKIE, value.parse().unwrap());
            }
            cookie(&headers).map(str::to_owned)
        };
        assert_eq!(
            cookie_from(&["a=b; __Host-optimus=c"]).as_deref(),
            Some("c")
        );
        assert_eq!(
            cookie_from(&["a=b", "__Host-optimus=c"]).as_deref(),
            Some("c")
        );
        assert_eq!(cookie_from(&["__Host-optimus=c; __Host-optimus=d"]), None);
        assert_eq!(cookie_from(&["optimus=c"]), None);
    }
}
