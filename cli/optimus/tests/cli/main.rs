//! Tests of CLI commands against a scripted API: output, exit codes, errors and retries.
#![allow(clippy::unwrap_used)]

mod commands;
mod compose;
mod confirmation;
mod databases;
mod deploy;
#[cfg(feature = "host")]
mod diagnostics;
mod domains;
mod failover;
mod fake;
mod harness;
mod log_search;
mod manpages;
mod monitoring;
mod offline;
mod operations;
mod pipelines;
mod placement;
mod presentation;
mod prune;
mod restore;
mod rotation;
mod secret_import;
mod shell;
mod short_ids;
mod status;
mod streams;
mod unschedulable;
mod workloads;
