//! The control plane's state machine and decision logic, as pure functions.
//!
//! This crate never reads a clock, draws a random number, or opens a file or socket. The proposer fixes every
//! nondeterministic input and passes it as an argument, so `apply` produces the same state on every server.
//!
//! The modules form layers, and each imports only from those above it in this list:
//!
//! 1. [`access`] and `future_timestamps` define basic types and rules.
//! 2. [`state`] holds the tables, commands and events, with their queries and predicates.
//! 3. [`scheduler`], [`deployments`], [`jobs`], [`drain`] and the other feature modules make decisions.
//! 4. [`reconciler`] combines those decisions into the next batch of changes.
//! 5. [`apply`] turns commands into state.
//! 6. [`dry_run`] runs the reconciler and `apply` on a copy of the state.
//!
//! `optimus-insight` explains the state to users. The tests of both crates' decisions are in `tests/decisions`.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod access;
pub mod admission;
pub mod alert_text;
pub mod apply;
pub mod autoscaler;
pub mod backups;
pub mod bindings;
pub mod build_caches;
pub mod build_variables;
pub mod builds;
pub mod ca_rotation;
pub mod crash_loops;
pub mod databases;
pub mod deployments;
pub mod drain;
pub mod dry_run;
pub mod endpoints;
pub mod followers;
pub mod future_timestamps;
pub mod grants;
pub mod healing;
pub mod image_declarations;
pub mod ingress;
pub mod jobs;
pub mod observation;
pub mod one_offs;
pub mod open_ports;
pub mod pipelines;
pub mod previews;
pub mod privileges;
pub mod reconciler;
pub mod recorded_images;
pub mod replication;
pub mod request_failures;
pub mod routing_table;
pub mod scheduler;
pub mod settings;
pub mod shared_writers;
pub mod stack_updates;
pub mod stacks;
pub mod standby;
pub mod state;
pub mod state_compare;
pub mod state_diff;
pub mod volume_continuity;
pub mod volume_moves;
