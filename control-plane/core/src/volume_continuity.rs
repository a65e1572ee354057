//! Keeps each named volume of a Compose stack in one place, and each mount on its volume.
//!
//! The converter chooses between an Optimus volume and an engine volume from how a file mounts it, and cannot know where
//! the data already is.

use std::collections::BTreeSet;

use optimus_common::Name;
use optimus_common::spec::{
    Driver, Mount, MountSource, MountedVolume, ProjectSpec, VolumeSource, WorkloadSpec,
};

use crate::state::{EnvironmentKey, State, VolumeKey, is_project_file};

/// A deploy would put other data, or none, behind a mount.
#[derive(Debug, thiserror::Error)]
pub enum VolumeConflict {
    #[error(
        "volume {volume} already has data, but {workload} mounts it twice or in a system directory, which would start it empty"
    )]
    Engine { workload: Name, volume: Name },
    #[error(
        "volume {volume} has its data in the container engine, so {workload} cannot mount a directory of it"
    )]
    EngineSubpath { workload: Name, volume: Name },
    #[error("the data of `{}` is in volume {}, but this deploy gives `{}` volume {}", .recorded.source, .recorded.volume, .requested.source, .requested.volume)]
    Record {
        recorded: VolumeSource,
        requested: VolumeSource,
    },
    #[error("the data of {} at {} is in volume {}, but this conversion of the Compose file would mount {replacement} there", .current.workload, .current.target, .current.data())]
    Conversion {
        current: MountedVolume,
        replacement: String,
    },
}

impl VolumeConflict {
    pub fn hint(&self) -> String {
        match self {
            Self::Engine { .. } => "mount it once per service and outside /run, or use a volume of another name".into(),
            Self::EngineSubpath { .. } => "mount the whole volume, or use a volume of another name".into(),
            Self::Record { .. } => "deploy the Compose file to this environment with `optimus deploy`, which keeps its volumes".into(),
            Self::Conversion { current, .. } => format!(
                "in the project file, name volume {} for that path",
                current.volume
            ),
        }
    }
}

/// Checks that each mount of a Compose project keeps its data. `sources` is unset for a project file, such as one from
/// `optimus import`.
///
/// # Errors
/// Fails if a mount would get another volume.
pub fn check_mounts(
    state: &State,
    project: &ProjectSpec,
    sources: Option<&[VolumeSource]>,
    file: Option<&str>,
) -> Result<(), Box<VolumeConflict>> {
    let environment = EnvironmentKey {
        project: project.project.clone(),
        environment: project.environment.clone(),
    };
    let records = state.volume_sources_of(&environment);
    for requested in sources.into_iter().flatten() {
        let differs = |old: &&VolumeSource| {
            (old.source == requested.source) != (old.volume == requested.volume)
        };
        if let Some(recorded) = records.iter().find(differs) {
            return Err(Box::new(VolumeConflict::Record {
                recorded: recorded.clone(),
                requested: requested.clone(),
            }));
        }
    }
    let Some(file) = file.filter(|_| sources.is_none()) else {
        return Ok(());
    };
    for row in state.workloads_in(&project.project, &project.environment) {
        let name = &row.key.workload;
        let release = state
            .release(&row.key, row.release)
            .filter(|release| state.is_compose_release(row, release));
        let Some((release, spec)) = release.zip(project.workloads.get(name)) else {
            continue;
        };
        let wanted = spec.mounted_volumes(name);
        for current in release.file_spec().mounted_volumes(name) {
            let is_known = is_project_file(file)
                || records.iter().any(|record| record.volume == current.volume);
            // An image's volume is not part of the file, which may mount its own there.
            let is_of_image = optimus_common::spec::image_volume_name(name, &current.target)
                .as_ref()
                == Some(&current.volume);
            let mut others = spec.container().into_iter().flat_map(|found| &found.mounts);
            let is_upload = others.any(|mount| {
                mount.target == current.target && matches!(mount.source, MountSource::Upload(_))
            });
            // A volume for a single file takes the place of its upload.
            let is_upload = is_upload && wanted.iter().all(|mount| mount.target != current.target);
            let replacement = current.replacement(&wanted).map(MountedVolume::data);
            let replacement =
                replacement.or_else(|| is_upload.then(|| "the project's files".to_owned()));
            if let Some(replacement) = replacement.filter(|_| is_known && !is_of_image) {
                return Err(Box::new(VolumeConflict::Conversion {
                    current,
                    replacement,
                }));
            }
        }
    }
    Ok(())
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
pub fn keep_storage(state: &State, project: &mut ProjectSpec) -> Result<(), Box<VolumeConflict>> {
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
            return Err(Box::new(VolumeConflict::Engine { workload, volume }));
        }
        let is_in_engine = |name: &Name| in_engine.contains(name.as_str()) && !is_mounted(name);
        if let Some(volume) = spec.subpaths().map(|mount| mount.volume).find(is_in_engine) {
            let workload = workload.clone();
            return Err(Box::new(VolumeConflict::EngineSubpath { workload, volume }));
        }
        move_to_engine(spec, is_in_engine);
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
