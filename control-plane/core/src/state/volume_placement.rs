//! Queries for the node on which a volume can be used, and for the reason why a replica waits for one.

use std::sync::Arc;

use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{NodeId, Reason, WorkloadKey};

use super::{Feature, State, VOLUMES_MAX, VolumeKey, VolumeMove};

/// Where a replica can use a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeLocation {
    /// On this node, which may be down or removed.
    On(NodeId),
    /// Nowhere, until the volume's move to this node has ended.
    MovingTo(NodeId),
    /// On any node. The first placement creates the volume there.
    Anywhere,
    /// Nowhere, until a user creates the volume.
    Missing,
}

impl State {
    pub fn creates_volumes_on_use(&self) -> bool {
        self.had(Feature::VolumeMoves) && self.volumes.len() < VOLUMES_MAX
    }

    /// Returns the move that keeps replicas off a volume, if any.
    pub fn locking_move(&self, key: &VolumeKey) -> Option<&Arc<VolumeMove>> {
        self.volume_moves.get(key).filter(|row| row.locks_volumes())
    }

    /// Returns `key` and the volumes that must be on the same node, because workloads use them together. Some may not
    /// exist yet.
    pub fn volume_group(&self, key: &VolumeKey) -> Vec<VolumeKey> {
        let mut group = vec![key.clone()];
        let mut next = 0;
        while let Some(member) = group.get(next).cloned() {
            for release in self
                .volume_workloads(&member)
                .filter_map(|row| self.release(&row.key, row.release))
            {
                for other in VolumeKey::all_of(&release.key, &release.spec) {
                    if !group.contains(&other) {
                        group.push(other);
                    }
                }
            }
            next += 1;
        }
        group
    }

    /// Returns the existing volume that decides the node of `key`: the volume itself, or else one of its group.
    fn anchor_volume(&self, key: &VolumeKey) -> Option<(&VolumeKey, NodeId)> {
        let in_group = || {
            self.volume_group(key)
                .iter()
                .find_map(|member| self.volumes.get(member))
        };
        self.volumes
            .get(key)
            .or_else(in_group)
            .map(|row| (&row.key, row.node))
    }

    /// Returns the nodes that may still have a volume's files from before a move.
    pub fn nodes_with_outdated_files(&self, key: &VolumeKey) -> Vec<NodeId> {
        let former = self.former_volume_nodes.get(key).into_iter();
        former
            .flat_map(|nodes| nodes.iter().copied())
            .filter(|node| self.nodes.contains_key(node))
            .collect()
    }

    /// Returns whether a placement may create a volume. A user must choose the node if one has outdated files.
    fn may_create_volume(&self, key: &VolumeKey) -> bool {
        self.creates_volumes_on_use() && self.nodes_with_outdated_files(key).is_empty()
    }

    fn describe_missing_volume(&self, key: &VolumeKey) -> String {
        let create = format!("optimus volume create {key} --node NODE");
        let nodes = self.nodes_with_outdated_files(key).into_iter();
        let names: Vec<String> = nodes.map(|node| self.volume_node_name(node)).collect();
        if names.is_empty() {
            return format!("volume {key} does not exist; create it: {create}");
        }
        format!(
            "volume {key} was removed, and a move left outdated files on {}; a new volume uses the files on its node, so choose one: {create}",
            names.join(", ")
        )
    }

    pub fn volume_location(&self, key: &VolumeKey) -> VolumeLocation {
        if !self.volumes.contains_key(key) && !self.may_create_volume(key) {
            return VolumeLocation::Missing;
        }
        let Some((anchor, node)) = self.anchor_volume(key) else {
            return VolumeLocation::Anywhere;
        };
        self.locking_move(anchor)
            .map_or(VolumeLocation::On(node), |row| {
                VolumeLocation::MovingTo(row.to)
            })
    }

    /// Returns the volumes of the spec that placing a replica creates.
    pub fn volumes_to_create<'a>(
        &'a self,
        key: &'a WorkloadKey,
        spec: &'a WorkloadSpec,
    ) -> impl Iterator<Item = VolumeKey> + 'a {
        VolumeKey::all_of(key, spec)
            .filter(|volume| self.creates_volumes_on_use() && !self.volumes.contains_key(volume))
    }

    /// Reports a volume of the spec that stays unavailable until a user acts.
    pub fn lost_volume_reason(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<Reason> {
        let what = VolumeKey::all_of(key, spec).find_map(|volume| match self.volume_location(&volume) {
            VolumeLocation::Missing => Some(self.describe_missing_volume(&volume)),
            VolumeLocation::On(node) if !self.nodes.contains_key(&node) => {
                let (anchor, _) = self.anchor_volume(&volume)?;
                Some(format!("volume {anchor} is on a node that was removed; move it: optimus volume move {anchor} --to NODE"))
            }
            _ => None,
        })?;
        Some(Reason::Missing { what })
    }

    /// Reports a volume of the spec that no node can provide now.
    pub fn volume_wait_reason(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<Reason> {
        let wait = |volume: VolumeKey| {
            let (anchor, node) = self.anchor_volume(&volume)?;
            if let Some(row) = self.locking_move(anchor) {
                return Some(format!(
                    "volume {anchor} is being moved to {}",
                    self.volume_node_name(row.to)
                ));
            }
            let host = self
                .nodes
                .get(&node)
                .filter(|host| !host.up || host.cordoned)?;
            let (status, remedy) = if host.up {
                ("cordoned", "uncordon")
            } else {
                ("down", "wait for")
            };
            Some(format!(
                "volume {anchor} is on {}, which is {status}; {remedy} the node, or move the volume: optimus volume move {anchor} --to NODE",
                host.facts.name
            ))
        };
        self.lost_volume_reason(key, spec).or_else(|| {
            VolumeKey::all_of(key, spec)
                .find_map(wait)
                .map(|what| Reason::Missing { what })
        })
    }

    /// Reports another workload that keeps the spec off one of its volumes until a user acts.
    pub fn volume_conflict_reason(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<Reason> {
        let what = VolumeKey::all_of(key, spec).find_map(|volume| {
            let name = &volume.name;
            let conflicts = |other: &WorkloadSpec| {
                let both = [spec, other];
                both.iter().all(|of| of.kind != Kind::Job) && both.iter().any(|of| !of.placement.shared.contains(name))
            };
            let holder = self
                .volume_workloads(&volume)
                .filter(|row| row.key != *key && self.allocs_of(&row.key).any(|alloc| alloc.run))
                .filter_map(|row| self.release(&row.key, row.release))
                .find(|release| conflicts(&release.spec))?;
            Some(format!(
                "volume {name} is in use by {} and is not shared; stop or roll back that workload, or share the volume in both; after a rename, deploy with --prune",
                holder.key
            ))
        })?;
        Some(Reason::Missing { what })
    }

    /// Returns the name of a volume's node, or its ID if the node was removed.
    pub fn volume_node_name(&self, node: NodeId) -> String {
        self.nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |host| host.facts.name.clone())
    }
}
