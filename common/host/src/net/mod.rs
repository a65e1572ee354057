//! Network namespaces whose traffic is relayed by a process outside them.

pub mod dns;
pub mod metadata;
pub mod namespace;
mod ping;
pub mod steering;
