//! Turns what the hosts expose into notices. A workload's port is a notice of that workload, so only its users see it.

use std::collections::BTreeMap;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_common::model::host_security::{HostCheck, HostTopic, OpenPort};
use optimus_core::state::Node;

use super::{Health, codes};

/// The notices of workloads, by `PROJECT/ENVIRONMENT/NAME`.
pub(super) type PublicDatabases = BTreeMap<String, Problem>;

pub(super) fn of_node(health: &Health<'_>, node: &Node) -> Vec<Problem> {
    let report = health.observation.and_then(|seen| seen.hosts.get(&node.id));
    let Some(report) = report.filter(|_| node.up) else {
        return vec![];
    };
    let of_host = report.ports.iter().filter(|port| port.workload.is_none());
    let databases = of_host.filter_map(OpenPort::database_notice);
    let checks = databases.chain(report.checks.iter().cloned());
    let notices = checks.filter_map(notice);
    notices
        .map(|problem| problem.of_node(&node.facts.name))
        .collect()
}

pub(super) fn of_workload<'h>(health: &'h Health<'_>, key: &WorkloadKey) -> Option<&'h Problem> {
    let all = health.public_databases.get_or_init(|| {
        let reports = health
            .observation
            .iter()
            .flat_map(|seen| seen.hosts.values());
        let ports = reports.flat_map(|report| &report.ports);
        ports
            .filter_map(|port| Some((port.workload.clone()?, notice(port.database_notice()?)?)))
            .collect()
    });
    if all.is_empty() {
        return None;
    }
    all.get(&key.to_string())
}

/// Only a check that is a notice has a next step.
fn notice(check: HostCheck) -> Option<Problem> {
    let code = match check.topic {
        HostTopic::Ports => codes::PUBLIC_DATABASE,
        HostTopic::Updates => codes::UPDATES_OVERDUE,
        HostTopic::Ssh => codes::SSH_PASSWORD_LOGIN,
    };
    let severity = ProblemSeverity::Notice;
    Some(Problem::new(
        code,
        severity,
        check.summary,
        check.next_step?,
    ))
}
