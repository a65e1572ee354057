//! Tests of the runner with real processes. They need root.
#![allow(clippy::unwrap_used)]

mod lifecycle;
mod output;
mod support;
