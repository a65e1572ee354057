//! The settings of the OTLP export, which the API and the agent protocol share.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{Name, NameError, WorkloadKey};
use crate::time::Timestamp;

/// A project, or one of its environments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OtlpScope {
    pub project: Name,
    /// If unset, all environments of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
}

impl OtlpScope {
    pub fn contains(&self, key: &WorkloadKey) -> bool {
        self.project == key.project
            && self
                .environment
                .as_ref()
                .is_none_or(|environment| *environment == key.environment)
    }
}

impl fmt::Display for OtlpScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.environment {
            Some(environment) => write!(f, "{}/{environment}", self.project),
            None => write!(f, "{}", self.project),
        }
    }
}

impl FromStr for OtlpScope {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        Ok(match text.split_once('/') {
            Some((project, environment)) => OtlpScope {
                project: project.parse()?,
                environment: Some(environment.parse()?),
            },
            None => OtlpScope {
                project: text.parse()?,
                environment: None,
            },
        })
    }
}

/// The cluster's OTLP export. Every agent sends its node's logs and metrics directly to the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpExport {
    /// The receiver's base URL. Requests go to `/v1/logs` and `/v1/metrics` below it.
    pub url: String,
    /// The names of the request headers. Their values are never returned.
    pub header_names: Vec<String>,
    /// Whether the logs of replicas are exported.
    pub logs: bool,
    /// Whether resource usage and application metrics are exported.
    pub metrics: bool,
    /// Whether counters have delta temporality instead of cumulative.
    pub delta: bool,
    /// The projects and environments that are exported. Empty means all.
    pub only: Vec<OtlpScope>,
    pub changed_at: Timestamp,
}

impl OtlpExport {
    /// Whether a workload passes the filter.
    pub fn includes(&self, key: &WorkloadKey) -> bool {
        self.only.is_empty() || self.only.iter().any(|scope| scope.contains(key))
    }

    /// Names the exported signals.
    pub fn signals(&self) -> &'static str {
        match (self.logs, self.metrics) {
            (true, true) => "logs and metrics",
            (true, false) => "logs",
            (false, _) => "metrics",
        }
    }
}
