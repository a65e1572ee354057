//! Marks a host as down on a copy of the state, and lets the reconciler respond.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::spec::Kind;
use optimus_common::{AllocId, NodeId, RunId, Span, Timestamp, WorkloadKey};
use optimus_core::deployments::LeaderObservations;
use optimus_core::reconciler::reconcile_selected;
use optimus_core::state::{
    ApplyResult, Command, Plan, Proposal, State, VolumeKey, VolumeMoveStep, is_node_reachable,
};
use optimus_core::volume_moves::{FailoverCandidate, FailoverRefusal};
use uuid::Uuid;

use super::hosts::{Host, Topology};

/// Time until a silent node is marked as down, with an allowance for the election of a leader.
pub(super) const DETECTION: Span = Span::secs(10);
/// Maximum number of reconcile passes in each stage. Replicas that are unplaced by then count as not replaced.
const PASSES_MAX: usize = 8;

/// A restore of volumes on another node that the leader would start.
#[derive(Clone)]
pub(super) struct PlannedFailover {
    pub to: NodeId,
    pub delay: Span,
}

/// The cluster before and after the loss of a host.
pub(super) struct Loss<'a> {
    pub topology: &'a Topology<'a>,
    pub host: &'a Host<'a>,
    pub before: &'a State,
    /// Replacements are placed in this state, but have not started.
    pub after: State,
    pub now: Timestamp,
    pub has_quorum: bool,
    /// The workloads that may be affected, including those that replacements preempt.
    pub affected: BTreeSet<WorkloadKey>,
    /// The result for each of the host's volumes that has `backup.failover_after`.
    pub failovers: BTreeMap<VolumeKey, Result<PlannedFailover, FailoverRefusal>>,
    ids: u128,
}

impl<'a> Loss<'a> {
    pub fn simulate(topology: &'a Topology<'a>, host: &'a Host<'a>, now: Timestamp) -> Self {
        let has_quorum = topology.keeps_quorum(host);
        let mut loss = Loss {
            topology,
            host,
            before: topology.state,
            after: topology.state.clone(),
            now,
            has_quorum,
            affected: affected_workloads(topology, host, has_quorum),
            failovers: BTreeMap::new(),
            ids: 0,
        };
        let Some(node) = loss.node() else {
            return loss;
        };
        // No router acknowledges a simulated change, so a preempted replica would never stop.
        loss.after.routers.clear();
        loss.apply(Command::NodeDown { node });
        if loss.why_frozen().is_none() {
            // The stages compete for capacity in this order, because each has a longer delay.
            let mut observations = LeaderObservations::default();
            loss.reconcile(&observations);
            observations.fenced.insert(node);
            loss.reconcile(&observations);
            loss.begin_failovers();
        }
        loss
    }

    pub fn node(&self) -> Option<NodeId> {
        self.host.node.map(|node| node.id)
    }

    /// Returns why the cluster would make no change after the loss, and the remedy.
    pub fn why_frozen(&self) -> Option<(&'static str, &'static str)> {
        if !self.has_quorum {
            return Some((
                "the control plane has no quorum",
                "keep three servers running on separate hosts",
            ));
        }
        self.before.is_in_recovery_hold().then_some((
            "the cluster was restored and makes no changes",
            "run `optimus cluster resume`",
        ))
    }

    /// Returns the time at which the leader notices the loss.
    pub fn detected_at(&self) -> Timestamp {
        self.now + DETECTION
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        let proposal = Proposal {
            at: self.detected_at(),
            request: None,
            command,
        };
        self.after.apply(self.after.index + 1, proposal)
    }

