//! A replicated state machine for crash tests. It detects lost, duplicated, reordered and torn writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_raft::{Capture, Machine};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Maximum number of recorded faults. One is enough to fail a test.
const FAULTS_MAX: usize = 10;

/// One write by a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    pub client: u64,
    /// The per-client sequence number, starting at 1.
    pub sequence: u64,
    /// The bytes that [`payload`] returns for this client and sequence number.
    pub filling: Vec<u8>,
}

impl Write {
    pub fn new(client: u64, sequence: u64) -> Self {
        Self {
            client,
            sequence,
            filling: payload(client, sequence),
        }
    }
}

/// The first client number whose writes are [`LARGE`] bytes each.
pub const LARGE_FROM: u64 = 100;
/// Bytes of a large write.
const LARGE: u64 = 96 << 10;

/// Generates bytes unique to this write: up to 2 KiB, or [`LARGE`].
fn payload(client: u64, sequence: u64) -> Vec<u8> {
    let mut seed =
        client.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ sequence.wrapping_mul(0xd6e8_feb8_6659_fd93);
    let length = if (LARGE_FROM..LARGE_FROM * 2).contains(&client) {
        LARGE
    } else {
        (seed >> 7) % 2048
    };
    let byte = |_| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 56) as u8
    };
    (0..length).map(byte).collect()
}

/// An applied write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AppliedWrite {
    /// Index of the log entry.
    pub index: u64,
    pub client: u64,
    pub sequence: u64,
}

/// The replicated state: every applied write, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub history: Vec<AppliedWrite>,
    pub last: BTreeMap<u64, u64>,
    /// Invariant violations found while applying writes.
    pub faults: Vec<String>,
}

impl Ledger {
    /// Checks a recovered ledger against the writes acknowledged before the crash, and returns all violations.
    pub fn faults_against(&self, acknowledged: &[AppliedWrite]) -> Vec<String> {
        let mut faults = self.faults.clone();
        if let Some(pair) = self
            .history
            .windows(2)
            .find(|pair| pair[0].index > pair[1].index)
        {
            faults.push(format!(
                "the order is wrong: {:?} before {:?}",
                pair[0], pair[1]
            ));
        }
        let mut applied_at: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        for write in &self.history {
            if applied_at
                .insert((write.client, write.sequence), write.index)
                .is_some()
            {
                faults.push(format!("{write:?} is there twice"));
            }
        }
        let lost: Vec<&AppliedWrite> = acknowledged
            .iter()
            .filter(|write| applied_at.get(&(write.client, write.sequence)) != Some(&write.index))
            .collect();
        if let Some(first) = lost.first() {
            faults.push(format!(
                "{} of {} acknowledged writes are lost, the first is {first:?}",
                lost.len(),
                acknowledged.len()
            ));
        }
        faults
    }
}

/// [`Ledger`] as a replicated state machine. Clones share one ledger, so a test can inspect the one it gave to the
/// node.
#[derive(Clone, Default)]
pub struct LedgerMachine(Arc<Mutex<Ledger>>);

impl LedgerMachine {
    /// Returns a copy of the currently applied ledger.
    pub fn ledger(&self) -> Ledger {
        self.0.lock().clone()
    }
}

impl Machine for LedgerMachine {
    type Command = Write;
    type Response = ();

    fn apply(&mut self, index: u64, write: Write) {
        let Write {
            client,
            sequence,
            filling: content,
        } = write;
        let mut state = self.0.lock();
        let last = state.last.insert(client, sequence).unwrap_or(0);
        if sequence != last + 1 && state.faults.len() < FAULTS_MAX {
            state.faults.push(format!(
                "entry {index}: write {sequence} of client {client} after {last}"
            ));
        }
        if content != payload(client, sequence) && state.faults.len() < FAULTS_MAX {
            state.faults.push(format!(
                "entry {index}: write {sequence} of client {client} has another content"
            ));
        }
        state.history.push(AppliedWrite {
            index,
            client,
            sequence,
        });
    }

    fn snapshot(&self) -> Capture {
        let state = self.ledger();
        Box::new(move || serde_json::to_vec(&state).unwrap_or_default())
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        *self.0.lock() = serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
        Ok(())
    }

    fn published(&mut self, _: u64) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(index: u64, client: u64, sequence: u64) -> AppliedWrite {
        AppliedWrite {
            index,
            client,
            sequence,
        }
    }

    fn applied(writes: &[(u64, Write)]) -> Ledger {
        let mut machine = LedgerMachine::default();
        writes
            .iter()
            .for_each(|(index, write)| machine.apply(*index, write.clone()));
        machine.ledger()
    }

    #[test]
    fn complete_history_passes_even_with_unacknowledged_writes() {
        let ledger = applied(&[
            (3, Write::new(1, 1)),
            (3, Write::new(2, 1)),
            (4, Write::new(1, 2)),
        ]);
        assert_eq!(
            ledger.faults_against(&[done(3, 1, 1), done(3, 2, 1)]),
            Vec::<String>::new()
        );
    }

    #[test]
    fn lost_duplicated_reordered_torn_and_moved_writes_are_reported() {
        let lost =
            applied(&[(3, Write::new(1, 1))]).faults_against(&[done(3, 1, 1), done(4, 1, 2)]);
        assert!(
            lost[0].contains("1 of 2 acknowledged writes are lost"),
            "{lost:?}"
        );
        let moved = applied(&[(3, Write::new(1, 1))]).faults_against(&[done(9, 1, 1)]);
        assert!(moved[0].contains("lost"), "{moved:?}");
        for bad in [
            vec![(3, Write::new(1, 1)), (4, Write::new(1, 1))],
            vec![(3, Write::new(1, 2))],
            vec![(4, Write::new(1, 1)), (3, Write::new(1, 2))],
            vec![(
                3,
                Write {
                    filling: vec![0; 5000],
                    ..Write::new(1, 1)
                },
            )],
        ] {
            assert!(!applied(&bad).faults_against(&[]).is_empty(), "{bad:?}");
        }
    }
}
