//! Control groups: one parent cgroup per agent, one cgroup per run, and hard limits that are read back from the kernel.
//!
//! Both v1 and v2 are supported. A **hybrid** host (v1 controllers beside an empty v2 mount) is treated as v1.
//! The kernel may round or ignore a written limit, so every limit is read back.

mod detect;
pub mod devices;
mod disk;
mod group;
mod priority;
mod protection;
mod reserve;
mod root;
pub mod weights;

pub use devices::DeviceNode;
pub use disk::Disk;

pub(crate) use detect::unescape;
pub use detect::{Detected, Hierarchy, Version, detect};
pub use group::ControlGroup;
pub use priority::Priority;
pub use protection::protect_reservations;
pub use reserve::WHAT as KEPT_FOR_HOST;
pub use root::{CgroupRoot, OpenError, cgroup_of};

use std::path::PathBuf;

/// The v2 name of the I/O controller. A host without it can still run workloads that request no I/O limit.
const IO: &str = "io";

/// The v1 name of the I/O controller.
const IO_V1: &str = "blkio";

/// Resource limits of a run. `None` means that the agent sets no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Hard quota in thousandths of a core.
    pub cpu_millicores: Option<u32>,
    /// Thousandths of a core from which the CPU weight is derived. Defaults to the quota.
    pub cpu_request: Option<u32>,
    /// Memory in bytes above which the kernel OOM-kills.
    pub memory_limit: Option<u64>,
    /// Memory in bytes that the kernel reclaims last under host pressure. Newer kernels support this only on cgroup v2.
    pub memory_request: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids: Option<u32>,
}

/// Resource usage of a cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu_usec: u64,
    /// Time for which the cgroup was throttled by its CPU quota.
    pub throttled_usec: u64,
    /// Number of periods in which the cgroup was throttled.
    pub throttled: u64,
    pub memory_current: u64,
    pub memory_peak: u64,
    /// Number of OOM kills.
    pub oom_kills: u64,
    pub pids: u64,
}

/// Failure to apply a limit.
#[derive(Debug, thiserror::Error)]
pub enum SetLimitError {
    #[error("this node has no `{controller}` cgroup controller")]
    ControllerMissing { controller: &'static str },
    #[error("failed to create cgroup {}", path.display())]
    Create {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("failed to write {wanted} to {} (current value: {actual})", path.display())]
    Write {
        path: PathBuf,
        wanted: String,
        actual: String,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is {actual} after {wanted} was written", path.display())]
    NotTaken {
        path: PathBuf,
        wanted: String,
        actual: String,
    },
    /// The diagnosis recognizes this error by the end of its message.
    #[error("cannot set {} to {wanted}: {used} bytes are in use", path.display())]
    InUse {
        path: PathBuf,
        wanted: u64,
        used: u64,
    },
}

impl SetLimitError {
    /// Names the limit in the terms of the spec.
    pub fn limit_name(&self) -> String {
        match self {
            SetLimitError::ControllerMissing { controller } => format!("the {controller} limit"),
            SetLimitError::Create { .. } => "resource limits".into(),
            SetLimitError::Write { path, .. }
            | SetLimitError::NotTaken { path, .. }
            | SetLimitError::InUse { path, .. } => {
                let file = path
                    .file_name()
                    .and_then(|n| n.to_str())
                    .unwrap_or_default();
                let controller = file.split('.').next().unwrap_or(file);
                format!(
                    "the {} limit",
                    if controller == IO_V1 { IO } else { controller }
                )
            }
        }
    }
}
