//! Reads an image's `VOLUME` and `HEALTHCHECK` instructions, and decides what becomes of the paths that nothing mounts.
//!
//! A container whose image declares a path that the release does not know is not started. Otherwise the next release would
//! mount an empty volume over that data.

use bollard::models::{HealthConfig, ImageConfig};
use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT, RELEASE_SLOT};
use optimus_common::spec::{
    Check, Container, ImageDeclarations, Kind, Mount, MountSource, Probe, VolumeMount,
    WorkloadSpec, image_volume_name,
};
use optimus_common::time::Span;

use crate::driver::StartError;

/// Docker's default for both the interval and the timeout of a health check.
const DEFAULT_PERIOD: Span = Span::secs(30);
const DEFAULT_RETRIES: i64 = 3;

pub fn of(image: &ImageConfig) -> ImageDeclarations {
    ImageDeclarations {
        id: None,
        volumes: ImageDeclarations::lasting_paths(image.volumes.iter().flatten().cloned()),
        health: image.healthcheck.as_ref().and_then(probe),
        resolved: None,
    }
}

fn probe(check: &HealthConfig) -> Option<Probe> {
    let argv = match check.test.as_deref()? {
        [kind, argv @ ..] if kind == "CMD" && !argv.is_empty() => argv.to_vec(),
        [kind, line] if kind == "CMD-SHELL" => vec!["/bin/sh".into(), "-c".into(), line.clone()],
        _ => return None,
    };
    let span = |nanoseconds: Option<i64>| {
        let positive = nanoseconds.filter(|value| *value > 0)?;
        Some(Span(positive.unsigned_abs() / 1_000_000).clamp(Span(100), Span::secs(3600)))
    };
    let retries = check.retries.filter(|count| *count > 0);
    Some(Probe {
        check: Check::Command { argv },
        port: None,
        host: None,
        interval: span(check.interval).unwrap_or(DEFAULT_PERIOD),
        timeout: span(check.timeout).unwrap_or(DEFAULT_PERIOD),
        grace: span(check.start_period).unwrap_or_default(),
        connect_only: false,
        first_request: None,
        healthy_after: 1,
        unhealthy_after: retries.unwrap_or(DEFAULT_RETRIES).min(100) as u32,
    })
}

/// Returns the spec of a replica after the first. It must not mount the first one's image volumes, although the workload
/// shares them so that its replicas can be placed.
pub fn for_further_replica(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Option<WorkloadSpec> {
    let is_of_first = |mount: &VolumeMount| {
        spec.placement.shared.contains(&mount.volume)
            && image_volume_name(&alloc.key.workload, &mount.path).as_ref() == Some(&mount.volume)
    };
    if alloc.index == 0 || !spec.placement.mounts.iter().any(is_of_first) {
        return None;
    }
    let mut own = spec.clone();
    for mount in own
        .placement
        .mounts
        .extract_if(.., |mount| is_of_first(mount))
    {
        own.placement.volumes.retain(|name| *name != mount.volume);
    }
    Some(own)
}

/// Returns the declared paths that a long-running replica does not mount. A managed database keeps its data elsewhere.
pub fn uncovered(alloc: &DesiredAlloc, spec: &WorkloadSpec, image: &ImageConfig) -> Vec<String> {
    let is_command = matches!(alloc.index, ONE_OFF_SLOT | RELEASE_SLOT);
    if is_command || spec.kind == Kind::Job || spec.database.is_some() {
        return Vec::new();
    }
    let mut paths = of(image).volumes;
    paths.retain(|path| !spec.mounts_at(path));
    paths
}

/// Returns the engine volumes for the `uncovered` paths of a container that keeps its image's volumes.
///
/// # Errors
/// Fails for a path that the release does not know. The next release would mount an empty volume over its data.
pub fn engine_volumes(
    alloc: &DesiredAlloc,
    container: &Container,
    uncovered: &[String],
) -> Result<Vec<Mount>, StartError> {
    let known = container.declared.iter().flat_map(|found| &found.volumes);
    let mount = |path: &String| {
        let name = image_volume_name(&alloc.key.workload, path)
            .filter(|_| known.clone().any(|other| other == path))
            .ok_or_else(|| {
                StartError::step(
                    &format!("keep the image's volume at {path}"),
                    "the image was not available or has changed since the deploy, so the release has no volume for it; deploy again",
                )
            })?;
        Ok(Mount {
            source: MountSource::Volume(format!("{name}.{}", alloc.index)),
            target: path.clone(),
            read_only: false,
        })
    };
    let kept = uncovered.iter().filter(|_| container.options.image_volumes);
    kept.map(mount).collect()
}
