//! The scheduler's view of the nodes and their allocated resources, updated as placements are made.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::reason::Refusal;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, Name, NodeId, Timestamp, WorkloadKey};

use super::batch::Batch;
use super::fit::{self, Taken};
use super::quota::{self, Usage};
use super::score::Score;
use super::{constraint, device};
use crate::state::{Alloc, Node, QuotaKey, Release, State, VolumeKey};

/// A request to place one allocation.
#[derive(Debug, Clone, Copy)]
pub struct Ask<'a> {
    pub key: &'a WorkloadKey,
    pub spec: &'a WorkloadSpec,
    pub alloc: AllocId,
    /// Nodes to avoid because an allocation of the slot recently failed there.
    pub troubled: &'a [NodeId],
}

/// One node's entry in a placement explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    pub node: NodeId,
    pub name: String,
    pub verdict: Result<Score, Refusal>,
}

/// One node in a view.
pub(super) struct Row<'a> {
    pub id: NodeId,
    pub node: &'a Node,
    pub taken: Arc<Taken>,
    /// Index of the node's class.
    pub class: usize,
    /// The totals after preempted allocations have ended and their preemptors are placed. `None` if no preemption is
    /// pending.
    pub promised: Option<Box<Taken>>,
}

/// The cluster's nodes with the placements made so far in one plan.
pub struct View<'a> {
    pub(super) state: &'a State,
    pub(super) now: Timestamp,
    /// Sorted by ID, so ties go to the lowest ID.
    pub(super) rows: Vec<Row<'a>>,
    classes: usize,
    /// Cached scores for the last workload, since most plans place many replicas of one workload.
    batch: Option<Batch>,
    /// The nodes that received placements since the state was read.
    placed: BTreeMap<WorkloadKey, Vec<usize>>,
    /// Resources reserved by those placements and by pending preemptors, per project and environment.
    reserved: BTreeMap<Name, BTreeMap<Name, Usage>>,
    /// The volumes they claim, each with its workload and whether it is shared.
    volumes: BTreeMap<VolumeKey, (WorkloadKey, bool)>,
}

