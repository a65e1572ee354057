//! Preflight checks: determine whether a release can run before any replica is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::spec::{Kind, RunOn};
use optimus_common::{Bytes, DeploymentId, NodeId, Reason, Timestamp, WorkloadKey};

use super::{fetch_timeout, serving_replicas};
use crate::scheduler::{self, daemon_nodes};
use crate::state::{AllocatedResources, Deployment, JobRun, Release, RunPhase, State, VolumeKey, Workload};

/// Facts that the leader holds in memory, outside the replicated state.
#[derive(Debug, Clone, Default)]
pub struct LeaderObservations {
    /// Status of each [`PrefetchTask`]. `None` if agents cannot be queried; replicas then fetch when they start.
    pub fetched: Option<BTreeMap<(DeploymentId, NodeId), PrefetchResult>>,
    /// Nodes that have been down for [`FENCED_AFTER`](optimus_common::lease::FENCED_AFTER), so no exclusive replica
    /// still runs there.
    pub fenced: BTreeSet<NodeId>,
}

/// A request for a node to fetch a release's image or artifact before the deployment starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefetchTask {
    pub deployment: DeploymentId,
    pub node: NodeId,
}

/// The result of a prefetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrefetchResult {
    Done,
    /// The fetch failed and will be retried.
    Retrying(String),
    /// The fetch failed and has no retries left.
    Failed(String),
}

/// Prefetch status of a deployment across its nodes.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PrefetchStatus {
    pub blocked_by: Option<Reason>,
    pub failed: bool,
    /// Prefetch requests to send.
    pub requests: Vec<PrefetchTask>,
}

/// Checks whether the nodes that run the previous release have the new release's image or artifact.
///
/// The new replicas will most likely be placed on those nodes. Where an old replica must stop first, nothing would run
/// while an image is being pulled or turns out not to exist.
pub(crate) fn prefetch_status(
    state: &State,
    deployment: &Deployment,
    release: &Release,
    observations: &LeaderObservations,
) -> PrefetchStatus {
    let Some(fetched) =
        observations.fetched.as_ref().filter(|_| deployment.from_release.is_some() && fetch_timeout(&release.spec).is_some())
    else {
        return PrefetchStatus::default();
    };
    let runs = state.allocs_of(&release.key).filter(|a| a.run && a.is_ready());
    let nodes: BTreeSet<NodeId> = runs.map(|a| a.node).filter(|id| state.nodes.get(id).is_some_and(|n| n.up)).collect();
    let (mut pending, mut blocker, mut any_done) = (Vec::new(), None, false);
    for node in nodes {
        let name = || state.nodes.get(&node).map_or_else(|| node.to_string(), |n| n.facts.name.clone());
        let fetch_error = |error: &String| Some(Reason::Missing { what: format!("{}: {error}", name()) });
        match fetched.get(&(deployment.id, node)) {
            Some(PrefetchResult::Done) => any_done = true,
            Some(PrefetchResult::Failed(error)) => blocker = fetch_error(error),
            other => {
                pending.push(PrefetchTask { deployment: deployment.id, node });
                blocker = blocker.or(match other {
                    Some(PrefetchResult::Retrying(error)) => fetch_error(error),
                    _ => Some(Reason::Fetching { done: Bytes(0), total: Bytes(0) }),
                });
            }
        }
    }
    // A failed fetch blocks the deployment only if no node succeeded, because replicas can be placed elsewhere.
    match pending.is_empty() {
        true if any_done => PrefetchStatus::default(),
        none_pending => PrefetchStatus { failed: none_pending && blocker.is_some(), blocked_by: blocker, requests: pending },
    }
}

/// Reports the release's first missing secret.
fn secret_missing(state: &State, release: &Release) -> Option<Reason> {
    let name = release.spec.all_secrets().into_iter().find(|name| state.secret_of(release, name).is_none())?;
    let WorkloadKey { project, environment, .. } = &release.key;
    let command = format!("optimus secret set {name} --project {project} --env {environment}");
    Some(Reason::Missing { what: format!("secret {name} does not exist in {project}/{environment}; create it: {command}") })
}

