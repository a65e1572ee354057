//! Frames for asking a node what its host exposes.

use serde::{Deserialize, Serialize};

use super::Blob;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSecurityRequest {}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSecurityResponse {
    /// A [`crate::model::host_security::HostSecurity`].
    pub report: Blob,
}
