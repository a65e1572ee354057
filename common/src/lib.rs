//! Types shared by all Optimus crates: IDs, units, the workload spec, the stored model, the agent protocol and the codec.
//!
//! This crate does no I/O: it reads no clock, draws no random numbers, and opens no files or sockets. `optimus-host`
//! implements the traits in [`env`] and [`disk`] for a real host, and a simulator can supply its own.
#![forbid(unsafe_code)]

pub mod alert;
pub mod artifact;
pub mod attach;
pub mod backoff;
pub mod backup;
pub mod cidr;
pub mod clock_skew;
pub mod codec;
pub mod commit;
pub mod disk;
pub mod env;
pub mod environment;
pub mod exposition;
pub mod first_answer;
pub mod forwarded;
pub mod gate;
pub mod gauge;
pub mod ids;
pub mod injected_bugs;
pub mod join_token;
pub mod lease;
pub mod log_cursor;
pub mod log_pattern;
pub mod metric;
pub mod model;
pub mod otlp;
pub mod preview;
pub mod privilege;
pub mod protocol;
pub mod reason;
pub mod routing;
pub mod secret;
pub mod security_policy;
pub mod server;
#[doc(hidden)]
pub mod shared_generics;
pub mod signal;
pub mod spec;
pub mod stats;
pub mod text;
pub mod time;
pub mod units;
pub mod usage;
pub mod user_name;
pub mod wal;
pub mod workload_text;

pub use cidr::Cidr;
pub use ids::{
    AllocId, BuildId, ClusterId, DeploymentId, InvitationId, KeyId, Name, NodeId, RunId, SessionId,
    TokenId, WorkloadId, WorkloadKey,
};
pub use metric::Metric;
pub use reason::Reason;
pub use stats::ResourceStats;
pub use time::{Span, Timestamp};
pub use units::{Bytes, CpuRange, Millicores};
pub use user_name::UserName;
pub use workload_text::WorkloadText;
