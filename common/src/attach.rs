//! The attach protocol, for exec, port forwarding, file copying and signals in a running replica.
//!
//! All of these use one mechanism. The server opens a stream to the agent and sends an
//! [`Attach`](crate::protocol::Attach) with an [`AttachRequest`]. Both sides then exchange
//! [`StreamChunk`](crate::protocol::StreamChunk)s, each tagged with a [`channel`], until the agent sends an
//! [`AttachExit`]. Between client and server, each chunk is a binary WebSocket message: one channel byte followed by
//! the data. Disconnecting early cancels the operation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// Channel numbers for stream chunks.
pub mod channel {
    /// To the replica: a command's stdin, data for a port, or an archive. An empty chunk signals EOF.
    pub const INPUT: u8 = 0;
    /// From the replica: a command's stdout, data from a port, or an archive. An empty chunk signals EOF.
    pub const OUTPUT: u8 = 1;
    /// From the replica: a command's stderr, if it has no terminal.
    pub const STDERR: u8 = 2;
    /// From the replica: the final chunk, an [`AttachExit`](super::AttachExit) as JSON.
    pub const END: u8 = 3;
    /// To the replica: the new [`TerminalSize`](super::TerminalSize), as JSON.
    pub const RESIZE: u8 = 4;
    /// To the replica: the name of a signal to send to the command.
    pub const SIGNAL: u8 = 5;
    /// To the client: a line of text for the user, which is not part of the command's output.
    pub const NOTICE: u8 = 6;
    /// To the client: a one-off replica is running. Input that was sent earlier is discarded.
    pub const STARTED: u8 = 7;
}

/// Maximum size of a chunk in bytes. Longer input is split.
pub const STREAM_CHUNK_MAX: usize = 64 << 10;
/// Maximum size of a command and its arguments, in bytes.
pub const COMMAND_MAX: usize = 24 << 10;
/// Maximum number of arguments to a command.
pub const ARGS_MAX: usize = 256;

/// An operation to perform in a running replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachRequest {
    /// Runs a command with the replica's user, limits, environment, files and working directory.
    Exec {
        argv: Vec<String>,
        /// The pseudo-terminal to allocate, if any.
        #[serde(default)]
        terminal: Option<Terminal>,
    },
    /// Connects to a port that the replica listens on.
    Forward { port: u16 },
    /// Send the file or directory at `path` as a tar archive.
    Download { path: String },
    /// Unpack a tar archive into the directory `path`.
    Upload { path: String },
    /// Sends a signal to the replica's main process.
    Signal { signal: Signal },
    /// Returns recent health check results as JSON. This does not enter the replica.
    Checks,
    /// Runs the only command of a one-off replica, which ends with the session.
    OneOff {
        argv: Vec<String>,
        terminal: Option<Terminal>,
        /// The replica's limit, for the message about an OOM kill.
        memory_limit: crate::units::Bytes,
    },
    /// Returns a JSON list of the [files that a process has written](crate::model::unsaved_files) below `dir`, its working
    /// directory in the artifact.
    UnsavedFiles {
        dir: String,
        /// Limits the list to evident data that was written after this time. A container can be searched only for that.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        data_since: Option<crate::time::Timestamp>,
        /// The paths below `dir` to leave out, because new volumes will start with their files.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        skipped: Vec<String>,
    },
    /// Returns a JSON list of a workload's [kept files](crate::model::kept_files) on the node. This needs no replica.
    ListKept { key: crate::WorkloadKey },
    /// Sends a file or directory of the kept files `id` as a tar archive. This needs no replica.
    DownloadKept {
        key: crate::WorkloadKey,
        id: String,
        path: String,
    },
    /// Returns a JSON list of the places where a replica has written data that a volume could keep.
    WrittenData(DataSearch),
}

/// Where to look for written data. Paths are absolute in a container, and otherwise relative to `dir`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSearch {
    /// A process's working directory in its artifact.
    pub dir: String,
    pub since: crate::time::Timestamp,
    /// Files or directories.
    pub paths: Vec<String>,
    /// Paths that count only if they are files.
    pub files: Vec<String>,
    /// Whether every SQLite database counts, wherever it is.
    pub databases: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    pub size: TerminalSize,
    /// The value of `TERM`.
    pub name: String,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

/// The result of an attach operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachExit {
    /// The command's exit code. Other operations report 0 on success.
    Code(i32),
    /// The command was killed by this signal.
    Signal(i32),
    /// The operation failed or was interrupted. Holds a human-readable message.
    Error(String),
}

/// A signal that can be sent to a replica. To stop a replica permanently, use `optimus stop`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Signal {
    Hup,
    Int,
    Quit,
    Usr1,
    Usr2,
    Term,
    Winch,
    Cont,
}

impl Signal {
    pub const ALL: [(Signal, &'static str, i32); 8] = [
        (Signal::Hup, "HUP", 1),
        (Signal::Int, "INT", 2),
        (Signal::Quit, "QUIT", 3),
        (Signal::Usr1, "USR1", 10),
        (Signal::Usr2, "USR2", 12),
        (Signal::Term, "TERM", 15),
        (Signal::Winch, "WINCH", 28),
        (Signal::Cont, "CONT", 18),
    ];

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
    /// Returns the Linux signal number, which is the same on all supported architectures.
    pub fn number(self) -> i32 {
        Self::ALL[self as usize].2
    }
}

impl std::str::FromStr for Signal {
    type Err = String;
    /// Accepts forms such as `HUP`, `SIGHUP`, `hup` and `1`.
    fn from_str(text: &str) -> Result<Self, String> {
        let upper = text.to_ascii_uppercase();
        let name = upper.strip_prefix("SIG").unwrap_or(&upper);
        let found = Self::ALL
            .iter()
            .find(|(_, n, number)| *n == name || number.to_string() == name);
        found.map(|found| found.0).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|(_, name, _)| *name).collect();
            format!("`{text}` is not one of {}", names.join(", "))
        })
    }
}

/// A spec's named commands, which users can run inside its replicas on demand.
pub type Actions = BTreeMap<Name, crate::spec::CommandLine>;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn signal_names_and_numbers_round_trip() {
        for (at, (signal, name, number)) in Signal::ALL.into_iter().enumerate() {
            assert_eq!(
                (signal as usize, signal.name(), signal.number()),
                (at, name, number)
            );
            assert_eq!(name.parse(), Ok(signal));
            assert_eq!(format!("sig{}", name.to_lowercase()).parse(), Ok(signal));
            assert_eq!(serde_json::to_value(signal).unwrap(), name);
        }
        assert!("KILL".parse::<Signal>().unwrap_err().contains("HUP, INT"));
    }

    #[test]
    fn attach_exit_serializes_as_documented() {
        assert_eq!(
            serde_json::to_string(&AttachExit::Code(3)).unwrap(),
            r#"{"code":3}"#
        );
        assert_eq!(
            serde_json::to_string(&AttachExit::Error("no".into())).unwrap(),
            r#"{"error":"no"}"#
        );
    }
}
