//! Secondary indexes derived from the tables. They are not stored or included in the digest, and are rebuilt when a
//! snapshot is loaded.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use optimus_common::ids::RequestId;
use optimus_common::protocol::ONE_OFF_SLOT;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, DeploymentId, Name, NodeId, WorkloadKey};
use uuid::Uuid;

use super::claims::ClaimIndex;
use super::{
    Alloc, AllocatedResources, Deployment, EnvironmentKey, IdempotencyRecord, JobRun, Node,
    Release, ReservedResources, State, Workload, class_of, idempotency,
};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Indexes {
    /// Each workload's allocations, ordered by slot and then by age, since IDs sort by creation time.
    pub copies: OrdMap<WorkloadKey, OrdSet<(u32, AllocId)>>,
    pub on_node: OrdMap<NodeId, OrdSet<AllocId>>,
    pub deployments: OrdMap<WorkloadKey, OrdSet<DeploymentId>>,
    /// Number of workloads per environment. Empty environments have no entry.
    pub workloads: OrdMap<EnvironmentKey, u32>,
    /// Requests without an idempotency key, ordered by the index at which they were applied.
    pub requests: OrdSet<(u64, RequestId)>,
    /// Requests with an idempotency key, in the same order.
    pub keyed: OrdSet<(u64, RequestId)>,
    /// Total weight of the keyed results, by sender.
    pub keyed_weight: OrdMap<idempotency::SenderPrefix, u64>,
    /// Queued and active job runs.
    pub live_runs: OrdSet<(WorkloadKey, u64)>,
    /// Allocated resources per node. Nodes without allocations have no entry.
    pub taken: OrdMap<NodeId, Arc<AllocatedResources>>,
    /// Quota usage by project and environment. Allocations on unreachable nodes are excluded, because they get
    /// replaced.
    pub usage: OrdMap<Name, OrdMap<Name, ReservedResources>>,
    /// Number of resource-holding allocations at each priority.
    pub priorities: OrdMap<u8, u32>,
    /// Each node's class. Nodes of one class look the same to every constraint, except for their unique attributes.
    pub classes: OrdMap<NodeId, u128>,
    /// Domains and published ports, with the workloads that use them.
    pub claims: ClaimIndex,
    /// Nodes whose proxy has an open ingress port.
    pub listening: OrdSet<NodeId>,
    /// The backup policy of each workload to whose own the defaults add something.
    pub completed_policies: OrdMap<WorkloadKey, Arc<optimus_common::spec::BackupPolicy>>,
}

impl Indexes {
    pub fn index_result(&mut self, id: RequestId, row: &IdempotencyRecord) {
        match idempotency::sender(id) {
            Some(sender) => {
                self.keyed.insert((row.index, id));
                *self.keyed_weight.entry(sender).or_default() += idempotency::weight(&row.result);
            }
            None => {
                self.requests.insert((row.index, id));
            }
        }
    }

    pub fn unindex_result(&mut self, at: (u64, RequestId), row: Option<&IdempotencyRecord>) {
        let Some(sender) = idempotency::sender(at.1) else {
            self.requests.remove(&at);
            return;
        };
        self.keyed.remove(&at);
        if let (Some(row), Some(total_weight)) = (row, self.keyed_weight.get_mut(&sender)) {
            *total_weight = total_weight.saturating_sub(idempotency::weight(&row.result));
            if *total_weight == 0 {
                self.keyed_weight.remove(&sender);
            }
        }
    }

    fn add_resources(&mut self, alloc: &Alloc, spec: Option<&WorkloadSpec>) {
        Arc::make_mut(self.taken.entry(alloc.node).or_default()).add_alloc(alloc, spec);
        if let Some(spec) = spec {
            *self.priorities.entry(spec.placement.priority).or_default() += 1;
        }
    }

