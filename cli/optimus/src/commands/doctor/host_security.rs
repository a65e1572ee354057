//! Lists the host's open ports, and checks its security updates and SSH password login. None of these checks fails.

use std::time::Duration;

use optimus_agent::host_security::updates::Record;
use optimus_agent::host_security::{closed_ports, open_ports, root, ssh, updates};
use optimus_cli::client::Client;
use optimus_cli::ui::output::now;
use optimus_common::model::host_security::{
    HostCheck, HostCheckStatus, HostSecurity, HostTopic, OpenPort, PortOwner,
};

use super::engine;
use super::process::is_root;
use super::report::{Check, NEEDS_ROOT, Verdict};
use super::roles::{Agent, Host};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn check(host: &Host, client: Option<&Client>) -> Vec<Check> {
    let report = match ask_agent(host.agent.as_ref(), client).await {
        Some(report) => report,
        None => Box::pin(inspect(host.agent.as_ref())).await,
    };
    let ports = report
        .ports
        .iter()
        .map(|port| judge_port(port).about("open-port", port.label()));
    // The notice of a database is the verdict of its port.
    let others = report.checks.iter().filter(|check| {
        check.topic != HostTopic::Ports || check.status == HostCheckStatus::Unknown
    });
    let others = others.map(|check| {
        verdict(check).of(match check.topic {
            HostTopic::Ports => "open-port",
            HostTopic::Updates => "updates",
            HostTopic::Ssh => "ssh",
        })
    });
    ports.chain(others).collect()
}

/// Returns the report of this host's agent, which runs as root and to which the server adds the names of workloads.
async fn ask_agent(agent: Option<&Agent>, client: Option<&Client>) -> Option<HostSecurity> {
    let agent = agent.filter(|agent| agent.instance.running().is_some())?;
    let path = format!("/v1/nodes/{}/security", agent.identity.as_ref()?.node);
    let request = client?.get::<HostSecurity>(&path, &[], "cannot inspect the host");
    let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
    Some(response.ok()?.ok()?.value)
}

async fn inspect(agent: Option<&Agent>) -> HostSecurity {
    let root = root();
    let engine = engine::open(agent).await;
    let data_dir = agent.map(|agent| agent.instance.data_dir.as_path());
    let closed = data_dir.map(closed_ports::read).unwrap_or_default();
    let is_closed = |port, protocol| closed.contains(&(port, protocol));
    let mut report = open_ports::scan(&engine, is_closed).await;
    let mut record = data_dir.map(Record::load).unwrap_or_default();
    let updates = match record == Record::default() {
        true => updates::check_once(&root, now()).await,
        false => updates::check(&root, &mut record, now()).await,
    };
    report.checks.extend([updates, ssh::check(&root)]);
    report
}

fn judge_port(port: &OpenPort) -> Verdict {
    match port.database_notice() {
        Some(notice) => verdict(&notice),
        None if port.owner == PortOwner::Unknown && !is_root() => Verdict::skipped(format!(
            "{}; its owner, and whether Optimus closes it, are unknown: {NEEDS_ROOT}",
            port.describe()
        )),
        None => Verdict::ok(port.describe()),
    }
}

fn verdict(check: &HostCheck) -> Verdict {
    let summary = &check.summary;
    match check.status {
        HostCheckStatus::Ok => Verdict::ok(summary),
        HostCheckStatus::Notice => {
            Verdict::warning(summary, check.next_step.clone().unwrap_or_default())
        }
        HostCheckStatus::Unknown => Verdict::skipped(summary),
    }
}
