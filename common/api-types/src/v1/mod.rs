//! Request and response types of the `/v1` API. Changes must be additive.
//!
//! Timestamps are RFC 3339, durations are strings such as `"30s"`, sizes are integer bytes, and CPU is in cores. Lists
//! are paginated. Errors are [`Problem`] documents (RFC 9457) with a code from [`optimus_common::reason::CODES`].

mod allocations;
mod artifacts;
mod attach;
mod autoscaling;
mod backups;
mod builds;
mod cluster;
mod databases;
mod deploy;
mod deployments;
mod domains;
mod events;
mod fleet;
mod jobs;
mod join_tokens;
mod login;
mod maintenance;
mod node_maintenance;
mod nodes;
mod operations;
mod overrides;
mod placement;
mod pools;
mod quotas;
mod responses;
mod secrets;
mod site_tokens;
mod traffic;
mod volumes;
mod workloads;

pub use allocations::*;
pub use artifacts::*;
pub use attach::*;
pub use autoscaling::*;
pub use backups::*;
pub use builds::*;
pub use cluster::*;
pub use databases::*;
pub use deploy::*;
pub use deployments::*;
pub use domains::*;
pub use events::*;
pub use fleet::*;
pub use jobs::*;
pub use join_tokens::*;
pub use login::*;
pub use maintenance::*;
pub use node_maintenance::*;
pub use nodes::*;
pub use operations::*;
pub use overrides::*;
pub use placement::*;
pub use pools::*;
pub use quotas::*;
pub use responses::*;
pub use secrets::*;
pub use site_tokens::*;
pub use traffic::*;
pub use volumes::*;
pub use workloads::*;
