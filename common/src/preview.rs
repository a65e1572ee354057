//! The markers by which agents recognize the workloads and builds of preview environments.
//!
//! The control plane adds them after it has parsed a pull request's project file. A file that sets them itself only
//! restricts its own workloads.

/// The label of every workload in a preview. Its value is the environment's name.
pub const PREVIEW_LABEL: &str = "optimus-preview";
/// The build variable that holds the preview's name. It is part of the build's cache key, so no other environment
/// reuses the output.
pub const PREVIEW_VARIABLE: &str = "OPTIMUS_PREVIEW";
/// The build variable that is set if the pull request comes from a fork.
pub const FORK_VARIABLE: &str = "OPTIMUS_PREVIEW_FORK";
