//! Keeps a renamed Compose service from writing to a directory while it still runs under its old name.
//!
//! The scheduler keeps the users of an exclusive volume apart, but not those of a shared volume or a host path.

use std::path::PathBuf;

use optimus_api_types::v1::{DeployRequest, StackWorkload, Workload};
use optimus_common::spec::{Kind, MountSource, WorkloadSpec, is_engine_socket};
use optimus_common::{Name, WorkloadKey};

use super::{Session, existing_stack, target};
use crate::ui::error::{Exit, Failure};

/// A directory that a workload outside the deploy writes to, and that gains a writer in the deploy.
pub struct Overlap {
    old: WorkloadKey,
    status: StackWorkload,
    new: Name,
    directory: PathBuf,
}

/// Returns the overlaps that a deploy of a Compose file would create.
///
/// # Errors
/// Fails if the deployed workloads cannot be read.
pub async fn find(session: &Session, request: &DeployRequest) -> Result<Vec<Overlap>, Failure> {
    let wanted = &request.spec.workloads;
    let mut overlaps = Vec::new();
    if request.volume_sources.is_none() {
        return Ok(overlaps);
    }
    let Some(stack) = existing_stack::read(session, &request.spec).await? else {
        return Ok(overlaps);
    };
    let key = |name: &Name| WorkloadKey {
        project: stack.project.clone(),
        environment: stack.environment.clone(),
        workload: name.clone(),
    };
    let active = || {
        stack
            .workloads
            .iter()
            .filter(|row| row.running > 0 || !(row.stopped || row.removing))
    };
    for status in active().filter(|row| !wanted.contains_key(&row.name)) {
        let Some(old) = read(session, &key(&status.name)).await? else {
            continue;
        };
        let in_use = written(&status.name, &old.spec);
        for (name, new) in wanted {
            let can_overlap = match (old.spec.kind, new.kind) {
                (Kind::Job, Kind::Job) => status.running > 0,
                // A job is meant to run beside a service.
                (Kind::Job, _) | (_, Kind::Job) => false,
                _ => !holds_volume(&old.spec, new),
            };
            let mut contested = written(name, new);
            contested.retain(|path| {
                in_use
                    .iter()
                    .any(|used| used.starts_with(path) || path.starts_with(used))
            });
            if !can_overlap || contested.is_empty() {
                continue;
            }
            // Services that already write side by side do so by the user's choice.
            if active().any(|row| row.name == *name)
                && let Some(current) = read(session, &key(name)).await?
            {
                let before = written(name, &current.spec);
                contested.retain(|path| !before.contains(path));
            }
            overlaps.extend(contested.pop().map(|directory| Overlap {
                old: key(&status.name),
                status: status.clone(),
                new: name.clone(),
                directory,
            }));
        }
    }
    Ok(overlaps)
}

/// Checks the overlaps with workloads that were `dropped` from the file or are being removed. Stopping such a workload
/// is left to the user, because its successor may wait for an approval or a build.
///
/// # Errors
/// Fails if there is such an overlap.
pub fn check(overlaps: &[Overlap], dropped: &[WorkloadKey]) -> Result<(), Failure> {
    let mut failure = Failure::new(
        Exit::Conflict,
        "cannot deploy a second writer of a directory",
    );
    let mut steps = Vec::new();
    for Overlap {
        old,
        status,
        new,
        directory,
    } in overlaps
    {
        if !status.removing && !dropped.contains(old) {
            continue;
        }
        let kind = if directory.has_root() {
            "host path"
        } else {
            "volume"
        };
        failure = failure.because(format!(
            "{old} is no longer in the file, but still writes to {kind} {}, which {new} would write to as well",
            directory.display()
        ));
        steps.push(if status.stopped || status.removing {
            format!("wait until the replicas in `optimus ps {old}` have ended")
        } else {
            format!("run `optimus stop {old}`")
        });
    }
    if steps.is_empty() {
        return Ok(());
    }
    steps.dedup();
    Err(failure.hint(format!("{}, then deploy again", steps.join(", "))))
}

/// Returns whether `new` must wait for `old` to stop, because they have a volume in common that is not shared.
pub fn holds_volume(old: &WorkloadSpec, new: &WorkloadSpec) -> bool {
    old.placement.volumes.iter().any(|name| {
        let both_share = old.placement.shared.contains(name) && new.placement.shared.contains(name);
        new.placement.volumes.contains(name) && !both_share
    })
}

/// Returns the writable mounts: a host path as it is, and a volume as the relative path `VOLUME/SUBPATH`.
fn written(name: &Name, spec: &WorkloadSpec) -> Vec<PathBuf> {
    let volumes = spec.mounted_volumes(name).into_iter();
    let mut paths: Vec<PathBuf> = volumes
        .filter(|mount| !mount.read_only)
        .map(|mount| PathBuf::from(mount.data()))
        .collect();
    for mount in spec.container().into_iter().flat_map(|found| &found.mounts) {
        if let MountSource::Path(path) = &mount.source
            && !mount.read_only
            && !is_engine_socket(path)
        {
            paths.push(PathBuf::from(path));
        }
    }
    paths
}

async fn read(session: &Session, key: &WorkloadKey) -> Result<Option<Workload>, Failure> {
    let headline = format!("cannot read {key}");
    match session
        .client
        .get::<Workload>(&target::path(key), &[], &headline)
        .await
    {
        Err(failure) if failure.exit == Exit::NotFound => Ok(None),
        response => Ok(Some(response?.value)),
    }
}
