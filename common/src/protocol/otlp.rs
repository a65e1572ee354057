//! Frames that configure an agent's OTLP export and query its progress.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::otlp::OtlpExport;
use crate::secret::SecretValue;

/// Everything that an agent needs in order to export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpSettings {
    /// The Raft index at which the export was configured.
    pub revision: u64,
    pub export: OtlpExport,
    #[serde(serialize_with = "crate::secret::sent")]
    pub headers: BTreeMap<String, SecretValue>,
}

/// Sent on the control stream before the first desired set, and on each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpSettingsFrame {
    /// The Raft index at which the settings were read. An agent ignores a server that lags behind its own revision.
    pub index: u64,
    /// An encoded [`OtlpSettings`], or `None` if the export is off.
    pub settings: Option<Blob>,
}

/// Requests an [`OtlpStatusResponse`], on a dedicated stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpStatusRequest {}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpStatusResponse {
    /// An encoded `OtlpProgress`.
    pub progress: Blob,
}
