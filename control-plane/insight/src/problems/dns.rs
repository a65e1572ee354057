//! Detects DNS records that do not lead visitors to the healthy ingress nodes.

use std::collections::BTreeSet;

use optimus_api_types::problems::Problem;
use optimus_api_types::problems::ProblemSeverity::{Notice, Warning};
use optimus_common::{Span, Timestamp};
use optimus_core::ingress::dns::{
    PUBLIC_ADDRESS_LABEL, challenges_hide_default_urls, is_followed, is_healthy, managed_names,
    public_addresses,
};
use optimus_core::ingress::is_ingress_node;
use optimus_core::state::{DnsRecord, State};

use super::codes;

/// How long a change from outside is reported after it was found.
const DRIFT_REPORTED_FOR: Span = Span::secs(600);
/// Maximum number of names in a summary.
const LISTED_MAX: usize = 3;

pub(super) fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let settings = &state.ingress.settings;
    let mut found = Vec::from_iter(dead_targets(state, now));
    let managed = managed_names(settings);
    if !managed.is_empty() {
        let records: Vec<(&str, &DnsRecord)> = managed
            .iter()
            .filter_map(|name| Some((name.as_str(), state.ingress.dns_records.get(name)?)))
            .collect();
        found.extend(failing(&records));
        found.extend(foreign(&records));
        found.extend(drifted(&records, now));
        found.extend(unpublished_nodes(state));
    }
    if challenges_hide_default_urls(settings) {
        found.push(Problem::new(
            codes::DNS_CHALLENGE_HIDES_URLS,
            Notice,
            "each DNS-01 order for a nested default URL hides the project's default URLs from the wildcard DNS record".into(),
            "optimus domains set --flat-urls on".into(),
        ));
    }
    found
}

/// Returns the names for which `describe` finds something, with one line of evidence for each.
fn affected<'a>(
    records: &[(&'a str, &DnsRecord)],
    describe: impl Fn(&DnsRecord) -> Option<String>,
) -> Option<(Vec<&'a str>, Vec<String>)> {
    let (names, evidence): (Vec<_>, Vec<_>) = records
        .iter()
        .filter_map(|(name, record)| Some((*name, format!("{name}: {}", describe(record)?))))
        .unzip();
    (!names.is_empty()).then_some((names, evidence))
}

fn failing(records: &[(&str, &DnsRecord)]) -> Option<Problem> {
    let (names, evidence) = affected(records, |record| record.error.clone())?;
    let summary = format!(
        "the DNS records of {} cannot be updated, so they will not follow the ingress nodes",
        list(&names)
    );
    let next_step = "optimus domains settings".into();
    Some(Problem {
        evidence,
        ..Problem::new(codes::DNS_UPDATE_FAILING, Warning, summary, next_step)
    })
}

fn foreign(records: &[(&str, &DnsRecord)]) -> Option<Problem> {
    let (names, evidence) = affected(records, |record| record.foreign.clone())?;
    let summary = format!(
        "the DNS records of {} were not created by this cluster, so they will not follow the ingress nodes",
        list(&names)
    );
    let next_step = format!(
        "replace them with `optimus domains set --dns-adopt '{}'`, or keep them with `--dns-exclude`",
        names.join(",")
    );
    Some(Problem {
        evidence,
        ..Problem::new(codes::DNS_RECORD_FOREIGN, Warning, summary, next_step)
    })
}

fn drifted(records: &[(&str, &DnsRecord)], now: Timestamp) -> Option<Problem> {
    let (names, evidence) = affected(records, |record| {
        let drift = record.drift.as_ref()?;
        (now.since(drift.at) < DRIFT_REPORTED_FOR)
            .then(|| format!("found {} at {}", drift.found, drift.at))
    })?;
    let summary = format!(
        "the DNS records of {} were changed outside this cluster, which reverts such changes",
        list(&names)
    );
    let next_step =
        "stop the other writer, or leave the names to it with `optimus domains set --dns-exclude`";
    Some(Problem {
        evidence,
        ..Problem::new(
            codes::DNS_RECORD_CHANGED,
            Warning,
            summary,
            next_step.into(),
        )
    })
}

fn unpublished_nodes(state: &State) -> Option<Problem> {
    let (unpublished, published): (Vec<_>, Vec<_>) = state
        .nodes
        .values()
        .filter(|node| is_ingress_node(state, node))
        .partition(|node| public_addresses(node).is_empty());
    let names: Vec<&str> = unpublished
        .iter()
        .map(|node| node.facts.name.as_str())
        .collect();
    let next_step = names.first().map_or_else(
        || "optimus domains settings".to_owned(),
        |name| format!("optimus nodes label {name} {PUBLIC_ADDRESS_LABEL}=ADDRESS"),
    );
    let (severity, summary) = if !published.iter().any(|node| is_healthy(state, node)) {
        let summary = "no healthy ingress node has a public address, so no DNS record is changed";
        (Warning, summary.to_owned())
    } else if names.is_empty() {
        return None;
    } else {
        let summary = format!(
            "the DNS records omit ingress nodes without a valid public address: {}",
            list(&names)
        );
        (Notice, summary)
    };
    Some(Problem::new(
        codes::DNS_NO_ADDRESS,
        severity,
        summary,
        next_step,
    ))
}

fn dead_targets(state: &State, now: Timestamp) -> Option<Problem> {
    let mut names = BTreeSet::new();
    let mut nodes = BTreeSet::new();
    let mut is_planned = true;
    for (name, targets) in &state.ingress.dead_dns_targets {
        let known = targets.iter().filter_map(|id| state.nodes.get(id));
        for node in known.filter(|node| !node.up && !is_followed(state, name)) {
            names.insert(name.as_str());
            nodes.insert(node.facts.name.as_str());
            is_planned &= node.is_in_maintenance(now);
        }
    }
    if names.is_empty() {
        return None;
    }
    let summary = format!(
        "DNS still sends visitors of {} to a node that is down: {}",
        list(&Vec::from_iter(names)),
        list(&Vec::from_iter(nodes))
    );
    let next_step = "remove the node's address from the records, or manage them with `optimus domains set --dns-records on --dns-name NAME`";
    Some(Problem::new(
        codes::DNS_DEAD_NODE,
        if is_planned { Notice } else { Warning },
        summary,
        next_step.into(),
    ))
}

fn list(names: &[&str]) -> String {
    let listed = names[..names.len().min(LISTED_MAX)].join(", ");
    match names.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
