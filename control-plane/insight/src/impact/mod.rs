//! Predicts what the loss of a host would do now. The real reconciler and scheduler run on a copy of the state in which
//! the host is down. Where the state leaves a doubt, the prediction takes the worse case.
//!
//! Pauses are cautious estimates: 5 s for the control plane, 15 s for a PostgreSQL standby, 20 s plus the TTL for DNS, and 10 s
//! plus its startup for a service. A failover from a backup takes 30 s, `failover_after` and a restore at 10 MiB/s, or at the
//! speed of a slower restore test.

mod data;
mod databases;
mod dependents;
mod hosts;
mod infrastructure;
mod simulation;
mod workloads;

use std::cmp::Reverse;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_api_types::v1::{
    HostImpact, Impact, ImpactDataLoss, ImpactKind, ImpactOutcome, ImpactReport,
};
use optimus_common::{Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::observation::Observation;
use optimus_core::state::State;

use self::hosts::{Host, Topology};
use self::simulation::Loss;
use crate::problems::codes;

/// The [work](Topology::work) that a report may take, and the work for the notice, which every status request computes.
/// The host at most risk is always simulated.
const REPORT_WORK_MAX: usize = 2_000_000;
const NOTICE_WORK_MAX: usize = 60_000;
/// Maximum number of hosts in a report, and of parts listed for each.
const HOSTS_MAX: usize = 50;
const IMPACTS_MAX: usize = 200;
/// Number of parts that the notice names.
const NOTICE_NAMES_MAX: usize = 3;

/// Returns whether the caller may view an environment of a project.
pub type Visibility<'a> = &'a dyn Fn(&Name, &Name) -> bool;

/// Predicts the loss of one node's host, or else of each host, starting with those at most risk.
pub fn report(
    state: &State,
    observation: Option<&Observation>,
    node: Option<NodeId>,
    now: Timestamp,
    is_visible: Visibility<'_>,
) -> ImpactReport {
    let topology = Topology::new(state, observation);
    let candidates = match node {
        Some(id) => Vec::from_iter(state.nodes.get(&id).map(|node| topology.host_of(node))),
        None => topology.hosts_by_risk(),
    };
    let stored_backups = data::backups_by_host(state);
    let mut hosts = vec![];
    let mut work = 0;
    for host in candidates.iter().take(HOSTS_MAX) {
        if work >= REPORT_WORK_MAX {
            break;
        }
        let loss = Loss::simulate(&topology, host, now);
        let mut findings = direct_findings(&loss);
        work += topology.work(host) + dependents::add(state, &mut findings);
        findings.extend(data::stored_backups(&loss, &stored_backups));
        findings.extend(infrastructure::ingress_failover(&loss));
        findings.extend(infrastructure::artifacts(&loss));
        hosts.push(summarize(host, findings, is_visible));
    }
    hosts.sort_by_cached_key(|host| (Reverse((host.outcome, host.data_loss)), host.host.clone()));
    ImpactReport {
        hosts_more: (candidates.len() - hosts.len()) as u32,
        hosts,
    }
}

/// Reports the first host that a cluster of several would not survive. It tries the hosts in the order of [`report`].
pub fn notice(
    state: &State,
    observation: Option<&Observation>,
    now: Timestamp,
    is_visible: Visibility<'_>,
) -> Option<Problem> {
    if state.nodes.len() < 2 && state.servers.len() < 2 {
        return None;
    }
    let topology = Topology::new(state, observation);
    let mut work = 0;
    for host in topology.hosts_by_risk().iter().take(HOSTS_MAX) {
        if work >= NOTICE_WORK_MAX {
            break;
        }
        work += topology.work(host);
        let mut findings = direct_findings(&Loss::simulate(&topology, host, now));
        findings.retain(|finding| finding.impact.is_fatal());
        if !findings.is_empty() {
            return Some(describe_notice(&summarize(host, findings, is_visible)));
        }
    }
    None
}

fn describe_notice(host: &HostImpact) -> Problem {
    let named = host.impacts.iter().take(NOTICE_NAMES_MAX);
    let mut parts: Vec<String> = named.map(|impact| impact.subject.clone()).collect();
    let others =
        host.impacts.len() - parts.len() + (host.impacts_more + host.impacts_hidden) as usize;
    match (others, parts.is_empty()) {
        (0, _) => {}
        (_, true) => parts.push("workloads in other environments".to_owned()),
        (_, false) => parts.push(format!("and {others} more")),
    }
    Problem::new(
        codes::SINGLE_POINT_OF_FAILURE,
        ProblemSeverity::Notice,
        format!(
            "losing host {} would cause a lasting outage or data loss: {}",
            host.host,
            parts.join(", ")
        ),
        "optimus nodes impact".to_owned(),
    )
}

/// Returns the findings that can be [fatal](Impact::is_fatal).
fn direct_findings(loss: &Loss<'_>) -> Vec<Finding> {
    let mut findings = workloads::findings(loss);
    findings.extend(data::unused_volumes(loss));
    findings.extend(infrastructure::control_plane(loss));
    findings.extend(infrastructure::ingress_outage(loss));
    findings
}

fn summarize(host: &Host<'_>, findings: Vec<Finding>, is_visible: Visibility<'_>) -> HostImpact {
    let all = || findings.iter().map(|finding| &finding.impact);
    let outcome = all().map(|impact| impact.outcome).max();
    let data_loss = all().map(|impact| impact.data_loss).max();
    let found = findings.len();
    let mut impacts: Vec<Impact> = findings
        .into_iter()
        .filter(|finding| {
            let owner = finding.owner.as_ref();
            owner.is_none_or(|key| is_visible(&key.project, &key.environment))
        })
        .map(|finding| finding.impact)
        .collect();
    let visible = impacts.len();
    impacts.sort_by_key(|impact| (Reverse((impact.is_fatal(), impact.outcome)), impact.kind));
    impacts.truncate(IMPACTS_MAX);
    HostImpact {
        host: host.name.to_owned(),
        node: host.node.map(|node| node.id),
        outcome: outcome.unwrap_or(ImpactOutcome::Serves),
        data_loss: data_loss.unwrap_or(ImpactDataLoss::None),
        impacts_more: (visible - impacts.len()) as u32,
        impacts_hidden: (found - visible) as u32,
        impacts,
    }
}

/// The impact on one part, and the key that decides who may see it.
struct Finding {
    owner: Option<WorkloadKey>,
    impact: Impact,
}

/// The availability of a part after the loss.
struct Verdict {
    outcome: ImpactOutcome,
    pause: Option<Span>,
    detail: String,
    remedy: Option<String>,
}

impl Verdict {
    fn new(outcome: ImpactOutcome, detail: impl Into<String>) -> Self {
        Verdict {
            outcome,
            pause: None,
            detail: detail.into(),
            remedy: None,
        }
    }

    fn pauses(pause: Span, detail: impl Into<String>) -> Self {
        Verdict {
            pause: Some(round_up(pause)),
            ..Verdict::new(ImpactOutcome::Pauses, detail)
        }
    }

    fn remedy(self, remedy: impl Into<String>) -> Self {
        Verdict {
            remedy: Some(remedy.into()),
            ..self
        }
    }

    fn of_cluster(self, kind: ImpactKind, subject: &str) -> Finding {
        let impact = Impact {
            kind,
            subject: subject.to_owned(),
            outcome: self.outcome,
            pause: self.pause,
            data_loss: ImpactDataLoss::None,
            loss_window: None,
            detail: self.detail,
            remedy: self.remedy,
        };
        Finding {
            owner: None,
            impact,
        }
    }

    fn of(self, kind: ImpactKind, key: &WorkloadKey) -> Finding {
        Finding {
            owner: Some(key.clone()),
            ..self.of_cluster(kind, &key.to_string())
        }
    }
}

fn total(spans: impl IntoIterator<Item = Span>) -> Span {
    Span(spans.into_iter().map(|span| span.0).sum())
}

/// Rounds up to whole seconds.
fn round_up(span: Span) -> Span {
    Span::secs(span.0.div_ceil(1000))
}
