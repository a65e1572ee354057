//! Toolchains of this node.

pub mod toolchains;
