//! Resources reserved for the host: its first whole cores, on which no workload runs, and memory that all workloads
//! together cannot use.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use optimus_common::protocol::HostReserve;
use optimus_common::units::Bytes;

use super::detect::Version;
use super::group::write;
use super::{CgroupRoot, SetLimitError};

/// Label for the host reservation in messages about unenforced limits.
pub const WHAT: &str = "system resource reservation";

impl CgroupRoot {
    /// Applies the reservation to all of this agent's cgroups. `memory` is the host's total. Returns the `cgroup.procs`
    /// files that processes must join in addition to their own cgroup.
    pub fn reserve_for_host(
        &self,
        reserved: &HostReserve,
        memory: Bytes,
    ) -> Result<Vec<PathBuf>, SetLimitError> {
        for root in &self.previous {
            if let Err(error) = root.reserve_for_host(reserved, memory) {
                tracing::warn!(%error, "failed to apply the system resource reservation to replicas in an earlier cgroup");
            }
        }
        self.reserve_memory(reserved.memory, memory)?;
        let dir = self.cpuset_dir();
        let all = fs::read_to_string(self.all_cores_file())
            .map(|text| parse_cpu_list(&text))
            .unwrap_or_default();
        let workload_cores = without_first(&all, reserved.cpu.0 / 1000);
        if workload_cores.len() == all.len() && !dir.join("cpuset.cpus").exists() {
            return Ok(vec![]); // no cores are or were reserved
        }
        let created = fs::create_dir_all(&dir).map_err(|source| SetLimitError::Create {
            path: dir.clone(),
            source,
        });
        created?;
        match self.version() {
            Version::V2 => {
                if let Some(parent_dir) = dir.parent() {
                    write(&parent_dir.join("cgroup.subtree_control"), "+cpuset")?;
                }
                // At a reload, systemd disables the controllers that no unit needs, unless a child cgroup has enabled them.
                write(&dir.join("cgroup.subtree_control"), "+cpuset")?;
                write(&dir.join("cpuset.cpus"), &format_cpu_list(&workload_cores))?;
                Ok(vec![])
            }
            Version::V1 => {
                // A new v1 cpuset has no memory nodes and accepts no process until it gets some.
                let parent_dir = dir.parent().unwrap_or(Path::new("/"));
                write(
                    &dir.join("cpuset.mems"),
                    fs::read_to_string(parent_dir.join("cpuset.mems"))
                        .unwrap_or_default()
                        .trim(),
                )?;
                write(&dir.join("cpuset.cpus"), &format_cpu_list(&workload_cores))?;
                Ok(vec![dir.join("cgroup.procs")])
            }
        }
    }

    fn reserve_memory(&self, reserved: Bytes, memory: Bytes) -> Result<(), SetLimitError> {
        let (file, none) = match self.version() {
            Version::V1 => ("memory.limit_in_bytes", "-1"),
            Version::V2 => ("memory.max", "max"),
        };
        let Some(path) = self.memory_dir().map(|dir| dir.join(file)) else {
            return Ok(());
        };
        let workload_limit =
            (reserved.0 > 0).then(|| (memory.0.saturating_sub(reserved.0) & !4095).to_string());
        write(&path, workload_limit.as_deref().unwrap_or(none))
    }

    fn all_cores_file(&self) -> PathBuf {
        let parent_dir = self
            .cpuset_dir()
            .parent()
            .map(Path::to_owned)
            .unwrap_or_default();
        parent_dir.join(if self.version() == Version::V1 {
            "cpuset.cpus"
        } else {
            "cpuset.cpus.effective"
        })
    }
}

/// Parses a CPU list such as `0-2,5`.
fn parse_cpu_list(text: &str) -> BTreeSet<u32> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse::<u32>().ok()?..=last.trim().parse().ok()?)
    };
    text.trim().split(',').filter_map(range).flatten().collect()
}

/// Removes the first `reserved` cores, but always leaves at least one.
fn without_first(all: &BTreeSet<u32>, reserved: u32) -> BTreeSet<u32> {
    all.iter()
        .skip((reserved as usize).min(all.len().saturating_sub(1)))
        .copied()
        .collect()
}

fn format_cpu_list(cores: &BTreeSet<u32>) -> String {
    cores
        .iter()
        .map(u32::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_cores_are_reserved_but_never_all() {
        let all = parse_cpu_list("0-2,5\n");
        assert_eq!(format_cpu_list(&all), "0,1,2,5");
        assert_eq!(format_cpu_list(&without_first(&all, 0)), "0,1,2,5");
        assert_eq!(format_cpu_list(&without_first(&all, 2)), "2,5");
        assert_eq!(format_cpu_list(&without_first(&all, 9)), "5");
    }
}
