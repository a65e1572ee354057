//! Serializes the state for snapshots and computes its digest.

use std::sync::Arc;

use optimus_common::codec::{self, DecodeError};
use optimus_common::injected_bugs::is_injected;

use super::{BackupRow, BackupRun, Event, EventDetail, State};

/// Envelope kind and version of a snapshot.
const KIND: u16 = 1;
const VERSION: u16 = 1;

impl State {
    /// Serializes the whole state in a versioned envelope.
    pub fn to_bytes(&self) -> Vec<u8> {
        codec::envelope(KIND, VERSION, self)
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<State, DecodeError> {
        let mut state: State = codec::from_envelope(KIND, VERSION, bytes)?;
        if is_injected("snapshot-forgets-requests") {
            state.requests.clear();
        }
        state.reindex();
        Ok(state)
    }

    /// Returns a hash that is equal on all servers of one version that applied the same log.
    pub fn digest(&self) -> [u8; 32] {
        *blake3::hash(&codec::to_msgpack(self)).as_bytes()
    }

    /// Returns the state without the messages that `apply` generates itself: those of events, pipelines and reverted restores.
    /// No decision depends on their text, and it may differ between versions. The [`digest`](State::digest) of the
    /// result is therefore comparable across versions.
    pub fn without_messages(&self) -> State {
        let without_message = |event: &Arc<Event>| {
            let detail = event
                .detail
                .clone()
                .filter(|detail| !matches!(detail, EventDetail::Text(_)));
            Arc::new(Event {
                message: String::new(),
                detail,
                ..Event::clone(event)
            })
        };
        let events = self
            .events
            .iter()
            .map(|(key, event)| (*key, without_message(event)))
            .collect();
        let without_revert_reasons = |row: &BackupRow| {
            let runs = row.runs.iter().map(|run| BackupRun {
                undo: run.undo.as_ref().map(|_| String::new()),
                ..BackupRun::clone(run)
            });
            Arc::new(BackupRow {
                runs: runs.map(Arc::new).collect(),
                ..row.clone()
            })
        };
        let backups = self
            .backups
            .iter()
            .map(|(key, row)| (key.clone(), without_revert_reasons(row)))
            .collect();
        State {
            events,
            backups,
            pipelines: self.pipelines.without_messages(),
            ..self.clone()
        }
    }
}
