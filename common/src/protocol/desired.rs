//! Frames that send a node its desired set and the service endpoints that the set refers to.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::codec::DecodeError;
use crate::ids::{AllocId, WorkloadKey};
use crate::spec::WorkloadSpec;

/// Maximum number of allocations in a desired set.
pub const ALLOCS_PER_NODE_MAX: usize = 4096;

/// The complete set of allocations that a node should have. It replaces any older set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredSetFrame {
    /// The Raft index at which the set was read. The agent rejects a set that is older than its current one.
    pub generation: u64,
    /// The allocations, sorted by ID.
    pub allocs: Vec<DesiredAlloc>,
}

impl DesiredSetFrame {
    /// Applies a delta, which turns this set into the next one.
    pub fn apply_delta(&mut self, delta: DesiredSetDelta) {
        let DesiredSetDelta {
            generation,
            allocs,
            gone,
        } = delta;
        let outdated: BTreeSet<AllocId> = allocs.iter().map(|alloc| alloc.id).chain(gone).collect();
        self.generation = generation;
        self.allocs.retain(|alloc| !outdated.contains(&alloc.id));
        self.allocs.extend(allocs);
        self.allocs.sort_unstable_by_key(|alloc| alloc.id);
    }
}

/// The difference between a desired set and the previous one sent on the same stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredSetDelta {
    /// Generation of the resulting set.
    pub generation: u64,
    /// Allocations that were added or changed.
    pub allocs: Vec<DesiredAlloc>,
    /// Allocations that were removed.
    pub gone: Vec<AllocId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredAlloc {
    pub id: AllocId,
    pub key: WorkloadKey,
    /// The replica's slot, from 0 to the number of replicas minus 1.
    pub index: u32,
    /// The replica's release number.
    pub release: u64,
    /// If false, the agent stops the allocation but keeps its records until it is removed from the set.
    pub run: bool,
    /// Host port of each port of the spec, in the spec's order.
    pub ports: Vec<(String, u16)>,
    /// An encoded [`WorkloadSpec`].
    pub spec: Blob,
}

impl DesiredAlloc {
    pub fn spec(&self) -> Result<WorkloadSpec, DecodeError> {
        self.spec.decode()
    }
}

/// The endpoints of all services that the config files of the agent's replicas refer to. Sent in full before the
/// desired set that needs them, and on each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceList {
    /// An encoded list of [`Service`](crate::spec::config_template::Service).
    pub services: Blob,
}

/// The slot of a release command. Its replica runs once, like a job's, and has a name such as `web-release`.
pub const RELEASE_SLOT: u32 = u32::MAX;
/// The slot of all one-off replicas. Each runs one command for a client, and has a name such as `web-run`.
pub const ONE_OFF_SLOT: u32 = u32::MAX - 1;
/// The main program in the spec of a one-off replica. The agent provides it, so an older agent does not find it.
pub const ONE_OFF_PROGRAM: &str = "/run/optimus-pause";
