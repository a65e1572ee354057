//! Stored volumes, and queries for their users.

use std::fmt;
use std::sync::Arc;

use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::volume_name;
use optimus_common::{Name, NodeId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, State, Workload};

pub const VOLUMES_MAX: usize = 100_000;

/// Identifies a volume. Its name is unique within its environment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeKey {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
}

impl VolumeKey {
    /// Returns the volume `name` in the environment of a workload.
    pub fn of(key: &WorkloadKey, name: &Name) -> VolumeKey {
        VolumeKey {
            project: key.project.clone(),
            environment: key.environment.clone(),
            name: name.clone(),
        }
    }

    /// Returns the volumes that a spec of the workload `key` uses.
    pub fn all_of<'a>(
        key: &'a WorkloadKey,
        spec: &'a WorkloadSpec,
    ) -> impl Iterator<Item = VolumeKey> + 'a {
        spec.placement
            .volumes
            .iter()
            .map(|name| Self::of(key, name))
    }

    /// Returns the volume that holds the data of the database `key`.
    pub fn of_database(key: &WorkloadKey) -> Option<VolumeKey> {
        Some(Self::of(key, &volume_name(&key.workload)?))
    }
}

impl fmt::Display for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.project, self.environment, self.name)
    }
}

/// A volume, which lives on one node. Workloads that use it run on that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub key: VolumeKey,
    pub node: NodeId,
}

impl State {
    fn workloads_in_volume_environment<'s>(
        &'s self,
        key: &'s VolumeKey,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        self.workloads_in(&key.project, &key.environment)
    }

    /// Returns the allocations that use a volume and have not ended.
    pub fn volume_holders<'s>(
        &'s self,
        key: &'s VolumeKey,
    ) -> impl Iterator<Item = &'s Arc<Alloc>> + 's {
        let uses = |alloc: &&Arc<Alloc>| {
            !alloc.has_ended()
                && self
                    .spec_of(alloc)
                    .is_some_and(|spec| spec.placement.volumes.contains(&key.name))
        };
        self.workloads_in_volume_environment(key)
            .flat_map(|row| self.all_allocs_of(&row.key))
            .filter(uses)
    }

    /// Returns whether an allocation is to stop on a node that is down and that its volumes have left. It has only
    /// their old files, and that node may never confirm the stop.
    pub fn is_abandoned(&self, alloc: &Alloc) -> bool {
        let is_down = self.nodes.get(&alloc.node).is_none_or(|node| !node.up);
        let has_left = |spec: &WorkloadSpec| {
            let is_elsewhere =
                |key| (self.volumes.get(&key)).is_some_and(|volume| volume.node != alloc.node);
            !spec.placement.volumes.is_empty()
                && VolumeKey::all_of(&alloc.key, spec).all(is_elsewhere)
        };
        !alloc.run && is_down && self.spec_of(alloc).is_some_and(|spec| has_left(&spec))
    }

    /// Returns the workloads whose current release uses a volume.
    pub fn volume_workloads<'s>(
        &'s self,
        key: &'s VolumeKey,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        let uses_volume = |row: &&Arc<Workload>| {
            !row.removing
                && self
                    .release(&row.key, row.release)
                    .is_some_and(|r| r.spec.placement.volumes.contains(&key.name))
        };
        self.workloads_in_volume_environment(key)
            .filter(uses_volume)
    }

    /// Names one user of a volume, preferring a live allocation over a workload that merely refers to it.
    pub fn volume_user(&self, key: &VolumeKey) -> Option<String> {
        if self.locking_move(key).is_some() {
            return Some("a move to another node".into());
        }
        let holder = self.volume_holders(key).next().map(|alloc| alloc.subject());
        holder.or_else(|| {
            self.volume_workloads(key)
                .next()
                .map(|row| row.key.to_string())
        })
    }
}
