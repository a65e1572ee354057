//! Detects replicas that are missing or not ready, and jobs that fail or cannot run.

use std::sync::Arc;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Reason, Span, Timestamp};
use optimus_core::state::{Alloc, Node, Release, State, Workload, is_node_reachable};
use optimus_core::{jobs, reconciler, standby};

use super::readiness::{allocation_reason, failed_runs, live_allocs, wanted_and_ready};
use super::{Health, codes, flapping, stalled_jobs, symptom};

/// A node that has been down for longer is not taken for the cause of a new problem.
const DEAD_NODE_BLAMED_FOR: Span = Span::secs(900);
/// A rollout that stops the only replica first may leave a service without one for this long after its last progress.
const ROLLOUT_GAP_MAX: Span = Span::secs(30);

/// A workload with its target release and its allocations that have not ended.
pub(crate) struct WorkloadFacts<'a> {
    pub(super) state: &'a State,
    pub row: &'a Workload,
    pub release: &'a Release,
    pub allocs: Vec<&'a Arc<Alloc>>,
    pub wanted: u32,
    pub ready: u32,
}

impl<'a> WorkloadFacts<'a> {
    /// Returns `None` for a workload that is being removed.
    pub fn new(state: &'a State, row: &'a Workload) -> Option<Self> {
        let release = state
            .release(&row.key, row.release)
            .filter(|_| !row.removing)?;
        let mut allocs = live_allocs(state, row);
        allocs.retain(|alloc| !alloc.is_release_step());
        let (wanted, ready) = wanted_and_ready(state, row, Some(release), &allocs);
        Some(WorkloadFacts {
            state,
            row,
            release,
            allocs,
            wanted,
            ready,
        })
    }

    /// Returns whether the workload is not meant to run.
    pub fn is_idle(&self) -> bool {
        self.row.stopped
            || self.row.deployment.is_none()
            || (self.release.spec.kind == Kind::Service && self.wanted == 0)
    }

    /// Returns whether the autoscaler has scaled the service to zero, so that the next request will start it.
    pub fn is_asleep(&self) -> bool {
        self.wanted == 0 && !self.row.stopped && self.row.autoscaling.is_some()
    }

    /// Returns the replicas that should run and whose node is up.
    pub fn replicas(&self) -> impl Iterator<Item = &Alloc> {
        self.allocs
            .iter()
            .map(|alloc| Arc::as_ref(alloc))
            .filter(|alloc| alloc.run && is_node_reachable(self.state, alloc))
    }

    /// Returns whether any replica can serve requests. One that is being replaced does so until it stops.
    pub fn is_serving(&self) -> bool {
        // A ready standby serves no client.
        if let Some(is_up) = standby::is_primary_up(self.state, &self.row.key) {
            return is_up;
        }
        self.allocs
            .iter()
            .any(|alloc| alloc.is_ready() && is_node_reachable(self.state, alloc))
    }

    /// Returns a node that has recently gone down with one of the workload's replicas.
    pub fn dead_node(&self, now: Timestamp) -> Option<&'a Node> {
        let state = self.state;
        let mut nodes = self
            .allocs
            .iter()
            .filter_map(|alloc| state.nodes.get(&alloc.node));
        nodes
            .find(|node| !node.up && now.since(node.changed_at) < DEAD_NODE_BLAMED_FOR)
            .map(|node| &**node)
    }

    pub(super) fn is_deploying(&self, now: Timestamp) -> bool {
        let deployment = self
            .row
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        deployment.is_some_and(|d| !d.phase.is_final() && now < d.progress_at + d.deadline)
    }

    /// Returns whether a service that ran before its rollout has been without a ready replica for too long.
    fn is_down_in_rollout(&self, now: Timestamp) -> bool {
        let deployment = self
            .row
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        !self.is_serving()
            && deployment.is_some_and(|d| {
                d.from_release.is_some() && now.since(d.progress_at) >= ROLLOUT_GAP_MAX
            })
    }

    /// Returns why a replica cannot be placed, unless it may only be waiting for another one to stop.
    fn unplaced(&self, health: &Health<'_>) -> Option<Reason> {
        let is_stopping = |alloc: &&Arc<Alloc>| !alloc.run && is_node_reachable(self.state, alloc);
        if self.replicas().count() >= self.wanted as usize || self.allocs.iter().any(is_stopping) {
            return None;
        }
        let (_, reason) = health.search_nodes(|| {
            reconciler::unplaced_slots(self.state, self.row, health.now, 1).pop()
        })?;
        Some(reason)
    }
}

