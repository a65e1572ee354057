//! Decodes the commands in the Raft log and their results.
//!
//! These functions are not generic, so the large `Deserialize` code is compiled once, in this crate.

use optimus_common::codec::{self, MsgpackReadError};

use super::{ApplyResult, Proposal};

impl Proposal {
    /// Decodes one command of a log entry.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, MsgpackReadError> {
        codec::from_msgpack_lenient(bytes)
    }
}

impl ApplyResult {
    /// Decodes the leader's response to a forwarded command.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, MsgpackReadError> {
        codec::from_msgpack_lenient(bytes)
    }
}
