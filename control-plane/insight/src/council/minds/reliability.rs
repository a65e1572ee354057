//! Reliability keeps replicas running. It vetoes changes during a freeze, and limits that are known to be too low.

use optimus_common::Bytes;
use optimus_common::gauge::Gauge;
use optimus_common::model::diagnosis::{Cause, Remedy};

use super::*;

/// The share of requests, in percent, that may fail after a rollback.
const ERRORS_MAX: u32 = 5;
/// A leak is acted on when it will reach the limit within this many days.
const LEAK_DAYS: u64 = 2;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    let actions = changeable(snapshot).into_iter().flat_map(|facts| {
        roll_back(facts)
            .into_iter()
            .chain(raise_memory(snapshot, facts))
    });
    let actions: Vec<Proposal> = actions.collect();
    if actions.is_empty() {
        Vec::from_iter(fault(snapshot))
    } else {
        actions
    }
}

fn roll_back(facts: &WorkloadFacts) -> Option<Proposal> {
    let to = facts.rollback?.release;
    let finding = facts
        .findings
        .iter()
        .find(|finding| finding.remedy == Some(Remedy::RollBack { release: to }))?;
    let checks = vec![
        OutcomeCheck::NoCrashes,
        OutcomeCheck::AtMost {
            metric: Gauge::ErrorPercent,
            percent: ERRORS_MAX,
        },
    ];
    let action = CouncilAction::RollBack {
        from: facts.release,
        to,
    };
    Some(Proposal::action(
        Topic::RollBack,
        "Roll back: the current release is failing.",
        evidence_of(finding),
        action,
        checks,
    ))
}

fn raise_memory(snapshot: &CouncilSnapshot, facts: &WorkloadFacts) -> Option<Proposal> {
    let from = facts.limits;
    // The diagnosis knows how much memory the node has.
    let advised = facts
        .findings
        .iter()
        .find_map(|finding| match finding.remedy {
            Some(Remedy::RaiseMemory { limit }) => Some(limit),
            _ => None,
        });
    let double = |limit: Bytes, summary: &str, evidence| {
        let doubled = Bytes(limit.0.saturating_mul(2));
        let action = CouncilAction::Resize {
            from,
            to: from.with_memory(advised.map_or(doubled, |advised| advised.min(doubled))),
        };
        Proposal::action(
            Topic::RaiseMemory,
            summary,
            evidence,
            action,
            vec![OutcomeCheck::NoOutOfMemory],
        )
    };
    // Only a diagnosis tells a low limit from a node without memory. A kill under a lower limit has been dealt with.
    let needs_memory = |finding: &&Finding| {
        finding.cause == Cause::MemoryLeak
            || matches!(finding.remedy, Some(Remedy::RaiseMemory { .. }))
    };
    let finding = facts.findings.iter().find(needs_memory);
    let kill = facts
        .last_oom
        .filter(|kill| kill.limit >= from.memory_limit && is_recent(snapshot, kill.at, 1));
    if let Some(kill) =
        kill.filter(|_| finding.is_some() || snapshot.open.contains(&Topic::RaiseMemory))
    {
        let evidence = finding.map_or_else(
            || {
                vec![format!(
                    "A replica was killed at its limit of {}.",
                    kill.limit.human()
                )]
            },
            evidence_of,
        );
        return Some(double(
            kill.limit,
            "Raise the memory limit: replicas run out of memory.",
            evidence,
        ));
    }
    let leak = due_within(
        snapshot,
        ForecastKind::Memory,
        Topic::RaiseMemory,
        LEAK_DAYS,
    )?;
    let evidence = vec![describe_growth("The largest replica's memory", leak)];
    Some(Proposal {
        due: leak.full_at,
        next_step: Some(
            "Look for a memory leak. A higher limit only delays the next out-of-memory kill."
                .to_owned(),
        ),
        ..double(
            from.memory_limit,
            "Raise the memory limit: usage grows steadily and will reach it.",
            evidence,
        )
    })
}

/// Passes on the most likely diagnosed problem, unless an action covers it.
fn fault(snapshot: &CouncilSnapshot) -> Option<Proposal> {
    let finding = snapshot.workload.as_ref()?.findings.first()?;
    let has_action =
        changeable(snapshot).is_some() && matches!(finding.remedy, Some(Remedy::RaiseCpu { .. }));
    let summary = format!("Fix a diagnosed problem: {}.", finding.cause.title());
    (!has_action).then(|| {
        Proposal::advice(
            Topic::Fault,
            summary,
            evidence_of(finding),
            finding.fix.clone(),
        )
    })
}

pub(super) fn vote(
    snapshot: &CouncilSnapshot,
    facts: &WorkloadFacts,
    action: CouncilAction,
) -> Opinion {
    if facts.frozen {
        return Some((Stance::Veto, "The environment is frozen."));
    }
    let CouncilAction::Resize { from, to } = action else {
        return None;
    };
    if to.memory_limit >= from.memory_limit {
        return (to.cpu > from.cpu).then_some((
            Stance::For,
            "Throttled replicas can fail their health checks.",
        ));
    }
    let peak = snapshot
        .outlook
        .memory
        .and_then(|sizing| sizing.recommended)
        .map_or(0, |size| size.peak);
    if facts
        .last_oom
        .is_some_and(|kill| kill.limit >= to.memory_limit && is_recent(snapshot, kill.at, 14))
    {
        Some((
            Stance::Veto,
            "A replica recently ran out of memory with at least this much.",
        ))
    } else if peak > to.memory_limit.0 {
        Some((
            Stance::Veto,
            "A replica has used more memory than the new limit.",
        ))
    } else if facts.replicas < 2 {
        Some((
            Stance::Against,
            "With one replica, an out-of-memory kill is an outage.",
        ))
    } else {
        Some((Stance::Abstain, "The new limit is above the highest usage."))
    }
}
