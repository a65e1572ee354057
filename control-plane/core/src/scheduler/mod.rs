//! The scheduler decides on which nodes an allocation can run, and which of them is best.
//!
//! [`fits`] alone decides feasibility, and [`Score`] ranks the feasible nodes. A [`SchedulerView`] holds each node's
//! resource totals and updates them as a batch of placements is made.
//!
//! ```text
//!   fit ── constraints (driver, pool, architecture, rules), devices, quota, volumes, local data ──► yes, or a reason with amounts
//!   score ── spread, affinity, anti-affinity, free capacity, load ──► a number
//!   view ── batch: scores every node once per release, then only the nodes it placed on
//!        └─ preempt: picks the allocations to stop for a higher-priority workload that does not fit
//! ```

mod batch;
pub mod colocation;
mod conditions;
mod constraint;
mod device;
mod explain;
mod failed_checks;
mod fit;
pub mod ingress_ports;
mod needs;
mod packages;
mod preempt;
mod quota;
mod report;
mod score;
mod spread;
#[cfg(test)]
mod tests;
mod view;
pub(crate) mod volume_seeds;

pub use constraint::{attribute_value, check_constraints, daemon_nodes};
pub use device::{assign_devices, kind_of as device_kind};
pub use explain::{explain_placement, unschedulable_reason};
pub use failed_checks::{FailedCheck, failed_node_checks, failed_quota_checks};
pub use fit::{allocated_resources, fits, fits_beside, fits_resized, fits_with};
pub use needs::unmet_need;
pub use preempt::{PREEMPTION_DISTANCE, PreemptionDecision};
pub use quota::usage;
pub use score::Score;
pub use view::{NodeEvaluation, PlacementRequest, SchedulerView};

pub use conditions::check_disk;
pub(crate) use conditions::{avoids_node_faults, check_conditions, is_node_fault};
pub(crate) use constraint::{affinity_weight, installed_versions};
pub(crate) use failed_checks::{could_ever_fit, decisive_failure, may_find_toolchains};
pub use fit::capacity;
pub use needs::unmet_build_need;
pub(crate) use needs::{Gap, Needs, runs_containers};
pub use packages::packaged_series;
