//! The part of `optimus nodes show` that says what a host exposes.

use optimus_api_types::v1::{HostCheck, HostCheckStatus, HostSecurity, Node, NodePhase};

use crate::client::Session;
use crate::ui::error::escape_control;

/// Asks the node. The error is the reason why its report is unknown.
pub async fn fetch(session: &Session, node: &Node) -> Result<HostSecurity, String> {
    if node.phase == NodePhase::Down {
        return Err("the node is down".to_owned());
    }
    let path = format!("/v1/nodes/{}/security", node.id);
    let response = session
        .client
        .get(&path, &[], "the node did not report them");
    match response.await {
        Ok(response) => Ok(response.value),
        Err(failure) => Err(failure.causes.first().unwrap_or(&failure.summary).clone()),
    }
}

pub fn describe_ports(report: &Result<HostSecurity, String>) -> Vec<String> {
    let ports = match report {
        Ok(report) => report.ports.iter(),
        Err(cause) => return vec![format!("unknown: {}", escape_control(cause))],
    };
    let lines = ports.map(|port| format!("{:<9} {}", port.label(), port.describe()));
    lines.map(|line| escape_control(&line)).collect()
}

pub fn describe_checks(report: &Result<HostSecurity, String>) -> Vec<String> {
    let Ok(report) = report else {
        return vec!["unknown".to_owned()];
    };
    let lines = |check: &HostCheck| {
        let summary = match check.status {
            HostCheckStatus::Notice => format!("notice: {}", check.summary),
            HostCheckStatus::Ok | HostCheckStatus::Unknown => check.summary.clone(),
        };
        let next_step = check.next_step.as_ref();
        let next_step = next_step.map(|step| format!("  next: {step}"));
        [summary].into_iter().chain(next_step)
    };
    let lines = report.checks.iter().flat_map(lines);
    lines.map(|line| escape_control(&line)).collect()
}
