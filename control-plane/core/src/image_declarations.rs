//! Completes the specs of containers that use their image's volumes or health check, and selects the nodes to ask.

use std::sync::Arc;

use optimus_common::spec::{Container, WorkloadSpec};
use optimus_common::{NodeId, WorkloadKey};

use crate::state::State;

impl State {
    /// Returns `spec` with the volumes and the check that its image declares. If the image could not be inspected, the
    /// current release's declarations apply, so that its data stays mounted.
    pub(crate) fn with_declarations(
        &self,
        key: &WorkloadKey,
        spec: Arc<WorkloadSpec>,
    ) -> Arc<WorkloadSpec> {
        let Some(container) = spec
            .container()
            .filter(|found| Container::uses_declarations(found))
        else {
            return spec;
        };
        let workload = self.workload(key);
        let current = || {
            let release = self.release(key, workload?.release)?;
            release.spec.container()?.declared.clone()
        };
        // A build reports the declarations of its own image.
        let inherited = || current().filter(|_| !crate::state::is_unbuilt(&spec));
        let Some(declared) = container.declared.clone().or_else(inherited) else {
            return spec;
        };
        let mut spec = WorkloadSpec::clone(&spec);
        spec.set_declarations(declared);
        spec.apply_declarations(&key.workload, workload.map_or(1, |row| row.replicas));
        Arc::new(spec)
    }
}

/// Returns the connected nodes that could run a workload, starting with those that already do. The others have a fixed
/// order, so that repeated requests meet the same pull.
pub fn inspecting_nodes(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = state
        .nodes
        .iter()
        .filter(|(_, node)| node.up && crate::scheduler::check_constraints(node, spec).is_ok())
        .map(|(id, _)| *id)
        .collect();
    nodes.sort_by_key(|id| !state.allocs_of(key).any(|alloc| alloc.node == *id));
    nodes
}
