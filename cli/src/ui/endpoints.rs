//! Formats the addresses at which a workload is reached.

use optimus_api_types::v1::Workload;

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
