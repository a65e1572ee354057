//! Error types of the Raft layer.

use std::io;
use std::sync::Arc;

use crate::record::Damage;

/// Recovery instructions for a damaged record. They are part of the message because its reader has no time to search
/// the docs.
const ADVICE: &str = "do not delete the file: replace this server (remove it from the cluster, wipe its directory, join it under a \
 new ID), or, in a single-server cluster, restore the latest backup";

/// Free space to ask for after the disk filled up, in bytes. It lets the log grow by a few snapshots' worth.
const RECOMMENDED_FREE_SPACE: u64 = 256 << 20;

/// The durable store failed or is damaged.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// A record is corrupt.
    #[error("corrupt record in file {file}, table {table}, key {key}: {reason}; {ADVICE}")]
    Damaged {
        /// Path relative to the data directory.
        file: String,
        /// Table or part of the file.
        table: &'static str,
        /// Key of the record.
        key: String,
        /// Description of the damage.
        reason: String,
    },
    /// A disk operation failed.
    #[error("failed to {operation} {file}")]
    Io {
        /// The attempted operation.
        operation: &'static str,
        /// Path relative to the data directory.
        file: String,
        /// The cause.
        #[source]
        source: Arc<dyn std::error::Error + Send + Sync>,
    },
    /// The disk is full.
    #[error(
        "no space left on the disk to {operation} {file}: no acknowledged writes were lost; free at least {} MiB on the file system \
         of the data directory, then restart this server",
        RECOMMENDED_FREE_SPACE >> 20
    )]
    Full {
        /// The attempted operation.
        operation: &'static str,
        /// Path relative to the data directory.
        file: String,
    },
    /// The store belongs to another server.
    #[error(
        "{file} belongs to server {owner}, this is server {asked}; give each server its own directory and never reuse a server id"
    )]
    WrongOwner {
        /// Path relative to the data directory.
        file: String,
        /// The server that created the store.
        owner: u64,
        /// The server that tried to open it.
        asked: u64,
    },
    /// There are snapshots or a journal but no log. Without its stored vote, this server could vote twice in one term.
    #[error(
        "{file} is missing, but its directory contains snapshots or a journal: without its stored vote this server could vote twice; \
         {ADVICE}"
    )]
    Missing {
        /// Path relative to the data directory.
        file: String,
    },
    /// A restore or recovery into this store did not finish.
    #[error(
        "a restore into this directory did not finish ({file} is still there): remove the directory and restore again"
    )]
    HalfSeeded {
        /// The marker file that was left behind.
        file: String,
    },
    /// A store cannot be created because one already exists.
    #[error("a raft store already exists: found {file}")]
    NotEmpty {
        /// The file that was found.
        file: String,
    },
    /// An earlier failure stopped the store.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

impl StoreError {
    pub(crate) fn io(
        operation: &'static str,
        file: &str,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        let cause: &dyn std::any::Any = &source;
        let kind = match cause.downcast_ref::<redb::Error>() {
            Some(redb::Error::Io(e)) => Some(e.kind()),
            _ => cause.downcast_ref::<io::Error>().map(io::Error::kind),
        };
        if matches!(
            kind,
            Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        ) {
            return Self::Full {
                operation,
                file: file.to_owned(),
            };
        }
        Self::Io {
            operation,
            file: file.to_owned(),
            source: Arc::new(source),
        }
    }

    pub(crate) fn damaged(
        file: &str,
        table: &'static str,
        key: impl ToString,
        damage: Damage,
    ) -> Self {
        Self::Damaged {
            file: file.to_owned(),
            table,
            key: key.to_string(),
            reason: damage.to_string(),
        }
    }

    /// Converts a redb error, distinguishing corruption from I/O failure.
    pub(crate) fn redb(
        operation: &'static str,
        file: &str,
        source: impl Into<redb::Error>,
    ) -> Self {
        match source.into() {
            redb::Error::Corrupted(reason) => Self::Damaged {
                file: file.to_owned(),
                table: "(pages)",
                key: "(unknown)".to_owned(),
                reason,
            },
            other => Self::io(operation, file, other),
        }
    }

    /// Formats the error and its causes on one line, for callers that store only text.
    pub(crate) fn chain(&self) -> String {
        chain(self)
    }
}

pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(e) = cause {
        text.push_str(": ");
        text.push_str(&e.to_string());
        cause = e.source();
    }
    text
}

/// Error from starting a Raft node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings contradict each other.
    #[error("invalid raft settings: {0}")]
    Settings(String),
    /// The store could not be opened.
    #[error("failed to open the raft store")]
    Store(#[from] StoreError),
    /// The log is purged beyond the newest snapshot, so the state in between is lost.
    #[error(
        "the log is purged up to {purged}, but the latest snapshot ends at {snapshot}: snapshot files are missing; restore them, or \
         replace this server"
    )]
    SnapshotMissing {
        /// Last purged index.
        purged: u64,
        /// Index of the newest snapshot, or 0 if there is none.
        snapshot: u64,
    },
    /// The state machine refused the newest snapshot.
    #[error("the state machine rejected snapshot {id}: {reason}")]
    Restore {
        /// Name of the snapshot.
        id: String,
        /// The state machine's error.
        reason: String,
    },
    /// openraft did not start.
    #[error("raft did not start: {0}")]
    Raft(String),
}

