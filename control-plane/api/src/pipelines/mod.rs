//! The leader tasks behind pipelines. They change workloads only through the API (`client`), as the identity
//! `pipeline:<project>`, so roles, quotas, protected environments and the audit log apply to them as to any user.

pub mod client;
mod host_jobs;
mod poll_cursor;
pub mod poller;
pub mod previews;
pub mod reporter;
pub mod runner;
mod stages;
