//! Schedules the Council's rounds, applies automatic actions and records their outcomes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::model::council::{CouncilSubject, RecommendationStatus};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::healing;
use optimus_core::state::{
    Actor, Applicant, ApplyResult, COUNCIL_NAME, Command, CouncilChange, Proposal, State,
};
use optimus_host::speedup::shorten;
use optimus_insight::council::{self, Sources};
use optimus_insight::diagnosis::{Suspicion, urgency};
use optimus_insight::problems::Health;

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::AgentCalls;
use crate::council::{DIAGNOSES_MAX, all_subjects, read_sources, run_round};
use crate::store::{ProposeError, Store};
use crate::telemetry::Telemetry;

/// The time between rounds over all subjects. The first comes after half of it, once a new leader has settled.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(300);
/// The time between deliberations on a failing workload. A strained one is due after [`FULL_ROUND_INTERVAL`].
const FAILING_INTERVAL: Duration = Duration::from_secs(30);

pub struct CouncilTask {
    agents: Arc<dyn AgentCalls>,
    telemetry: Telemetry,
    /// The monotonic time of the next full round.
    next_round: Option<Duration>,
    /// For each workload that needs attention, the monotonic time and the release of its last deliberation.
    visited: BTreeMap<WorkloadKey, (Duration, u64)>,
}

impl LeaderTask for CouncilTask {
    const NAME: &'static str = "council";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(10);
    const INITIAL_DELAY: Duration = Self::PERIOD;
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        if let Err(error) = self.try_pass(store).await {
            tracing::debug!(%error, "failed to commit the Council's changes; retrying");
        }
        NextPass::after(shorten(Self::PERIOD))
    }

    fn reset(&mut self) {
        self.next_round = None;
        self.visited = BTreeMap::new();
    }
}

impl CouncilTask {
    pub fn new(agents: Arc<dyn AgentCalls>, telemetry: Telemetry) -> Self {
        CouncilTask {
            agents,
            telemetry,
            next_round: None,
            visited: BTreeMap::new(),
        }
    }

    async fn try_pass(&mut self, store: &Store) -> Result<(), ProposeError> {
        self.conclude_actions(store).await?;
        let state = store.state();
        let now = store.env.clock.monotonic();
        let candidates = read_sources(
            state.clone(),
            &self.telemetry,
            store.env.clock.now(),
            needing_attention,
        )
        .await;
        let mut subjects = self.take_due(candidates, now);
        if now >= *self.next_round.get_or_insert(now + FULL_ROUND_INTERVAL / 2) {
            self.next_round = Some(now + FULL_ROUND_INTERVAL);
            // The workloads that are due stay first, because a round diagnoses only the first ones.
            let due: BTreeSet<CouncilSubject> = subjects.iter().cloned().collect();
            subjects.extend(
                all_subjects(&state)
                    .into_iter()
                    .filter(|subject| !due.contains(subject)),
            );
        }
        if subjects.is_empty() {
            return Ok(());
        }
        let (_, deliberated) = run_round(store, &*self.agents, &self.telemetry, subjects).await?;
        heal(store, deliberated.into_iter().collect()).await
    }

    /// Returns the most overdue candidates, and records their visit. A new release makes a workload due at once.
    fn take_due(&mut self, candidates: Candidates, now: Duration) -> Vec<CouncilSubject> {
        self.visited.retain(|key, (_, release)| {
            candidates
                .get(key)
                .is_some_and(|(_, current)| current == release)
        });
        let mut due = Vec::new();
        for (key, (urgency, release)) in candidates {
            let interval = if urgency == Suspicion::Failing {
                shorten(FAILING_INTERVAL)
            } else {
                FULL_ROUND_INTERVAL
            };
            let at = self
                .visited
                .get(&key)
                .map_or(Duration::ZERO, |(at, _)| *at + interval);
            due.extend((at <= now).then_some((at, Reverse(urgency), key, release)));
        }
        due.sort();
        due.truncate(DIAGNOSES_MAX);
        self.visited.extend(
            due.iter()
                .map(|(_, _, key, release)| (key.clone(), (now, *release))),
        );
        due.into_iter()
            .map(|(_, _, key, _)| CouncilSubject::Workload(key))
            .collect()
    }

