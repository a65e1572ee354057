//! Encrypted, deduplicated backups in restic's repository format.
//!
//! ```text
//! agent --job (JSON)---> worker::run -> engine::Engine <- restic::Restic -> rustic_core -> StorageGuard -> storage::Storage
//!       <--events (JSON)--                                           backups: archive -------------------------^
//!
//! agent --databases--> worker::follow -> sqlite::follow, wal::follow -> WAL files -> storage::ship -> other destinations
//!
//! storage::Storage: local (a directory), s3, node --agent--server--agent--> append_only_server (on another node)
//! ```
//! The crate is linked into the `optimus` binary but runs as a separate process in its own cgroup. This bounds its
//! resource use, and a crash fails only the backup.

mod archive;
pub mod clock;
mod crypt;
pub mod engine;
pub mod freeze;
mod keys;
mod lock;
pub mod recovery;
pub mod restic;
mod restore;
mod socket;
pub mod source;
pub mod sqlite;
pub mod storage;
mod storage_guard;
#[cfg(test)]
mod testing;
pub mod wal;
pub mod worker;
