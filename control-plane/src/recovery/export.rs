//! Exports: the whole replicated state in one encrypted file.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::sync::Arc;

use optimus_common::{ClusterId, Timestamp};
use optimus_core::state::State;
use serde::{Deserialize, Serialize};

use super::crypt::{CryptError, DecryptionKey, EncryptionKey};
use super::file_format::{self, EXPORT, ReadError};
use crate::store::Store;

/// An export's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportHeader {
    pub cluster: ClusterId,
    /// Log index of the last command in the state.
    pub index: u64,
    /// Log index that the state covers. The entries after `index` up to here are Raft's own and change nothing.
    #[serde(rename = "covers")]
    pub covered_index: u64,
    /// The exporting server's Raft term.
    pub term: u64,
    /// The exporting server's wall clock.
    pub taken_at: Timestamp,
    /// The exporting server's Optimus version.
    pub version: String,
}

/// An export that has been read and verified.
#[derive(Debug, Clone)]
pub struct Export {
    pub head: ExportHeader,
    pub state: State,
}

impl ExportHeader {
    /// Builds the header for `state`, or returns `None` if there is no cluster yet. `applied` is an index that the
    /// state is known to have reached.
    pub fn for_state(state: &State, applied: u64, term: u64, taken_at: Timestamp) -> Option<Self> {
        let cluster = state.cluster.as_ref()?.id;
        let index = state.index;
        let covered_index = state.index.max(applied);
        Some(Self {
            cluster,
            index,
            covered_index,
            term,
            taken_at,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }

    /// Captures this server's current state with its header, or returns `None` if there is no cluster yet.
    pub fn capture(store: &Store) -> Option<(Self, Arc<State>)> {
        // Read the index first, so that the state has reached at least that index.
        let applied = *store.applied().borrow();
        let state = store.state();
        let head = Self::for_state(&state, applied, store.status().term, store.env.clock.now())?;
        Some((head, state))
    }
}

/// Writes a complete export. It takes a few milliseconds per megabyte, plus a fraction of a second with a passphrase,
/// so do not call it on an async thread.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn write<W: Write>(
    out: W,
    encryption_key: &EncryptionKey,
    head: &ExportHeader,
    state: &State,
) -> Result<W, CryptError> {
    file_format::write(out, encryption_key, EXPORT, head, &state.to_bytes())
}

/// Reads and verifies a whole export.
///
/// # Errors
/// [`ReadError`] if the file is not exactly as it was written.
pub fn read(input: impl BufRead, key: &DecryptionKey) -> Result<Export, ReadError> {
    let (head, content): (ExportHeader, _) = file_format::read(input, key, EXPORT)?;
    let state = State::from_bytes(&content).map_err(ReadError::State)?;
    let cluster = state.cluster.as_ref().map(|c| c.id);
    if cluster != Some(head.cluster) || state.index != head.index || head.covered_index < head.index
    {
        let found = cluster.map_or("no cluster".to_owned(), |c| format!("cluster {c}"));
        return Err(ReadError::Contradiction(format!(
            "the header declares cluster {} at index {}, but the state has {found} at index {}",
            head.cluster, head.index, state.index
        )));
    }
    Ok(Export { head, state })
}

/// [`read`] from a file.
///
/// # Errors
/// As [`read`].
pub fn read_file(path: &Path, key: &DecryptionKey) -> Result<Export, ReadError> {
    let file = File::open(path).map_err(ReadError::Open)?;
    read(BufReader::with_capacity(64 << 10, file), key)
}
