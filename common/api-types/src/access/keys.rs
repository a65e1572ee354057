//! API types for API keys.

use optimus_common::cidr::Cidr;
use optimus_common::ids::KeyId;
use optimus_common::secret::SecretValue;
use optimus_common::time::{Span, Timestamp};
use optimus_common::user_name::UserName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::AccessScope;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ApiKey {
    pub id: KeyId,
    pub user: UserName,
    pub label: String,
    /// If unset, the key has all of its user's permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
    /// The scopes that the key is restricted to. If empty, it works wherever its user has access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub places: Vec<AccessScope>,
    /// The networks that the key is accepted from. If empty, any address is allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Cidr>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// When the key was last used, accurate to an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyRequest {
    /// A human-readable name for the key.
    pub label: String,
    /// The key's owner. Defaults to the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
    #[serde(default)]
    pub places: Vec<AccessScope>,
    /// Accept the key only from these networks (`10.0.0.0/8`) or addresses. If empty, any address is allowed.
    #[serde(default)]
    pub networks: Vec<Cidr>,
    /// How long the key is valid. If unset, it is valid until revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyAnswer)]
pub struct CreateKeyResponse {
    /// The secret key, for `Authorization: Bearer`. It is returned only once.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub key: SecretValue,
    pub of: ApiKey,
}
