//! A workload's settings in the syntax of the project file: printing them, editing them, and reporting changes.

mod build_warnings;
mod edit;
mod local_data;
mod report;
pub mod shared;
#[cfg(test)]
mod tests;
mod toml;
mod write;

pub use build_warnings::{build_warnings, promotion_warnings};
pub use edit::{EditError, Edited, edit};
pub use local_data::{add_data_left, add_planned_ties, new_ties, shared_host_paths};
pub use report::{
    action_report, add_replaced, cancelled_rollout, deployment_report, first_report, overrides,
    overrides_toml, report, stop_report, unchanged_report,
};
pub use toml::document;
pub use write::{backup as backup_table, values};
