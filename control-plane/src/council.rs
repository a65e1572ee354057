//! Runs a round of the Council: collects diagnoses and history, deliberates on a blocking thread, and commits the result.
//!
//! Every server has its own history, so any server can run a round.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use optimus_api_types::council::CouncilRound;
use optimus_common::gauge::Gauge;
use optimus_common::model::council::CouncilSubject;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::observation::Measured;
use optimus_core::state::{Command, State};
use optimus_insight::council::{self, Changes, Sources};
use optimus_insight::diagnosis::urgency;
use optimus_insight::problems::Health;

use crate::agent_calls::AgentCalls;
use crate::diagnosis::diagnose;
use crate::store::{ProposeError, Store};
use crate::telemetry::Telemetry;

/// Maximum number of workloads that one round diagnoses. Other workloads with symptoms are left to later rounds.
pub const DIAGNOSES_MAX: usize = 20;

/// Returns every workload and node, and the cluster.
pub fn all_subjects(state: &State) -> Vec<CouncilSubject> {
    let workloads = state
        .workloads
        .keys()
        .cloned()
        .map(CouncilSubject::Workload);
    workloads
        .chain(state.nodes.keys().copied().map(CouncilSubject::Node))
        .chain([CouncilSubject::Cluster])
        .collect()
}

/// Calls `read` on a blocking thread, because reading the history blocks. A panic in `read` continues in the caller.
pub async fn read_sources<T: Send + 'static>(
    state: Arc<State>,
    telemetry: &Telemetry,
    now: Timestamp,
    read: impl FnOnce(Sources<'_>) -> T + Send + 'static,
) -> T {
    let telemetry = telemetry.clone();
    let task = tokio::task::spawn_blocking(move || {
        let observation = telemetry.latest(now);
        let history =
            |subject: &Measured, gauges: &[Gauge], from: Timestamp, to: Timestamp, step: Span| {
                telemetry.history(subject, gauges, from, to, step)
            };
        read(Sources {
            state: &state,
            observation: observation.as_deref(),
            history: &history,
            now,
        })
    });
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Only the shutdown of the runtime cancels a blocking task, and it drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Deliberates on `subjects` and commits the changes. Returns a summary and the subjects that were not skipped.
pub async fn run_round(
    store: &Store,
    agents: &dyn AgentCalls,
    telemetry: &Telemetry,
    subjects: Vec<CouncilSubject>,
) -> Result<(CouncilRound, Vec<CouncilSubject>), ProposeError> {
    let state = store.state();
    let now = store.env.clock.now();
    let (subjects, suspects) = read_sources(state.clone(), telemetry, now, move |sources| {
        select_suspects(sources, subjects)
    })
    .await;
    let findings = join_all(
        suspects
            .iter()
            .map(|key| diagnose(&state, agents, telemetry, key, now)),
    )
    .await;
    let mut findings: BTreeMap<_, _> = suspects.into_iter().zip(findings).collect();
    let ((commands, round), subjects) = read_sources(state, telemetry, now, move |sources| {
        let mut changes = Changes::default();
        for subject in &subjects {
            let findings = subject
                .workload()
                .and_then(|key| findings.remove(key))
                .unwrap_or_default();
            changes.add(
                sources.state,
                council::snapshot(sources, subject.clone(), findings),
            );
        }
        (changes.into_commands(sources.state), subjects)
    })
    .await;
    for change in commands {
        store.propose(Command::Council(change)).await?;
    }
    Ok((round, subjects))
}

/// Returns the subjects to deliberate on, and the workloads among them that need a diagnosis. A workload with symptoms
/// is skipped if it cannot get one, because it would look healthy.
fn select_suspects(
    sources: Sources<'_>,
    mut subjects: Vec<CouncilSubject>,
) -> (Vec<CouncilSubject>, Vec<WorkloadKey>) {
    let health = Health::new(sources.state, sources.observation, sources.now);
    let mut suspects = Vec::new();
    subjects.retain(|subject| {
        let Some(key) = subject
            .workload()
            .filter(|key| urgency(&health, key).is_some())
        else {
            return true;
        };
        let is_selected = suspects.len() < DIAGNOSES_MAX;
        suspects.extend(is_selected.then(|| key.clone()));
        is_selected
    });
    (subjects, suspects)
}
