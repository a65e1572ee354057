//! Records the nodes of local data, and moves the replicas that must follow it.

use optimus_common::spec::{Kind, WorkloadSpec};

use super::*;
use crate::scheduler::colocation::{self, Colocation};

/// Maximum number of ties of one workload. The oldest are forgotten.
const TIES_MAX: usize = 256;
/// Maximum number of rows beyond the number of workloads. Those of the oldest removed workloads are forgotten.
const RETAINED_MAX: usize = 10_000;

impl Applier<'_> {
    /// Gives the workloads of a deploy their rows. It must run before their releases change.
    pub(super) fn tie_to_local_data(&mut self, items: &[DeployItem]) {
        let (jobs, services): (Vec<_>, Vec<_>) =
            items.iter().partition(|item| item.spec.kind == Kind::Job);
        for item in services.into_iter().chain(jobs) {
            let row = self
                .state
                .local_data_after_deploy(&item.key, &item.spec, self.index);
            let existing = self.state.local_data.get(&item.key);
            if let Some(row) = row.filter(|row| existing.is_none_or(|old| **old != *row)) {
                self.state
                    .local_data
                    .insert(item.key.clone(), Arc::new(row));
                self.forget_oldest_local_data();
            }
        }
    }

    fn forget_oldest_local_data(&mut self) {
        if self.state.local_data.len() <= self.state.workloads.len() + RETAINED_MAX {
            return;
        }
        let oldest = self
            .state
            .local_data
            .iter()
            .filter(|(key, _)| self.state.workload(key).is_none())
            .min_by_key(|(_, row)| row.since)
            .map(|(key, _)| key.clone());
        if let Some(key) = oldest {
            self.state.local_data.remove(&key);
        }
    }

    /// Records the node of the data that a new replica is the first to write.
    pub(super) fn record_local_data(&mut self, key: &WorkloadKey, release: u64, node: NodeId) {
        if self.state.local_data_beside(key).next().is_none() || self.state.may_span_nodes(key) {
            return;
        }
        let Some(spec) = self
            .state
            .release(key, release)
            .map(|found| found.spec.clone())
        else {
            return;
        };
        let mut has_changed = false;
        for data in DataUse::all_of(&spec)
            .into_iter()
            .filter(|data| data.is_writable)
        {
            let is_new = |row: &&mut Arc<LocalData>| row.ties.iter().all(|tie| tie.data != data);
            if let Some(row) = self.state.local_data.get_mut(key).filter(is_new) {
                let ties = &mut Arc::make_mut(row).ties;
                ties.push(DataTie { data, node });
                ties.drain(..ties.len().saturating_sub(TIES_MAX));
                has_changed = true;
            }
        }
        if has_changed || colocation::shares_network(self.state, key, &spec) {
            self.gather_group(key, &spec);
        }
    }

    /// Moves a workload's ties to the node that its spec names, once a replica works there. Until then, a rollback
    /// returns to the previous node. Workloads that only read the data follow, and other writers stay with theirs.
    pub(super) fn confirm_pinned_node(&mut self, id: AllocId) -> Option<()> {
        let alloc = self.state.allocs.get(&id)?;
        let row = self.state.local_data.get(&alloc.key)?.clone();
        let alloc = alloc.clone();
        let spec = self.state.release(&alloc.key, alloc.release)?.spec.clone();
        let status = alloc.status.as_ref()?;
        let has_succeeded = spec.kind == Kind::Job
            && status
                .last_exit
                .as_ref()
                .is_some_and(|exit| exit.code == Some(0));
        let is_target = self.state.workload(&alloc.key)?.release == alloc.release;
        if node_pin(&spec).is_none()
            || alloc.is_command()
            || !is_target
            || !(status.ready || has_succeeded)
        {
            return None;
        }
        let uses = DataUse::all_of(&spec);
        let is_left = |tie: &DataTie| {
            tie.node != alloc.node
                && uses
                    .iter()
                    .any(|data| data.source.overlaps(&tie.data.source))
        };
        let left: Vec<&DataTie> = row.ties.iter().filter(|tie| is_left(tie)).collect();
        if left.is_empty() {
            return None;
        }
        self.move_ties(&alloc.key, alloc.node, is_left);
        let readers: Vec<WorkloadKey> = colocation::group(self.state, &alloc.key, &spec)
            .iter()
            .filter(|member| {
                member.spec.placement.volumes.is_empty() && node_pin(member.spec).is_none()
            })
            .filter(|member| {
                DataUse::all_of(member.spec)
                    .iter()
                    .all(|data| !data.is_writable)
            })
            .map(|member| member.key.clone())
            .collect();
        for reader in readers {
            self.move_ties(&reader, alloc.node, |tie| {
                !tie.data.is_writable
                    && left
                        .iter()
                        .any(|old| old.node == tie.node && old.data.is_shared_with(&tie.data))
            });
        }
        self.gather_group(&alloc.key, &spec);
        Some(())
    }

    /// Moves the ties of a workload whose volumes have moved, and those of its group that have no volume left behind.
    pub(super) fn move_local_data_with(
        &mut self,
        key: &WorkloadKey,
        from: NodeId,
        to: NodeId,
    ) -> Option<()> {
        self.state.local_data_beside(key).next()?;
        let spec = self
            .state
            .release(key, self.state.workload(key)?.release)?
            .spec
            .clone();
        let stays = |member: &colocation::Member<'_>| {
            let mut volumes = VolumeKey::all_of(member.key, member.spec);
            node_pin(member.spec).is_some()
                || volumes.any(|volume| {
                    self.state
                        .volumes
                        .get(&volume)
                        .is_some_and(|row| row.node == from)
                })
        };
        let moving: Vec<WorkloadKey> = colocation::group(self.state, key, &spec)
            .iter()
            .filter(|member| !stays(member))
            .map(|member| member.key.clone())
            .collect();
        for member in moving {
            self.move_ties(&member, to, |tie| tie.node == from);
        }
        self.gather_group(key, &spec);
        Some(())
    }

    fn move_ties(&mut self, key: &WorkloadKey, to: NodeId, is_moved: impl Fn(&DataTie) -> bool) {
        if let Some(row) = self.state.local_data.get_mut(key) {
            for tie in Arc::make_mut(row)
                .ties
                .iter_mut()
                .filter(|tie| is_moved(tie))
            {
                tie.node = to;
            }
        }
    }

    /// Marks for migration the replicas of a workload's group that run away from their data or network.
    fn gather_group(&mut self, key: &WorkloadKey, spec: &WorkloadSpec) {
        let mut strays = Vec::new();
        for member in colocation::group(self.state, key, spec).iter().skip(1) {
            let mut replicas = self
                .state
                .allocs_of(member.key)
                .filter(|alloc| {
                    alloc.run && !alloc.is_command() && member.spec.kind == Kind::Service
                })
                .peekable();
            if replicas.peek().is_some()
                && let Some(node) = Colocation::of(self.state, member.key, member.spec).node()
            {
                strays.extend(
                    replicas
                        .filter(|alloc| alloc.node != node)
                        .map(|alloc| alloc.id),
                );
            }
        }
        for id in strays {
            self.migrate(id);
        }
    }
}
