//! Performance watches throttling and load.

use optimus_common::gauge::Gauge;
use optimus_common::model::council::ReplicaLimits;
use optimus_common::model::diagnosis::Remedy;

use super::*;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    changeable(snapshot)
        .and_then(raise_cpu)
        .into_iter()
        .chain(unusual_load(snapshot))
        .collect()
}

fn raise_cpu(facts: &WorkloadFacts) -> Option<Proposal> {
    facts.findings.iter().find_map(|finding| {
        let Some(Remedy::RaiseCpu { cpu }) = finding.remedy else {
            return None;
        };
        let action = CouncilAction::Resize {
            from: facts.limits,
            to: ReplicaLimits {
                cpu,
                ..facts.limits
            },
        };
        let checks = vec![OutcomeCheck::AtMost {
            metric: Gauge::ThrottledPercent,
            percent: THROTTLING_MAX,
        }];
        let summary = "Raise the CPU limit: replicas are throttled.";
        (cpu > facts.limits.cpu).then(|| {
            Proposal::action(
                Topic::RaiseCpu,
                summary,
                evidence_of(finding),
                action,
                checks,
            )
        })
    })
}

fn unusual_load(snapshot: &CouncilSnapshot) -> Option<Proposal> {
    let load = snapshot
        .outlook
        .unusual_load
        .filter(|_| changeable(snapshot).is_some())?;
    let metric = load.metric;
    let value = load.value.get();
    let expected = load.expected.get();
    let (direction, next_step) = match value > expected {
        true => (
            "high",
            "Check where the load comes from, and add replicas if it is legitimate.",
        ),
        false => ("low", "Check that clients can still reach the workload."),
    };
    let evidence = vec![format!(
        "{metric} is {}; at this time of day it is usually {}.",
        metric.format(value),
        metric.format(expected)
    )];
    Some(Proposal::advice(
        Topic::UnusualLoad,
        format!("The load is unusually {direction} for the time of day."),
        evidence,
        next_step,
    ))
}

pub(super) fn vote(
    snapshot: &CouncilSnapshot,
    facts: &WorkloadFacts,
    action: CouncilAction,
) -> Opinion {
    let CouncilAction::Resize { from, to } = action else {
        return None;
    };
    let cpu_peak = snapshot
        .outlook
        .cpu
        .and_then(|sizing| sizing.recommended)
        .map_or(0, |size| size.peak);
    if to.memory_limit > from.memory_limit {
        Some((
            Stance::For,
            "Replicas near their memory limit lose their caches and slow down.",
        ))
    } else if to.cpu > from.cpu {
        None
    } else if facts.autoscaled {
        Some((
            Stance::Against,
            "Autoscaling targets are shares of the limits, so the replica count may change.",
        ))
    } else if snapshot.outlook.unusual_load.is_some() {
        Some((
            Stance::Against,
            "The current load is unusual, so the history may not predict it.",
        ))
    } else if to.cpu < from.cpu && cpu_peak > u64::from(to.cpu.0) {
        Some((Stance::Against, "The highest CPU usage would be throttled."))
    } else {
        Some((Stance::Abstain, "The new limits cover the observed usage."))
    }
}
