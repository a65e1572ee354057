//! Journeys: seeded sequences of user actions and faults against a small application whose true state is known.
//!
//! The driver for the real binaries is in `tests/tests/e2e/journeys`.
//! Here, only [`fast`] knows the product's internals. Every other module sees the cluster through a [`driver::Driver`].

pub mod action;
pub mod checks;
pub mod condition;
pub mod driver;
pub mod fast;
pub mod generator;
pub mod journey;
pub mod model;
pub mod pace;
pub mod shrink;
pub mod trace;
