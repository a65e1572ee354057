//! Raft replication: one ordered log of commands, identical on every server.
//!
//! This is a thin layer over openraft 0.9.25, whose types stay private. The rest of the control plane uses
//! [`RaftNode`], which accepts commands for a [`Machine`] and responds once they are durable on a quorum and applied.
//!
//! ```text
//! propose --> forward: to the leader, if that is another server (read_index does the same for reads)
//!               |
//!            batcher: many commands, one entry --> openraft --> log_store: one writer, one flush
//!                                                      |             (redb on a Disk)
//!             peers <-- network (PeerTransport) <------+
//!                                                      +--> state_machine --> Machine --> responses, `applied`
//!                                                                 +--> snapshots (files on the same Disk)
//! ```
//! The node never acknowledges unflushed data, never retries a failed flush and never skips a record that it cannot
//! decode. In those cases [`RaftNode::fatal`] resolves and the process must exit.

#![expect(clippy::result_large_err, reason = "the errors are those of openraft")]

mod admission;
mod batcher;
mod clock;
pub mod dedicated_runtime;
mod election;
mod error;
mod fatal;
mod forward;
mod log_store;
mod machine;
mod network;
mod node;
mod offline;
mod read_index;
mod record;
mod route;
pub mod runtime;
mod snapshot_receiver;
mod snapshots;
mod state_machine;
mod status;
mod stored;
mod tuning;
mod type_config;
mod types;
mod watchdog;

pub use self::admission::Admission;
pub use self::batcher::{MAX_BATCH_BYTES, MAX_BATCH_COMMANDS};
pub use self::error::{AdminError, ProposeError, ReadError, StartError, StoreError, TransferError};
pub use self::machine::{Capture, Machine};
pub use self::network::{
    InvalidAppend, NoPeers, Peer, PeerError, PeerHandler, PeerRpc, PeerTransport, check_append,
};
pub use self::node::{RaftConfig, RaftNode};
pub use self::offline::{LogEntry, SalvageError, Salvaged, Seed, owner, salvage, seed};
pub use self::route::Traffic;
pub use self::status::{Role, Status};
pub use self::tuning::{IoMode, Tuning};

/// The start of the name of every file of the log, as opposed to snapshots.
pub const LOG_FILE_PREFIX: &str = "raft.";

// The shared test doubles refer to this crate by name.
#[cfg(test)]
extern crate self as optimus_raft;
#[cfg(test)]
#[path = "../../../tests/support/doubles/memory_network.rs"]
mod memory_network;
#[cfg(test)]
mod tests;
