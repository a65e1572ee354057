//! One deliberation: every mind proposes without seeing the others' proposals, and then votes once on each of them.

mod capacity;
mod cost;
mod data_protection;
mod performance;
mod reliability;
mod security;
#[cfg(test)]
mod tests;

use optimus_common::model::council::{
    CouncilAction, CouncilSnapshot, CouncilVerdict, CouncilVote, Deliberation, Forecast,
    ForecastKind, Mind, OutcomeCheck, RecommendationTopic as Topic, Stance, WorkloadFacts,
};
use optimus_common::model::diagnosis::Finding;
use optimus_common::spec::Kind;
use optimus_common::{Span, Timestamp};
use optimus_core::state::WEIGHT_INITIAL;

use super::DAY;

/// The share of time, in percent, for which a replica with enough CPU may be throttled.
const THROTTLING_MAX: u32 = 10;

struct Proposal {
    topic: Topic,
    summary: String,
    evidence: Vec<String>,
    due: Option<Timestamp>,
    action: Option<CouncilAction>,
    next_step: Option<String>,
    checks: Vec<OutcomeCheck>,
}

impl Proposal {
    fn advice(
        topic: Topic,
        summary: impl Into<String>,
        evidence: Vec<String>,
        next_step: impl Into<String>,
    ) -> Self {
        Proposal {
            topic,
            summary: summary.into(),
            evidence,
            due: None,
            action: None,
            next_step: Some(next_step.into()),
            checks: Vec::new(),
        }
    }

    fn action(
        topic: Topic,
        summary: &str,
        evidence: Vec<String>,
        action: CouncilAction,
        checks: Vec<OutcomeCheck>,
    ) -> Self {
        Proposal {
            topic,
            summary: summary.to_owned(),
            evidence,
            due: None,
            action: Some(action),
            next_step: None,
            checks,
        }
    }
}

/// A mind's position on an action and its reason, or `None` if the action is outside the mind's area.
type Opinion = Option<(Stance, &'static str)>;
type Propose = fn(&CouncilSnapshot) -> Vec<Proposal>;
type Vote = fn(&CouncilSnapshot, &WorkloadFacts, CouncilAction) -> Opinion;

const MINDS: [(Mind, Propose, Vote); 6] = [
    (Mind::Reliability, reliability::propose, reliability::vote),
    (Mind::Performance, performance::propose, performance::vote),
    (Mind::Capacity, capacity::propose, capacity::vote),
    (Mind::Cost, cost::propose, cost::vote),
    (Mind::Security, security::propose, security::vote),
    (
        Mind::DataProtection,
        data_protection::propose,
        data_protection::vote,
    ),
];

/// Returns every proposal for the snapshot's subject, with its votes. Each topic belongs to one mind.
pub fn deliberate(snapshot: &CouncilSnapshot) -> Vec<Deliberation> {
    let proposals = MINDS.into_iter().flat_map(|(mind, propose, _)| {
        propose(snapshot)
            .into_iter()
            .map(move |proposal| (mind, proposal))
    });
    proposals
        .map(|(mind, proposal)| put_to_vote(snapshot, mind, proposal))
        .collect()
}

fn put_to_vote(snapshot: &CouncilSnapshot, proposer: Mind, proposal: Proposal) -> Deliberation {
    let Proposal {
        topic,
        summary,
        evidence,
        due,
        action,
        next_step,
        checks,
    } = proposal;
    let votes = MINDS.map(|(mind, _, vote)| {
        let opinion = snapshot
            .workload
            .as_ref()
            .zip(action)
            .and_then(|(facts, action)| vote(snapshot, facts, action));
        let default = if mind == proposer {
            (Stance::For, "Proposed it, from the evidence.")
        } else {
            (Stance::Abstain, "")
        };
        let (stance, reason) = opinion.unwrap_or(default);
        CouncilVote {
            mind,
            stance,
            weight: snapshot
                .weights
                .get(&mind)
                .copied()
                .unwrap_or(WEIGHT_INITIAL),
            reason: reason.to_owned(),
        }
    });
    let weight = |stance: Stance| {
        votes
            .iter()
            .filter(|vote| vote.stance == stance)
            .map(|vote| vote.weight)
            .sum::<u32>()
    };
    let verdict = if votes.iter().any(|vote| vote.stance == Stance::Veto) {
        CouncilVerdict::Vetoed
    } else if weight(Stance::For) > weight(Stance::Against) {
        CouncilVerdict::Recommended
    } else {
        CouncilVerdict::Contested
    };
    Deliberation {
        topic,
        mind: proposer,
        summary,
        evidence,
        due,
        action,
        next_step,
        checks,
        votes: votes.into(),
        verdict,
    }
}

/// Returns the facts of a workload that accepts actions. A job's runs keep the limits that they started with.
fn changeable(snapshot: &CouncilSnapshot) -> Option<&WorkloadFacts> {
    snapshot
        .workload
        .as_ref()
        .filter(|facts| facts.kind != Kind::Job)
}

fn evidence_of(finding: &Finding) -> Vec<String> {
    std::iter::once(finding.summary.clone())
        .chain(
            finding
                .evidence
                .iter()
                .map(|evidence| evidence.text.clone()),
        )
        .collect()
}

/// Returns whether `at` is less than `days` before the snapshot.
fn is_recent(snapshot: &CouncilSnapshot, at: Timestamp, days: u64) -> bool {
    snapshot.at.since(at) < Span(days * DAY.0)
}

/// Returns the first forecast of a kind to be full within `days`. An open recommendation stays for twice as long.
fn due_within(
    snapshot: &CouncilSnapshot,
    kind: ForecastKind,
    topic: Topic,
    days: u64,
) -> Option<&Forecast> {
    let horizon =
        snapshot.at + Span(days * DAY.0 * if snapshot.open.contains(&topic) { 2 } else { 1 });
    let due = snapshot.outlook.forecasts.iter().filter(|forecast| {
        forecast.kind == kind && forecast.full_at.is_some_and(|at| at <= horizon)
    });
    due.min_by_key(|forecast| forecast.full_at)
}

fn describe_growth(what: &str, forecast: &Forecast) -> String {
    format!(
        "{what} is at {}% and grows by {} percentage points a day.",
        forecast.used_percent.get(),
        forecast.percent_per_day.get()
    )
}
