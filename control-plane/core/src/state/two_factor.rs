//! Stored second factors: TOTP secrets, recovery codes and the count of wrong codes.
//!
//! The server that receives a code compares it, because only servers can decrypt the secret. The state machine decides
//! whether the code still counts, so single use and the rate limit hold across servers and concurrent requests.

use std::fmt;

use optimus_common::{SessionId, Span, Timestamp, UserName};
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, WrappedDataKey};
use crate::future_timestamps::wait_ends_at;

/// Number of consecutive wrong codes after which the user must wait.
pub const WRONG_CODES_BURST: u32 = 5;
/// The first wait. Each further wrong code doubles it.
const WAIT_MIN: Span = Span::secs(30);
const WAIT_MAX: Span = Span::secs(3600);

/// A user's second factor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TwoFactor {
    /// The TOTP secret, encrypted under [`TwoFactor::secret_key`].
    pub secret: SecretVersion,
    /// The time step of the last accepted code. Only later steps are accepted.
    pub last_step: u64,
    /// SHA-256 of each unused recovery code.
    pub recovery_hashes: Vec<Vec<u8>>,
    /// Number of wrong codes since the last correct one.
    pub wrong_codes: u32,
    pub last_wrong_at: Timestamp,
}

impl TwoFactor {
    /// Returns the key under which a user's TOTP secret is encrypted. It cannot collide with a workload's secret, whose
    /// name has no spaces.
    pub fn secret_key(user: &UserName) -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("TOTP secret of {user}"),
        }
    }

    /// Returns how long all codes are still rejected because of wrong ones.
    pub fn remaining_wait(&self, now: Timestamp) -> Option<Span> {
        let doublings = self.wrong_codes.checked_sub(WRONG_CODES_BURST)?;
        let factor = 2u64.saturating_pow(doublings);
        let wait = Span(WAIT_MIN.0.saturating_mul(factor).min(WAIT_MAX.0));
        let ends_at = wait_ends_at(self.last_wrong_at, wait, now);
        (ends_at > now).then(|| Span::secs(ends_at.since(now).0.div_ceil(1000)))
    }
}

/// What a server found when it compared a code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CodeMatch {
    /// The code of this TOTP time step.
    Step(u64),
    /// The recovery code with this hash.
    Recovery(Vec<u8>),
    Wrong,
}

/// One change to second factors or their policy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TwoFactorChange {
    /// Stores a user's second factor, and ends the sessions that were opened without it.
    Enable {
        user: UserName,
        sealed_secret: Vec<u8>,
        data_key: WrappedDataKey,
        /// The time step of the code that confirmed the secret.
        step: u64,
        recovery_hashes: Vec<Vec<u8>>,
    },
    /// Consumes a correct code, or counts a wrong one.
    UseCode { user: UserName, code: CodeMatch },
    ReplaceRecoveryCodes {
        user: UserName,
        recovery_hashes: Vec<Vec<u8>>,
    },
    /// Removes a user's second factor and ends their sessions. `keep` survives unless a second factor is required.
    Remove {
        user: UserName,
        keep: Option<SessionId>,
    },
    /// Requiring a second factor ends the sessions of users who have only a password.
    SetRequired(bool),
}

/// The reason why a [`TwoFactorChange`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TwoFactorError {
    #[error("user {0} already has two-factor login")]
    AlreadyEnabled(UserName),
    #[error("user {0} does not have two-factor login")]
    NotEnabled(UserName),
    #[error("the two-factor code has already been used")]
    CodeUsed,
    #[error("too many wrong two-factor codes; try again in {0}")]
    Throttled(Span),
}

/// The details of an event about second factors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TwoFactorEvent {
    Enabled,
    Removed,
    RecoveryCodeUsed { left: u32 },
    RecoveryCodesReplaced,
    Throttled,
    Required(bool),
}

impl fmt::Display for TwoFactorEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enabled => f.write_str("two-factor login was enabled"),
            Self::Removed => f.write_str("two-factor login was removed"),
            Self::RecoveryCodeUsed { left } => write!(f, "a recovery code was used ({left} left)"),
            Self::RecoveryCodesReplaced => f.write_str("the recovery codes were replaced"),
            Self::Throttled => f.write_str(
                "repeated wrong two-factor codes are being throttled; the password may be compromised",
            ),
            Self::Required(true) => f.write_str("password logins now require a second factor"),
            Self::Required(false) => f.write_str("password logins no longer require a second factor"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_doubles_up_to_an_hour() {
        let now = Timestamp(1_800_000_000_000);
        let after = |wrong_codes| TwoFactor {
            secret: SecretVersion {
                number: 1,
                sealed: vec![],
                created_at: now,
            },
            last_step: 0,
            recovery_hashes: vec![],
            wrong_codes,
            last_wrong_at: now,
        };
        let waits = [4, 5, 6, 12, u32::MAX].map(|count| after(count).remaining_wait(now));
        let seconds = [None, Some(30), Some(60), Some(3600), Some(3600)];
        assert_eq!(waits, seconds.map(|wait| wait.map(Span::secs)));
        assert_eq!(after(5).remaining_wait(now + WAIT_MIN), None);
    }
}
