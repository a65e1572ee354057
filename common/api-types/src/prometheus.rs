//! The response of Prometheus HTTP service discovery.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A replica that Prometheus can scrape directly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TargetGroup {
    /// The replica's address, as `host:port`.
    pub targets: Vec<String>,
    /// `node`, `project`, `environment`, `workload`, `replica`, `release` and `__metrics_path__`.
    pub labels: BTreeMap<String, String>,
}