/// Error from a proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The queue of proposals is full; nothing was appended. Retry later.
    #[error("too many proposals are waiting")]
    Overloaded,
    /// A server lacks disk space for the command; nothing was appended.
    #[error("the disk of server {server} is full")]
    DiskFull {
        /// This server or the leader.
        server: u64,
    },
    /// The command does not fit one log entry; nothing was appended.
    #[error(
        "proposal of {commands} commands and {bytes} bytes exceeds the limit of {max_commands} commands and {max_bytes} bytes"
    )]
    TooLarge {
        /// Commands in the proposal.
        commands: usize,
        /// Encoded size of the commands.
        bytes: usize,
        /// Maximum number of commands in a proposal.
        max_commands: usize,
        /// Maximum size of a proposal in bytes.
        max_bytes: usize,
    },
    /// The command could not be encoded; nothing was appended.
    #[error("failed to encode the command: {0}")]
    Encode(String),
    /// No leader accepted the command: none is known, or the contacted server is not the leader. Nothing was appended.
    #[error("this server is not the leader (leader: {leader:?})")]
    NoLeader {
        /// The leader, when known.
        leader: Option<u64>,
    },
    /// No quorum confirmed the entry in time. The outcome is unknown: retry under the same request id.
    #[error("no quorum confirmed the proposal in time, its outcome is unknown")]
    Timeout,
    /// The leader was lost while the proposal was in flight. The outcome is unknown: retry under the same request id.
    #[error("the leader was lost while the proposal was in flight; its outcome is unknown")]
    Unknown,
    /// The leader does not understand or allow the command; nothing was appended.
    #[error("the leader refused the proposal: {0}")]
    Refused(String),
    /// The command was committed at `index`, but its response does not decode, because the leader runs a newer version.
    #[error(
        "the proposal was committed as entry {index}, but its response could not be decoded: {reason}"
    )]
    Answer {
        /// Log index of the committed entry.
        index: u64,
        /// The decoding error.
        reason: String,
    },
    /// The node is shutting down. The outcome of an already accepted proposal is unknown.
    #[error("the raft node is stopping")]
    Stopped,
    /// The node must stop; see the reason.
    #[error("the raft node failed: {0}")]
    Fatal(String),
}

/// Error from a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This server is not the leader, or cannot reach a quorum to prove it.
    #[error("this server cannot confirm that it is the leader (leader: {leader:?})")]
    NoLeader {
        /// The leader, when known.
        leader: Option<u64>,
    },
    /// Too many reads are already waiting.
    #[error("too many reads are waiting")]
    Overloaded,
    /// Not confirmed or not applied in time.
    #[error("the read was not confirmed in time")]
    Timeout,
    /// The node is shutting down.
    #[error("the raft node is stopping")]
    Stopped,
    /// The node must stop; see the reason.
    #[error("the raft node failed: {0}")]
    Fatal(String),
}

/// Error from an administrative request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// Only the leader can do this.
    #[error("this server is not the leader (leader: {leader:?})")]
    NoLeader {
        /// The leader, when known.
        leader: Option<u64>,
    },
    /// Refused, with the reason.
    #[error("refused: {0}")]
    Refused(String),
    /// The request timed out, but may still take effect.
    #[error("the request timed out; it may still take effect")]
    Timeout,
    /// The node must stop; see the reason.
    #[error("the raft node failed: {0}")]
    Fatal(String),
}

/// Error from a leadership transfer. Unless noted otherwise, the old leader remains the leader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// Only the leader can transfer leadership.
    #[error("this server is not the leader (leader: {leader:?})")]
    NoLeader {
        /// The leader, when known.
        leader: Option<u64>,
    },
    /// Another transfer or a membership change is in progress.
    #[error("another leadership transfer or a membership change is in progress")]
    Busy,
    /// The target is not a voter.
    #[error("server {0} is not a voter, so it cannot become leader")]
    NotVoter(u64),
    /// There is no other voter.
    #[error("there is no other voting server")]
    NoOther,
    /// The target did not catch up with the log in time.
    #[error(
        "server {target} is too far behind to become leader: it has the log up to entry {held} of {last}"
    )]
    Behind {
        /// The intended new leader.
        target: u64,
        /// The last entry that the target is known to hold.
        held: u64,
        /// Last entry of the leader.
        last: u64,
    },
    /// The target, or too many other voters, refused.
    #[error("server {target} cannot become leader: {reason}")]
    Refused {
        /// The intended new leader.
        target: u64,
        /// The reason that they gave.
        reason: String,
    },
    /// The target did not win in time. Another election may be in progress, and its winner accepts proposals again.
    #[error("server {target} did not become leader in time")]
    Timeout {
        /// The intended new leader.
        target: u64,
    },
    /// The node must stop; see the reason.
    #[error("the raft node failed: {0}")]
    Fatal(String),
}

pub(crate) fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}
