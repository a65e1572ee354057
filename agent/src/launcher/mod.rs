//! Turns a source directory into something that can run.
//!
//! [`detect`] identifies a directory's project and how to build and start it. It is pure, and the CLI uses it too.
//! [`toolchains`] finds out what this node can build and run.

pub mod detect;
pub mod jar;
pub mod toolchains;
