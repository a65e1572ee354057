//! Preflight checks: determine whether a release can run before any replica is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::TRIAL_LABEL;
use optimus_common::spec::{Kind, PULL_DURATION_MAX};
use optimus_common::{Bytes, DeploymentId, NodeId, Reason, Span, Timestamp, WorkloadKey};

use super::dependencies::{failed_dependency, returning_dependent, unready_dependency};
use super::fetch_timeout;
use crate::scheduler;
use crate::state::{AllocatedResources, Deployment, DeploymentTrigger, Release, State, Workload};

/// Time without progress after which a deployment that can never fit fails. It allows for a node that is just joining.
pub(crate) const NEVER_FITS_GRACE: Span = Span::secs(3);

/// Facts that the leader holds in memory, outside the replicated state.
#[derive(Debug, Clone, Default)]
pub struct LeaderObservations {
    /// Status of each [`PrefetchTask`]. `None` if agents cannot be queried; replicas then fetch when they start.
    pub fetched: Option<BTreeMap<(DeploymentId, NodeId), PrefetchResult>>,
    /// Nodes that have been down for [`FENCED_AFTER`](optimus_common::lease::FENCED_AFTER), so no exclusive replica
    /// still runs there.
    pub fenced: BTreeSet<NodeId>,
    /// How long this leader has seen each node as down, on its own clock.
    pub down_for: BTreeMap<NodeId, Span>,
    /// When this leader began to watch replicas for the startup check. `None` turns the check off, as in a dry run.
    pub checks_startup_since: Option<Timestamp>,
    /// End-to-end tests divide the times of the startup check by this factor. Zero counts as one.
    pub startup_check_speedup: u32,
    /// See [`super::ErrorWatch::suspects`].
    pub suspects: BTreeSet<DeploymentId>,
    /// The latest measurements of the nodes and replicas.
    pub usage: Option<Arc<crate::observation::Observation>>,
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
    let Some(fetched) = observations
        .fetched
        .as_ref()
        .filter(|_| deployment.from_release.is_some() && fetch_timeout(&release.spec).is_some())
    else {
        return PrefetchStatus::default();
    };
    let can_fetch = |id: &NodeId| {
        state
            .nodes
            .get(id)
            .is_some_and(|n| n.up && scheduler::check_disk(state, n).is_ok())
    };
    let runs = state
        .allocs_of(&release.key)
        .filter(|a| a.run && a.is_ready());
    let nodes: BTreeSet<NodeId> = runs.map(|a| a.node).filter(can_fetch).collect();
    let mut pending = Vec::new();
    let mut blocker = None;
    let mut any_done = false;
    for node in nodes {
        let name = || {
            state
                .nodes
                .get(&node)
                .map_or_else(|| node.to_string(), |n| n.facts.name.clone())
        };
        let fetch_error = |error: &String| {
            Some(Reason::Missing {
                what: format!("{}: {error}", name()),
            })
        };
        match fetched.get(&(deployment.id, node)) {
            Some(PrefetchResult::Done) => any_done = true,
            Some(PrefetchResult::Failed(error)) => blocker = fetch_error(error),
            other => {
                pending.push(PrefetchTask {
                    deployment: deployment.id,
                    node,
                });
                blocker = blocker.or(match other {
                    Some(PrefetchResult::Retrying(error)) => fetch_error(error),
                    // The node may still have the code, so its answer is awaited.
                    _ if state.lacks_code(&release.spec) => Some(Reason::Missing {
                        what: format!(
                            "no server has the code of release {}; deploy it again",
                            release.number
                        ),
                    }),
                    _ => Some(Reason::Fetching {
                        done: Bytes(0),
                        total: Bytes(0),
                    }),
                });
            }
        }
    }
    // A failed fetch blocks the deployment only if no node succeeded, because replicas can be placed elsewhere. A database
    // stays with its data.
    let any_done = any_done && release.spec.database.is_none();
    match pending.is_empty() {
        true if any_done => PrefetchStatus::default(),
        none_pending => PrefetchStatus {
            failed: none_pending && blocker.is_some(),
            blocked_by: blocker,
            requests: pending,
        },
    }
}

