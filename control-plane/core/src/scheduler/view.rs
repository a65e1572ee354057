//! The scheduler's view of the nodes and their allocated resources, updated as placements are made.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, Name, NodeId, Timestamp, WorkloadKey};

use super::batch::PlacementBatch;
use super::colocation::Colocation;
use super::score::Score;
use super::volume_seeds::VolumeSeed;
use super::{conditions, constraint, device, fit, ingress_ports, quota};
use crate::state::{
    Alloc, AllocatedResources, Node, QuotaKey, Release, ReservedResources, State, VolumeKey,
};

/// A request to place one allocation.
#[derive(Debug, Clone, Copy)]
pub struct PlacementRequest<'a> {
    pub key: &'a WorkloadKey,
    pub spec: &'a WorkloadSpec,
    pub alloc: AllocId,
    /// Nodes to avoid because an allocation of the slot recently failed there.
    pub avoid_nodes: &'a [NodeId],
}

/// One node's entry in a placement explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEvaluation {
    pub node: NodeId,
    pub name: String,
    pub result: Result<Score, InfeasibleReason>,
}

/// One node in a view.
pub(super) struct NodeEntry<'a> {
    pub id: NodeId,
    pub node: &'a Node,
    pub allocated: Arc<AllocatedResources>,
    /// Index of the node's class.
    pub class: usize,
    /// The totals after preempted allocations have ended and their preemptors are placed. `None` if no preemption is
    /// pending.
    pub after_preemption: Option<Box<AllocatedResources>>,
}

/// The cluster's nodes with the placements made so far in one plan.
pub struct SchedulerView<'a> {
    pub(super) state: &'a State,
    pub(super) now: Timestamp,
    /// Sorted by ID, so ties go to the lowest ID.
    pub(super) rows: Vec<NodeEntry<'a>>,
    classes: usize,
    /// Cached scores for the last workload, since most plans place many replicas of one workload.
    batch: Option<PlacementBatch>,
    /// The nodes that received placements since the state was read.
    placed: BTreeMap<WorkloadKey, Vec<usize>>,
    /// Resources reserved by those placements and by pending preemptors, per project and environment.
    reserved: BTreeMap<Name, BTreeMap<Name, ReservedResources>>,
    /// The volumes they claim, each with its workload and whether it is shared.
    volumes: BTreeMap<VolumeKey, (WorkloadKey, bool)>,
    /// The volumes whose node they decide by creating a volume, each with that workload. Other users of these volumes
    /// wait for the next pass, in which the node is known.
    new_volumes: BTreeMap<VolumeKey, WorkloadKey>,
    /// The workloads that wait for the same reason, each with the workload whose local data or network it shares.
    followers: BTreeMap<WorkloadKey, WorkloadKey>,
}

impl<'a> SchedulerView<'a> {
    pub fn new(state: &'a State, now: Timestamp) -> Self {
        let empty = Arc::new(AllocatedResources::default());
        let mut class_indexes: BTreeMap<u128, usize> = BTreeMap::new();
        let rows = state
            .nodes
            .iter()
            .map(|(id, node)| {
                let next = class_indexes.len();
                let class = *class_indexes.entry(state.class_of(node)).or_insert(next);
                NodeEntry {
                    id: *id,
                    node,
                    allocated: state.allocated_on(*id).unwrap_or(&empty).clone(),
                    class,
                    after_preemption: None,
                }
            })
            .collect();
        let placed = BTreeMap::new();
        let reserved = BTreeMap::new();
        let volumes = BTreeMap::new();
        SchedulerView {
            state,
            now,
            rows,
            classes: class_indexes.len(),
            batch: None,
            placed,
            reserved,
            volumes,
            new_volumes: BTreeMap::new(),
            followers: BTreeMap::new(),
        }
    }

