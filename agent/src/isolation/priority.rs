//! The order in which runs yield when a node is short of memory, CPU time or disk bandwidth.

use std::fs;

use optimus_common::Millicores;
use optimus_common::model::pipelines::JOB_LABEL;
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT};
use optimus_common::spec::{Resources, WorkloadSpec};

use super::ControlGroup;
use crate::metrics::group::CgroupStatFiles;

/// The files with a cgroup's disk weight. Which of them exist depends on the cgroup version and the I/O scheduler.
const DISK_WEIGHT_FILES: [&str; 4] = [
    "io.weight",
    "io.bfq.weight",
    "blkio.weight",
    "blkio.bfq.weight",
];

/// From the first to yield to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Build,
    /// Previews, one-off commands and the jobs of pipelines.
    Disposable,
    Service,
    Database,
}

impl Priority {
    pub fn of(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Priority {
        let has_label = |label| spec.labels.contains_key(label);
        if alloc.index == ONE_OFF_SLOT || has_label(PREVIEW_LABEL) || has_label(JOB_LABEL) {
            Priority::Disposable
        } else if spec.database.is_some() {
            Priority::Database
        } else {
            Priority::Service
        }
    }

    /// The kernel adds this to a process's share of the memory, in thousandths, and kills the process with the highest
    /// sum. No value is negative, because that needs a privilege, and would put the host's own programs first.
    pub fn oom_score_adj(self) -> u32 {
        match self {
            Priority::Build => 1000,
            Priority::Disposable => 750,
            Priority::Service => 400,
            Priority::Database => 0,
        }
    }

    /// Returns the resources to enforce. A CPU request only sets the weight there, so it is scaled.
    pub fn weighted(self, resources: Resources) -> Resources {
        let request = resources.reserved_cpu().0;
        let weighted = match self {
            Priority::Build | Priority::Disposable => request.div_ceil(4),
            Priority::Service => return resources,
            Priority::Database => request.saturating_mul(2),
        };
        Resources {
            cpu_request: Some(Millicores(weighted)),
            ..resources
        }
    }

    /// Sets the disk weight of a cgroup, if the kernel has one for it. The default is 100. Blocks briefly.
    pub fn set_disk_weight(self, cgroup: &CgroupStatFiles) {
        let weight = match self {
            Priority::Build => "10",
            Priority::Disposable => "25",
            Priority::Service => return,
            Priority::Database => "200",
        };
        let Some(io_file) = &cgroup.io else { return };
        for path in DISK_WEIGHT_FILES.map(|name| io_file.with_file_name(name)) {
            if path.exists()
                && let Err(error) = fs::write(&path, weight)
            {
                tracing::debug!(path = %path.display(), %error, "failed to set a disk weight");
            }
        }
    }
}

impl ControlGroup {
    /// Gives a build's cgroup only the CPU time and the disk bandwidth that others leave. Blocks briefly.
    pub fn deprioritize(&self) {
        Priority::Build.set_disk_weight(&self.files());
        // A low weight alone would let a build finish its time slice before a replica that wakes up can run.
        if let Some(path) = self.existing_file("cpu", "cpu.idle", "cpu.idle")
            && let Err(error) = fs::write(&path, "1")
        {
            tracing::debug!(path = %path.display(), %error, "failed to give a build idle priority");
        }
    }

    /// Sets the `oom_score_adj` of the processes that an engine has started in the cgroup. Blocks briefly.
    pub fn set_oom_priority(&self, priority: Priority) {
        let score = priority.oom_score_adj().to_string();
        for pid in self.pids() {
            // The process may have exited.
            let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), &score);
        }
    }
}
