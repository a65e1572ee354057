//! The hazard of starting a service without the volume that has its data.

use std::path::Path;

use optimus_common::WorkloadKey;
use optimus_common::model::hazard::{Hazard, HazardName};
use optimus_common::spec::{Kind, VolumeMount, image_volume_name};

use super::Trial;
use crate::state::{DeploymentTrigger, Release, State, VolumeKey};

pub(super) fn hazards(trial: &Trial<'_>) -> Vec<Hazard> {
    let state = trial.before;
    let mut found = Vec::new();
    for (row, new) in trial.started() {
        found.extend(replaced(state, &new.key, new));
        if row.trigger == DeploymentTrigger::Deploy {
            found.extend(unmounted(state, new));
        }
        // A new service may be one of the stopped ones under another name.
        let renamed = (trial.stopped.iter()).filter(|_| state.workload(&new.key).is_none());
        found.extend(renamed.flat_map(|old| replaced(state, old, new)));
    }
    found
}

/// Finds the paths at which a new, empty volume would take the place of one that a deploy has added to `old`.
fn replaced(state: &State, old: &WorkloadKey, new: &Release) -> Vec<Hazard> {
    let current = (state.target_spec_of(old).into_iter()).flat_map(|spec| &spec.placement.mounts);
    let was_added = |mount: &&VolumeMount| mount.is_automatic() || is_of_image(old, mount);
    let hazard = |VolumeMount { volume, path }: &VolumeMount| {
        let empty = (new.spec.placement.mounts.iter())
            .find(|mount| Path::new(path).starts_with(&mount.path) && !exists(state, old, mount))?;
        Some(Hazard::new(
            HazardName::LostFiles,
            format!(
                "{} keeps {path} in volume {volume}, and the new volume {} starts without its files",
                old.workload, empty.volume
            ),
            format!(
                "mount {volume} at {path} in `volumes` of {}",
                new.key.workload
            ),
        ))
    };
    (current.filter(was_added))
        .filter(|mount| exists(state, old, mount))
        .filter_map(hazard)
        .collect()
}

/// Finds the volumes that a live service would lose, with nothing mounted in their place.
fn unmounted(state: &State, new: &Release) -> Vec<Hazard> {
    let key = &new.key;
    let live = (state.workload(key)).and_then(|row| state.release(key, row.stable?));
    let Some(live) = live.filter(|live| live.spec.kind == Kind::Service) else {
        return Vec::new();
    };
    let targets = new.spec.mount_targets();
    let is_left = |mount: &&VolumeMount| {
        live.spec.writes_to(&mount.volume)
            && exists(state, key, mount)
            // The next image decides which volumes it has.
            && !is_of_image(key, mount)
            && !new.spec.placement.volumes.contains(&mount.volume)
            && !targets.iter().any(|target| Path::new(&mount.path).starts_with(target))
    };
    let hazard = |VolumeMount { volume, path }: &VolumeMount| {
        Hazard::new(
            HazardName::LostFiles,
            format!(
                "{} keeps {path} in volume {volume}, and would start without it",
                key.workload
            ),
            format!(
                "keep {volume} in `volumes`; if you accept this, the volume stays until you delete it"
            ),
        )
    };
    (live.spec.placement.mounts.iter())
        .filter(is_left)
        .map(hazard)
        .collect()
}

fn exists(state: &State, key: &WorkloadKey, mount: &VolumeMount) -> bool {
    state
        .volumes
        .contains_key(&VolumeKey::of(key, &mount.volume))
}

fn is_of_image(key: &WorkloadKey, mount: &VolumeMount) -> bool {
    image_volume_name(&key.workload, &mount.path).as_ref() == Some(&mount.volume)
}
