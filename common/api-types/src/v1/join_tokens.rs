//! API types for join tokens.

use optimus_common::ids::TokenId;
use optimus_common::join_token::Role;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of `POST /v1/join-tokens`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenRequest {
    /// How long the token is valid. Defaults to 1 hour, and can be at most 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// The role to join as: `agent` (default) or `server`. A joining server receives the cluster's root key.
    #[serde(default, skip_serializing_if = "Role::is_agent")]
    pub role: Role,
    /// How many times the token can be used. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = JoinTokenAnswer)]
pub struct JoinTokenResponse {
    /// The join token. It is returned only once.
    pub token: String,
    pub id: String,
    pub expires_at: Timestamp,
    pub uses: u32,
}

/// A join token that is still valid. The token itself is not stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = LiveJoinToken)]
pub struct ActiveJoinToken {
    pub id: TokenId,
    /// The role that the token's holder can join as.
    pub role: Role,
    pub uses_left: u32,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}