pub(super) fn problems(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Vec<Problem> {
    let found = match facts.release.spec.kind {
        Kind::Job => [
            job_failed(facts).or_else(|| stalled_jobs::problem(health.state, facts, health.now)),
            job_blocked(health, facts),
        ],
        _ => [
            not_ready(health, facts).or_else(|| flapping::problem(health, facts)),
            warning(facts),
        ],
    };
    found.into_iter().flatten().collect()
}

fn not_ready(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let WorkloadFacts {
        state,
        row,
        wanted,
        ready,
        ..
    } = *facts;
    if ready >= wanted {
        return None;
    }
    let dead_node = facts.dead_node(health.now);
    let is_failing = dead_node.is_some()
        || facts
            .replicas()
            .any(|alloc| alloc.phase() == Phase::Backoff);
    let unplaced = facts.unplaced(health);
    let is_deploying = facts.is_deploying(health.now) && !facts.is_down_in_rollout(health.now);
    // Replicas that start normally also fail their first health checks.
    if is_deploying && !is_failing && unplaced.as_ref().is_none_or(Reason::is_benign) {
        return None;
    }
    let is_starting = is_deploying && (row.stable.is_none() || !is_failing);
    let (code, severity) = if is_starting || facts.is_serving() {
        (codes::REPLICAS_NOT_READY, ProblemSeverity::Warning)
    } else {
        (codes::UNAVAILABLE, ProblemSeverity::Critical)
    };
    let counts = format!("{ready} of {wanted} replicas are ready");
    let node = dead_node.map(|node| node.facts.name.clone());
    let problem = match &node {
        Some(name) => symptom(
            code,
            &row.key,
            format!("{counts}: node {name} is down"),
            None,
        ),
        None => {
            let waiting = facts.allocs.iter().filter(|alloc| {
                alloc.run && !(alloc.is_ready() && is_node_reachable(state, alloc))
            });
            let reasons = waiting
                .filter_map(|alloc| allocation_reason(state, alloc))
                .chain(unplaced);
            symptom(
                code,
                &row.key,
                counts,
                reasons.min_by_key(Reason::is_benign).as_ref(),
            )
        }
    };
    Some(Problem {
        severity,
        node,
        ..problem
    })
}

/// Reports the fault of a replica that is still ready, such as a full log disk.
fn warning(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    facts
        .replicas()
        .filter(|alloc| alloc.is_ready() && !alloc.is_completed())
        .find_map(|alloc| {
            let reason = alloc
                .status
                .as_ref()?
                .reason
                .as_ref()
                .filter(|reason| !reason.is_benign())?;
            let mut problem = symptom(
                codes::REPLICA_WARNING,
                &alloc.key,
                alloc.name(),
                Some(reason),
            );
            if matches!(reason, Reason::FilesChanged { .. }) {
                problem.severity = ProblemSeverity::Notice;
            }
            Some(problem)
        })
}

/// Reports a failed run until a later one succeeds, however rarely the job runs.
fn job_failed(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let failed: Vec<_> = failed_runs(facts.state, facts.row).collect();
    let last = failed.first()?;
    let summary = format!("run {} failed", last.number);
    let mut problem = symptom(
        codes::JOB_FAILED,
        &facts.row.key,
        summary,
        last.reason.as_ref(),
    );
    problem.since = failed.last()?.ended_at;
    if failed.len() > 1 {
        problem
            .evidence
            .push(format!("the last {} runs failed", failed.len()));
    }
    Some(problem)
}

fn job_blocked(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let WorkloadFacts {
        state,
        row,
        release,
        ..
    } = *facts;
    let reason = jobs::unmet_precondition(state, row, release, health.now)
        .or_else(|| facts.unplaced(health).filter(|_| facts.ready == 0))
        .filter(|reason| !reason.is_benign())?;
    Some(symptom(
        codes::REPLICAS_NOT_READY,
        &row.key,
        "the job cannot run".to_owned(),
        Some(&reason),
    ))
}
