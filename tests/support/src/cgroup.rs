//! Reads the kernel's view of a process's cgroup, under cgroup v1 and v2 alike.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MOUNT: &str = "/sys/fs/cgroup";

/// Returns whether this host has only the unified hierarchy. A hybrid host counts as v1, which has its controllers.
pub fn is_v2() -> bool {
    Path::new(MOUNT).join("cgroup.controllers").exists()
}

/// Returns the directories of the top-level cgroup `name`, in every hierarchy that has it.
pub fn dirs_named(name: &str) -> Vec<PathBuf> {
    let hierarchies = match is_v2() {
        true => vec![PathBuf::from(MOUNT)],
        false => {
            let entries = fs::read_dir(MOUNT).into_iter().flatten().flatten();
            entries.map(|entry| entry.path()).collect()
        }
    };
    let dirs = hierarchies.into_iter().map(|root| root.join(name));
    dirs.filter(|dir| dir.is_dir()).collect()
}

/// Gives the cgroup at `dir` the highest CPU weight, if its hierarchy has the CPU controller.
pub fn maximize_cpu_weight(dir: &Path) {
    let (file, max) = match is_v2() {
        true => ("cpu.weight", "10000"),
        false => ("cpu.shares", "262144"),
    };
    if dir.join(file).exists() {
        fs::write(dir.join(file), max).expect("root may set a weight");
    }
}

/// The cgroup that a process was in. The methods panic if the cgroup is gone, unless they say otherwise.
#[derive(Debug)]
pub struct Cgroup {
    /// The content of `/proc/PID/cgroup`.
    membership: String,
}

impl Cgroup {
    #[track_caller]
    pub fn of(pid: i32) -> Self {
        let membership = fs::read_to_string(format!("/proc/{pid}/cgroup"));
        Cgroup {
            membership: membership.expect("the process exists"),
        }
    }

    /// Returns the directory that has the files of `controller`.
    pub fn dir(&self, controller: &str) -> PathBuf {
        let hierarchy = if is_v2() { "" } else { controller };
        let path = self.membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers
                .split(',')
                .any(|name| name == hierarchy)
                .then_some(path)
        });
        let path = path.unwrap_or_else(|| panic!("no {controller} cgroup in {}", self.membership));
        Path::new(MOUNT).join(hierarchy).join(path)
    }

    /// Returns the memory limit in bytes.
    pub fn memory_limit(&self) -> u64 {
        number(&self.read("memory", "memory.limit_in_bytes", "memory.max"))
    }

    /// Returns the CPU limit in millicores.
    pub fn cpu_limit(&self) -> u64 {
        let quota = self.read("cpu", "cpu.cfs_quota_us", "cpu.max");
        let period = self.read("cpu", "cpu.cfs_period_us", "cpu.max");
        let quota = quota.split(' ').next().unwrap_or_default();
        let period = period.rsplit(' ').next().unwrap_or_default();
        number(quota) * 1000 / number(period)
    }

    /// Returns the CPU weight, on the scale of the host's cgroup version.
    pub fn cpu_weight(&self) -> u64 {
        number(&self.read("cpu", "cpu.shares", "cpu.weight"))
    }

    pub fn cpu_time(&self) -> Duration {
        let text = self.read("cpuacct", "cpuacct.usage", "cpu.stat");
        match text
            .lines()
            .find_map(|line| line.strip_prefix("usage_usec "))
        {
            Some(micros) => Duration::from_micros(number(micros)),
            None => Duration::from_nanos(number(&text)),
        }
    }

    pub fn process_count(&self) -> usize {
        self.read("pids", "cgroup.procs", "cgroup.procs")
            .lines()
            .count()
    }

    /// Returns whether the cgroup exists and is frozen.
    pub fn is_frozen(&self) -> bool {
        let file = self.file("freezer", "freezer.state", "cgroup.events");
        fs::read_to_string(file)
            .is_ok_and(|state| state.contains("FROZEN") || state.contains("frozen 1"))
    }

    /// Gives the cgroup and its parent the highest CPU weight, so that a test measures its limit and not its weight.
    pub fn maximize_cpu_weight(&self) {
        self.dir("cpu")
            .ancestors()
            .take(2)
            .for_each(maximize_cpu_weight);
    }

    fn file(&self, controller: &str, v1: &str, v2: &str) -> PathBuf {
        self.dir(controller).join(if is_v2() { v2 } else { v1 })
    }

    fn read(&self, controller: &str, v1: &str, v2: &str) -> String {
        let file = self.file(controller, v1, v2);
        fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
    }
}

fn number(text: &str) -> u64 {
    let parsed = text.trim().parse();
    parsed.unwrap_or_else(|_| panic!("{text:?} is not a number"))
}
