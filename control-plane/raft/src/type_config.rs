//! The type configuration for openraft, the types that depend on it, and their conversions.

use openraft::{BasicNode, EntryPayload};

use crate::record::{Damage, Kind};
use crate::runtime::{EntrySummary, Runtime};
use crate::snapshots::SnapshotFile;
use crate::stored::{BodyV1, EntryV1, decode};
use crate::types::{Batch, BatchResponses};

openraft::declare_raft_types!(
    /// The openraft type configuration. It does not depend on the [`Machine`](crate::Machine), because commands are
    /// passed in encoded form.
    pub Types:
        D = Batch,
        R = BatchResponses,
        NodeId = u64,
        Node = BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = SnapshotFile,
        AsyncRuntime = Runtime
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;

impl From<&Entry> for EntryV1 {
    fn from(e: &Entry) -> Self {
        let body = match &e.payload {
            EntryPayload::Blank => BodyV1::Blank,
            EntryPayload::Normal(batch) => BodyV1::Commands(batch.0.clone()),
            EntryPayload::Membership(m) => BodyV1::Membership(m.into()),
        };
        Self {
            id: e.log_id.into(),
            body,
        }
    }
}

impl From<EntryV1> for Entry {
    fn from(e: EntryV1) -> Self {
        let payload = match e.body {
            BodyV1::Blank => EntryPayload::Blank,
            BodyV1::Commands(commands) => EntryPayload::Normal(Batch(commands)),
            BodyV1::Membership(m) => EntryPayload::Membership(m.into()),
        };
        Entry {
            log_id: e.id.into(),
            payload,
        }
    }
}

/// Decodes the entry stored under `index` and checks that its own index matches.
pub(crate) fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, Damage> {
    let entry: EntryV1 = decode(Kind::Entry, index, bytes)?;
    if entry.id.index != index {
        return Err(Damage::Content(format!(
            "entry has mismatched index {}",
            entry.id.index
        )));
    }
    Ok(entry.into())
}

impl From<&Entry> for EntrySummary {
    fn from(entry: &Entry) -> Self {
        let voters = match &entry.payload {
            EntryPayload::Membership(m) => Some(m.get_joint_config().clone()),
            _ => None,
        };
        Self {
            voters,
            ..entry.log_id.into()
        }
    }
}
