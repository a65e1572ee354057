//! Detects the problems of nodes and of the control plane.

use optimus_api_types::problems::Problem;
use optimus_api_types::problems::ProblemSeverity::{Critical, Notice, Warning};
use optimus_common::Span;
use optimus_common::model::notifications::ReceiverKind;
use optimus_common::spec::Driver;
use optimus_core::ingress::is_ingress_node;
use optimus_core::state::{Node, State};

use super::{Health, codes, deliveries, maintenance};

pub(super) fn of_node(health: &Health<'_>, node: &Node) -> Vec<Problem> {
    let state = health.state;
    let name = &node.facts.name;
    if !node.up {
        let is_expected = node.may_be_down(health.now);
        let severity = if is_expected { Notice } else { Critical };
        let mut summary = format!("node {name} has not responded since {}", node.changed_at);
        let absence = node.drain.as_ref().and_then(|drain| drain.absence);
        if let Some(absence) = absence.filter(|_| !is_expected) {
            summary += &format!("; its planned maintenance ended at {}", absence.until());
        }
        let next_step = format!(
            "run `optimus doctor` on the host; if the host is gone for good, run `optimus nodes rm {name}`"
        );
        let mut problem =
            Problem::new(codes::NODE_DOWN, severity, summary, next_step).of_node(name);
        maintenance::excuse(&mut problem, node, health.now);
        return vec![Problem {
            since: Some(node.changed_at),
            ..problem
        }];
    }
    let warning = |code, summary| {
        Problem::new(
            code,
            Warning,
            summary,
            format!("run `optimus doctor` on {name}"),
        )
        .of_node(name)
    };
    let mut found: Vec<Problem> = node
        .facts
        .conditions
        .iter()
        .map(|condition| {
            if condition.kind == codes::REBOOT_REQUIRED {
                let next_step = format!(
                    "run `optimus nodes drain {name} --reboot`, reboot the host, then run `optimus nodes uncordon {name}`"
                );
                let summary = condition.message.clone();
                return Problem::new(codes::REBOOT_REQUIRED, Notice, summary, next_step).of_node(name);
            }
            if condition.kind == codes::PORTS_OPEN {
                let next_step = format!("install nftables on {name}, and run its agent as root");
                // `optimus dev` without root has a loopback address, and enforces no limits either.
                let is_dev = node.facts.address == "127.0.0.1" && !node.facts.unenforced.is_empty();
                let severity = if is_dev { Notice } else { Warning };
                let summary = condition.message.clone();
                return Problem::new(codes::PORTS_OPEN, severity, summary, next_step).of_node(name);
            }
            let is_risk = match condition.kind.as_str() {
                "disk_low" | "memory_pressure" | "clock_jump" => true,
                "engine_down" => !has_containers(state, node),
                _ => false,
            };
            let mut problem = warning(codes::NODE_CONDITION, condition.message.clone());
            problem.severity = if is_risk { Notice } else { Warning };
            if matches!(condition.kind.as_str(), "disk_low" | "disk_full") {
                problem.next_step = format!("optimus nodes disk {name}");
            }
            problem
        })
        .collect();
    if let Some(proxy) = &node.facts.proxy
        && !proxy.problems.is_empty()
        && is_ingress_node(state, node)
        && uses_proxy(state)
    {
        found.push(warning(codes::PROXY_FAILING, proxy.problems.join("; ")));
    }
    if let Some(tunnel) = health.tunnels.iter().find(|tunnel| tunnel.to == node.id) {
        found.push(
            Problem::new(
                codes::TUNNEL_UNREACHABLE,
                Critical,
                tunnel.summary.clone(),
                tunnel.next_step.clone(),
            )
            .of_node(name),
        );
    }
    found.extend(maintenance::drained(node, health.now));
    if !node.facts.unenforced.is_empty() {
        let summary = format!(
            "these limits are not enforced: {}",
            node.facts.unenforced.join(", ")
        );
        found.push(Problem {
            severity: Notice,
            ..warning(codes::LIMITS_UNENFORCED, summary)
        });
    }
    found.extend(
        node.clock_skew_ms
            .map(|skew| clock_skew(name, skew).of_node(name)),
    );
    found
}

fn clock_skew(host: &str, milliseconds: i64) -> Problem {
    let side = if milliseconds > 0 { "ahead" } else { "behind" };
    let skew = Span::secs(milliseconds.unsigned_abs() / 1000);
    Problem::new(
        codes::CLOCK_SKEW,
        Notice,
        format!("the clock of {host} is {skew} {side}"),
        format!("enable time synchronization (NTP) on {host}"),
    )
}

