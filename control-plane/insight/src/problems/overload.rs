//! Reports a service that still answers, but gets more requests than it can keep up with.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::gauge::Gauge;
use optimus_common::spec::network::{DenyRule, is_unambiguous};
use optimus_core::observation::{RecentTraffic, TopSource};

use super::{Health, WorkloadFacts, codes};

/// The limit that is suggested for each client of a slow route.
const SUGGESTED_LIMIT: &str = "30/m";

pub(super) fn problem(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let key = &facts.row.key;
    let seen = health.observation.filter(|seen| seen.is_congested(key))?;
    // Requests also queue at a service that has hung, but then they fail.
    let traffic = (seen.logs.traffic.get(key))
        .filter(|traffic| traffic.server_errors * 2 < traffic.requests)?;
    let gauge = |gauge| seen.workloads.get(key)?.get(gauge);
    let summary = format!(
        "more requests arrive than the service can answer: it completes {:.1} requests a second, while {:.0} are waiting",
        gauge(Gauge::RequestRate)?,
        gauge(Gauge::Concurrency)?,
    );
    let block = block_step(facts, traffic);
    // Many clients that wait can be normal, as with long polling.
    let severity = match block {
        Some(_) => ProblemSeverity::Warning,
        None => ProblemSeverity::Notice,
    };
    let next_step = block.unwrap_or_else(|| capacity_step(facts, traffic));
    let sources = [
        ("route", &traffic.route),
        ("client", &traffic.client),
        ("user agent", &traffic.agent),
    ];
    let evidence = (sources.into_iter())
        .filter(|(_, top)| !top.name.is_empty())
        .map(|(kind, top)| {
            format!(
                "top {kind}: {} ({}% of the requests)",
                top.name,
                top.requests * 100 / traffic.requests
            )
        });
    Some(Problem {
        evidence: evidence.collect(),
        ..Problem::new(codes::OVERLOADED, severity, summary, next_step)
    })
}

/// Returns the step against the client or the crawler that sends most of the requests, if there is one.
fn block_step(facts: &WorkloadFacts<'_>, traffic: &RecentTraffic) -> Option<String> {
    let dominant =
        |top: &TopSource| (top.requests * 2 > traffic.requests).then(|| top.name.clone());
    let by_agent = || {
        Some(format!(
            "agent:{}",
            crawler_name(&dominant(&traffic.agent)?)?
        ))
    };
    let rule: DenyRule = dominant(&traffic.client).or_else(by_agent)?.parse().ok()?;
    let key = &facts.row.key;
    let rules = facts
        .release
        .spec
        .network
        .ingress
        .deny
        .iter()
        .chain([&rule]);
    let rules = Vec::from_iter(rules.map(|rule| format!("\"{rule}\""))).join(", ");
    Some(format!(
        "block the top client: `optimus set {key} ingress.deny='[{rules}]'`, or limit each client with `ingress.rate_limit`"
    ))
}

fn capacity_step(facts: &WorkloadFacts<'_>, traffic: &RecentTraffic) -> String {
    let key = &facts.row.key;
    let scale = format!(
        "add workers, or replicas with `optimus scale {key} {}`",
        facts.wanted.saturating_mul(2)
    );
    // A route such as `/users/:id` is limited by the segments before its first parameter.
    let prefix = traffic.route.name.split("/:").next().unwrap_or_default();
    let is_new = facts.release.spec.network.ingress.path_limits.is_empty();
    match is_new && is_unambiguous(prefix) && !prefix.contains(['=', ',']) {
        true => format!(
            "{scale}, or limit the top route: `optimus set {key} ingress.path_limits='{{ \"{prefix}\" = \"{SUGGESTED_LIMIT}\" }}'`"
        ),
        false => format!("{scale}, or limit each client with `ingress.rate_limit`"),
    }
}

/// Returns the product in a user agent, unless it is a browser's, which many visitors share. By convention, a crawler
/// that poses as a browser names itself after `compatible;`.
fn crawler_name(agent: &str) -> Option<&str> {
    let product = match agent.split_once("compatible; ") {
        Some((_, rest)) => rest,
        None if agent.starts_with("Mozilla/") => return None,
        None => agent,
    };
    product
        .split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c))
        .next()
}
