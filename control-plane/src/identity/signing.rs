//! Root key operations for authentication: sealing the keys that sign access tokens, deriving the next refresh token,
//! and proving that a login started in this cluster.

use optimus_common::Span;
use optimus_core::state::access::SigningKey;
use zeroize::Zeroizing;

use super::Identity;

/// Age at which a signing key is rotated.
pub const KEY_ROTATION_INTERVAL: Span = Span::secs(30 * 24 * 3600);
/// Number of attempts to create a key, since other servers may do so concurrently.
pub const KEY_CREATION_ATTEMPTS: usize = 3;

const SIGNING: &str = "signing key";

/// The cryptographic operations that logins need from the identity.
pub trait TokenBox: Send + Sync + 'static {
    /// Seals the seed of signing key `id`.
    fn seal_seed(&self, id: &str, seed: &[u8]) -> Vec<u8>;
    /// Unseals a seed. Returns `None` if it was sealed with another root key.
    fn open_seed(&self, key: &SigningKey) -> Option<Zeroizing<Vec<u8>>>;
    /// Derives the refresh secret that replaces `presented`. The result is the same on every server and every attempt,
    /// so a lost response can be repeated without storing it.
    fn next_secret(&self, presented: &[u8]) -> [u8; 32];
    /// Computes a keyed hash that only this cluster's servers can produce. Each purpose `what` has its own key.
    fn derive(&self, what: &str, of: &[u8]) -> [u8; 32];
}

impl TokenBox for Identity {
    fn seal_seed(&self, id: &str, seed: &[u8]) -> Vec<u8> {
        self.root().seal(seed, SIGNING, id.as_bytes(), &self.env)
    }

    fn open_seed(&self, key: &SigningKey) -> Option<Zeroizing<Vec<u8>>> {
        self.root()
            .unseal(&key.seed_sealed, SIGNING, key.id.as_bytes())
            .ok()
    }

    fn next_secret(&self, presented: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&self.root().derive("refresh tokens"), presented).as_bytes()
    }

    fn derive(&self, what: &str, data: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(
            &self.root().derive(&format!("log-ins elsewhere, {what}")),
            data,
        )
        .as_bytes()
    }
}