    /// Applies placements and stops. Deployments make no progress, because their new release may not work.
    fn reconcile(&mut self, observations: &LeaderObservations) {
        for _ in 0..PASSES_MAX {
            let state = &self.after;
            let now = self.detected_at();
            let ids = &mut self.ids;
            // A daemon's replica is never replaced on another node.
            let keys = self.affected.iter().filter(|key| {
                let spec = state.target_spec_of(key);
                spec.is_some_and(|spec| spec.kind != Kind::Daemon)
            });
            let mut new_id = || AllocId(next_id(ids));
            let decided = reconcile_selected(state, keys, observations, now, &mut new_id).plan;
            let plan = Plan {
                place: decided.place,
                stop: decided.stop,
                drain: decided.drain,
                ..Plan::default()
            };
            if plan.is_empty() {
                return;
            }
            let stopped: Vec<AllocId> = plan.stop.iter().map(|(id, _)| *id).collect();
            self.apply(Command::Plan(plan));
            stopped.into_iter().for_each(|id| self.report_stopped(id));
        }
    }

    fn report_stopped(&mut self, id: AllocId) {
        let alloc = self.after.allocs.get(&id).cloned();
        let Some(alloc) = alloc.filter(|alloc| is_node_reachable(&self.after, alloc)) else {
            return;
        };
        let status = AllocStatus {
            seq: alloc.status.as_ref().map_or(0, |status| status.seq) + 1,
            phase: Phase::Stopped,
            ..AllocStatus::unknown(id)
        };
        self.affected.insert(alloc.key.clone());
        self.apply(Command::Report {
            node: alloc.node,
            statuses: vec![status],
            gone: vec![],
        });
    }

    /// Starts the failovers one by one, so that each sees the capacity that the earlier ones take.
    fn begin_failovers(&mut self) {
        let mut due: Vec<(Span, WorkloadKey)> = self
            .affected
            .iter()
            .filter_map(|key| {
                let candidate = FailoverCandidate::new(&self.after, key)?;
                (Some(candidate.node.id) == self.node()).then(|| (candidate.delay, key.clone()))
            })
            .collect();
        due.sort();
        for (delay, key) in due {
            let Some(candidate) = FailoverCandidate::new(&self.after, &key) else {
                continue; // It shares its volumes with a service that has already failed over.
            };
            let volume = candidate.volume.clone();
            let expected_at = candidate.node.maintenance_until(self.now);
            let delay = expected_at.map_or(delay, |at| delay.max(at.since(self.now)));
            let planned = candidate.plan(self.detected_at());
            let result = planned.and_then(|mut row| {
                row.id = RunId(next_id(&mut self.ids));
                let to = row.to;
                match self.apply(Command::MoveVolume {
                    key: volume.clone(),
                    id: row.id,
                    step: VolumeMoveStep::Begin(Box::new(row)),
                }) {
                    ApplyResult::Refused(error) => Err(FailoverRefusal {
                        detail: error.to_string(),
                        hint: "see `optimus volume ls`".to_owned(),
                        awaits_backup: false,
                    }),
                    _ => Ok(PlannedFailover { to, delay }),
                }
            });
            for member in self.before.volume_group(&volume) {
                self.failovers.insert(member, result.clone());
            }
        }
    }
}

/// Returns an ID that sorts after every real one.
fn next_id(ids: &mut u128) -> Uuid {
    *ids += 1;
    Uuid::from_u128(u128::MAX - (1 << 64) + *ids)
}

fn affected_workloads(
    topology: &Topology<'_>,
    host: &Host<'_>,
    has_quorum: bool,
) -> BTreeSet<WorkloadKey> {
    let state = topology.state;
    // Ended allocations show where jobs and sleeping services run.
    let allocs = host.node.iter().flat_map(|node| state.allocs_on(node.id));
    let mut keys: BTreeSet<&WorkloadKey> = allocs.map(|alloc| &alloc.key).collect();
    keys.extend(topology.tied_to(host).iter().copied());
    for volume in topology.volumes_on(host) {
        keys.extend(state.volume_workloads(volume).map(|row| &row.key));
    }
    if !has_quorum {
        keys.extend(state.workloads.keys().filter(|key| {
            let spec = state.target_spec_of(key);
            spec.is_some_and(|spec| spec.placement.exclusive)
        }));
    }
    keys.into_iter()
        .filter(|key| {
            let row = state.workload(key);
            row.is_some_and(|row| !row.stopped && !row.removing)
        })
        .cloned()
        .collect()
}