/// Returns the spec that a deployment's nodes prefetch. A database whose server is configured differently also gets a
/// trial start, so that a mistake does not stop the running one.
pub fn spec_to_prefetch(state: &State, deployment: &Deployment) -> Option<Arc<WorkloadSpec>> {
    let mut spec = state
        .release(&deployment.key, deployment.release)?
        .spec
        .clone();
    let previous =
        (deployment.from_release).and_then(|number| state.release(&deployment.key, number));
    let image = |spec: &WorkloadSpec| spec.container().map(|container| container.image.clone());
    let has_changed = previous.is_some_and(|previous| {
        previous.spec.database != spec.database || image(&previous.spec) != image(&spec)
    });
    if spec.database.is_some() && has_changed && deployment.trigger != DeploymentTrigger::Rollback {
        (Arc::make_mut(&mut spec).labels).insert(TRIAL_LABEL.to_owned(), "1".to_owned());
    }
    Some(spec)
}

/// Returns when to restart the deadline of a deployment whose nodes are still pulling its image. A node aborts a pull
/// that stalls, so one that continues is advancing.
pub(crate) fn prefetch_renewal_at(deployment: &Deployment, release: &Release) -> Option<Timestamp> {
    let timeout = release.spec.container()?.pull_timeout;
    let at = deployment.progress_at + deployment.deadline + Span(timeout.0 / 2);
    let began = deployment.since.unwrap_or(deployment.created_at);
    (at < began + PULL_DURATION_MAX).then_some(at)
}

/// Reports the release's first missing secret.
pub(super) fn secret_missing(state: &State, release: &Release) -> Option<Reason> {
    let name = release
        .spec
        .all_secrets()
        .into_iter()
        .find(|name| state.secret_of(release, name).is_none())?;
    let WorkloadKey {
        project,
        environment,
        ..
    } = &release.key;
    let command = format!("optimus secret set {name} --project {project} --env {environment}");
    Some(Reason::Missing {
        what: format!(
            "secret {name} does not exist in {project}/{environment}; create it: {command}"
        ),
    })
}

/// Returns a precondition that has failed for good, so that waiting for it is pointless.
pub fn failed_precondition(state: &State, release: &Release) -> Option<Reason> {
    match release.override_conflict() {
        Some(conflict) => Some(Reason::Missing {
            what: format!("{conflict}; see `optimus overrides {}`", release.key),
        }),
        None => failed_dependency(state, release),
    }
}

/// Returns the unmet precondition that keeps a release's deployment from starting, if any.
pub fn preflight(
    state: &State,
    workload: &Workload,
    release: &Release,
    now: Timestamp,
) -> Option<Reason> {
    let key = &release.key;
    if let Some(missing) =
        secret_missing(state, release).or_else(|| state.lost_volume_reason(key, &release.spec))
    {
        return Some(missing);
    }
    if let Some(dependency) = failed_precondition(state, release)
        .or_else(|| unready_dependency(state, release, now))
        .or_else(|| returning_dependent(state, release, now))
    {
        return Some(dependency);
    }
    match release.spec.kind {
        Kind::Service => {}
        Kind::Job => return None, // Placement failures are reported per job run.
        Kind::Daemon => {
            // Eligible nodes may join at any time, but do not replace a running daemon with one that fits nowhere.
            let runs = state
                .allocs_of(key)
                .any(|a| a.run && a.release != release.number);
            let fits_nowhere = runs
                && !state
                    .nodes
                    .values()
                    .any(|node| scheduler::check_constraints(node, &release.spec).is_ok());
            return fits_nowhere
                .then(|| scheduler::unschedulable_reason(state, key, &release.spec, now))
                .flatten();
        }
    }
    let fits_when_empty = |node: &crate::state::Node| {
        scheduler::fits_with(
            node,
            &AllocatedResources::default(),
            &release.spec,
            None,
            now,
        )
        .is_ok()
    };
    if workload.replicas > 0 && !state.nodes.values().any(|node| fits_when_empty(node)) {
        return scheduler::unschedulable_reason(state, &workload.key, &release.spec, now);
    }
    None
}

/// Returns whether the deployment is placing a release that would not fit even with the nodes to itself.
pub(crate) fn never_fits(
    state: &State,
    workload: &Workload,
    deployment: &Deployment,
    now: Timestamp,
) -> bool {
    let key = &workload.key;
    let Some(release) = state.release(key, deployment.release) else {
        return false;
    };
    let spec = &release.spec;
    let replicas = match spec.kind {
        Kind::Service => workload.replicas,
        Kind::Daemon => 1,
        Kind::Job => 0,
    };
    let is_placing = deployment.phase <= DeploymentPhase::Placing
        && deployment.paused.is_none()
        && deployment.trigger != DeploymentTrigger::Scale;
    is_placing && !scheduler::could_ever_fit(state, key, spec, replicas, now)
}
