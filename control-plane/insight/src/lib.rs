//! Explains the control plane's state: what is failing, why, and what would happen if a host were lost.
//!
//! Like `optimus-core`, this crate consists of pure functions. Nothing in it is needed to apply a command.
//!
//! - [`problems`] derives what is failing, [`alerts`] decides when that is announced, and [`notifications`] to whom.
//! - [`diagnosis`] finds causes, and [`council`] turns evidence into recommendations.
//! - [`impact`] simulates the loss of a host on a copy of the state.
//! - [`view`] turns state into API types.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod alert_rules;
pub mod alerts;
pub mod council;
pub mod diagnosis;
pub mod impact;
pub mod notifications;
pub mod problems;
pub mod view;