    fn release_resources(&mut self, alloc: &Alloc, spec: Option<&WorkloadSpec>) {
        if let Some(node_resources) = self.taken.get_mut(&alloc.node) {
            let node_resources = Arc::make_mut(node_resources);
            node_resources.remove_alloc(alloc, spec);
            if *node_resources == AllocatedResources::default() {
                self.taken.remove(&alloc.node);
            }
        }
        if let Some(spec) = spec
            && let Some(count) = self.priorities.get_mut(&spec.placement.priority)
        {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.priorities.remove(&spec.placement.priority);
            }
        }
    }

    /// Adds an allocation to the quota usage if `counts` is set, and removes it otherwise.
    fn update_usage(&mut self, alloc: &Alloc, spec: Option<&WorkloadSpec>, counts: bool) {
        let project = &alloc.key.project;
        let environment = &alloc.key.environment;
        if counts {
            let project_usage = self.usage.entry(project.clone()).or_default();
            return project_usage
                .entry(environment.clone())
                .or_default()
                .add(&ReservedResources::for_replica(spec));
        }
        let Some(project_usage) = self.usage.get_mut(project) else {
            return;
        };
        if let Some(usage) = project_usage.get_mut(environment) {
            usage.subtract(&ReservedResources::for_replica(spec));
            if *usage == ReservedResources::default() {
                project_usage.remove(environment);
            }
        }
        if project_usage.is_empty() {
            self.usage.remove(project);
        }
    }
}

impl State {
    pub fn workload(&self, key: &WorkloadKey) -> Option<&Arc<Workload>> {
        self.workloads.get(key)
    }

    /// Returns the environments that have workloads, with their counts, without scanning the workloads.
    pub fn workloads_by_environment(&self) -> impl Iterator<Item = (&EnvironmentKey, u32)> {
        self.indexes
            .workloads
            .iter()
            .map(|(environment, count)| (environment, *count))
    }

    pub fn release(&self, key: &WorkloadKey, number: u64) -> Option<&Arc<Release>> {
        self.releases.get(&(key.clone(), number))
    }

