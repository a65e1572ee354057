//! The stored settings of the OTLP export. Its progress stays on the agents.

use std::sync::Arc;

use optimus_common::otlp::OtlpExport;
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, WrappedDataKey};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpRow {
    pub export: OtlpExport,
    /// The encrypted request headers, as a JSON object. `None` if there are none.
    pub headers: Option<Arc<SecretVersion>>,
    /// Index at which the export was configured.
    pub revision: u64,
}

impl OtlpRow {
    /// Returns the key under which the headers are encrypted.
    pub fn secret_key() -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: "otlp headers".to_owned(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum OtlpChange {
    /// Enables the export or replaces its settings.
    Set {
        export: OtlpExport,
        headers: Option<Arc<SecretVersion>>,
        /// The data key that encrypts new headers.
        #[serde(rename = "vault")]
        data_key: Option<WrappedDataKey>,
    },
    Remove,
}
