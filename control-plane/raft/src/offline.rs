//! Offline operations on a Raft store: creating one from a state, and reading one whose cluster is gone.
//!
//! Cluster restore and recovery are built on these two. Neither takes part in Raft. The result is a log that starts
//! after a snapshot, with this server as the only voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use openraft::{CommittedLeaderId, EntryPayload};
use optimus_common::disk::Disk;

use crate::error::StoreError;
use crate::log_store::OfflineLog;
use crate::machine::Machine;
use crate::snapshots::SnapshotStore;
use crate::type_config::Entry;
use crate::types::{LogId, Membership, SnapshotMeta, StoredMembership, Vote};

/// Marker file that exists while a store is being seeded. A server refuses to start while it exists.
const SEEDING_MARKER: &str = "seeding";
/// Bytes of entries held in memory at a time while reading a log.
const READ_BYTES: usize = 4 << 20;

/// A committed entry, without openraft's types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The entry's log index.
    pub index: u64,
    /// The [`Machine`]'s encoded commands, in order. Empty for Raft's internal entries, which change no state.
    pub commands: Vec<Bytes>,
}

impl From<Entry> for LogEntry {
    fn from(entry: Entry) -> Self {
        let commands = match entry.payload {
            EntryPayload::Normal(batch) => batch.0.iter().map(|b| b.0.clone()).collect(),
            EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
        };
        Self {
            term: entry.log_id.leader_id.term,
            index: entry.log_id.index,
            commands,
        }
    }
}

/// The initial contents of a new store.
#[derive(Clone, Debug)]
pub struct Seed {
    /// Id of the new membership's only server. It must never have been used before.
    pub node_id: u64,
    /// The address at which other servers reach it.
    pub addr: String,
    /// Term of the state's last entry. It must exceed every term of the lost servers.
    pub term: u64,
    /// Index of the state's last entry.
    pub index: u64,
    /// The state, in the format of [`Machine::restore`].
    pub content: Vec<u8>,
}

/// Creates a store on an empty disk. Durable on return. A server refuses to start on a partly created store.
///
/// # Errors
/// [`StoreError::NotEmpty`] if a store already exists, or a disk error.
pub fn seed(disk: Arc<dyn Disk>, seed: &Seed) -> Result<(), StoreError> {
    let Seed {
        node_id,
        addr,
        term,
        index,
        content,
    } = seed;
    let names = disk
        .list()
        .map_err(|e| StoreError::io("list", "the store", e))?;
    if let Some(file) = names.into_iter().next() {
        return Err(StoreError::NotEmpty { file });
    }
    let marked = disk
        .open(SEEDING_MARKER)
        .and_then(|f| f.sync_data())
        .and_then(|()| disk.sync_dir());
    marked.map_err(|e| StoreError::io("create", SEEDING_MARKER, e))?;

    let last = LogId::new(CommittedLeaderId::new(*term, *node_id), *index);
    let node = openraft::BasicNode { addr: addr.clone() };
    let members = Membership::new(
        vec![BTreeSet::from([*node_id])],
        BTreeMap::from([(*node_id, node)]),
    );
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), members),
        snapshot_id: format!("seed-{index}"),
    };
    let (snapshots, _) = SnapshotStore::open(disk.clone())?;
    snapshots.save(&meta, content)?;
    // Store the vote of the last entry, so that the server campaigns in the next term, as after any restart.
    OfflineLog::create(&*disk, *node_id, Vote::new(*term, *node_id), last)?;
    disk.remove(SEEDING_MARKER)
        .and_then(|()| disk.sync_dir())
        .map_err(|e| StoreError::io("remove", SEEDING_MARKER, e))
}

/// Refuses a store whose seeding was interrupted.
pub(crate) fn refuse_half_seeded(disk: &dyn Disk) -> Result<(), StoreError> {
    match disk.exists(SEEDING_MARKER) {
        Ok(false) => Ok(()),
        Ok(true) => Err(StoreError::HalfSeeded {
            file: SEEDING_MARKER.to_owned(),
        }),
        Err(e) => Err(StoreError::io("look for", SEEDING_MARKER, e)),
    }
}

/// Returns the server that owns a store, or `None` if there is no store yet.
///
/// # Errors
/// Fails if the store is damaged or partly created.
pub fn owner(disk: &dyn Disk) -> Result<Option<u64>, StoreError> {
    refuse_half_seeded(disk)?;
    if !OfflineLog::exists(disk)? {
        return Ok(None);
    }
    OfflineLog::open(disk).map(|store| Some(store.owner))
}