    /// Returns a workload's stored releases, oldest first.
    pub fn releases_of<'a>(
        &'a self,
        key: &WorkloadKey,
    ) -> impl Iterator<Item = &'a Arc<Release>> + 'a {
        self.releases
            .range((key.clone(), 0)..=(key.clone(), u64::MAX))
            .map(|(_, release)| release)
    }

    /// Returns a workload's allocations, including ended ones, ordered by slot and age. Omits one-off replicas.
    pub fn allocs_of<'a>(
        &'a self,
        key: &'a WorkloadKey,
    ) -> impl Iterator<Item = &'a Arc<Alloc>> + 'a {
        self.indexes
            .copies
            .get(key)
            .into_iter()
            .flatten()
            .filter(|(slot, _)| *slot != ONE_OFF_SLOT)
            .filter_map(|(_, id)| self.allocs.get(id))
    }

    /// Returns all allocations of one slot, including ended ones, oldest first.
    pub fn allocs_in_slot<'a>(
        &'a self,
        key: &WorkloadKey,
        index: u32,
    ) -> impl Iterator<Item = &'a Arc<Alloc>> + 'a {
        let slot = (index, AllocId(Uuid::nil()))..=(index, AllocId(Uuid::max()));
        self.indexes
            .copies
            .get(key)
            .into_iter()
            .flat_map(move |set| set.range(slot.clone()))
            .filter_map(|(_, id)| self.allocs.get(id))
    }

    /// Returns all allocations on a node, including ended ones.
    pub fn allocs_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Alloc>> {
        self.indexes
            .on_node
            .get(&node)
            .into_iter()
            .flatten()
            .filter_map(|id| self.allocs.get(id))
    }

    /// Returns a node's allocated resources, or `None` if it has none.
    pub fn allocated_on(&self, node: NodeId) -> Option<&Arc<AllocatedResources>> {
        self.indexes.taken.get(&node)
    }

    /// Returns a project's quota usage in each of its environments.
    pub(crate) fn usage_by_environment<'s>(
        &'s self,
        project: &'s Name,
    ) -> impl Iterator<Item = (&'s Name, &'s ReservedResources)> {
        self.indexes.usage.get(project).into_iter().flatten()
    }

    /// Returns the lowest priority among the allocations that hold resources.
    pub(crate) fn lowest_priority(&self) -> Option<u8> {
        self.indexes
            .priorities
            .get_min()
            .map(|(priority, _)| *priority)
    }

    pub(crate) fn class_of(&self, node: &Node) -> u128 {
        self.indexes
            .classes
            .get(&node.id)
            .copied()
            .unwrap_or_else(|| class_of(node))
    }

    /// Returns a workload's stored deployments, oldest first.
    pub fn deployments_of<'a>(
        &'a self,
        key: &'a WorkloadKey,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<Deployment>> + 'a {
        self.indexes
            .deployments
            .get(key)
            .into_iter()
            .flatten()
            .filter_map(|id| self.deployments.get(id))
    }

    pub(crate) fn insert_workload(&mut self, workload: Workload) {
        let key = workload.key.clone();
        let claims = self.claims_of(&workload);
        self.indexes.claims.set(&key, claims);
        if self
            .workloads
            .insert(key.clone(), Arc::new(workload))
            .is_none()
        {
            *self
                .indexes
                .workloads
                .entry(EnvironmentKey::for_workload(&key))
                .or_default() += 1;
        }
        self.index_completed_policy(&key);
    }

    pub(crate) fn remove_workload(&mut self, key: &WorkloadKey) {
        if self.workloads.remove(key).is_none() {
            return;
        }
        self.index_completed_policy(key);
        self.verdicts.remove(key);
        self.remove_members(key, |_| true);
        self.pending_rollbacks.remove(key);
        self.privilege_grants.remove(key);
        self.indexes.claims.set(key, BTreeSet::new());
        let environment = EnvironmentKey::for_workload(key);
        if let Some(count) = self.indexes.workloads.get_mut(&environment) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.indexes.workloads.remove(&environment);
            }
        }
    }

    pub(crate) fn insert_alloc(&mut self, alloc: Alloc) {
        insert(
            &mut self.indexes.copies,
            alloc.key.clone(),
            (alloc.index, alloc.id),
        );
        insert(&mut self.indexes.on_node, alloc.node, alloc.id);
        let alloc = Arc::new(alloc);
        self.allocs.insert(alloc.id, alloc.clone());
        self.add_resources(&alloc);
    }

    /// Modifies an allocation. Every change must go through here to keep the resource indexes correct.
    pub fn change_alloc(&mut self, id: AllocId, change: impl FnOnce(&mut Alloc)) {
        let Some(row) = self.allocs.get_mut(&id) else {
            return;
        };
        let before = row.clone();
        change(Arc::make_mut(row));
        let row = row.clone();
        if before.holds_resources() != row.holds_resources() || before.release != row.release {
            if before.holds_resources() {
                self.release_resources(&before);
            }
            self.add_resources(&row);
        }
    }

    fn add_resources(&mut self, alloc: &Alloc) {
        if alloc.holds_resources() {
            let spec = self.spec_of(alloc);
            self.indexes.add_resources(alloc, spec.as_deref());
            if self.is_node_up(alloc.node) {
                self.indexes.update_usage(alloc, spec.as_deref(), true);
            }
        }
    }

    fn release_resources(&mut self, alloc: &Alloc) {
        let spec = self.spec_of(alloc);
        self.indexes.release_resources(alloc, spec.as_deref());
        if self.is_node_up(alloc.node) {
            self.indexes.update_usage(alloc, spec.as_deref(), false);
        }
    }

    pub(crate) fn is_node_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|n| n.up)
    }

    /// Returns whether a node has an attribute, such as one that announces a capability of its agent.
    pub(crate) fn has_attribute(&self, node: NodeId, attribute: &str) -> bool {
        (self.nodes.get(&node)).is_some_and(|node| node.facts.attributes.contains_key(attribute))
    }

    /// Updates the quota usage after a node went up or down. `was_up` is its previous status.
    pub(crate) fn update_node_usage(&mut self, id: NodeId, was_up: bool) {
        let is_up = self.is_node_up(id);
        if is_up == was_up {
            return;
        }
        let active_allocs: Vec<Arc<Alloc>> = self
            .allocs_on(id)
            .filter(|a| a.holds_resources())
            .cloned()
            .collect();
        for alloc in active_allocs {
            let spec = self.spec_of(&alloc);
            self.indexes.update_usage(&alloc, spec.as_deref(), is_up);
        }
    }

    pub fn insert_node(&mut self, node: Node) {
        let id = node.id;
        let was_up = self.is_node_up(node.id);
        self.nodes.insert(id, Arc::new(node));
        self.update_node_usage(id, was_up);
        self.update_node_class(id);
    }

    /// Recomputes a node's class, and whether it has open ingress ports, after its facts have changed.
    pub(crate) fn update_node_class(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        self.indexes.classes.insert(id, class_of(node));
        if is_listening(node) {
            self.indexes.listening.insert(id);
        } else {
            self.indexes.listening.remove(&id);
        }
    }

    /// Returns the HTTP and HTTPS ports for URLs: those of the first node that listens, preferring one that is up.
    pub fn ingress_ports(&self) -> (Option<u16>, Option<u16>) {
        let nodes = || {
            self.indexes
                .listening
                .iter()
                .filter_map(|id| self.nodes.get(id))
        };
        let proxy = nodes()
            .find(|node| node.up)
            .or_else(|| nodes().next())
            .and_then(|node| node.facts.proxy.as_ref());
        proxy.map_or((None, None), |proxy| (proxy.http_port, proxy.https_port))
    }

    pub(crate) fn remove_node(&mut self, id: NodeId) -> Option<Arc<Node>> {
        self.indexes.classes.remove(&id);
        self.indexes.listening.remove(&id);
        let was_up = self.is_node_up(id);
        let row = self.nodes.remove(&id);
        self.update_node_usage(id, was_up);
        row
    }

    pub(crate) fn remove_alloc(&mut self, id: AllocId) {
        // A series with pending repeats is removed when they are recorded.
        if self
            .event_series
            .get(&id)
            .is_some_and(|series| !series.has_pending())
        {
            self.event_series.remove(&id);
        }
        if let Some(alloc) = self.allocs.remove(&id) {
            if alloc.holds_resources() {
                self.release_resources(&alloc);
            }
            remove(&mut self.indexes.copies, &alloc.key, &(alloc.index, id));
            remove(&mut self.indexes.on_node, &alloc.node, &id);
        }
    }

    pub(crate) fn insert_deployment(&mut self, deployment: Deployment) {
        insert(
            &mut self.indexes.deployments,
            deployment.key.clone(),
            deployment.id,
        );
        self.deployments.insert(deployment.id, Arc::new(deployment));
    }

    pub(crate) fn remove_deployment(&mut self, id: DeploymentId) {
        if let Some(deployment) = self.deployments.remove(&id) {
            remove(&mut self.indexes.deployments, &deployment.key, &id);
        }
    }

    pub(crate) fn put_run(&mut self, run: JobRun) {
        let row = (run.job.clone(), run.number);
        if run.phase.is_final() {
            self.indexes.live_runs.remove(&row);
        } else {
            self.indexes.live_runs.insert(row.clone());
        }
        self.runs.insert(row, Arc::new(run));
    }

    pub(crate) fn remove_run(&mut self, key: &WorkloadKey, number: u64) {
        let row = (key.clone(), number);
        self.runs.remove(&row);
        self.indexes.live_runs.remove(&row);
    }

    /// Rebuilds all indexes. Call this after filling the tables without `apply`.
    pub fn reindex(&mut self) {
        let mut rebuilt = Indexes::default();
        for (key, workload) in &self.workloads {
            rebuilt.claims.set(key, self.claims_of(workload));
            *rebuilt
                .workloads
                .entry(EnvironmentKey::for_workload(key))
                .or_default() += 1;
        }
        for alloc in self.allocs.values() {
            insert(
                &mut rebuilt.copies,
                alloc.key.clone(),
                (alloc.index, alloc.id),
            );
            insert(&mut rebuilt.on_node, alloc.node, alloc.id);
            if alloc.holds_resources() {
                let spec = self.spec_of(alloc);
                let spec = spec.as_deref();
                rebuilt.add_resources(alloc, spec);
                if self.is_node_up(alloc.node) {
                    rebuilt.update_usage(alloc, spec, true);
                }
            }
        }
        rebuilt.classes = self
            .nodes
            .iter()
            .map(|(id, node)| (*id, class_of(node)))
            .collect();
        rebuilt.listening = self
            .nodes
            .values()
            .filter(|node| is_listening(node))
            .map(|node| node.id)
            .collect();
        for deployment in self.deployments.values() {
            insert(
                &mut rebuilt.deployments,
                deployment.key.clone(),
                deployment.id,
            );
        }
        rebuilt.live_runs = self
            .runs
            .iter()
            .filter(|(_, run)| !run.phase.is_final())
            .map(|(row, _)| row.clone())
            .collect();
        self.requests
            .iter()
            .for_each(|(id, row)| rebuilt.index_result(*id, row));
        self.indexes = rebuilt;
        self.index_completed_policies();
    }
}

fn is_listening(node: &Node) -> bool {
    node.facts
        .proxy
        .as_ref()
        .is_some_and(|proxy| proxy.http_port.is_some() || proxy.https_port.is_some())
}

fn insert<K: Ord + Clone, V: Ord + Clone>(index: &mut OrdMap<K, OrdSet<V>>, key: K, value: V) {
    index.entry(key).or_default().insert(value);
}

fn remove<K: Ord + Clone, V: Ord + Clone>(index: &mut OrdMap<K, OrdSet<V>>, key: &K, value: &V) {
    if let Some(set) = index.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            index.remove(key);
        }
    }
}
