//! Files that workloads use: persistent volumes, cached artifacts and rendered config files.

pub mod artifacts;
pub mod config_files;
pub mod disk_usage;
pub mod volumes;
