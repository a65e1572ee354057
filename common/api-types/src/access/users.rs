//! API types for users and their passwords.

use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use optimus_common::user_name::UserName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::RoleGrant;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordRequest {
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub present: SecretValue,
    /// At least 12 characters.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub new: SecretValue,
    /// The authenticator app's current code, or a recovery code. Required if the user has two-factor login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub otp: Option<SecretValue>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct User {
    pub name: UserName,
    pub disabled: bool,
    /// Whether the user can log in with a password.
    pub password: bool,
    /// Whether a password login also needs a two-factor code.
    #[serde(default)]
    pub two_factor: bool,
    /// The identity provider that authenticates the user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    pub roles: Vec<RoleGrant>,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    pub name: UserName,
    /// At least 12 characters. A user without a password cannot use password login but can have API keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub password: Option<SecretValue>,
}

/// An update to a user. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserRequest {
    /// At least 12 characters. Ends the user's sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub password: Option<SecretValue>,
    /// Disabling a user rejects all of their credentials and ends their sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
}