    pub(super) fn batch(&mut self, key: &WorkloadKey, spec: &WorkloadSpec) -> &mut PlacementBatch {
        let fresh = match self
            .batch
            .take()
            .filter(|batch| batch.key == *key && batch.spec == *spec)
        {
            Some(batch) => batch,
            None => PlacementBatch::new(
                self.state,
                self.now,
                &self.rows,
                self.classes,
                key,
                spec,
                &self.placed,
            ),
        };
        self.batch.insert(fresh)
    }

    pub(super) fn current_batch(&self) -> Option<&PlacementBatch> {
        self.batch.as_ref()
    }

    /// Returns the usage under a quota, including this view's placements.
    fn used(&self, scope: &QuotaKey) -> ReservedResources {
        let mut sum = quota::usage(self.state, scope);
        for (environment, usage) in self.reserved.get(&scope.project).into_iter().flatten() {
            if scope
                .environment
                .as_ref()
                .is_none_or(|wanted| wanted == environment)
            {
                sum.add(usage);
            }
        }
        sum
    }

    /// Checks that the quotas allow one more replica, and that no placement in this view has claimed one of its
    /// volumes.
    pub(super) fn check_quota_and_volumes(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Result<(), InfeasibleReason> {
        quota::check_quotas(self.state, key, spec, |scope| self.used(scope))?;
        if let Some((volume, by)) =
            VolumeKey::all_of(key, spec).find_map(|volume| self.new_volumes.get_key_value(&volume))
        {
            return Err(InfeasibleReason::VolumeInUse {
                volume: volume.name.to_string(),
                by: by.to_string(),
            });
        }
        if let Some(seed) = VolumeSeed::of(self.state, key, spec) {
            seed.check_writers()?;
        }
        if let Some(first) = self.followers.get(key) {
            return Err(InfeasibleReason::VolumeInUse {
                volume: "of the node".to_owned(),
                by: first.to_string(),
            });
        }
        for (volume, shares) in fit::volumes_held(key, spec) {
            if let Some((by, _)) = self
                .volumes
                .get(&volume)
                .filter(|(_, shared)| !(*shared && shares))
            {
                return Err(InfeasibleReason::VolumeInUse {
                    volume: volume.name.to_string(),
                    by: by.to_string(),
                });
            }
        }
        Ok(())
    }

    /// Reserves quota and volumes for a replica that was placed or is preempting others.
    pub(super) fn reserve(&mut self, request: &PlacementRequest<'_>) {
        if !self.state.quotas.is_empty() {
            let of_project = self
                .reserved
                .entry(request.key.project.clone())
                .or_default();
            of_project
                .entry(request.key.environment.clone())
                .or_default()
                .add(&ReservedResources::for_replica(Some(request.spec)));
        }
        let state = self.state;
        let group = state
            .volumes_to_create(request.key, request.spec)
            .flat_map(|volume| state.volume_group(&volume));
        self.new_volumes.extend(
            group
                .filter(|volume| !state.volumes.contains_key(volume))
                .map(|volume| (volume, request.key.clone())),
        );
        if let Some(batch) = self
            .batch
            .as_ref()
            .filter(|batch| batch.key == *request.key)
        {
            let waiting = batch.colocation.undecided.iter();
            self.followers
                .extend(waiting.map(|key| (key.clone(), request.key.clone())));
        }
        for (volume, shares) in fit::volumes_held(request.key, request.spec) {
            self.volumes
                .entry(volume)
                .or_insert_with(|| (request.key.clone(), true))
                .1 &= shares;
        }
    }

    /// Chooses and reserves a node and ports for one more replica. Returns `None` if no node fits.
    pub fn place(&mut self, request: PlacementRequest<'_>) -> Option<(NodeId, Vec<(String, u16)>)> {
        self.check_quota_and_volumes(request.key, request.spec)
            .ok()?;
        self.batch(request.key, request.spec);
        let index = self.batch.as_mut()?.best(&self.rows, request.avoid_nodes)?;
        let ports = self.allocate_on(&request, index)?;
        Some((self.rows[index].id, ports))
    }

    /// Returns whether one more replica could be placed.
    pub fn could_place(&mut self, request: PlacementRequest<'_>) -> bool {
        self.check_quota_and_volumes(request.key, request.spec)
            .is_ok()
            && self.batch(request.key, request.spec).has_feasible_node()
    }

    /// Returns whether a replica fits on a node that the request does not avoid. Quotas are ignored, because a replica
    /// that moves frees its own share.
    pub fn fits_outside_avoided(&mut self, request: PlacementRequest<'_>) -> bool {
        self.batch(request.key, request.spec);
        self.batch
            .as_ref()
            .is_some_and(|batch| batch.has_feasible_node_outside(&self.rows, request.avoid_nodes))
    }

    /// Places a replica on a specific node and returns its ports. Used for daemons.
    pub fn place_on(
        &mut self,
        node: NodeId,
        request: PlacementRequest<'_>,
    ) -> Result<Vec<(String, u16)>, InfeasibleReason> {
        self.check_quota_and_volumes(request.key, request.spec)?;
        let index = self
            .rows
            .binary_search_by_key(&node, |row| row.id)
            .map_err(|_| InfeasibleReason::NodeDown)?;
        let state = self.state;
        let now = self.now;
        self.batch(request.key, request.spec);
        if let Some(batch) = &self.batch {
            batch.check(state, now, &self.rows[index], index)?;
        }
        self.allocate_on(&request, index)
            .ok_or(InfeasibleReason::NoFreePort)
    }

    /// Places a replica on the node of `old`, whose reservation it shares, and returns its ports.
    pub fn place_beside(
        &mut self,
        old: &Alloc,
        request: PlacementRequest<'_>,
    ) -> Option<Vec<(String, u16)>> {
        self.check_quota_and_volumes(request.key, request.spec)
            .ok()?;
        fit::fits_beside(self.state, old, request.spec, None, self.now).ok()?;
        let index = (self.rows.binary_search_by_key(&old.node, |row| row.id)).ok()?;
        let row = &self.rows[index];
        let shared = fit::sharing_with(self.state, &row.allocated, old);
        fit::check_resources(row.node, &shared, request.spec, None, self.now).ok()?;
        self.batch(request.key, request.spec);
        self.allocate_on(&request, index)
    }

    fn allocate_on(
        &mut self,
        request: &PlacementRequest<'_>,
        index: usize,
    ) -> Option<Vec<(String, u16)>> {
        let row = &mut self.rows[index];
        let ports = fit::choose_ports(
            row.node,
            &row.allocated,
            request.spec,
            request.alloc,
            self.now,
        )?;
        let devices = device::select_devices(
            row.node,
            &row.allocated.devices,
            &request.spec.placement.devices,
        )
        .ok()?;
        Arc::make_mut(&mut row.allocated).add(&ports, &devices, request.spec);
        if let Some(after) = &mut row.after_preemption {
            after.add(&ports, &devices, request.spec);
        }
        self.placed
            .entry(request.key.clone())
            .or_default()
            .push(index);
        self.reserve(request);
        if let Some(batch) = &mut self.batch {
            batch.record_placement(self.state, self.now, &self.rows[index], index);
        }
        Some(ports)
    }

    /// Sets a node's totals after a pending preemption.
    pub(super) fn reserve_after_preemption(&mut self, index: usize, totals: AllocatedResources) {
        self.rows[index].after_preemption = Some(Box::new(totals));
        if let Some(batch) = &mut self.batch {
            batch.rescore(self.state, self.now, &self.rows[index], index);
        }
    }

    /// Returns whether `spec` would fit once `old` has stopped. Normally this checks the node of `old`. If `old` is
    /// migrating and only a full quota blocks its replacement, it checks the other nodes.
    pub fn fits_instead(&self, old: &Alloc, old_release: &Release, spec: &WorkloadSpec) -> bool {
        let has_capacity = |row: &NodeEntry<'_>, totals: &AllocatedResources| {
            fit::check_resources(row.node, totals, spec, None, self.now).is_ok()
        };
        if old.migrate && self.check_quota_and_volumes(&old.key, spec).is_err() {
            let elsewhere = |row: &NodeEntry<'_>| {
                row.id != old.node
                    && self.is_eligible_without(row, old, spec)
                    && has_capacity(row, &row.allocated)
            };
            return self.quota_allows_replacement(old, old_release, spec)
                && self.rows.iter().any(elsewhere);
        }
        self.replacement_node(old, old_release, spec)
            .is_some_and(|row| has_capacity(row, &row.allocated.without(old, &old_release.spec)))
    }

    /// Returns the node of `old` if `spec` passes every check there except capacity once `old` has stopped.
    pub(super) fn replacement_node(
        &self,
        old: &Alloc,
        old_release: &Release,
        spec: &WorkloadSpec,
    ) -> Option<&NodeEntry<'a>> {
        let row = &self.rows[self
            .rows
            .binary_search_by_key(&old.node, |row| row.id)
            .ok()?];
        (self.quota_allows_replacement(old, old_release, spec)
            && self.is_eligible_without(row, old, spec))
        .then_some(row)
    }

    /// Returns whether the quotas allow `spec` once `old` has stopped.
    fn quota_allows_replacement(
        &self,
        old: &Alloc,
        old_release: &Release,
        spec: &WorkloadSpec,
    ) -> bool {
        let released = ReservedResources::for_replica(Some(&old_release.spec));
        let used = |scope: &QuotaKey| {
            let mut used = self.used(scope);
            used.subtract(&released);
            used
        };
        quota::check_quotas(self.state, &old.key, spec, used).is_ok()
    }

    /// Returns whether `spec` passes every check on a node except capacity, ignoring `old`.
    fn is_eligible_without(&self, row: &NodeEntry<'_>, old: &Alloc, spec: &WorkloadSpec) -> bool {
        let is_other_replica =
            |a: &&Arc<Alloc>| a.key == old.key && a.id != old.id && a.holds_resources();
        fit::check_volumes(self.state, row.id, &old.key, spec, Some(old.id)).is_ok()
            && !(spec.placement.distinct_hosts
                && self.state.replicas_on(row.id).any(|a| is_other_replica(&a)))
            && fit::check_schedulable(row.node).is_ok()
            && Colocation::of(self.state, &old.key, spec)
                .check(self.state, row.node)
                .is_ok()
            && ingress_ports::check(self.state, row.node, &old.key, spec).is_ok()
            && conditions::check_conditions(self.state, row.node, spec).is_ok()
            && constraint::check_constraints(row.node, spec).is_ok()
    }

    /// Returns every node with its score or the reason why it is infeasible, best first.
    pub fn evaluate_nodes(&mut self, request: PlacementRequest<'_>) -> Vec<NodeEvaluation> {
        let allowed = self.check_quota_and_volumes(request.key, request.spec);
        let state = self.state;
        let now = self.now;
        self.batch(request.key, request.spec);
        let Some(batch) = &self.batch else {
            return vec![];
        };
        let verdict = |index: usize, row: &NodeEntry<'_>| {
            allowed.clone()?;
            batch.explain(state, now, row, index, request.avoid_nodes)
        };
        let mut evaluations: Vec<NodeEvaluation> = self
            .rows
            .iter()
            .enumerate()
            .map(|(index, row)| NodeEvaluation {
                node: row.id,
                name: row.node.facts.name.clone(),
                result: verdict(index, row),
            })
            .collect();
        evaluations
            .sort_by_key(|j| std::cmp::Reverse(j.result.as_ref().ok().map(|score| score.total())));
        evaluations
    }
}