    async fn conclude_actions(&self, store: &Store) -> Result<(), ProposeError> {
        let outcomes =
            read_sources(
                store.state(),
                &self.telemetry,
                store.env.clock.now(),
                |sources| {
                    let rows = sources.state.council.recommendations.iter();
                    Vec::from_iter(rows.filter_map(|(key, row)| {
                        Some((key.clone(), council::measure(sources, row)?))
                    }))
                },
            );
        for (key, (outcome, detail)) in outcomes.await {
            let id = key.1;
            let deployment = DeploymentId(store.env.new_id());
            let change = CouncilChange::Conclude {
                key,
                outcome,
                detail,
                deployment,
            };
            store
                .propose_as_leader(audited("conclude_recommendation", id, change))
                .await?;
        }
        Ok(())
    }
}

/// Workloads with their urgency and release.
type Candidates = BTreeMap<WorkloadKey, (Suspicion, u64)>;

/// Returns the workloads that have symptoms, or an open recommendation that is urgent or about an earlier release.
fn needing_attention(sources: Sources<'_>) -> Candidates {
    let Sources {
        state,
        observation,
        now,
        ..
    } = sources;
    let health = Health::new(state, observation, now);
    let suspects = state
        .workloads
        .iter()
        .filter_map(|(key, row)| Some((key.clone(), (urgency(&health, key)?, row.release))));
    let open = state
        .council
        .recommendations
        .iter()
        .filter(|(_, row)| row.status == RecommendationStatus::Open);
    let to_review = open.filter_map(|((subject, _), row)| {
        let workload = state.workload(subject.workload()?)?;
        let is_outdated =
            row.deliberation.action.is_some() && row.release() != Some(workload.release);
        (row.deliberation.topic.is_urgent() || is_outdated)
            .then(|| (workload.key.clone(), (Suspicion::Failing, workload.release)))
    });
    suspects.chain(to_review).collect()
}

/// Applies the automatic actions of subjects whose evidence was just confirmed, the most urgent first.
async fn heal(store: &Store, deliberated: BTreeSet<CouncilSubject>) -> Result<(), ProposeError> {
    let before = store.state();
    let rows = before
        .council
        .recommendations
        .iter()
        .filter(|(key, row)| row.deliberation.action.is_some() && deliberated.contains(&key.0));
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|(_, row)| row.deliberation.topic);
    for (key, row) in rows {
        let state = store.state();
        let now = store.env.clock.now();
        if healing::check_automatic(&state, row, now).is_err() {
            continue;
        }
        let deployment = DeploymentId(store.env.new_id());
        let change = CouncilChange::Apply {
            key: key.clone(),
            revision: row.revision,
            by: Applicant::Council,
            deployment,
        };
        // A refusal would add an audit entry in every pass, so try the change on a copy first.
        let trial = Proposal {
            at: now,
            request: None,
            command: Command::Council(change.clone()),
        };
        if matches!(
            State::clone(&state).apply(state.index + 1, trial),
            ApplyResult::Done { .. }
        ) {
            store
                .propose_as_leader(audited("apply_recommendation", key.1, change))
                .await?;
        }
    }
    Ok(())
}

/// Attributes a change to the Council in the audit log.
fn audited(operation: &str, id: u64, change: CouncilChange) -> Command {
    let principal = COUNCIL_NAME.to_owned();
    let operation = operation.to_owned();
    let object = format!("/v1/recommendations/{id}");
    let by = Actor {
        principal,
        by: None,
        address: "leader".to_owned(),
        operation,
        object,
        request: String::new(),
        trace: None,
    };
    Command::Audited {
        actor: Box::new(by),
        command: Box::new(Command::Council(change)),
    }
}
