//! Time-based one-time passwords (RFC 6238) and recovery codes.
//!
//! The parameters are those that every authenticator app supports: HMAC-SHA-1, six digits and 30 seconds.

use data_encoding::BASE32_NOPAD;
use optimus_common::env::Entropy;
use optimus_common::secret::SecretValue;
use optimus_common::{Span, Timestamp};
use optimus_core::state::two_factor::CodeMatch;
use ring::hmac;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

pub const STEP: Span = Span::secs(30);
/// The length that RFC 4226 recommends.
const SECRET_BYTES: usize = 20;
const RECOVERY_CODES: usize = 10;
/// 80 bits cannot be guessed even from a fast hash.
const RECOVERY_CODE_BYTES: usize = 10;

/// A shared secret.
pub struct Totp(hmac::Key);

impl Totp {
    /// Parses a base32 secret of the length that [`new_secret`] creates.
    pub fn parse(secret: &str) -> Option<Self> {
        let bytes = Zeroizing::new(BASE32_NOPAD.decode(secret.as_bytes()).ok()?);
        (bytes.len() == SECRET_BYTES)
            .then(|| Totp(hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &bytes)))
    }

    /// Returns the code of a time step (RFC 4226, section 5.3).
    pub fn code(&self, step: u64) -> String {
        let tag = hmac::sign(&self.0, &step.to_be_bytes());
        let mac = tag.as_ref();
        let at = usize::from(mac[mac.len() - 1] & 0xf);
        let number = u32::from_be_bytes([mac[at] & 0x7f, mac[at + 1], mac[at + 2], mac[at + 3]]);
        format!("{:06}", number % 1_000_000)
    }

    /// Returns the newest time step that has this code. One step in each direction allows for clock skew and typing.
    pub fn matching_step(&self, code: &str, now: Timestamp) -> Option<u64> {
        let code = normalize(code);
        let current = now.0 / STEP.0;
        (current.saturating_sub(1)..=current + 1)
            .rfind(|step| self.code(*step).as_bytes().ct_eq(code.as_bytes()).into())
    }
}

/// Compares what a user entered with the TOTP codes and the recovery codes.
pub fn compare(totp: &Totp, recovery_hashes: &[Vec<u8>], code: &str, now: Timestamp) -> CodeMatch {
    let hash = recovery_hash(code);
    match totp.matching_step(code, now) {
        Some(step) => CodeMatch::Step(step),
        None if recovery_hashes.contains(&hash) => CodeMatch::Recovery(hash),
        None => CodeMatch::Wrong,
    }
}

/// Returns a new secret in base32.
pub fn new_secret(entropy: &dyn Entropy) -> SecretValue {
    SecretValue::new(random_base32(entropy, SECRET_BYTES)).expect("base32 is a valid secret")
}

/// Returns new recovery codes, such as `k3xq-7mzp-a2vd-r5tn`, and the hashes to store.
pub fn new_recovery_codes(entropy: &dyn Entropy) -> (Vec<SecretValue>, Vec<Vec<u8>>) {
    let generate = |_| {
        let text = random_base32(entropy, RECOVERY_CODE_BYTES).to_ascii_lowercase();
        let code = [&text[..4], &text[4..8], &text[8..12], &text[12..]].join("-");
        let hash = recovery_hash(&code);
        (
            SecretValue::new(code).expect("base32 is a valid secret"),
            hash,
        )
    };
    (0..RECOVERY_CODES).map(generate).unzip()
}

fn random_base32(entropy: &dyn Entropy, length: usize) -> String {
    let mut bytes = Zeroizing::new(vec![0; length]);
    entropy.fill(&mut bytes);
    BASE32_NOPAD.encode(&bytes)
}

fn recovery_hash(code: &str) -> Vec<u8> {
    Sha256::digest(normalize(code).as_bytes()).to_vec()
}

/// Ignores case, and the spaces and hyphens that group a code.
fn normalize(code: &str) -> String {
    code.chars()
        .filter(|c| !c.is_whitespace() && *c != '-')
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rfc_secret() -> Totp {
        Totp::parse(&BASE32_NOPAD.encode(b"12345678901234567890")).unwrap()
    }

    #[test]
    fn codes_match_the_rfc_6238_test_vectors() {
        for (seconds, code) in [
            (59, "287082"),
            (1_111_111_109, "081804"),
            (1_234_567_890, "005924"),
            (20_000_000_000, "353130"),
        ] {
            assert_eq!(rfc_secret().code(seconds / 30), code);
        }
    }

    #[test]
    fn code_is_accepted_one_step_early_or_late() {
        let step = 1_111_111_109 / 30;
        let found = [step - 2, step - 1, step, step + 1, step + 2]
            .map(|now| rfc_secret().matching_step("081 804", Timestamp(now * STEP.0)));
        assert_eq!(found, [None, Some(step), Some(step), Some(step), None]);
        for wrong in ["", "81804", "0818040"] {
            assert_eq!(
                rfc_secret().matching_step(wrong, Timestamp(step * STEP.0)),
                None
            );
        }
    }
}
