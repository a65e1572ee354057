//! The recovery key: a passphrase that only the user has, and that opens every repository with plain restic.
//!
//! A restic key file holds the repository's master key, encrypted with a key that scrypt derives from a password and a
//! salt. Optimus stores only the derived key, so that it can add the key file to repositories created later. The
//! recovery key cannot be computed from it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use optimus_common::backup::DerivedRecoveryKey;
use optimus_common::secret::SecretValue;
use rand::TryRng as _;
use rustic_core::repofile::{KeyFile, MasterKey};
use scrypt::Params;
use zeroize::Zeroizing;

use crate::crypt::Cipher;
use crate::keys;

/// restic's scrypt parameters: N = 2^15, r = 8, p = 1.
const LOG_N: u8 = 15;
const R: u32 = 8;
const P: u32 = 1;
/// Alphabet of the key, without easily confused characters.
const ALPHABET: &[u8; 32] = b"abcdefghjkmnpqrstuvwxyz023456789";
const GROUPS: usize = 8;
const GROUP_LEN: usize = 4;
/// The user name in the recovery key's key files.
const KEY_FILE_NAME: &str = "recovery key";

#[derive(Debug, thiserror::Error)]
pub enum RecoveryKeyError {
    #[error("the key derived from the recovery key is corrupt")]
    Damaged,
}

/// Generates a key of 160 random bits, formatted for writing down.
pub fn generate() -> Zeroizing<String> {
    let mut random = Zeroizing::new([0u8; GROUPS * GROUP_LEN]);
    rand::rngs::SysRng
        .try_fill_bytes(&mut *random)
        .expect("the OS random number generator is available");
    let mut key = Zeroizing::new(String::with_capacity(GROUPS * (GROUP_LEN + 1)));
    for (n, byte) in random.iter().enumerate() {
        if n > 0 && n % GROUP_LEN == 0 {
            key.push('-');
        }
        key.push(char::from(ALPHABET[usize::from(byte & 31)]));
    }
    key
}

/// Converts a typed key to its printed form, ignoring case and separators.
pub fn normalize(typed: &str) -> Zeroizing<String> {
    let letters: Zeroizing<Vec<char>> = Zeroizing::new(
        typed
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .map(|c| c.to_ascii_lowercase())
            .collect(),
    );
    let groups: Vec<String> = letters
        .chunks(GROUP_LEN)
        .map(|group| group.iter().collect())
        .collect();
    Zeroizing::new(groups.join("-"))
}

/// Derives the value to store for a recovery key, using a new salt.
pub fn derive_with_new_salt(key: &str) -> DerivedRecoveryKey {
    let mut salt = [0u8; 64];
    rand::rngs::SysRng
        .try_fill_bytes(&mut salt)
        .expect("the OS random number generator is available");
    derive_with_salt(key, &salt)
}

/// Derives the secret for `key` using the salt of an existing [`DerivedRecoveryKey`].
pub fn derive(key: &str, salt: &str) -> Result<SecretValue, RecoveryKeyError> {
    let salt = STANDARD
        .decode(salt)
        .map_err(|_| RecoveryKeyError::Damaged)?;
    Ok(derive_with_salt(key, &salt).derived)
}

fn params() -> Params {
    Params::new(LOG_N, R, P).expect("restic's scrypt parameters are valid")
}

fn derive_with_salt(key: &str, salt: &[u8]) -> DerivedRecoveryKey {
    let derived = keys::derive(key.as_bytes(), salt, &params());
    let derived =
        SecretValue::new(STANDARD.encode(*derived)).expect("base64 is a valid secret value");
    DerivedRecoveryKey {
        salt: STANDARD.encode(salt),
        derived,
    }
}

/// Builds the key file that lets the recovery key open a repository.
pub(crate) fn key_file(
    derived_key: &DerivedRecoveryKey,
    master: &MasterKey,
) -> Result<KeyFile, RecoveryKeyError> {
    let salt = STANDARD
        .decode(&derived_key.salt)
        .map_err(|_| RecoveryKeyError::Damaged)?;
    let derived = decode(derived_key).ok_or(RecoveryKeyError::Damaged)?;
    keys::build_key_file(KEY_FILE_NAME, master, derived, salt, &params())
        .map_err(|_| RecoveryKeyError::Damaged)
}

fn decode(derived_key: &DerivedRecoveryKey) -> Option<[u8; 64]> {
    let bytes = STANDARD.decode(derived_key.derived.reveal()).ok()?;
    bytes.try_into().ok()
}

/// Returns the salt of a recovery key's key file, or `None` for another key file.
pub(crate) fn salt_of(file: &KeyFile) -> Option<String> {
    let is_recovery_key = file.username.as_deref() == Some(KEY_FILE_NAME)
        && (file.n, file.r, file.p) == (1 << LOG_N, R, P);
    is_recovery_key.then(|| STANDARD.encode(&file.salt))
}

/// Returns the master key in a key file, if the recovery key opens it.
pub(crate) fn open(derived_key: &DerivedRecoveryKey, file: &KeyFile) -> Option<MasterKey> {
    salt_of(file).filter(|salt| *salt == derived_key.salt)?;
    let json = Cipher::new(decode(derived_key)?).open(&file.data)?;
    serde_json::from_slice(&json).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn key_is_recognized_however_it_is_typed() {
        let key = generate();
        assert_eq!((key.len(), key.matches('-').count()), (39, 7));
        assert_ne!(key, generate());
        let access = derive_with_new_salt(&key);
        assert!(!access.derived.reveal().contains(&**key));
        let typed = format!("  {}\n", key.replace('-', " ").to_uppercase());
        assert_eq!(
            derive(&normalize(&typed), &access.salt).unwrap(),
            access.derived
        );
        assert_ne!(derive(&generate(), &access.salt).unwrap(), access.derived);
    }
}