/// Reports the release's first missing volume. A volume has no node until a user creates it on one.
fn volume_missing(state: &State, release: &Release) -> Option<Reason> {
    let WorkloadKey { project, environment, .. } = &release.key;
    let volumes = release.spec.placement.volumes.iter();
    let mut volumes = volumes.map(|name| VolumeKey { project: project.clone(), environment: environment.clone(), name: name.clone() });
    let volume = volumes.find(|volume| !state.volumes.contains_key(volume))?;
    Some(Reason::Missing { what: format!("volume {volume} does not exist; create it: optimus volume create {volume} --node NODE") })
}

/// Returns the unmet precondition that keeps a release's deployment from starting, if any.
pub fn preflight(state: &State, workload: &Workload, release: &Release, now: Timestamp) -> Option<Reason> {
    let key = &release.key;
    if let Some(missing) = secret_missing(state, release).or_else(|| volume_missing(state, release)) {
        return Some(missing);
    }
    for name in &release.spec.update.after {
        let dependency = WorkloadKey { workload: name.clone(), ..key.clone() };
        if *name != key.workload && !is_ready(state, &dependency, now) {
            return Some(Reason::WaitsFor { workload: name.to_string() });
        }
    }
    match release.spec.kind {
        Kind::Service => {}
        Kind::Job => return None, // Placement failures are reported per job run.
        Kind::Daemon => {
            // Eligible nodes may join at any time, but do not replace a running daemon with one that fits nowhere.
            let runs = state.allocs_of(key).any(|a| a.run && a.release != release.number);
            let fits_nowhere = runs && !state.nodes.values().any(|node| scheduler::check_constraints(node, &release.spec).is_ok());
            return fits_nowhere.then(|| scheduler::unschedulable_reason(state, key, &release.spec, now)).flatten();
        }
    }
    let fits_when_empty =
        |node: &crate::state::Node| scheduler::fits_with(node, &AllocatedResources::default(), &release.spec, None, now).is_ok();
    if workload.copies > 0 && !state.nodes.values().any(|node| fits_when_empty(node)) {
        return scheduler::unschedulable_reason(state, &workload.key, &release.spec, now);
    }
    None
}

/// Returns whether all replicas of a dependency are ready. A job that runs once per release must have succeeded for
/// this release.
fn is_ready(state: &State, key: &WorkloadKey, now: Timestamp) -> bool {
    let Some(workload) = state.workload(key).filter(|w| !w.stopped) else { return false };
    let Some(release) = state.release(key, workload.release) else { return false };
    match release.spec.kind {
        Kind::Service => {
            let up = |node| state.nodes.get(node).is_some_and(|n| n.up);
            let mut ready: Vec<u32> = state.allocs_of(key).filter(|a| a.run && a.is_ready() && up(&a.node)).map(|a| a.index).collect();
            ready.dedup(); // Allocations are ordered by slot.
            ready.len() >= serving_replicas(state, workload) as usize
        }
        // A node without capacity for the daemon does not block dependents.
        Kind::Daemon => daemon_nodes(state, workload, release).all(|node| {
            let mut on_node = state.allocs_on(node.id).filter(|a| a.key == *key && !a.has_ended()).peekable();
            match on_node.peek().is_some() {
                true => on_node.any(|a| a.run && a.is_ready()),
                false => scheduler::fits(state, node.id, key, &release.spec, None, now).is_err(),
            }
        }),
        Kind::Job => {
            let done = |run: &Arc<JobRun>| run.release == release.number && run.phase == RunPhase::Succeeded;
            release.spec.job_runs().on == RunOn::Request || state.runs_of(key).any(done)
        }
    }
}
