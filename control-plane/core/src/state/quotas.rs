//! Stored quotas of projects and environments.

use std::fmt;

use optimus_common::{Bytes, Millicores, Name};
use serde::{Deserialize, Serialize};

/// Maximum number of quotas in the cluster.
pub const QUOTAS_MAX: usize = 10_000;

/// A project, or one of its environments.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QuotaKey {
    pub project: Name,
    /// `None` means the whole project.
    #[serde(default)]
    pub environment: Option<Name>,
}

impl fmt::Display for QuotaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.environment {
            Some(environment) => write!(f, "{}/{environment}", self.project),
            None => write!(f, "{}", self.project),
        }
    }
}

/// Limits on the total reserved resources. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    #[serde(default)]
    pub cpu: Option<Millicores>,
    #[serde(default)]
    pub memory: Option<Bytes>,
    #[serde(default)]
    pub disk: Option<Bytes>,
    /// Maximum number of replicas.
    #[serde(rename = "copies", default)]
    pub replicas: Option<u32>,
    #[serde(default)]
    pub devices: Option<u32>,
}
