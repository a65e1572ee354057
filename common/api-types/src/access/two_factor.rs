//! API types for two-factor login.

use optimus_common::secret::SecretValue;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The cluster's two-factor policy, and the caller's own setup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TwoFactorStatus {
    /// Whether every password login needs a second factor.
    pub required: bool,
    /// Whether the caller has a password. Two-factor login does not apply to other logins.
    pub has_password: bool,
    /// Whether the caller has set up two-factor login.
    pub enabled: bool,
    /// The number of the caller's unused recovery codes.
    pub recovery_codes_left: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TwoFactorPolicy {
    /// Whether every password login needs a second factor.
    pub required: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TwoFactorSetupRequest {
    pub user: String,
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub password: SecretValue,
}

/// A new secret for an authenticator app (TOTP, RFC 6238: SHA-1, six digits, 30 seconds).
#[derive(Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TwoFactorSetup {
    /// The secret in base32.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub totp_secret: SecretValue,
    /// The `otpauth://` URI with the secret.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub uri: SecretValue,
    /// The rows of the URI's QR code, including its margin. `1` is a dark module and `0` a light one.
    pub qr_code: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OtpRequest {
    /// The authenticator app's current code, or a recovery code.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub otp: SecretValue,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryCodes {
    /// Each code replaces the authenticator app once. They are returned only once.
    #[schema(value_type = Vec<String>)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub recovery_codes: Vec<SecretValue>,
}
