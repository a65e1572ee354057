//! Lifecycle of one allocation: a pure state machine and the worker that drives it.
//!
//! [`machine`] makes all decisions and does no I/O. [`worker`] runs one task per allocation, which feeds events to the
//! machine and performs the resulting actions. [`status`] converts worker state to the status reported to the control
//! plane, and [`reports`] holds it until it is sent. [`lease`] holds the lease that exclusive allocations need in order to run.
//! [`context`] holds the services that all workers share.

pub mod backoff;
pub mod context;
pub mod lease;
pub mod machine;
pub mod reports;
pub mod status;
pub mod worker;
