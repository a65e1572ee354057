//! Measures who uses the node's memory, and how much of it is free. All functions block briefly.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use optimus_common::reason::{HostMemory, MemoryUser};
use optimus_common::{Bytes, WorkloadKey};
use parking_lot::Mutex;
use procfs::Current as _;

use super::group::{CgroupSampler, CgroupStatFiles};

/// The share of the node's memory that a build leaves free, as a divisor.
const HEADROOM_DIVISOR: u64 = 10;
const HEADROOM_MAX: u64 = 512 << 20;
/// A kill at a cgroup's own limit has a peak that is at most this share below it, as a divisor.
const PEAK_MARGIN_DIVISOR: u64 = 20;

/// The runs and builds of this node, with their cgroups.
pub struct NodeMemory {
    node: String,
    /// The host's memory, without what is reserved for the system.
    total: Bytes,
    users: Mutex<Vec<std::sync::Weak<User>>>,
}

/// A run or a build. It counts as a user until it is dropped.
pub struct User {
    key: WorkloadKey,
    is_build: bool,
    cgroup: CgroupStatFiles,
}

impl NodeMemory {
    pub fn new(node: String, total: Bytes) -> Self {
        NodeMemory {
            node,
            total,
            users: Mutex::default(),
        }
    }

    pub fn add_user(
        &self,
        key: &WorkloadKey,
        is_build: bool,
        cgroup: CgroupStatFiles,
    ) -> Arc<User> {
        let user = Arc::new(User {
            key: key.clone(),
            is_build,
            cgroup,
        });
        let mut users = self.users.lock();
        users.retain(|user| user.strong_count() > 0);
        users.push(Arc::downgrade(&user));
        user
    }

    /// Returns the memory that a build can use without taking any from the workloads or the host, in whole mebibytes.
    pub fn spare(&self) -> Bytes {
        let used: u64 = self.measure().iter().map(|(_, used)| used).sum();
        let available = procfs::Meminfo::current().ok();
        let available = available.and_then(|info| info.mem_available);
        let free = (self.total.0.saturating_sub(used)).min(available.unwrap_or(u64::MAX));
        let headroom = (self.total.0 / HEADROOM_DIVISOR).min(HEADROOM_MAX);
        Bytes::mib(free.saturating_sub(headroom) >> 20)
    }

    /// Lists the largest users for a message about `subject`, whose readers may have no access to other projects.
    pub fn describe_for(&self, subject: &WorkloadKey) -> HostMemory {
        let mut sums: BTreeMap<(WorkloadKey, bool), u64> = BTreeMap::new();
        for (user, used) in self.measure() {
            *sums.entry((user.key.clone(), user.is_build)).or_default() += used;
        }
        let mut largest = Vec::from_iter(sums);
        largest.sort_by_key(|(_, used)| Reverse(*used));
        largest.truncate(HostMemory::USERS_MAX);
        let users = largest
            .into_iter()
            .map(|((key, is_build), used)| MemoryUser {
                name: match (key.project == subject.project, is_build) {
                    (true, false) => key.to_string(),
                    (true, true) => format!("the build of {key}"),
                    (false, false) => "another project's workload".to_owned(),
                    (false, true) => "another project's build".to_owned(),
                },
                used: Bytes(used),
            });
        HostMemory {
            node: self.node.clone(),
            total: self.total,
            users: users.filter(|user| user.used.0 >= 1 << 20).collect(),
        }
    }

    /// Returns the working set of each user.
    fn measure(&self) -> Vec<(Arc<User>, u64)> {
        let users = Vec::from_iter(self.users.lock().iter().filter_map(|user| user.upgrade()));
        let mut buffer = Vec::new();
        let measured = users.into_iter().filter_map(|user| {
            let stats = CgroupSampler::open(&user.cgroup).read(&mut buffer).ok()?;
            Some((user, stats.memory_working()?))
        });
        measured.collect()
    }
}

impl User {
    /// Returns whether the kills in the cgroup happened because the node ran out of memory. `peak` is the one that an
    /// exit has recorded, because the cgroup of a container can end with it.
    pub fn was_killed_by_host(&self, limit: Bytes, peak: Option<Bytes>) -> bool {
        let read = |file: &Option<std::path::PathBuf>| fs::read_to_string(file.as_ref()?).ok();
        // Only cgroup v2 counts how often the cgroup's own limit has called the OOM killer.
        let events = read(&self.cgroup.oom).unwrap_or_default();
        if let Some(count) = events.lines().find_map(|line| line.strip_prefix("oom ")) {
            return count == "0";
        }
        let current_peak = || read(&self.cgroup.memory_peak)?.trim().parse().ok();
        let peak = peak.map(|peak| peak.0).or_else(current_peak);
        peak.is_some_and(|peak| is_well_below(Bytes(peak), limit))
    }
}

/// Returns whether a kill at this peak cannot have been caused by the limit.
pub fn is_well_below(peak: Bytes, limit: Bytes) -> bool {
    peak.0 < limit.0 - limit.0 / PEAK_MARGIN_DIVISOR
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn key(project: &str) -> WorkloadKey {
        let [project, environment, workload] =
            [project, "prod", "web"].map(|name| name.parse().unwrap());
        WorkloadKey {
            project,
            environment,
            workload,
        }
    }

    /// Returns the files of a cgroup that uses this many mebibytes.
    fn cgroup(dir: &tempfile::TempDir, mib: u64, events: &str) -> CgroupStatFiles {
        let write = |name: &str, text: String| {
            let path = dir.path().join(format!("{mib}.{name}"));
            fs::write(&path, text).unwrap();
            Some(path)
        };
        CgroupStatFiles {
            memory: write("current", format!("{}\n", mib << 20)),
            memory_stat: write("stat", "inactive_file 0\n".into()),
            memory_peak: write("peak", format!("{}\n", mib << 20)),
            oom: write("events", events.into()),
            ..CgroupStatFiles::default()
        }
    }

    #[test]
    fn users_are_summed_by_workload_and_named_only_within_their_project() {
        let dir = tempfile::tempdir().unwrap();
        let memory = NodeMemory::new("h1".into(), Bytes::mib(100));
        let web = key("shop");
        let other = key("blog");
        let add =
            |key, is_build, mib| memory.add_user(key, is_build, cgroup(&dir, mib, "oom_kill 0\n"));
        let _users = [
            add(&web, false, 10),
            add(&web, false, 11),
            add(&web, true, 5),
            add(&other, false, 30),
        ];
        drop(add(&web, false, 40));
        assert_eq!(
            memory.describe_for(&web).to_string(),
            "largest users of the 100 MiB on h1: another project's workload 30 MiB, shop/prod/web 21 MiB, the build of shop/prod/web 5 MiB"
        );
        assert_eq!(memory.spare(), Bytes::mib(34));
    }

    #[test]
    fn kill_is_the_hosts_if_the_cgroup_never_reached_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let memory = NodeMemory::new("h1".into(), Bytes::mib(1000));
        for (peak, events, expected) in [
            (410, "oom_kill 1\n", true),
            (511, "oom_kill 1\n", false),
            (512, "oom 0\noom_kill 1\n", true),
            (512, "oom 1\noom_kill 1\n", false),
        ] {
            let user = memory.add_user(&key("shop"), false, cgroup(&dir, peak, events));
            assert_eq!(
                user.was_killed_by_host(Bytes::mib(512), None),
                expected,
                "{peak} {events}"
            );
        }
    }
}
