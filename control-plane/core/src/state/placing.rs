//! Stored rows that affect placement: quotas, pools and volumes.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use optimus_common::{Bytes, Millicores, Name, NodeId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, State, Workload};

/// Maximum number of rows of each kind.
pub const QUOTAS_MAX: usize = 10_000;
pub const POOLS_MAX: usize = 1000;
pub const VOLUMES_MAX: usize = 100_000;

/// A project, or one of its environments.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QuotaKey {
    pub project: Name,
    /// `None` means the whole project.
    #[serde(default)]
    pub environment: Option<Name>,
}

impl fmt::Display for QuotaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.environment {
            Some(environment) => write!(f, "{}/{environment}", self.project),
            None => write!(f, "{}", self.project),
        }
    }
}

/// Limits on the total reserved resources. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    #[serde(default)]
    pub cpu: Option<Millicores>,
    #[serde(default)]
    pub memory: Option<Bytes>,
    #[serde(default)]
    pub disk: Option<Bytes>,
    #[serde(default)]
    pub copies: Option<u32>,
    #[serde(default)]
    pub devices: Option<u32>,
}

/// The strategy for distributing replicas over the nodes of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlacementStrategy {
    /// Prefer the node with the most free capacity.
    #[default]
    Spread,
    /// Prefer the fullest node that still fits, so that whole nodes stay free.
    BinPack,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    pub name: Name,
    #[serde(default)]
    pub layout: PlacementStrategy,
}

/// Identifies a volume. Its name is unique within its environment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeKey {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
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
    /// Returns an environment's workloads in name order, without scanning other workloads.
    pub fn workloads_in<'s>(&'s self, project: &'s Name, environment: &'s Name) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        self.workloads_after(project, environment, None)
    }

    /// Like [`Self::workloads_in`], but starts after the key `after`, which may belong to another environment.
    pub fn workloads_after<'s>(
        &'s self,
        project: &'s Name,
        environment: &'s Name,
        after: Option<&WorkloadKey>,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + use<'s> {
        // No valid name sorts before this one.
        let first =
            Name::new("a").ok().map(|workload| WorkloadKey { project: project.clone(), environment: environment.clone(), workload });
        let from = first.map(|first| match after.filter(|after| **after >= first) {
            Some(after) => Bound::Excluded(after.clone()),
            None => Bound::Included(first),
        });
        let rows = from.map(|from| self.workloads.range((from, Bound::Unbounded))).into_iter().flatten();
        rows.take_while(move |(key, _)| key.project == *project && key.environment == *environment).map(|(_, row)| row)
    }

    fn workloads_in_volume_environment<'s>(&'s self, key: &'s VolumeKey) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        self.workloads_in(&key.project, &key.environment)
    }

    /// Returns the allocations that use a volume and have not ended.
    pub fn volume_holders<'s>(&'s self, key: &'s VolumeKey) -> impl Iterator<Item = &'s Arc<Alloc>> + 's {
        let uses = |alloc: &&Arc<Alloc>| {
            !alloc.has_ended() && self.release(&alloc.key, alloc.release).is_some_and(|r| r.spec.placement.volumes.contains(&key.name))
        };
        self.workloads_in_volume_environment(key).flat_map(|row| self.allocs_of(&row.key)).filter(uses)
    }

    /// Returns the workloads whose current release uses a volume.
    pub fn volume_workloads<'s>(&'s self, key: &'s VolumeKey) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        let asks = |row: &&Arc<Workload>| {
            !row.removing && self.release(&row.key, row.release).is_some_and(|r| r.spec.placement.volumes.contains(&key.name))
        };
        self.workloads_in_volume_environment(key).filter(asks)
    }

    /// Names one user of a volume, preferring a live allocation over a workload that merely refers to it.
    pub fn volume_user(&self, key: &VolumeKey) -> Option<String> {
        let holder = self.volume_holders(key).next().map(|alloc| alloc.subject());
        holder.or_else(|| self.volume_workloads(key).next().map(|row| row.key.to_string()))
    }
}
