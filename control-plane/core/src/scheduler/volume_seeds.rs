//! Places a new volume so that it starts with the files that replicas have written at its path.
//!
//! ```text
//! the old replicas stop ─► their node keeps their files ─► the first placement creates the volume on that node
//! ```
//! The old replicas stop first, even before a release command, because a copy would miss their last writes. The wait and the
//! node bind only the scheduler's proposals, and not `apply`.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::Arc;

use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{KEPT_FILES_ATTRIBUTE, Kind, Strategy, WorkloadSpec};
use optimus_common::{Name, NodeId, Reason, WorkloadKey};

use super::{constraint, fit};
use crate::state::{Alloc, Release, State, VolumeKey, VolumeLocation, Workload};

/// The replicas whose files the new volumes of a spec start with.
#[derive(Debug, Clone)]
pub(crate) struct VolumeSeed {
    /// The first of the new volumes.
    volume: Name,
    pub node: NodeId,
    /// The replicas on that node that have not ended.
    pub writers: Vec<Arc<Alloc>>,
}

impl VolumeSeed {
    /// Returns `None` if the spec has no new volume, or if no replica's files can seed one.
    pub fn of(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<VolumeSeed> {
        let new: Vec<VolumeKey> = state.volumes_to_create(key, spec).collect();
        let first = new.first()?;
        let inherits = |alloc: &&Arc<Alloc>, next: &WorkloadSpec| {
            let mut new = new.iter();
            new.any(|volume| inherited_path(state, alloc, next, &volume.name).is_some())
        };
        let mut replicas: Vec<(&Arc<Alloc>, &WorkloadSpec)> = Vec::new();
        for row in state.workloads_in(&key.project, &key.environment) {
            let Some(next) = upcoming_spec(state, row) else {
                continue;
            };
            let own = state
                .allocs_of(&row.key)
                .filter(|alloc| inherits(alloc, next));
            replicas.extend(own.map(|alloc| (alloc, next)));
        }
        // The choice must not change when the replicas stop. Uploads arrive at the service that has a port.
        let rank = |(alloc, next): &&(&Arc<Alloc>, &WorkloadSpec)| {
            let age = Reverse((alloc.created_at, alloc.id));
            (!next.has_ports(), alloc.key.clone(), alloc.index, age)
        };
        let node = match state.volume_location(first) {
            VolumeLocation::On(node) => node,
            VolumeLocation::Anywhere => replicas.iter().min_by_key(rank)?.0.node,
            VolumeLocation::MovingTo(_) | VolumeLocation::Missing => return None,
        };
        replicas.retain(|(alloc, _)| alloc.node == node);
        let host = state.nodes.get(&node)?;
        let is_usable = !replicas.is_empty()
            && fit::check_schedulable(host).is_ok()
            && (replicas.iter()).all(|(_, next)| constraint::check_constraints(host, next).is_ok());
        let writers = replicas.iter().filter(|(alloc, _)| alloc.holds_resources());
        is_usable.then(|| VolumeSeed {
            volume: first.name.clone(),
            node,
            writers: writers.map(|(alloc, _)| Arc::clone(alloc)).collect(),
        })
    }

    /// Refuses any placement until the writers have ended.
    pub(super) fn check_writers(&self) -> Result<(), InfeasibleReason> {
        self.writers.first().map_or(Ok(()), |writer| {
            Err(InfeasibleReason::VolumeInUse {
                volume: self.volume.to_string(),
                by: writer.subject(),
            })
        })
    }

    pub(super) fn check_node(&self, state: &State, node: NodeId) -> Result<(), InfeasibleReason> {
        if node == self.node {
            return Ok(());
        }
        Err(InfeasibleReason::VolumeElsewhere {
            volume: self.volume.to_string(),
            node: state.volume_node_name(self.node),
        })
    }
}

/// Returns the spec that a workload is being updated to, even if its deployment still waits at a gate.
pub(crate) fn upcoming_spec<'s>(state: &'s State, row: &Workload) -> Option<&'s WorkloadSpec> {
    let deployment = state.deployments.get(&row.held.or(row.deployment)?)?;
    let release = state.release(&row.key, deployment.release)?;
    deployment.phase.is_forward().then_some(&*release.spec)
}

/// Returns the [path](WorkloadSpec::own_path) at which `next` mounts a volume over files of the replica's own, if its node
/// can hand them over. The other strategies keep the old replicas running.
pub(crate) fn inherited_path(
    state: &State,
    replica: &Alloc,
    next: &WorkloadSpec,
    volume: &Name,
) -> Option<PathBuf> {
    let path = next.own_path(volume.as_str())?;
    let old = &state.release(&replica.key, replica.release)?.spec;
    let attributes = &state.nodes.get(&replica.node)?.facts.attributes;
    let mut mounted = (old.placement.volumes.iter()).filter_map(|name| old.own_path(name.as_str()));
    let is_inherited = !replica.is_command()
        && [old.kind, next.kind] == [Kind::Service; 2]
        && next.update.strategy == Strategy::Rolling
        && old.has_own_files()
        && old.container().is_some() == next.container().is_some()
        && !mounted.any(|mounted| path.starts_with(mounted))
        && attributes.contains_key(KEPT_FILES_ATTRIBUTE);
    is_inherited.then_some(path)
}

/// Returns whether a replica was stopped to give its files to a volume of `next`. Its release would run without them.
pub(crate) fn has_handed_over(state: &State, replica: &Alloc, next: &Release) -> bool {
    let mut volumes = next.spec.placement.volumes.iter();
    let is_replaced = replica.stop_reason
        == Some(Reason::Replaced {
            release: next.number,
        });
    (is_replaced || (replica.run && replica.draining_since.is_some()))
        && volumes.any(|name| inherited_path(state, replica, &next.spec, name).is_some())
}
