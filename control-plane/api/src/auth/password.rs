//! Password hashing with argon2id, with limited concurrency.

use std::sync::{Arc, OnceLock};

use argon2::{Algorithm, Argon2, Params, Version};
use optimus_common::env::Entropy;
use optimus_core::state::access::PasswordHash;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

/// OWASP's minimum recommended parameters.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
const SALT_BYTES: usize = 16;
const HASH_BYTES: usize = 32;

/// Maximum number of concurrent hashes. Each takes 19 MiB and one core for tens of milliseconds.
const CONCURRENT_MAX: usize = 2;
/// Maximum number of queued logins. Further ones are asked to retry.
const WAITING_MAX: usize = 64;

/// Minimum password length in characters, and maximum length in bytes.
pub const PASSWORD_MIN: usize = 12;
pub const PASSWORD_MAX: usize = 1024;

/// The reason a new password was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPassword {
    #[error("the password must be at least {PASSWORD_MIN} characters")]
    Short,
    #[error("the password must be at most {PASSWORD_MAX} bytes")]
    Long,
    #[error("the password must contain at least three different characters")]
    TooSimple,
}

/// Error returned when too many logins are in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HasherBusy;

/// A plaintext password, zeroized on drop.
pub type PlainPassword = Zeroizing<String>;

/// Validates a new password. Length is what matters: character class rules only make users write passwords down.
///
/// # Errors
/// [`BadPassword`] if it is too short, too long or too simple.
pub fn validate_new_password(plaintext: &str) -> Result<(), BadPassword> {
    if plaintext.len() > PASSWORD_MAX {
        return Err(BadPassword::Long);
    }
    if plaintext.chars().count() < PASSWORD_MIN {
        return Err(BadPassword::Short);
    }
    let distinct: std::collections::BTreeSet<char> = plaintext.chars().collect();
    if distinct.len() < 3 {
        Err(BadPassword::TooSimple)
    } else {
        Ok(())
    }
}

/// Hashes passwords on blocking threads, so that other requests do not wait.
pub(super) struct PasswordHasher {
    running: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl PasswordHasher {
    pub fn new() -> Self {
        PasswordHasher {
            running: Arc::new(Semaphore::new(CONCURRENT_MAX)),
            waiting: Arc::new(Semaphore::new(CONCURRENT_MAX + WAITING_MAX)),
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HasherBusy> {
        let _queue_permit = self.waiting.try_acquire().map_err(|_| HasherBusy)?;
        let permit = self
            .running
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| HasherBusy)?;
        let hashing = tokio::task::spawn_blocking(move || {
            // Hold the permit until the work ends, even if the caller has stopped waiting.
            let _permit = permit;
            work()
        });
        hashing.await.map_err(|_| HasherBusy)
    }

    pub async fn hash(
        &self,
        plaintext: PlainPassword,
        entropy: &dyn Entropy,
    ) -> Result<PasswordHash, HasherBusy> {
        let mut salt = vec![0u8; SALT_BYTES];
        entropy.fill(&mut salt);
        self.run(move || {
            let hash = derive(&plaintext, &salt, MEMORY_KIB, PASSES, LANES).unwrap_or_default();
            PasswordHash {
                memory_kib: MEMORY_KIB,
                passes: PASSES,
                lanes: LANES,
                salt,
                hash: hash.to_vec(),
            }
        })
        .await
    }

    /// Verifies a password. Without a stored hash, takes equally long and returns `false`.
    pub async fn matches(
        &self,
        plaintext: PlainPassword,
        stored: Option<PasswordHash>,
    ) -> Result<bool, HasherBusy> {
        self.run(move || {
            let (stored, has_stored_hash) = match stored {
                Some(stored) => (stored, true),
                None => (dummy_hash().clone(), false),
            };
            let computed = derive(
                &plaintext,
                &stored.salt,
                stored.memory_kib,
                stored.passes,
                stored.lanes,
            );
            let same = computed.is_some_and(|computed| bool::from(computed.ct_eq(&stored.hash)));
            same && has_stored_hash
        })
        .await
    }
}

fn derive(
    plaintext: &str,
    salt: &[u8],
    memory_kib: u32,
    passes: u32,
    lanes: u32,
) -> Option<[u8; HASH_BYTES]> {
    let params = Params::new(memory_kib, passes, lanes, Some(HASH_BYTES)).ok()?;
    let mut computed = [0u8; HASH_BYTES];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(plaintext.as_bytes(), salt, &mut computed)
        .ok()?;
    Some(computed)
}

/// Returns the dummy hash that an unknown user's password is compared with.
fn dummy_hash() -> &'static PasswordHash {
    static DUMMY: OnceLock<PasswordHash> = OnceLock::new();
    DUMMY.get_or_init(|| PasswordHash {
        memory_kib: MEMORY_KIB,
        passes: PASSES,
        lanes: LANES,
        salt: vec![0; SALT_BYTES],
        hash: vec![0; HASH_BYTES],
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    struct FixedEntropy(u8);
    impl Entropy for FixedEntropy {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(self.0);
        }
    }

    fn password_of(text: &str) -> PlainPassword {
        Zeroizing::new(text.to_owned())
    }

    #[tokio::test]
    async fn only_the_correct_password_of_a_known_user_matches() {
        let passwords = PasswordHasher::new();
        let stored = passwords
            .hash(password_of("correct horse battery"), &FixedEntropy(1))
            .await
            .unwrap();
        assert_eq!(
            (stored.memory_kib, stored.passes, stored.lanes),
            (19_456, 2, 1)
        );
        assert_ne!(
            stored,
            passwords
                .hash(password_of("correct horse battery"), &FixedEntropy(2))
                .await
                .unwrap(),
            "a different salt must give a different hash"
        );
        assert!(
            passwords
                .matches(password_of("correct horse battery"), Some(stored.clone()))
                .await
                .unwrap()
        );
        assert!(
            !passwords
                .matches(password_of("correct horse batterx"), Some(stored))
                .await
                .unwrap()
        );
        assert!(!passwords.matches(password_of(""), None).await.unwrap());
    }

    #[test]
    fn new_passwords_are_validated() {
        assert_eq!(validate_new_password("short"), Err(BadPassword::Short));
        assert_eq!(
            validate_new_password(&"a".repeat(20)),
            Err(BadPassword::TooSimple)
        );
        assert_eq!(
            validate_new_password(&"abc".repeat(1000)),
            Err(BadPassword::Long)
        );
        assert_eq!(validate_new_password("three words long"), Ok(()));
    }
}
