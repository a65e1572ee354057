//! API types for the audit log.

use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The signed head of the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditHead {
    /// The number of the newest record.
    pub number: u64,
    /// The newest record's number and hash as a JWS, signed by a key from `/.well-known/jwks.json`.
    pub signed: String,
}

/// A record in the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditRecord {
    /// The sequence number. It starts at 1 and has no gaps.
    pub number: u64,
    pub at: Timestamp,
    /// The principal: `user ana`, `root@host-1`, `admin token` or `nobody known`.
    pub who: String,
    /// The session or API key that was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    pub address: String,
    /// The operation, for example `scale_workload`.
    pub verb: String,
    /// The target of the operation.
    pub object: String,
    pub request_id: String,
    /// The W3C trace ID of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    /// The outcome: `done`, `unchanged`, `refused: REASON` or `denied: REASON`.
    pub result: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// The number of occurrences. Repeats of a denied attempt are counted in one record.
    pub times: u32,
    /// The exact bytes that were hashed, in base64. The other fields are decoded from them.
    pub sealed: String,
    /// The hash of this record and the previous record's hash, in hex.
    pub hash: String,
    /// The text to show to users. Its wording can change, so it is neither exported nor verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display: Option<AuditText>,
}

/// The fields of an audit record with the same names, worded for users.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditText {
    pub who: String,
    pub result: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}