fn has_containers(state: &State, node: &Node) -> bool {
    state
        .allocs_on(node.id)
        .filter(|alloc| alloc.run)
        .filter_map(|alloc| state.release(&alloc.key, alloc.release))
        .any(|release| matches!(release.spec.driver, Driver::Container(_)))
}

fn uses_proxy(state: &State) -> bool {
    state.claiming_workloads().next().is_some()
        || (state.ingress.settings.base_domain.is_some() && !state.workloads.is_empty())
}

pub(super) fn of_control_plane(health: &Health<'_>) -> Vec<Problem> {
    let state = health.state;
    let mut found = Vec::from_iter(servers_down(health));
    found.extend_from_slice(health.certificate_problems(None));
    found.extend(deliveries::failing(state, health.now));
    found.extend(
        state
            .servers
            .values()
            .filter_map(|server| Some(clock_skew(&server.name, server.clock_skew_ms?))),
    );
    if state.is_in_recovery_hold() {
        found.push(Problem::new(
            codes::RECOVERY_HOLD,
            Warning,
            "the cluster was restored and makes no changes".into(),
            "optimus cluster resume".into(),
        ));
    }
    found.extend(lost_artifacts(state));
    let has_heartbeat = state
        .receivers
        .values()
        .any(|receiver| receiver.settings.kind == ReceiverKind::Heartbeat);
    // Two servers also lose their quorum, and with it all notifications, when one fails.
    if state.servers.len() <= 2 && !has_heartbeat {
        let server = if state.servers.len() == 2 {
            "one of the two servers"
        } else {
            "the only server"
        };
        found.push(Problem::new(
            codes::NO_HEARTBEAT,
            Notice,
            format!(
                "no one will be notified if {server} fails, because there is no heartbeat receiver"
            ),
            "optimus notifications add watchdog --kind heartbeat".into(),
        ));
    }
    found
}

/// Names the workloads whose uploads or builds no server has, as after a restore from an export.
pub fn lost_artifacts(state: &State) -> Option<Problem> {
    const LISTED_MAX: usize = 20;
    if !state.artifacts.values().any(|row| state.is_lost(row)) {
        return None;
    }
    let mut names = Vec::new();
    for workload in state.workloads.values().filter(|row| !row.removing) {
        if let Some(release) = state.release(&workload.key, workload.release)
            && !super::is_pipeline_workload(state, workload)
            && state.lacks_code(&release.spec)
        {
            names.push(workload.key.to_string());
        }
    }
    let total = names.len();
    names.truncate(LISTED_MAX);
    let summary = format!(
        "no server has the code of some workloads ({total} in total), so they need a new deploy to start on another node: {}",
        names.join(", ")
    );
    let next_step = "run `optimus deploy` for each of these projects and environments".to_owned();
    (total > 0).then(|| Problem::new(codes::ARTIFACTS_LOST, Warning, summary, next_step))
}

fn servers_down(health: &Health<'_>) -> Option<Problem> {
    let seen = health.observation?;
    let servers = health
        .state
        .servers
        .values()
        .filter(|server| !server.leaving);
    let (down, up): (Vec<_>, Vec<_>) = servers.partition(|server| seen.is_silent(server));
    if down.is_empty() {
        return None;
    }
    let total = up.len() + down.len();
    let (code, severity, risk) = match up.len().checked_sub(total / 2 + 1) {
        None => (
            codes::QUORUM_AT_RISK,
            Critical,
            "; the control plane has no quorum",
        ),
        Some(0) => (
            codes::QUORUM_AT_RISK,
            Critical,
            "; one more failure will stop the control plane",
        ),
        Some(_) => (codes::SERVER_DOWN, Warning, ""),
    };
    let names: Vec<&str> = down.iter().map(|server| server.name.as_str()).collect();
    let summary = format!(
        "{} of {total} servers respond ({} down){risk}",
        up.len(),
        names.join(", ")
    );
    let hosts: Vec<Vec<&Node>> = down
        .iter()
        .map(|server| health.state.nodes_of_server(server))
        .collect();
    let dead_node = hosts.iter().flatten().find(|node| !node.up);
    let mut problem = Problem {
        node: dead_node.map(|node| node.facts.name.clone()),
        ..Problem::new(code, severity, summary, "optimus cluster status".into())
    };
    let is_planned = hosts
        .iter()
        .all(|host| host.iter().any(|node| node.is_in_maintenance(health.now)));
    if is_planned
        && up.len() > total / 2
        && let Some(node) = hosts
            .iter()
            .flatten()
            .find(|node| node.is_in_maintenance(health.now))
    {
        maintenance::excuse(&mut problem, node, health.now);
    }
    Some(problem)
}
