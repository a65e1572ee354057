//! API types for logging in to the console.

use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A one-time code that opens a browser session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = LoginCodeAnswer)]
pub struct LoginCodeResponse {
    /// Append this to the console URL after `#code=`. It is returned only once.
    pub code: String,
    pub expires_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The code from a login link, or the authorization code from an identity provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The user name, for password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password, for password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub password: Option<SecretValue>,
    /// The `state` from an identity provider's redirect. If set, `code` is that provider's authorization code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The `iss` from an identity provider's redirect, if present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
    /// The token of an invitation link. Creates the account `user` with `password` and the invitation's role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub invitation: Option<SecretValue>,
    /// The authenticator app's current code, or a recovery code. Required if the user has two-factor login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub otp: Option<SecretValue>,
    /// Enables two-factor login with this secret from `POST /v1/two-factor:begin`, and ends the user's other sessions.
    /// `otp` must be its current code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub totp_secret: Option<SecretValue>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = SessionAnswer)]
pub struct SessionResponse {
    /// When the session expires.
    pub expires_at: Timestamp,
    /// The recovery codes, if this login enabled two-factor login. They are returned only once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub recovery_codes: Vec<SecretValue>,
}
