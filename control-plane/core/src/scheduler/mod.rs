//! The scheduler decides on which nodes an allocation can run, and which of them is best.
//!
//! [`fits`] alone decides feasibility, and [`Score`] ranks the feasible nodes. A [`SchedulerView`] holds each node's
//! resource totals and updates them as a batch of placements is made.
//!
//! ```text
//!   fit ── constraints (driver, pool, architecture, rules), devices, quota, volumes ──► yes, or a reason with amounts
//!   score ── spread, affinity, anti-affinity, free capacity, load ──► a number
//!   view ── batch: scores every node once per release, then only the nodes it placed on
//!        └─ preempt: picks the allocations to stop for a higher-priority workload that does not fit
//! ```

mod batch;
mod constraint;
mod device;
mod explain;
mod fit;
mod preempt;
mod quota;
mod score;
mod spread;
#[cfg(test)]
mod tests;
mod view;

pub use constraint::{suits, value_of};
pub use device::{Device, allot_devices, kind_of as device_kind};
pub use explain::{judge, why_nowhere};
pub use fit::{Taken, fits, fits_resized, fits_with, taken};
pub use preempt::{PREEMPTION_DISTANCE, Room};
pub use quota::{Usage, usage};
pub use score::Score;
pub use view::{Ask, Judged, View};

pub(crate) use constraint::{class_of, liking};
pub(crate) use fit::capacity;
