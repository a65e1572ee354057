//! Formats the addresses at which a workload is reached.

use optimus_api_types::v1::{Allocation, Workload};
use optimus_common::reason::PRIVATE_PORTS;

use super::error::escape_control;

/// Returns the workload's URLs, or the addresses of its replicas if it has none.
pub fn public(workload: &Workload) -> Vec<String> {
    let addresses = if workload.urls.is_empty() {
        &workload.endpoints
    } else {
        &workload.urls
    };
    addresses
        .iter()
        .map(|address| escape_control(address))
        .collect()
}

/// Returns whether the addresses of [`public`] look reachable from other hosts, but are not.
pub fn are_cluster_only(workload: &Workload) -> bool {
    let is_remote = |url: &String| !url.contains("//127.0.0.1:");
    workload.endpoints_closed
        && workload.urls.is_empty()
        && workload.endpoints.iter().any(is_remote)
}

/// Returns the exposed ports as other workloads address them, such as `db:5432`.
pub fn private(workload: &Workload) -> Vec<String> {
    workload
        .spec
        .network
        .expose
        .iter()
        .map(|exposed| format!("{}:{}", workload.key.workload, exposed.port))
        .collect()
}

/// Says whether the exposed ports of these replicas are private.
pub fn privacy(replicas: &[Allocation]) -> &'static str {
    let mut unenforced = replicas.iter().flat_map(|replica| &replica.unenforced);
    if unenforced.any(|limit| limit.starts_with(PRIVATE_PORTS)) {
        "not private: the node cannot isolate ports, so this one is open on its host"
    } else {
        "private"
    }
}
