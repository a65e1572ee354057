//! Converts state rows to API types.
//!
//! The conversions are pure. They destructure each row, so that a new field causes a compile error here.

mod allocations;
mod autoscaling;
mod backups;
mod bucket;
mod builds;
mod changes;
mod council;
mod database_history;
mod databases;
mod deployments;
mod domains;
mod drains;
mod environments;
mod events;
mod explain;
mod fleet;
mod history;
mod jobs;
mod needs;
mod nodes;
mod operations;
mod pipelines;
mod placement;
mod pools;
mod problems;
mod public_addresses;
mod quotas;
mod releases;
mod secrets;
mod security_policy;
mod stacks;
mod status;
mod summary;
mod url_warning;
mod volumes;
mod workloads;

pub use allocations::allocation;
pub use backups::{backup_run, backups, recovery_point, repositories};
pub use bucket::bucket_overview;
pub use builds::build;
pub use changes::change;
pub use council::recommendation;
pub use database_history::database_transactions;
pub use databases::database;
pub use deployments::deployment;
pub use domains::{certificate, certificates, domain, domains, ingress, ingress_nodes};
pub use drains::{drain_preview, rebalance_moves, rebalance_settings};
pub use environments::{environment, origin, project, projects};
pub use events::event;
pub use explain::{explain_allocation, explain_workload, with_problems};
pub use fleet::{fleet, summarize};
pub use history::deployment_change;
pub use jobs::{job, job_run};
pub use needs::{database_offer, planned_downloads, planned_need};
pub use nodes::node;
pub use operations::{OperationRow, operation};
pub use pipelines::{pipeline_run, preview, repository};
pub use pools::{pool, pool_names, pool_row};
pub use problems::problems;
pub use public_addresses::public_addresses;
pub use quotas::quota;
pub use releases::{other_rollbacks, release};
pub use secrets::secret;
pub use security_policy::security_policy;
pub use stacks::stack;
pub use status::status;
pub use summary::{SummaryCache, WorkloadSummary};
pub use volumes::volume;
pub use workloads::workload;

use optimus_common::{Millicores, Span};

/// Number of names listed with a pool, volume or node.
const NAMES_SHOWN: usize = 100;
/// Number of replicas listed with a run or as remaining in a drain.
const REPLICAS_SHOWN: usize = 100;

fn whole_seconds(span: Span) -> Span {
    Span(span.0 / 1000 * 1000)
}

fn cores(thousandths: u64) -> Millicores {
    Millicores(u32::try_from(thousandths).unwrap_or(u32::MAX))
}