/// The result of applying a store's whole contents.
#[derive(Debug)]
pub struct Salvaged<M> {
    /// The state after the log's last entry.
    pub machine: M,
    /// The server the store belongs to.
    pub node_id: u64,
    /// Highest term the server has seen.
    pub term: u64,
    /// Term and index of the last entry.
    pub last: (u64, u64),
    /// The last commit index that the server recorded. Later entries may or may not have been acknowledged.
    pub committed: u64,
    /// Number of flushed commits (of votes or entries) that are missing from the end of the log. Some may have been
    /// acknowledged.
    pub lost: u64,
    /// The voters. There are two sets if a membership change was in progress.
    pub voters: Vec<BTreeSet<u64>>,
    /// Address of every member.
    pub members: BTreeMap<u64, String>,
}

/// Error from [`salvage`].
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The store is damaged or missing.
    #[error("failed to read the raft store")]
    Store(#[from] StoreError),
    /// Entries between the snapshot and the log are missing.
    #[error(
        "the log begins after {purged}, but the latest snapshot ends at {snapshot}: the entries in between are missing"
    )]
    Gap {
        /// Last purged index.
        purged: u64,
        /// Index of the newest snapshot, 0 without any.
        snapshot: u64,
    },
    /// The machine refused the snapshot.
    #[error("the state machine rejected snapshot {id}: {reason}")]
    Snapshot {
        /// Name of the snapshot.
        id: String,
        /// The state machine's error.
        reason: String,
    },
    /// A command cannot be read.
    #[error(
        "failed to decode command {n} of log entry {index}: {reason}; use the version of optimus that the servers ran"
    )]
    Command {
        /// Index of the entry.
        index: u64,
        /// Position of the command in the entry.
        n: usize,
        /// The decoding error.
        reason: String,
    },
    /// The state requires a newer binary.
    #[error("{0}")]
    Outgrown(String),
    /// The store was never used.
    #[error("the store is empty: this server was never part of a cluster")]
    Empty,
}

/// Reads a store offline and applies the newest snapshot and the whole log to `machine`. That includes entries not
/// known to be committed: one may be an acknowledged write, and no other server is left to confirm it.
///
/// # Errors
/// See [`SalvageError`]. The store's contents are never changed.
pub fn salvage<M: Machine>(
    disk: Arc<dyn Disk>,
    mut machine: M,
) -> Result<Salvaged<M>, SalvageError> {
    refuse_half_seeded(&*disk)?;
    let store = OfflineLog::open(&*disk)?;
    let (_, newest) = SnapshotStore::open(disk)?;
    let mut last = None;
    let mut membership = Membership::default();
    if let Some(loaded) = newest {
        let refused = |reason| SalvageError::Snapshot {
            id: loaded.meta.snapshot_id.clone(),
            reason,
        };
        machine.restore(&loaded.content).map_err(refused)?;
        last = loaded.meta.last_log_id;
        membership = loaded.meta.last_membership.membership().clone();
    }
    let snapshot_index = last.map_or(0, |id: LogId| id.index);
    if let Some(purged) = store
        .opened
        .purged
        .filter(|p| last.is_none_or(|l| l.index < p.index))
    {
        return Err(SalvageError::Gap {
            purged: purged.index,
            snapshot: snapshot_index,
        });
    }
    let end = store.opened.last.map_or(0, |id| id.index);
    let mut next = last.map_or(0, |id| id.index + 1);
    while next <= end {
        let entries = store.read(next..=end, READ_BYTES)?;
        let (Some(first), Some(newest)) = (entries.first(), entries.last().map(|e| e.log_id))
        else {
            break;
        };
        if first.log_id.index != next {
            return Err(SalvageError::Gap {
                purged: first.log_id.index - 1,
                snapshot: snapshot_index,
            });
        }
        for entry in entries {
            apply(&mut machine, &entry)?;
            if let EntryPayload::Membership(m) = entry.payload {
                membership = m;
            }
        }
        next = newest.index + 1;
        last = Some(newest);
    }
    if let Some(reason) = machine.version_error() {
        return Err(SalvageError::Outgrown(reason));
    }
    let last = last.ok_or(SalvageError::Empty)?;
    machine.published(last.index);
    let vote_term = store.opened.vote.map_or(0, |v| v.leader_id.term);
    Ok(Salvaged {
        machine,
        node_id: store.owner,
        term: vote_term.max(last.leader_id.term),
        last: (last.leader_id.term, last.index),
        committed: store
            .opened
            .committed
            .map_or(0, |id| id.index)
            .max(snapshot_index),
        lost: store.lost,
        voters: membership.get_joint_config().clone(),
        members: membership
            .nodes()
            .map(|(id, node)| (*id, node.addr.clone()))
            .collect(),
    })
}

fn apply<M: Machine>(machine: &mut M, entry: &Entry) -> Result<(), SalvageError> {
    let EntryPayload::Normal(batch) = &entry.payload else {
        return Ok(());
    };
    let index = entry.log_id.index;
    for (n, bytes) in batch.0.iter().enumerate() {
        let command = M::decode_command(&bytes.0).map_err(|e| SalvageError::Command {
            index,
            n,
            reason: e.to_string(),
        })?;
        machine.apply(index, command);
    }
    Ok(())
}