impl<'a> View<'a> {
    pub fn of(state: &'a State, now: Timestamp) -> Self {
        let none = Arc::new(Taken::default());
        let mut known: BTreeMap<u128, usize> = BTreeMap::new();
        let rows = state
            .nodes
            .iter()
            .map(|(id, node)| {
                let next = known.len();
                let class = *known.entry(state.class_of(node)).or_insert(next);
                Row { id: *id, node, taken: state.taken_of(*id).unwrap_or(&none).clone(), class, promised: None }
            })
            .collect();
        let (placed, reserved, volumes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        View { state, now, rows, classes: known.len(), batch: None, placed, reserved, volumes }
    }

    pub(super) fn batch(&mut self, key: &WorkloadKey, spec: &WorkloadSpec) -> &mut Batch {
        let fresh = match self.batch.take().filter(|batch| batch.key == *key && batch.spec == *spec) {
            Some(batch) => batch,
            None => Batch::new(self.state, self.now, &self.rows, self.classes, key, spec, &self.placed),
        };
        self.batch.insert(fresh)
    }

    pub(super) fn current(&self) -> Option<&Batch> {
        self.batch.as_ref()
    }

    /// Returns the usage under a quota, including this view's placements.
    fn used(&self, scope: &QuotaKey) -> Usage {
        let mut sum = quota::usage(self.state, scope);
        for (environment, usage) in self.reserved.get(&scope.project).into_iter().flatten() {
            if scope.environment.as_ref().is_none_or(|wanted| wanted == environment) {
                sum.add(usage);
            }
        }
        sum
    }

    /// Checks that the quotas allow one more replica, and that no placement in this view has claimed one of its
    /// volumes.
    pub(super) fn allowed(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Result<(), Refusal> {
        quota::within(self.state, key, spec, |scope| self.used(scope))?;
        for (volume, shares) in fit::volumes_held(key, spec) {
            if let Some((by, _)) = self.volumes.get(&volume).filter(|(_, shared)| !(*shared && shares)) {
                return Err(Refusal::VolumeInUse { volume: volume.name.to_string(), by: by.to_string() });
            }
        }
        Ok(())
    }

    /// Reserves quota and volumes for a replica that was placed or is preempting others.
    pub(super) fn reserve(&mut self, ask: &Ask<'_>) {
        if !self.state.quotas.is_empty() {
            let of_project = self.reserved.entry(ask.key.project.clone()).or_default();
            of_project.entry(ask.key.environment.clone()).or_default().add(&Usage::of(Some(ask.spec)));
        }
        for (volume, shares) in fit::volumes_held(ask.key, ask.spec) {
            self.volumes.entry(volume).or_insert_with(|| (ask.key.clone(), true)).1 &= shares;
        }
    }

    /// Chooses and reserves a node and ports for one more replica. Returns `None` if no node fits.
    pub fn place(&mut self, ask: Ask<'_>) -> Option<(NodeId, Vec<(String, u16)>)> {
        self.allowed(ask.key, ask.spec).ok()?;
        self.batch(ask.key, ask.spec);
        let at = self.batch.as_mut()?.best(&self.rows, ask.troubled)?;
        let ports = self.take(&ask, at)?;
        Some((self.rows[at].id, ports))
    }

    /// Returns whether one more replica could be placed.
    pub fn could_place(&mut self, ask: Ask<'_>) -> bool {
        self.allowed(ask.key, ask.spec).is_ok() && self.batch(ask.key, ask.spec).has_room()
    }

    /// Places a replica on a specific node and returns its ports. Used for daemons.
    pub fn place_on(&mut self, node: NodeId, ask: Ask<'_>) -> Result<Vec<(String, u16)>, Refusal> {
        self.allowed(ask.key, ask.spec)?;
        let at = self.rows.binary_search_by_key(&node, |row| row.id).map_err(|_| Refusal::NodeDown)?;
        let (state, now) = (self.state, self.now);
        self.batch(ask.key, ask.spec);
        if let Some(batch) = &self.batch {
            batch.judge(state, now, &self.rows[at], at)?;
        }
        self.take(&ask, at).ok_or(Refusal::NoFreePort)
    }

    fn take(&mut self, ask: &Ask<'_>, at: usize) -> Option<Vec<(String, u16)>> {
        let row = &mut self.rows[at];
        let ports = fit::choose_ports(row.node, &row.taken, ask.spec, ask.alloc, self.now)?;
        let devices = device::allot(row.node, &row.taken.devices, &ask.spec.placement.devices).ok()?;
        Arc::make_mut(&mut row.taken).add(&ports, &devices, ask.spec);
        if let Some(promised) = &mut row.promised {
            promised.add(&ports, &devices, ask.spec);
        }
        self.placed.entry(ask.key.clone()).or_default().push(at);
        self.reserve(ask);
        if let Some(batch) = &mut self.batch {
            batch.took(self.state, self.now, &self.rows[at], at);
        }
        Some(ports)
    }

    /// Sets a node's totals after a pending preemption.
    pub(super) fn promise(&mut self, at: usize, taken: Taken) {
        self.rows[at].promised = Some(Box::new(taken));
        if let Some(batch) = &mut self.batch {
            batch.rescore(self.state, self.now, &self.rows[at], at);
        }
    }

    /// Returns whether `spec` would fit once `old` has stopped. Normally this checks the node of `old`. If `old` is
    /// migrating and only a full quota blocks its replacement, it checks the other nodes.
    pub fn fits_instead(&self, old: &Alloc, old_release: &Release, spec: &WorkloadSpec) -> bool {
        let has_room = |row: &Row<'_>, taken: &Taken| fit::has_room(row.node, taken, spec, None, self.now).is_ok();
        if old.migrate && self.allowed(&old.key, spec).is_err() {
            let elsewhere = |row: &Row<'_>| row.id != old.node && self.is_open(row, old, spec) && has_room(row, &row.taken);
            return self.allowed_instead(old, old_release, spec) && self.rows.iter().any(elsewhere);
        }
        self.instead(old, old_release, spec).is_some_and(|row| has_room(row, &row.taken.without(old, &old_release.spec)))
    }

    /// Returns the node of `old` if `spec` passes every check there except capacity once `old` has stopped.
    pub(super) fn instead(&self, old: &Alloc, old_release: &Release, spec: &WorkloadSpec) -> Option<&Row<'a>> {
        let row = &self.rows[self.rows.binary_search_by_key(&old.node, |row| row.id).ok()?];
        (self.allowed_instead(old, old_release, spec) && self.is_open(row, old, spec)).then_some(row)
    }

    /// Returns whether the quotas allow `spec` once `old` has stopped.
    fn allowed_instead(&self, old: &Alloc, old_release: &Release, spec: &WorkloadSpec) -> bool {
        let given_back = Usage::of(Some(&old_release.spec));
        let used = |scope: &QuotaKey| {
            let mut used = self.used(scope);
            used.subtract(&given_back);
            used
        };
        quota::within(self.state, &old.key, spec, used).is_ok()
    }

    /// Returns whether `spec` passes every check on a node except capacity, ignoring `old`.
    fn is_open(&self, row: &Row<'_>, old: &Alloc, spec: &WorkloadSpec) -> bool {
        let another = |a: &&Arc<Alloc>| a.key == old.key && a.id != old.id && a.holds_room();
        fit::volumes(self.state, row.id, &old.key, spec, Some(old.id)).is_ok()
            && !(spec.placement.distinct_hosts && self.state.allocs_on(row.id).any(|a| another(&a)))
            && fit::is_open(row.node).is_ok()
            && constraint::suits(row.node, spec).is_ok()
    }

    /// Returns every node with its score or the reason why it is infeasible, best first.
    pub fn judge(&mut self, ask: Ask<'_>) -> Vec<Judged> {
        let allowed = self.allowed(ask.key, ask.spec);
        let (state, now) = (self.state, self.now);
        self.batch(ask.key, ask.spec);
        let Some(batch) = &self.batch else { return vec![] };
        let verdict = |at: usize, row: &Row<'_>| {
            allowed.clone()?;
            batch.explain(state, now, row, at, ask.troubled)
        };
        let mut judged: Vec<Judged> = self
            .rows
            .iter()
            .enumerate()
            .map(|(at, row)| Judged { node: row.id, name: row.node.facts.name.clone(), verdict: verdict(at, row) })
            .collect();
        judged.sort_by_key(|j| std::cmp::Reverse(j.verdict.as_ref().ok().map(|score| score.total())));
        judged
    }
}
