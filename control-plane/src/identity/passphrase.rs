//! Encrypts the root key file with a passphrase that is not stored on this host's disks.
//!
//! ```text
//! passphrase (typed, or a program's output) --argon2id, salt--> key --seals--> root key, in the file
//! ```
//! Without a passphrase, the file holds the plain key. A server that is given a passphrase for the first time locks its
//! existing file.

use std::fmt::Write as _;
use std::sync::OnceLock;

use argon2::{Algorithm, Argon2, Params, Version};
use optimus_common::env::Env;
use optimus_host::env::HostEnv;
use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::root_key::RootKey;

const TEXT_PREFIX: &str = "optimus-root-key-locked-1:";
const SALT_BYTES: usize = 16;
/// Argon2 cost. An attacker with the file can guess passphrases offline, so each guess costs this much memory and a few
/// hundred milliseconds.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const SEAL_PURPOSE: &str = "root key's file";

/// Minimum passphrase length in bytes.
pub const PASSPHRASE_MIN: usize = 12;
/// Maximum passphrase length in bytes.
pub const PASSPHRASE_MAX: usize = 4096;

/// The passphrase, and a cache of the last key derived from it with its salt.
struct PassphraseLock {
    passphrase: Zeroizing<String>,
    derived: Mutex<Option<([u8; SALT_BYTES], RootKey)>>,
}

/// The process-wide passphrase, set at startup before any key is read.
static LOCK: OnceLock<PassphraseLock> = OnceLock::new();

/// Sets the passphrase that locks and unlocks root key files from now on.
///
/// # Errors
/// Fails if the passphrase is too short or too long.
pub fn set(passphrase: Zeroizing<String>) -> Result<(), String> {
    if !(PASSPHRASE_MIN..=PASSPHRASE_MAX).contains(&passphrase.len()) {
        return Err(format!(
            "the passphrase must be {PASSPHRASE_MIN} to {PASSPHRASE_MAX} bytes, found {}",
            passphrase.len()
        ));
    }
    let _ = LOCK.set(PassphraseLock::new(passphrase)); // only the first call has an effect
    Ok(())
}

/// The reason that a locked key file cannot be unlocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnlockError {
    /// No passphrase is set.
    NoPassphrase,
    Wrong,
}

pub(super) fn is_locked(text: &[u8]) -> bool {
    text.starts_with(TEXT_PREFIX.as_bytes())
}

pub(super) fn is_set() -> bool {
    LOCK.get().is_some()
}

/// Encodes a key for its file, locked if a passphrase is set.
pub(super) fn file_text(key: &RootKey) -> Zeroizing<String> {
    match LOCK.get() {
        Some(lock) => Zeroizing::new(lock.seal(key, &HostEnv::new())),
        None => key.to_text(),
    }
}

/// Unlocks the output of [`file_text`].
pub(super) fn unlock(text: &[u8]) -> Result<RootKey, UnlockError> {
    LOCK.get()
        .ok_or(UnlockError::NoPassphrase)?
        .open(text)
        .ok_or(UnlockError::Wrong)
}

impl PassphraseLock {
    fn new(passphrase: Zeroizing<String>) -> Self {
        PassphraseLock {
            passphrase,
            derived: Mutex::default(),
        }
    }

    fn derive_key(&self, salt: [u8; SALT_BYTES]) -> Option<RootKey> {
        let mut cache = self.derived.lock();
        if let Some((_, key)) = cache
            .as_ref()
            .filter(|(cached_salt, _)| *cached_salt == salt)
        {
            return Some(key.clone());
        }
        let params = Params::new(MEMORY_KIB, PASSES, 1, Some(32)).ok()?;
        let mut bytes = Zeroizing::new([0u8; 32]);
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon
            .hash_password_into(self.passphrase.as_bytes(), &salt, bytes.as_mut_slice())
            .ok()?;
        let key = RootKey::from_bytes(bytes.as_slice())?;
        *cache = Some((salt, key.clone()));
        Some(key)
    }

    fn seal(&self, key: &RootKey, env: &Env) -> String {
        let cached_salt = self.derived.lock().as_ref().map(|(salt, _)| *salt);
        let salt = cached_salt.unwrap_or_else(|| {
            let mut salt = [0u8; SALT_BYTES];
            env.entropy.fill(&mut salt);
            salt
        });
        let lock = self
            .derive_key(salt)
            .expect("the key derivation parameters are valid constants");
        let sealed = lock.seal(key.bytes(), SEAL_PURPOSE, &salt, env);
        let mut text = TEXT_PREFIX.to_owned();
        for byte in salt.iter().chain(&sealed) {
            let _ = write!(text, "{byte:02x}");
        }
        text.push('\n');
        text
    }

    fn open(&self, text: &[u8]) -> Option<RootKey> {
        let digits = std::str::from_utf8(text)
            .ok()?
            .trim_end()
            .strip_prefix(TEXT_PREFIX)?
            .as_bytes();
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        let bytes: Vec<u8> = digits.chunks(2).map(byte).collect::<Option<_>>()?;
        let (salt, sealed) = bytes.split_first_chunk::<SALT_BYTES>()?;
        RootKey::from_bytes(
            &self
                .derive_key(*salt)?
                .unseal(sealed, SEAL_PURPOSE, salt)
                .ok()?,
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::identity::root_key::FILE_MAX;

    #[test]
    fn only_the_passphrase_opens_a_locked_key() {
        let env = HostEnv::new();
        let lock = |text: &str| PassphraseLock::new(Zeroizing::new(text.to_owned()));
        let key = RootKey::generate(&env);
        let right = lock("correct horse battery");
        let text = right.seal(&key, &env);
        assert!(
            text.len() <= FILE_MAX
                && is_locked(text.as_bytes())
                && !text.contains(key.to_text().trim_end().rsplit(':').next().unwrap())
        );
        assert_eq!(
            lock("correct horse battery")
                .open(text.as_bytes())
                .unwrap()
                .bytes(),
            key.bytes()
        );
        assert!(lock("another passphrase").open(text.as_bytes()).is_none());
        assert!(right.open(&text.as_bytes()[..100]).is_none());
        assert!(set(Zeroizing::new("short".into())).is_err());
    }
}
