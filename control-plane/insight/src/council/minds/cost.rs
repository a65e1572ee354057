//! Cost lowers oversized limits, and opposes large increases.

use optimus_common::gauge::Gauge;
use optimus_common::model::council::{RecommendedSize, ResourceSizing};
use optimus_common::{Bytes, Millicores};

use super::*;

/// The smallest decrease of a replica's limit that is worth a change, in millicores and in bytes.
const CPU_SAVING_MIN: u64 = 200;
const MEMORY_SAVING_MIN: u64 = 64 << 20;
/// The largest increase of all replicas together that Cost does not oppose, in millicores and in bytes.
const CPU_GROWTH_MAX: u64 = 2000;
const MEMORY_GROWTH_MAX: u64 = 2 << 30;
/// Limits are not lowered for this many days after one was raised, so that the two do not alternate.
const QUIET_DAYS: u64 = 14;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    Vec::from_iter(changeable(snapshot).and_then(|facts| lower_limits(snapshot, facts)))
}

fn lower_limits(snapshot: &CouncilSnapshot, facts: &WorkloadFacts) -> Option<Proposal> {
    if !facts.findings.is_empty()
        || facts
            .raised_at
            .is_some_and(|at| is_recent(snapshot, at, QUIET_DAYS))
    {
        return None;
    }
    // A limit is oversized at twice the right size, and stays so down to one and a half times.
    let halves = if snapshot.open.contains(&Topic::LowerLimits) {
        3
    } else {
        4
    };
    let oversized = |sizing: Option<ResourceSizing>, saving_min: u64| {
        let ResourceSizing {
            current, history, ..
        } = sizing?;
        let size = sizing?.recommended?;
        let saving = current.saturating_sub(size.limit);
        (current * 2 >= size.limit.saturating_mul(halves) && saving * 4 >= saving_min * halves)
            .then_some((size, history))
    };
    let mut to = facts.limits;
    let mut evidence = Vec::new();
    let mut checks = Vec::new();
    let is_growing = snapshot
        .outlook
        .forecasts
        .iter()
        .any(|forecast| forecast.kind == ForecastKind::Memory && forecast.full_at.is_some());
    if let Some((size, history)) =
        oversized(snapshot.outlook.memory, MEMORY_SAVING_MIN).filter(|_| !is_growing)
    {
        to = to.with_memory(Bytes(size.limit));
        evidence.extend(describe(
            "Memory",
            "limit",
            Gauge::ReplicaMemory,
            facts.limits.memory_limit.0,
            size,
            history,
        ));
        checks.push(OutcomeCheck::NoOutOfMemory);
    }
    // The autoscaler, not the limit, matches an autoscaled service's CPU to its load.
    if let Some((size, history)) =
        oversized(snapshot.outlook.cpu, CPU_SAVING_MIN).filter(|_| !facts.autoscaled)
    {
        // The limit of a range takes no capacity, so only the request is lowered.
        let lowered = Millicores(size.limit as u32);
        match &mut to.cpu_request {
            Some(request) => *request = lowered.min(*request),
            None => to.cpu = lowered,
        }
        evidence.extend(describe(
            "CPU",
            if to.cpu_request.is_some() {
                "request"
            } else {
                "limit"
            },
            Gauge::ReplicaCpu,
            facts.limits.reserved_cpu().0.into(),
            size,
            history,
        ));
        checks.push(OutcomeCheck::AtMost {
            metric: Gauge::ThrottledPercent,
            percent: THROTTLING_MAX,
        });
    }
    let summary = if to.cpu_request == facts.limits.cpu_request {
        "Lower the limits: replicas use a small part of them."
    } else {
        "Lower the reservations: replicas use a small part of them."
    };
    let action = CouncilAction::Resize {
        from: facts.limits,
        to,
    };
    (to != facts.limits)
        .then(|| Proposal::action(Topic::LowerLimits, summary, evidence, action, checks))
}

fn describe(
    resource: &str,
    setting: &str,
    gauge: Gauge,
    current: u64,
    size: RecommendedSize,
    history: Span,
) -> [String; 2] {
    let [peak, current, saving] =
        [size.peak as f64, current as f64, size.saving as f64].map(|value| gauge.format(value));
    let risk = size.risk.get() * 100.0;
    [
        format!("{resource} usage peaked at {peak} of {current} in {history} of history."),
        format!(
            "The lower {setting} saves {saving} in total. Usage is expected to reach it in {risk:.1}% of hours."
        ),
    ]
}

pub(super) fn vote(_: &CouncilSnapshot, facts: &WorkloadFacts, action: CouncilAction) -> Opinion {
    let CouncilAction::Resize { from, to } = action else {
        return None;
    };
    let total = |growth: u64| growth.saturating_mul(facts.replicas.max(1).into());
    match (
        total(
            to.reserved_cpu()
                .0
                .saturating_sub(from.reserved_cpu().0)
                .into(),
        ),
        total(to.memory_limit.0.saturating_sub(from.memory_limit.0)),
    ) {
        (0, 0) => None,
        (cpu, memory) if cpu > CPU_GROWTH_MAX || memory > MEMORY_GROWTH_MAX => Some((
            Stance::Against,
            "The increase is large for all replicas together.",
        )),
        _ => Some((Stance::Abstain, "The increase is small.")),
    }
}
