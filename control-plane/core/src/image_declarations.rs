//! Completes the specs of containers that use their image's volumes or health check, and selects the nodes to ask.

use std::sync::Arc;

use optimus_common::spec::{ImageStorage, WorkloadSpec};
use optimus_common::{Name, NodeId, WorkloadKey};

use crate::state::{State, VolumeKey, is_unbuilt};

impl State {
    /// Returns `spec` with the volumes and the check that its image declares. If the image could not be inspected, the
    /// current release's declarations apply, so that its data stays mounted.
    pub fn with_declarations(
        &self,
        key: &WorkloadKey,
        spec: Arc<WorkloadSpec>,
    ) -> Arc<WorkloadSpec> {
        let Some(container) = spec.container().filter(|found| found.uses_declarations()) else {
            return spec;
        };
        let workload = self.workload(key);
        let current = workload
            .and_then(|row| self.release(key, row.release))
            .map(|release| &release.spec);
        let known = current.and_then(|spec| spec.container()?.declared.as_ref());
        // A build reports the declarations of its own image.
        let inherited = known.filter(|_| !is_unbuilt(&spec));
        let Some(declared) = container.declared.as_ref().or(inherited).cloned() else {
            return spec;
        };
        let existing = |path: &str, name: &Name| {
            let was_declared =
                known.is_some_and(|known| known.volumes.iter().any(|other| other == path));
            if was_declared && current.is_some_and(|spec| !spec.mounts_at(path)) {
                return Some(ImageStorage::Engine);
            }
            let volume = VolumeKey {
                project: key.project.clone(),
                environment: key.environment.clone(),
                name: name.clone(),
            };
            self.volumes
                .contains_key(&volume)
                .then_some(ImageStorage::Volume)
        };
        let mut spec = WorkloadSpec::clone(&spec);
        spec.set_declarations(declared);
        spec.apply_declarations(
            &key.workload,
            workload.map_or(1, |row| row.replicas),
            existing,
        );
        // A stack's backup policy reaches every service, including those that turn out to have no data.
        let has_volumes = !spec.placement.volumes.is_empty();
        spec.backup.take_if(|policy| {
            !has_volumes && policy.directories.is_empty() && policy.dump.is_none()
        });
        Arc::new(spec)
    }
}

/// Returns the connected nodes that could run a workload, starting with those that already do and then the one that
/// resolved its tag. The others have a fixed order, so that repeated requests meet the same pull.
pub fn inspecting_nodes(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = state
        .nodes
        .iter()
        .filter(|(_, node)| node.up && crate::scheduler::check_constraints(node, spec).is_ok())
        .map(|(id, _)| *id)
        .collect();
    let resolver = spec.recorded_image().and_then(|image| image.node);
    nodes.sort_by_key(|id| {
        let is_host = state.allocs_of(key).any(|alloc| alloc.node == *id);
        (!is_host, resolver != Some(*id))
    });
    nodes
}
