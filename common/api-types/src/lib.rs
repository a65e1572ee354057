//! Types of the REST API, shared by the server and its clients.
//!
//! No type defined here is stored or sent to an agent. Those that are come from [`optimus_common::model`], and each
//! module re-exports the ones that its resource shows.
#![forbid(unsafe_code)]

pub mod access;
pub mod alerts;
pub mod aliases;
pub mod analytics;
pub mod batch;
pub mod council;
pub mod diagnosis;
pub mod environments;
pub mod git_hosts;
pub mod history;
pub mod log_filter;
pub mod notifications;
pub mod otlp;
pub mod pipelines;
pub mod problems;
pub mod project_setup;
pub mod prometheus;
pub mod providers;
pub mod releases;
pub mod security_policy;
#[doc(hidden)]
pub mod shared_generics;
pub mod stream;
pub mod usage;
pub mod v1;
pub mod webhooks;
