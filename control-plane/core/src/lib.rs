//! The control plane's state machine and decision logic, as pure functions.
//!
//! This crate never reads a clock, draws a random number, or opens a file or socket. The proposer fixes every
//! nondeterministic input and passes it as an argument, so `apply` produces the same state on every server.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod access;
pub mod backups;
pub mod builds;
pub mod deployments;
pub mod drain;
pub mod endpoints;
mod future_timestamps;
pub mod jobs;
pub mod reconciler;
pub mod scheduler;
pub mod state;
pub mod state_compare;
pub mod state_diff;
pub mod view;

#[cfg(test)]
mod tests;
