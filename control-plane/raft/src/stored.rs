//! The stable formats of everything that Raft stores and sends: MessagePack with field names inside a
//! [`record`](crate::record).
//!
//! They are separate from openraft's types, so that upgrading openraft cannot change the on-disk format. Fields may be
//! added with `#[serde(default)]`. Any other change needs a new version alongside the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::{BasicNode, CommittedLeaderId};
use optimus_common::codec::{self, MsgpackWriteError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::record::{self, Damage, Kind};
use crate::types::{Blob, LogId, Membership, StoredMembership, Vote};

/// The only version of every format so far.
const V1: u16 = 1;

/// Initial buffer capacity in bytes, enough for most values. An empty buffer would be reallocated eight times.
const INITIAL_CAPACITY: usize = 1 << 10;

/// Encodes as MessagePack with field names. The buffer has spare capacity, so copy it for long-term storage.
pub(crate) fn to_msgpack_named<T: Serialize>(value: &T) -> Result<Vec<u8>, MsgpackWriteError> {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    codec::try_write_msgpack(&mut bytes, value)?;
    Ok(bytes)
}

/// Encodes into a sealed record.
pub(crate) fn encode<T: Serialize>(kind: Kind, position: u64, value: &T) -> Vec<u8> {
    let payload = to_msgpack_named(value).expect("raft records always serialize to MessagePack");
    record::seal(kind, V1, position, &payload)
}

/// Opens and decodes a sealed record.
pub(crate) fn decode<T: DeserializeOwned>(
    kind: Kind,
    position: u64,
    bytes: &[u8],
) -> Result<T, Damage> {
    match record::open(kind, position, bytes)? {
        (V1, payload) => {
            codec::from_msgpack_lenient(payload).map_err(|e| Damage::Content(e.to_string()))
        }
        (version, _) => Err(Damage::Version(version)),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdV1 {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

impl From<LogId> for LogIdV1 {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogIdV1> for LogId {
    fn from(id: LogIdV1) -> Self {
        LogId::new(CommittedLeaderId::new(id.term, id.node), id.index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteV1 {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

impl From<Vote> for VoteV1 {
    fn from(v: Vote) -> Self {
        Self {
            term: v.leader_id.term,
            node: v.leader_id.node_id,
            committed: v.committed,
        }
    }
}

impl From<VoteV1> for Vote {
    fn from(v: VoteV1) -> Self {
        if v.committed {
            Vote::new_committed(v.term, v.node)
        } else {
            Vote::new(v.term, v.node)
        }
    }
}

/// The server that owns a store. A store that is moved to another server must not vote there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerV1 {
    pub node: u64,
}

/// The sequence number of a commit to the log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GenerationV1 {
    pub number: u64,
}

/// The journal's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalHeadV1 {
    /// The server that owns the journal.
    pub node: u64,
    /// The value that record numbers are XORed with.
    pub salt: u64,
}

/// One journal record: everything that one flush made durable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalV1 {
    /// The saved vote, if any.
    pub vote: Option<VoteV1>,
    /// The newest commit mark, if there is a new one.
    pub committed: Option<LogIdV1>,
    /// Entries that follow the last one, in order.
    pub entries: Vec<JournalEntryV1>,
}

/// An entry as it is stored in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalEntryV1 {
    /// The entry's log index.
    pub index: u64,
    /// The sealed record of kind `Entry`.
    pub record: Blob,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipV1 {
    /// One set of voters, or two during joint consensus.
    pub voters: Vec<BTreeSet<u64>>,
    /// Address of every member, learners included.
    pub addrs: BTreeMap<u64, String>,
}

impl From<&Membership> for MembershipV1 {
    fn from(m: &Membership) -> Self {
        Self {
            voters: m.get_joint_config().clone(),
            addrs: m.nodes().map(|(id, n)| (*id, n.addr.clone())).collect(),
        }
    }
}

impl From<MembershipV1> for Membership {
    fn from(m: MembershipV1) -> Self {
        let nodes: BTreeMap<u64, BasicNode> = m
            .addrs
            .into_iter()
            .map(|(id, addr)| (id, BasicNode { addr }))
            .collect();
        Membership::new(m.voters, nodes)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BodyV1 {
    Blank,
    Commands(Arc<Vec<Blob>>),
    Membership(MembershipV1),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryV1 {
    pub id: LogIdV1,
    pub body: BodyV1,
}

/// A membership and the log id of the entry that set it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMembershipV1 {
    pub at: Option<LogIdV1>,
    pub membership: MembershipV1,
}

impl From<&StoredMembership> for StoredMembershipV1 {
    fn from(m: &StoredMembership) -> Self {
        Self {
            at: m.log_id().map(Into::into),
            membership: m.membership().into(),
        }
    }
}

impl From<StoredMembershipV1> for StoredMembership {
    fn from(m: StoredMembershipV1) -> Self {
        StoredMembership::new(m.at.map(Into::into), m.membership.into())
    }
}

/// A snapshot's header. The content follows it in the file or message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeadV1 {
    pub id: String,
    pub last: Option<LogIdV1>,
    pub membership: StoredMembershipV1,
    /// Length of the content, in bytes.
    pub length: u64,
    /// BLAKE3 of the content.
    pub hash: [u8; 32],
}
