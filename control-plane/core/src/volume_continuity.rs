//! Keeps each named volume of a Compose stack in one place.
//!
//! The converter chooses between an Optimus volume and an engine volume from how a file mounts it, and cannot know where
//! the data already is.

use std::collections::BTreeSet;

use optimus_common::Name;
use optimus_common::spec::{Driver, Mount, MountSource, ProjectSpec, WorkloadSpec};

use crate::state::{State, VolumeKey};

/// A deploy would mount an empty engine volume in place of the volume that has the data.
#[derive(Debug, thiserror::Error)]
#[error(
    "volume {volume} already has data, but {workload} mounts it twice or in a system directory, which would start it empty"
)]
pub struct VolumeConflict {
    pub workload: Name,
    pub volume: Name,
}

/// Returns the names of the engine volumes that a workload mounts.
pub fn engine_volumes(spec: &WorkloadSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.container().into_iter().flat_map(|found| &found.mounts);
    mounts.filter_map(|mount| match &mount.source {
        MountSource::Volume(name) => Some(name.as_str()),
        MountSource::Path(_) | MountSource::Upload(_) => None,
    })
}

/// Makes a stack keep using the engine volumes that it uses now.
///
/// # Errors
/// Fails if an engine volume would replace an existing volume of the same name.
pub fn keep_storage(state: &State, project: &mut ProjectSpec) -> Result<(), VolumeConflict> {
    let mut containers = project
        .workloads
        .values()
        .filter_map(WorkloadSpec::container);
    if !containers.any(|container| container.options.image_volumes) {
        return Ok(());
    }
    let current: Vec<&WorkloadSpec> = state
        .workloads_in(&project.project, &project.environment)
        .filter_map(|row| Some(&*state.release(&row.key, row.release)?.spec))
        .collect();
    let in_engine: BTreeSet<&str> = current.iter().copied().flat_map(engine_volumes).collect();
    let is_mounted = |name: &Name| {
        current
            .iter()
            .any(|spec| spec.placement.volumes.contains(name))
    };
    for (workload, spec) in &mut project.workloads {
        let existing = engine_volumes(spec)
            .filter(|name| !in_engine.contains(name))
            .find_map(|name| {
                let key = VolumeKey {
                    project: project.project.clone(),
                    environment: project.environment.clone(),
                    name: name.parse().ok()?,
                };
                state.volumes.contains_key(&key).then_some(key.name)
            });
        if let Some(volume) = existing {
            let workload = workload.clone();
            return Err(VolumeConflict { workload, volume });
        }
        move_to_engine(spec, |name| {
            in_engine.contains(name.as_str()) && !is_mounted(name)
        });
    }
    Ok(())
}

fn move_to_engine(spec: &mut WorkloadSpec, is_in_engine: impl Fn(&Name) -> bool) {
    let Driver::Container(container) = &mut spec.driver else {
        return;
    };
    let placement = &mut spec.placement;
    for mount in placement
        .mounts
        .extract_if(.., |mount| is_in_engine(&mount.volume))
    {
        let name = mount.volume.to_string();
        let read_only = container.options.read_only_volumes.contains(&name);
        container
            .options
            .read_only_volumes
            .retain(|other| *other != name);
        placement.volumes.retain(|other| *other != mount.volume);
        placement.shared.retain(|other| *other != mount.volume);
        container.mounts.push(Mount {
            source: MountSource::Volume(name),
            target: mount.path,
            read_only,
        });
    }
}
