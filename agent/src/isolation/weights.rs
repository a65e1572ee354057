//! CPU weights, by which replicas share a busy node in proportion to their requests.
//!
//! A weight counts only among sibling cgroups, and processes and containers have different parents. The agent therefore
//! sets the weight of the containers' parent from the ratio of the requests on both sides.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use optimus_common::env::Clock;

use super::detect::{Detected, Hierarchy, Version, detect, is_workloads_unit};
use super::group::read_number;
use crate::systemd::{CALL_TIMEOUT, systemctl};

/// The request of backups, in millicores. With the default weight, they would starve replicas that have small requests.
pub const BACKGROUND_REQUEST: u32 = 100;
/// The request of builds, which gives the lowest weight.
pub const BUILD_REQUEST: u32 = 10;
/// The parent of containers whose cgroups systemd manages. The name makes it a sibling of the workloads unit.
const CONTAINERS_SLICE: &str = "optimus-containers.slice";
/// The largest ratio between the two parents. The agent and the proxy compete at the same level and must not starve.
const RATIO_MAX: u64 = 10;
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the weight for a request in millicores. One core has the kernel's default weight.
pub fn of_request(version: Version, millicores: u32) -> u64 {
    match version {
        Version::V1 => (u64::from(millicores) * 1024 / 1000).clamp(2, 262_144),
        Version::V2 => (u64::from(millicores) / 10).clamp(1, 10_000),
    }
}

pub(super) fn to_request(version: Version, weight: u64) -> u32 {
    (weight * 1000).div_ceil(of_request(version, 1000)) as u32
}

/// Returns the slice for containers, if the agent runs with the packaged units on cgroup v2.
pub fn containers_slice() -> Option<&'static str> {
    matches!(detect(), Detected::Usable(hierarchy) if has_slice(&hierarchy))
        .then_some(CONTAINERS_SLICE)
}

fn has_slice(hierarchy: &Hierarchy) -> bool {
    hierarchy.version == Version::V2
        && hierarchy
            .delegated
            .as_deref()
            .is_some_and(is_workloads_unit)
}

/// Keeps the weight of the containers' parent up to date. `owners` names the parents of containers and of processes.
pub async fn balance(owners: &[String; 2], clock: &dyn Clock) -> Infallible {
    let Detected::Usable(hierarchy) = detect() else {
        match std::future::pending::<Infallible>().await {}
    };
    let mut has_warned = false;
    loop {
        let updated = update(&hierarchy, owners).await;
        if let (Err(error), false) = (&updated, has_warned) {
            tracing::warn!(%error, "failed to balance the CPU weights of containers and processes");
        }
        has_warned = updated.is_err();
        clock
            .sleep(if has_warned {
                RETRY_INTERVAL
            } else {
                UPDATE_INTERVAL
            })
            .await;
    }
}

async fn update(hierarchy: &Hierarchy, owners: &[String; 2]) -> io::Result<()> {
    let Some(mount) = hierarchy.mounts.get("cpu") else {
        return Ok(());
    };
    let version = hierarchy.version;
    let base = mount.join(hierarchy.delegated.clone().unwrap_or_default());
    let [containers, processes] = owners.each_ref().map(|owner| base.join(owner));
    let slice = has_slice(hierarchy).then(|| base.with_file_name(CONTAINERS_SLICE));
    let slice_weight = tokio::task::spawn_blocking(move || -> io::Result<Option<u64>> {
        if let Some(weight) = new_weight(version, &containers, &processes) {
            fs::write(containers.join(weight_file(version)), weight.to_string())?;
        }
        Ok(slice.and_then(|slice| new_weight(version, &slice, &processes)))
    });
    if let Some(weight) = slice_weight.await.map_err(io::Error::other)?? {
        let property = format!("CPUWeight={weight}");
        systemctl(
            &["set-property", "--runtime", CONTAINERS_SLICE, &property],
            CALL_TIMEOUT,
        )
        .await?;
    }
    Ok(())
}

fn weight_file(version: Version) -> &'static str {
    match version {
        Version::V1 => "cpu.shares",
        Version::V2 => "cpu.weight",
    }
}

/// Returns the weight that the cgroup `containers` should have, if it has another. Blocking.
fn new_weight(version: Version, containers: &Path, processes: &Path) -> Option<u64> {
    let read = |dir: &Path| read_number(&dir.join(weight_file(version)));
    let sum = |parent: &Path| -> u64 {
        fs::read_dir(parent)
            .into_iter()
            .flatten()
            .flatten()
            // Podman puts each container's monitor beside the container.
            .filter(|child| {
                !child
                    .file_name()
                    .to_string_lossy()
                    .starts_with("libpod-conmon-")
            })
            // An idle cgroup has the weight 0.
            .filter_map(|child| Some(read(&child.path())?.max(1)))
            .sum()
    };
    let default = of_request(version, 1000);
    let wanted = match sum(containers) {
        0 => default,
        requested => (default * requested)
            .checked_div(sum(processes))
            .unwrap_or(default)
            .clamp(default / RATIO_MAX, default * RATIO_MAX),
    };
    (read(containers)? != wanted).then_some(wanted)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_weighted_against_processes_by_their_requests() {
        let mount = tempfile::tempdir().unwrap();
        let root = mount.path();
        for (cgroup, weight, expected) in [
            ("c", 100, None),
            ("c/1", 20, None),
            ("p/1", 10, Some(200)),
            ("c/libpod-conmon-1.scope", 100, Some(200)),
            ("p/2", 70, Some(25)),
            ("c/2", 6400, Some(1000)),
            ("c", 1000, None),
        ] {
            fs::create_dir_all(root.join(cgroup)).unwrap();
            fs::write(root.join(cgroup).join("cpu.weight"), format!("{weight}\n")).unwrap();
            assert_eq!(
                new_weight(Version::V2, &root.join("c"), &root.join("p")),
                expected,
                "{cgroup}"
            );
        }
    }
}
