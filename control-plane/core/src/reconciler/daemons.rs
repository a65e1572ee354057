//! Reconciles daemons, which run one replica on every matching node.
//!
//! A daemon follows nodes as they join and leave. An update proceeds a few nodes at a time and stops the old replica
//! before starting the new one, so a node never runs two.
//!
//! Each node has its own slot: that of its newest allocation, or else the lowest slot that no allocation record uses.
//! `logger-3` therefore stays on its node as long as any record of it is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::reason::InfeasibleReason;
use optimus_common::{AllocId, NodeId, Reason, Timestamp};

use super::gate::RolloutGate;
use super::{ENDED_ALLOCS_KEPT, ReconcilePass, retry_at};
use crate::deployments::{RESTARTS_MAX, deadline_at, failed_too_often};
use crate::future_timestamps::wait_ends_at;
use crate::scheduler::{self, PlacementRequest, check_constraints, daemon_nodes};
use crate::state::{
    Alloc, Deployment, DeploymentStep, Node, Placement, Release, State, Workload,
    can_update_in_place, is_node_reachable,
};

/// Rollout progress of a daemon on one node.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum NodeProgress {
    /// The replica of the target release has been ready for long enough.
    Settled,
    /// A replica is starting or stopping.
    Moving,
    /// Another release is running. `serving` is set if it is ready.
    Old { serving: bool },
    /// The node has no replica.
    Empty,
    /// The target release does not fit. Another release may keep running there.
    NoCapacity,
}

/// Lists the nodes that lack their daemon replica, each with the reason.
pub(super) fn unplaced(
    state: &State,
    workload: &Workload,
    now: Timestamp,
    limit: usize,
) -> Vec<(u32, Reason)> {
    let Some(release) = state.release(&workload.key, workload.release) else {
        return vec![];
    };
    let slots = NodeSlots::new(state, workload);
    let missing = daemon_nodes(state, workload, release).filter_map(|node| {
        let why = match state
            .replicas_on(node.id)
            .find(|a| a.key == workload.key && !a.has_ended())
        {
            None => scheduler::fits(state, node.id, &workload.key, &release.spec, None, now).err(),
            Some(replica) => Some(replacement_blocker(state, node, replica, release, now)?),
        };
        let index = slots.of_node.get(&node.id).copied().unwrap_or(u32::MAX);
        Some((
            index,
            why.map_or(Reason::Starting, |why| Reason::DaemonNodeMismatch {
                node: node.facts.name.clone(),
                why: scheduler::decisive_failure(
                    state,
                    node,
                    &workload.key,
                    &release.spec,
                    why,
                    now,
                ),
            }),
        ))
    });
    missing.take(limit).collect()
}

/// Returns why `release` cannot replace the allocation of another release. Returns `None` if the node only waits for
/// its turn or already runs `release`.
fn replacement_blocker(
    state: &State,
    node: &Node,
    replica: &Alloc,
    release: &Release,
    now: Timestamp,
) -> Option<InfeasibleReason> {
    let current = state
        .release(&replica.key, replica.release)
        .filter(|current| current.number != release.number && !node.cordoned)?;
    let remaining = scheduler::allocated_resources(state, node.id).without(replica, &current.spec);
    let fits = scheduler::fits_with(node, &remaining, &release.spec, None, now);
    fits.and_then(|()| scheduler::check_conditions(state, node, &release.spec))
        .err()
}

/// Returns how many nodes are updated at once: a percentage of the matching nodes, rounded up, or a fixed number.
pub fn daemon_parallelism(release: &Release, matching: usize) -> usize {
    let update = &release.spec.update;
    match update.percent {
        Some(percent) => (matching * percent as usize).div_ceil(100).max(1),
        None => update.parallel.max(1) as usize,
    }
}

/// The slots in use, by node.
struct NodeSlots {
    of_node: BTreeMap<NodeId, u32>,
    used: BTreeSet<u32>,
}

impl NodeSlots {
    fn new(state: &State, workload: &Workload) -> Self {
        let mut newest: BTreeMap<NodeId, (AllocId, u32)> = BTreeMap::new();
        let mut used = BTreeSet::new();
        for alloc in state.allocs_of(&workload.key) {
            used.insert(alloc.index);
            let latest = newest.entry(alloc.node).or_insert((alloc.id, alloc.index));
            *latest = (*latest).max((alloc.id, alloc.index));
        }
        NodeSlots {
            of_node: newest
                .into_iter()
                .map(|(node, (_, index))| (node, index))
                .collect(),
            used,
        }
    }

