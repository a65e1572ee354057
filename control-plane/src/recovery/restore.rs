//! Restores a cluster on any machine from an export and, optionally, the archive after it.
//!
//! Everything is read, decrypted, verified and replayed in memory before anything is written.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use optimus_common::Timestamp;
use optimus_common::env::Env;
use optimus_core::state::{ClusterVersionTooNew, Proposal, RecoveryHold, State};
use optimus_host::disk::HostDisk;
use optimus_host::files::{self, DataDirLock, LockError};
use optimus_raft::{LogEntry, Seed, StoreError};

use super::archive::{Archive, ArchiveError};
use super::export::{self, ExportHeader};
use super::lineage::{self, IndexExhausted, TimelineStart};
use super::{DecryptionKey, ReadError};
use crate::identity::root_key::{RootKey, RootKeyError};

/// The Raft store's directory within a server's data directory.
pub const RAFT_DIR: &str = "raft";

/// The point in time to restore to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreUntil {
    /// The latest available state.
    End,
    /// The state as it was after this log index.
    Index(u64),
    /// The state at this time, according to the clocks of the proposing servers.
    Time(Timestamp),
}

/// The inputs of a restore.
#[derive(Debug)]
pub struct RestoreSource<'a> {
    pub export: &'a Path,
    /// Archive directories. If empty, only the export is restored.
    pub archives: &'a [PathBuf],
    pub until: RestoreUntil,
    pub key: &'a DecryptionKey,
}

