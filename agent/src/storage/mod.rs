//! Files that workloads use: persistent volumes, the files of ended replicas, cached artifacts and rendered config files.

pub mod artifacts;
pub mod config_files;
pub mod disk_usage;
pub mod kept_files;
pub mod volumes;