    fn get_or_assign(&mut self, node: NodeId) -> u32 {
        if let Some(index) = self.of_node.get(&node) {
            return *index;
        }
        let index = (0..)
            .zip(&self.used)
            .find(|(free, used)| free != *used)
            .map_or(self.used.len() as u32, |(free, _)| free);
        self.used.insert(index);
        self.of_node.insert(node, index);
        index
    }
}

impl<'a> ReconcilePass<'a> {
    pub(super) fn reconcile_daemon(&mut self, workload: &'a Workload, release: &'a Arc<Release>) {
        self.prune_daemon_allocs(workload);
        if workload.stopped {
            return self.stop_all(workload);
        }
        let state = self.state;
        let mut slots = NodeSlots::new(state, workload);
        let mut allocs_by_node: BTreeMap<NodeId, Vec<&Arc<Alloc>>> = BTreeMap::new();
        for alloc in state.allocs_of(&workload.key).filter(|a| !a.has_ended()) {
            allocs_by_node.entry(alloc.node).or_default().push(alloc);
        }
        let deployment = workload
            .deployment
            .and_then(|id| state.deployments.get(&id))
            .filter(|d| !d.phase.is_final());
        let RolloutGate {
            is_waiting,
            is_held,
            previous,
        } = self.open_rollout(workload, release, None);
        for (node, node_allocs) in &allocs_by_node {
            let Some(row) = state.nodes.get(node) else {
                continue;
            };
            for alloc in node_allocs.iter().filter(|a| a.run) {
                let checked_release = if is_held {
                    state.release(&alloc.key, alloc.release)
                } else {
                    Some(release)
                };
                if alloc.migrate {
                    self.stop(
                        alloc,
                        Reason::Drained {
                            node: row.facts.name.clone(),
                        },
                    );
                } else if let Some(why) = checked_release
                    .and_then(|checked_release| check_constraints(row, &checked_release.spec).err())
                {
                    self.stop(
                        alloc,
                        Reason::DaemonNodeMismatch {
                            node: row.facts.name.clone(),
                            why,
                        },
                    );
                }
            }
        }
        if is_waiting && previous.is_none() {
            return; // A first release has nothing to run yet.
        }
        let release_to_place = previous.unwrap_or(release);
        let rolling_back = deployment.is_some_and(|d| d.phase == DeploymentPhase::RollingBack);
        let mut node_states = Vec::new();
        let mut old = Vec::new();
        for node in daemon_nodes(state, workload, release_to_place) {
            if self.is_full() {
                return self.wake(self.now);
            }
            let node_allocs = allocs_by_node.get(&node.id).map_or(&[][..], Vec::as_slice);
            let mut node_state = self.node_progress(release, node_allocs, is_held);
            if node_state == NodeProgress::Empty
                && !self.is_in_backoff(
                    workload,
                    release_to_place,
                    slots.of_node.get(&node.id).copied(),
                )
            {
                node_state = self.place_on_node(
                    workload,
                    release_to_place,
                    node.id,
                    slots.get_or_assign(node.id),
                );
            }
            if let NodeProgress::Old { serving } = node_state {
                // A cordoned node cannot get a replacement, so its replica keeps running and the update skips the node.
                if node.cordoned {
                    continue;
                }
                // The old replica also keeps running where the release does not fit, unless it is being rolled back and
                // is not serving.
                match is_held
                    || rolling_back && !serving
                    || self.fits_after_stop(node_allocs, release)
                {
                    true => old.push((serving, node_allocs)),
                    false => node_state = NodeProgress::NoCapacity,
                }
            }
            node_states.push(node_state);
        }
        let moving = node_states
            .iter()
            .filter(|p| matches!(p, NodeProgress::Moving | NodeProgress::Empty))
            .count();
        let may_move = if is_held {
            0
        } else {
            daemon_parallelism(release, node_states.len()).saturating_sub(moving)
        };
        old.sort_by_key(|(serving, _)| *serving); // Replicas that are not serving go first.
        for (_, node_allocs) in old.into_iter().take(may_move) {
            for alloc in node_allocs.iter().filter(|a| a.run) {
                self.stop(
                    alloc,
                    Reason::Replaced {
                        release: release.number,
                    },
                );
            }
        }
        if let Some(deployment) = deployment.filter(|_| !is_held) {
            self.advance_daemon_deployment(workload, deployment, &node_states);
        }
    }

