//! Makes memory reservations effective on cgroup v2, where a cgroup's `memory.low` is capped by that of its ancestors.
//!
//! The agent keeps the sum of the reservations in its own parent cgroups. The workloads unit and its slice belong to
//! systemd, which rewrites their files at every reload, so their share is set through `systemctl`. An unlimited value
//! would be simpler, but with `memory_recursiveprot` it protects all memory of the workloads at the host's expense.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_common::env::Clock;

use super::detect::{Detected, Version, detect, is_workloads_unit};
use super::root::CgroupRoot;
use crate::systemd::{CALL_TIMEOUT, systemctl};

const LOW: &str = "memory.low";
/// Interval at which the reservations are added up.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after systemd has refused a change.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps `memory.low` of the parent cgroups called `owners`, and of the units above them, up to date. Does nothing on
/// cgroup v1.
pub async fn protect_reservations(owners: &[String], clock: &dyn Clock) -> Infallible {
    let hierarchy = match detect() {
        Detected::Usable(hierarchy) if hierarchy.version == Version::V2 => hierarchy,
        _ => match std::future::pending::<Infallible>().await {},
    };
    let unit = hierarchy
        .delegated
        .as_deref()
        .filter(|unit| is_workloads_unit(unit));
    let unit_dir = unit
        .zip(hierarchy.mounts.get("memory"))
        .map(|(unit, mount)| mount.join(unit));
    let parents: Vec<PathBuf> = owners
        .iter()
        .flat_map(|owner| CgroupRoot::existing(owner))
        .filter_map(|root| root.memory_dir())
        .collect();
    let mut has_warned = false;
    loop {
        let dirs = parents.clone();
        let unit = unit_dir.clone();
        let summed =
            tokio::task::spawn_blocking(move || update_parents(&dirs, unit.as_deref())).await;
        let updated = match (&unit_dir, summed) {
            (Some(unit_dir), Ok(total)) => update_units(unit_dir, total).await,
            _ => Ok(()),
        };
        if let (Err(error), false) = (&updated, has_warned) {
            tracing::warn!(%error, "memory reservations are not protected; set MemoryLow= on the workloads unit and its slice");
        }
        has_warned = updated.is_err();
        clock
            .sleep(if updated.is_ok() {
                UPDATE_INTERVAL
            } else {
                RETRY_INTERVAL
            })
            .await;
    }
}

/// Sets each parent's `memory.low` to the sum of its children's. Returns the total of the parents in `unit_dir`.
/// Blocking.
fn update_parents(parents: &[PathBuf], unit_dir: Option<&Path>) -> u64 {
    let mut total = 0u64;
    for parent in parents {
        let children = fs::read_dir(parent)
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| entry.file_type().is_ok_and(|t| t.is_dir()));
        let sum = children
            .filter_map(|child| read_low(&child.path()))
            .fold(0, u64::saturating_add);
        if read_low(parent).is_some_and(|low| low != sum)
            && let Err(error) = fs::write(parent.join(LOW), sum.to_string())
        {
            tracing::debug!(cgroup = %parent.display(), %error, "failed to set memory.low");
        }
        if parent.parent() == unit_dir {
            total = total.saturating_add(sum);
        }
    }
    total
}

/// Sets `MemoryLow=` of the workloads unit and its slice until the next boot. An agent without root may not do so, and
/// accepts a larger value from a drop-in.
async fn update_units(unit_dir: &Path, total: u64) -> io::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    for dir in unit_dir.ancestors().take(2) {
        let is_outdated = read_low(dir).is_some_and(|low| low < total || (is_root && low > total));
        if let Some(unit) = dir
            .file_name()
            .and_then(|name| name.to_str())
            .filter(|_| is_outdated)
        {
            systemctl(
                &[
                    "set-property",
                    "--runtime",
                    unit,
                    &format!("MemoryLow={total}"),
                ],
                CALL_TIMEOUT,
            )
            .await?;
        }
    }
    Ok(())
}

/// Returns `None` if the cgroup is gone or its protection is unlimited.
fn read_low(cgroup: &Path) -> Option<u64> {
    fs::read_to_string(cgroup.join(LOW))
        .ok()?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn parents_hold_the_sum_of_their_reservations() {
        let mount = tempfile::tempdir().unwrap();
        let lows = [
            ("unit/a", 0),
            ("unit/a/1", 4096),
            ("unit/a/2", 8192),
            ("unit/b", 4096),
            ("top", 0),
            ("top/1", 16384),
        ];
        for (path, low) in lows {
            fs::create_dir_all(mount.path().join(path)).unwrap();
            fs::write(mount.path().join(path).join(LOW), format!("{low}\n")).unwrap();
        }
        let parents = ["unit/a", "unit/b", "top", "removed"].map(|path| mount.path().join(path));
        assert_eq!(
            update_parents(&parents, Some(&mount.path().join("unit"))),
            12288
        );
        assert_eq!(
            parents.map(|parent| read_low(&parent)),
            [Some(12288), Some(0), Some(16384), None]
        );
    }
}