/// Error from a restore. Nothing was written unless the message says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("failed to read {}", path.display())]
    Export {
        path: PathBuf,
        #[source]
        source: ReadError,
    },
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(
        "failed to decode command {n} of archived entry {index}: {reason}; use the version of optimus that the servers ran"
    )]
    Command {
        index: u64,
        n: usize,
        reason: String,
    },
    #[error(
        "the export is at index {has}, which is later than index {asked}; use an earlier export"
    )]
    LaterIndex { has: u64, asked: u64 },
    #[error("the export was taken at {has}, which is later than {asked}; use an earlier export")]
    LaterTime { has: Timestamp, asked: Timestamp },
    #[error(
        "without an archive only the export itself can be restored: index {has}, taken at {at}"
    )]
    NoArchive { has: u64, at: Timestamp },
    #[error("the archive ends at index {end}, before index {asked}")]
    TooShort { end: u64, asked: u64 },
    #[error(transparent)]
    TooNew(#[from] ClusterVersionTooNew),
    #[error("cannot use the root key")]
    RootKey(#[from] RootKeyError),
    #[error(transparent)]
    NoRoom(#[from] IndexExhausted),
    #[error("the data directory {} is not empty: it contains {found}", dir.display())]
    NotEmpty { dir: PathBuf, found: String },
    #[error("failed to prepare the data directory {}", dir.display())]
    DataDir {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(
        "failed to write the new store, and a server cannot start from the incomplete one; remove the directory and restore again"
    )]
    Store(#[from] StoreError),
}

/// A verified state that is ready to be written, and a summary of how it was obtained.
#[derive(Debug, Clone)]
pub struct RestoredState {
    pub export: ExportHeader,
    pub state: State,
    /// The last replayed log index, or the export's index if there is no archive.
    pub reached: u64,
    /// Time of the newest command in the state, if known from the archive.
    pub reached_at: Option<Timestamp>,
    /// Number of archive entries that were applied.
    pub replayed: u64,
    /// Number of archive entries after the chosen point.
    pub skipped: u64,
    /// The highest index and term known to have been used.
    known: (u64, u64),
}

impl From<export::Export> for RestoredState {
    fn from(export::Export { head, state }: export::Export) -> Self {
        RestoredState {
            reached: head.covered_index,
            known: (head.covered_index, head.term),
            export: head,
            state,
            reached_at: None,
            replayed: 0,
            skipped: 0,
        }
    }
}

impl RestoredState {
    /// Checks that `key` unseals the state's secrets.
    ///
    /// # Errors
    /// Fails if it does not.
    pub fn check_root_key(&self, key: &RootKey) -> Result<(), RootKeyError> {
        check_root_key(&self.state, key)
    }
}

/// Checks that `key` unseals the CA key in `state`.
///
/// # Errors
/// Fails if it does not.
pub fn check_root_key(state: &State, key: &RootKey) -> Result<(), RootKeyError> {
    match &state.cluster {
        Some(cluster) => crate::identity::check_root_key(cluster, key),
        None => Ok(()),
    }
}

/// Reads, verifies and replays the source without writing anything.
///
/// # Errors
/// Fails if anything is missing, damaged or inconsistent.
pub fn read(source: &RestoreSource<'_>) -> Result<RestoredState, RestoreError> {
    let failed = |e| RestoreError::Export {
        path: source.export.to_owned(),
        source: e,
    };
    let export::Export { head, state } =
        export::read_file(source.export, source.key).map_err(failed)?;
    match source.until {
        RestoreUntil::Index(requested) if requested < head.index => {
            return Err(RestoreError::LaterIndex {
                has: head.index,
                asked: requested,
            });
        }
        RestoreUntil::Time(requested) if requested < head.taken_at => {
            return Err(RestoreError::LaterTime {
                has: head.taken_at,
                asked: requested,
            });
        }
        RestoreUntil::Index(requested)
            if source.archives.is_empty() && requested > head.covered_index =>
        {
            return Err(RestoreError::NoArchive {
                has: head.covered_index,
                at: head.taken_at,
            });
        }
        RestoreUntil::Time(_) if source.archives.is_empty() => {
            return Err(RestoreError::NoArchive {
                has: head.covered_index,
                at: head.taken_at,
            });
        }
        _ => {}
    }
    let mut restored = RestoredState::from(export::Export { head, state });
    if !source.archives.is_empty() {
        replay(source, &mut restored)?;
    }
    restored.state.check_version()?;
    Ok(restored)
}

fn replay(source: &RestoreSource<'_>, restored: &mut RestoredState) -> Result<(), RestoreError> {
    let archive = Archive::open(source.archives, restored.export.cluster)?;
    let upto = if let RestoreUntil::Index(last) = source.until {
        last
    } else {
        u64::MAX
    };
    let walk = archive.walk(
        restored.reached,
        upto,
        source.key,
        |entry: LogEntry| -> Result<bool, RestoreError> {
            let commands = decode(&entry)?;
            restored.known.1 = restored.known.1.max(entry.term);
            let beyond = match source.until {
                RestoreUntil::End | RestoreUntil::Index(_) => false,
                // The commands of one entry were committed together, so they are restored together.
                RestoreUntil::Time(last) => commands.iter().any(|c| c.at > last),
            };
            if beyond {
                return Ok(false);
            }
            restored.reached_at = commands.iter().map(|c| c.at).max().max(restored.reached_at);
            for command in commands {
                restored.state.apply(entry.index, command);
            }
            restored.replayed += 1;
            Ok(true)
        },
    )?;
    restored.reached = walk.reached;
    let end = archive.end().max(walk.reached);
    restored.skipped = end - walk.reached;
    restored.known.0 = restored.known.0.max(end);
    match source.until {
        RestoreUntil::Index(requested) if walk.reached < requested => Err(RestoreError::TooShort {
            end: walk.reached,
            asked: requested,
        }),
        _ => Ok(()),
    }
}

fn decode(entry: &LogEntry) -> Result<Vec<Proposal>, RestoreError> {
    let decode_command = |(n, bytes): (usize, &bytes::Bytes)| {
        Proposal::from_bytes(bytes).map_err(|e| RestoreError::Command {
            index: entry.index,
            n,
            reason: e.to_string(),
        })
    };
    entry
        .commands
        .iter()
        .enumerate()
        .map(decode_command)
        .collect()
}

/// Writes a restored state as the data directory of a new single server. The Raft store is written first and the root
/// key last, so that a partly written directory cannot start. The cluster stays on hold until an operator resumes it.
/// `addr` is the address at which other servers reach the new one.
///
/// # Errors
/// Fails if the root key does not match, the directory is not empty or the disk fails.
pub fn write(
    restored: RestoredState,
    root_key: &RootKey,
    data_dir: &Path,
    addr: &str,
    env: &Env,
) -> Result<TimelineStart, RestoreError> {
    restored.check_root_key(root_key)?;
    let RestoredState {
        mut state,
        known: (index, term),
        ..
    } = restored;
    let timeline_start = lineage::new_timeline(index, term, env)?;
    lineage::start_timeline(&mut state, timeline_start);
    if let Some(cluster) = &mut state.cluster {
        cluster.recovery_hold = Some(RecoveryHold {
            since: env.clock.now(),
            ..RecoveryHold::default()
        });
    }

    let io = |source| RestoreError::DataDir {
        dir: data_dir.to_owned(),
        source,
    };
    refuse_occupied(data_dir)?;
    files::create_private_dir(data_dir).map_err(io)?;
    let _lock = DataDirLock::acquire(data_dir)?;
    let disk = HostDisk::open(data_dir.join(RAFT_DIR)).map_err(io)?;
    let TimelineStart {
        server: node_id,
        index,
        term,
    } = timeline_start;
    optimus_raft::seed(
        Arc::new(disk),
        &Seed {
            node_id,
            addr: addr.to_owned(),
            term,
            index,
            content: state.to_bytes(),
        },
    )?;
    root_key.store(data_dir)?;
    Ok(timeline_start)
}

/// Refuses a directory that contains anything but the lock file of a failed attempt.
fn refuse_occupied(dir: &Path) -> Result<(), RestoreError> {
    let io = |source| RestoreError::DataDir {
        dir: dir.to_owned(),
        source,
    };
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(io(e)),
    };
    for entry in entries {
        let name = entry.map_err(io)?.file_name();
        if name != "lock" {
            return Err(RestoreError::NotEmpty {
                dir: dir.to_owned(),
                found: name.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(())
}
