//! API types for making several changes in one request.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of changes in a batch.
pub const BATCH_MAX: usize = 100;

/// A list of changes to apply in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchRequest {
    /// Between 1 and 100 changes.
    pub changes: Vec<BatchChange>,
    /// Skip the remaining changes after one fails.
    #[serde(default)]
    pub stop_at_error: bool,
}

/// One change, in the form of a standalone request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchChange {
    pub method: BatchMethod,
    /// The request path, for example `/v1/projects/shop/envs/prod/workloads/web:restart`.
    pub path: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub body: Option<serde_json::Value>,
    /// The value of the `If-Match` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum BatchMethod {
    Post,
    Put,
    Patch,
    Delete,
}

/// The result of each change, in order. Skipped changes have no result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = BatchAnswer)]
pub struct BatchResponse {
    pub results: Vec<BatchResult>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BatchResult {
    pub status: u16,
    /// The body that a standalone request would return, which may be a problem document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub body: Option<serde_json::Value>,
}
