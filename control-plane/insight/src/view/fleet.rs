//! Aggregate counts of workloads and nodes, for overviews of clusters of any size.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::v1 as api;
use optimus_api_types::v1::WorkloadPhase;
use optimus_common::WorkloadKey;
use optimus_common::protocol::Phase;
use optimus_core::state::{Alloc, Release, State, Workload};

use super::jobs::job_problem;
use super::problems::workload_problems;
use super::summary::SummaryCache;
use crate::problems::Health;
use crate::problems::readiness::wanted_and_ready;

/// Number of degraded workloads listed by name.
const DEGRADED_SHOWN: usize = 20;

/// Returns a workload's phase and its desired and ready replica counts, without computing reasons. `release` is the
/// target release.
pub(super) fn phase(
    state: &State,
    row: &Workload,
    release: Option<&Arc<Release>>,
    live: &[&Arc<Alloc>],
) -> (WorkloadPhase, u32, u32) {
    let (wanted, ready) = wanted_and_ready(state, row, release, live);
    let is_deploying = row
        .deployment
        .and_then(|id| state.deployments.get(&id))
        .is_some_and(|d| !d.phase.is_final());
    let is_building = || {
        let held = state
            .held_deployment(row)
            .and_then(|held| state.release(&row.key, held.release));
        held.is_some_and(|release| release.is_unbuilt())
    };
    let failing = job_problem(state, row, release).is_some();
    let phase = match (row.stopped, is_deploying, ready >= wanted && !failing) {
        (true, ..) if is_building() => WorkloadPhase::Deploying,
        (true, ..) => WorkloadPhase::Stopped,
        (_, true, _) => WorkloadPhase::Deploying,
        (_, _, true) => WorkloadPhase::Ready,
        _ => WorkloadPhase::Degraded,
    };
    (phase, wanted, ready)
}

fn phase_name(phase: WorkloadPhase) -> &'static str {
    match phase {
        WorkloadPhase::Ready => "ready",
        WorkloadPhase::Deploying => "deploying",
        WorkloadPhase::Degraded => "degraded",
        WorkloadPhase::Stopped => "stopped",
    }
}

/// Summarizes the visible workloads and all nodes.
pub fn fleet(
    health: &Health<'_>,
    summaries: &SummaryCache,
    is_visible: impl Fn(&WorkloadKey) -> bool,
) -> api::FleetSummary {
    let Health { state, now, .. } = *health;
    let mut summary = api::FleetSummary {
        index: state.index,
        ..api::FleetSummary::default()
    };
    let mut replicas_by_phase = [0; Phase::ALL.len()];
    for (row, workload_summary) in summaries.all(state).filter(|(row, _)| is_visible(&row.key)) {
        let wanted = workload_summary.copies_wanted;
        let ready = workload_summary.copies_ready;
        replicas_by_phase
            .iter_mut()
            .zip(workload_summary.copies)
            .for_each(|(sum, count)| *sum += count);
        *summary
            .workloads
            .entry(phase_name(workload_summary.phase).into())
            .or_default() += 1;
        summary.replicas_desired += wanted;
        summary.replicas_ready += ready.min(wanted);
        summary.deployments_running += workload_summary.deployments;
        let problems = workload_problems(health, row, workload_summary);
        if let Some(worst) = problems.into_iter().find(|problem| !problem.is_notice()) {
            if summary.unhealthy.len() < DEGRADED_SHOWN {
                let reason = super::workload(state, row, now)
                    .reason
                    .map(|reason| reason.title)
                    .or(Some(worst.summary));
                summary.unhealthy.push(api::DegradedWorkload {
                    key: row.key.clone(),
                    replicas_desired: wanted,
                    replicas_ready: ready,
                    reason,
                });
            } else {
                summary.unhealthy_more += 1;
            }
        }
    }
    let replicas_by_phase = Phase::ALL
        .into_iter()
        .zip(replicas_by_phase)
        .filter(|(_, count)| *count > 0);
    summary.replicas = replicas_by_phase
        .map(|(phase, count)| (format!("{phase:?}").to_lowercase(), count))
        .collect();
    for node in state.nodes.values() {
        let phase = match (node.up, node.drain.is_some(), node.cordoned) {
            (false, ..) => "down",
            (_, true, _) => "draining",
            (_, _, true) => "cordoned",
            _ => "up",
        };
        *summary.nodes.entry(phase.into()).or_default() += 1;
    }
    summary
}

/// Counts the visible workloads, grouped by one property.
pub fn summarize(
    state: &State,
    by: api::GroupBy,
    summaries: &SummaryCache,
    is_visible: impl Fn(&WorkloadKey) -> bool,
) -> BTreeMap<String, api::WorkloadGroup> {
    let mut groups: BTreeMap<String, api::WorkloadGroup> = BTreeMap::new();
    for (row, workload_summary) in summaries.all(state).filter(|(row, _)| is_visible(&row.key)) {
        let name = match by {
            api::GroupBy::Phase => phase_name(workload_summary.phase).to_owned(),
            api::GroupBy::Project => row.key.project.to_string(),
            api::GroupBy::Environment => row.key.environment.to_string(),
            api::GroupBy::Kind => state
                .release(&row.key, row.release)
                .map_or("unknown", |release| release.spec.kind.as_str())
                .to_owned(),
        };
        let group = groups.entry(name).or_default();
        group.workloads += 1;
        group.replicas_desired += workload_summary.copies_wanted;
        group.replicas_ready += workload_summary
            .copies_ready
            .min(workload_summary.copies_wanted);
    }
    groups
}