    /// Determines one node's progress and stops surplus allocations. If `is_held` is set, no replica is updated in
    /// place.
    fn node_progress(
        &mut self,
        release: &Release,
        node_allocs: &[&Arc<Alloc>],
        is_held: bool,
    ) -> NodeProgress {
        let mut on_target = Vec::new();
        let mut old = Vec::new();
        let mut leaving = false;
        for &alloc in node_allocs {
            if !alloc.run || alloc.migrate {
                leaving = true;
            } else if alloc.phase().is_terminal() {
                let reason = alloc
                    .status
                    .as_ref()
                    .and_then(|s| s.reason.clone())
                    .unwrap_or(Reason::StopRequested);
                self.stop(alloc, reason);
                leaving = true;
            } else if alloc.release == release.number {
                on_target.push(alloc);
            } else {
                old.push(alloc);
            }
        }
        if let Some((keep, surplus)) = on_target.split_last() {
            for alloc in surplus.iter().chain(&old) {
                self.stop(
                    alloc,
                    Reason::Replaced {
                        release: release.number,
                    },
                );
            }
            let proven = keep.is_ready() && !keep.awaits_limits(&release.spec);
            return match keep
                .status
                .as_ref()
                .filter(|_| proven)
                .and_then(|s| s.ready_since)
            {
                Some(since) => {
                    self.settle_at(wait_ends_at(since, release.spec.update.min_ready, self.now))
                }
                None => NodeProgress::Moving,
            };
        }
        if let Some((keep, surplus)) = old.split_last() {
            for alloc in surplus {
                self.stop(
                    alloc,
                    Reason::Replaced {
                        release: release.number,
                    },
                );
            }
            if !is_held && can_adopt(self.state, keep, release) {
                self.outcome.plan.adopt.push((keep.id, release.number));
                return NodeProgress::Moving;
            }
            return NodeProgress::Old {
                serving: old.iter().any(|a| a.is_ready()),
            };
        }
        if leaving {
            NodeProgress::Moving
        } else {
            NodeProgress::Empty
        }
    }

    /// Returns whether the slot is in backoff after recent failures.
    pub(super) fn is_in_backoff(
        &mut self,
        workload: &Workload,
        release: &Release,
        index: Option<u32>,
    ) -> bool {
        let failures =
            index.and_then(|index| self.state.failures.get(&(workload.key.clone(), index)));
        let next_attempt = failures
            .and_then(|f| f.for_release(release.number))
            .map_or(Timestamp(0), |f| retry_at(f, self.now));
        if next_attempt > self.now {
            self.wake(next_attempt);
        }
        next_attempt > self.now
    }

    /// Returns whether `release` would fit on the node once the old replica has stopped.
    pub(super) fn fits_after_stop(
        &mut self,
        node_allocs: &[&Arc<Alloc>],
        release: &Release,
    ) -> bool {
        let state = self.state;
        let Some(old) = node_allocs.iter().find(|a| a.run) else {
            return true;
        };
        let Some(old_release) = state.release(&old.key, old.release) else {
            return true;
        };
        let request = PlacementRequest {
            key: &old.key,
            spec: &release.spec,
            alloc: old.id,
            avoid_nodes: &[],
        };
        self.view()
            .fits_instead_with_preemption(old, old_release, request)
    }

    fn settle_at(&mut self, at: Timestamp) -> NodeProgress {
        if self.now >= at {
            return NodeProgress::Settled;
        }
        self.wake(at);
        NodeProgress::Moving
    }

    /// Places a replica on an empty node, or preempts others to free capacity for it.
    pub(super) fn place_on_node(
        &mut self,
        workload: &Workload,
        release: &Release,
        node: NodeId,
        index: u32,
    ) -> NodeProgress {
        let alloc = (self.new_id)();
        let request = PlacementRequest {
            key: &workload.key,
            spec: &release.spec,
            alloc,
            avoid_nodes: &[],
        };
        let view = self.view();
        let Ok(ports) = view.place_on(node, request) else {
            let preemption = view.plan_preemption_on(node, request);
            return if self.preempt(preemption, workload) {
                NodeProgress::Moving
            } else {
                NodeProgress::NoCapacity
            };
        };
        let placement = Placement {
            alloc,
            key: workload.key.clone(),
            index,
            release: release.number,
            node,
            ports,
        };
        self.outcome.plan.place.push(placement);
        NodeProgress::Moving
    }

    /// Advances a daemon's deployment. It succeeds once every node has settled, except for nodes without capacity,
    /// which are shown as missing.
    fn advance_daemon_deployment(
        &mut self,
        workload: &Workload,
        deployment: &Deployment,
        node_states: &[NodeProgress],
    ) {
        let id = deployment.id;
        let settled = node_states
            .iter()
            .filter(|p| **p == NodeProgress::Settled)
            .count() as u32;
        let startup = self.check_startup(deployment);
        let open = startup.pending_until.is_some()
            || node_states
                .iter()
                .any(|p| !matches!(p, NodeProgress::Settled | NodeProgress::NoCapacity));
        let deadline_at = startup.extend(deadline_at(self.state, deployment));
        let rolling_back = deployment.phase == DeploymentPhase::RollingBack;
        let is_fatal = startup.has_failed
            || !rolling_back
                && self
                    .state
                    .allocs_of(&workload.key)
                    .any(|a| fails_deployment(self.state, deployment, a));
        let step = if !open && (settled > 0 || node_states.is_empty()) {
            if rolling_back {
                DeploymentStep::RolledBack { id }
            } else {
                DeploymentStep::Succeed { id }
            }
        } else if settled > deployment.progress {
            DeploymentStep::Progress { id, ready: settled }
        } else if self.now >= deadline_at || is_fatal {
            DeploymentStep::Fail {
                id,
                reason: self.failure_reason(workload, deployment, is_fatal),
            }
        } else {
            return self.wake(deadline_at);
        };
        self.outcome.plan.deployments.push(step);
    }

    pub(super) fn failure_reason(
        &self,
        workload: &Workload,
        deployment: &Deployment,
        is_fatal: bool,
    ) -> Reason {
        let is_unready = |a: &&Arc<Alloc>| a.release == deployment.release && !a.is_ready();
        let reported = self
            .state
            .allocs_of(&workload.key)
            .filter(is_unready)
            .filter_map(|a| Some((a, a.status.as_ref()?.diagnosis()?)));
        let worst = reported
            .filter(|(_, reason)| !reason.is_benign())
            .min_by_key(|(a, _)| !fails_deployment(self.state, deployment, a));
        let (replica, last) = match worst {
            Some((replica, last)) => (Some(replica.name()), Some(last)),
            None => (
                None,
                super::unplaced_slots(self.state, workload, self.now, 1)
                    .pop()
                    .map(|(_, reason)| reason),
            ),
        };
        match last {
            Some(last) if is_fatal => last,
            last => Reason::DeadlinePassed {
                deadline: deployment.deadline,
                replica,
                last: last.map(Box::new),
            },
        }
    }

    fn prune_daemon_allocs(&mut self, workload: &Workload) {
        let mut ended: BTreeMap<u32, Vec<AllocId>> = BTreeMap::new();
        for alloc in self
            .state
            .allocs_of(&workload.key)
            .filter(|a| a.has_ended())
        {
            ended.entry(alloc.index).or_default().push(alloc.id);
        }
        for oldest_first in ended.values() {
            self.outcome
                .plan
                .forget
                .extend(oldest_first.iter().rev().skip(ENDED_ALLOCS_KEPT));
        }
    }
}

/// Returns whether the allocation can switch to `release` without a restart and still fits on its node.
pub(super) fn can_adopt(state: &State, alloc: &Alloc, release: &Release) -> bool {
    let current = state
        .release(&alloc.key, alloc.release)
        .filter(|current| can_update_in_place(state, current, release));
    current
        .is_some_and(|current| scheduler::fits_resized(state, alloc, &current.spec, &release.spec))
}

pub(super) fn fails_deployment(state: &State, deployment: &Deployment, alloc: &Alloc) -> bool {
    if alloc.release != deployment.release
        || alloc.created_at < deployment.created_at
        || !is_node_reachable(state, alloc)
    {
        return false;
    }
    let refused = matches!(
        alloc.status.as_ref().and_then(|s| s.reason.as_ref()),
        Some(Reason::LimitNotEnforceable { .. })
    );
    let release = state
        .release(&alloc.key, alloc.release)
        .filter(|_| refused && alloc.run);
    let unfit = release.is_some_and(|release| alloc.awaits_limits(&release.spec));
    let crashes = alloc.run
        && alloc
            .status
            .as_ref()
            .is_some_and(|s| !s.ready && s.restarts >= RESTARTS_MAX);
    unfit || crashes || failed_too_often(state, deployment, alloc.index)
}
