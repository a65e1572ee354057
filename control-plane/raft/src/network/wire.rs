//! Wire format of Raft's requests and responses.
//!
//! Each message is a versioned, checksummed record. Entries are sent exactly as they are stored. A request names its
//! intended recipient, so that a stale address cannot deliver it to another member.

use bytes::Bytes;
use openraft::raft::{AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use super::{PeerError, PeerRpc};
use crate::record::{Damage, Kind};
use crate::stored::{EntryV1, LogIdV1, VoteV1, decode, encode};
use crate::type_config::AppendRequest;
use crate::types::{Blob, LogId, Vote};

#[derive(Serialize, Deserialize)]
struct AppendV1 {
    to: u64,
    vote: VoteV1,
    prev: Option<LogIdV1>,
    entries: Vec<EntryV1>,
    commit: Option<LogIdV1>,
}

#[derive(Serialize, Deserialize)]
struct VoteRequestV1 {
    to: u64,
    vote: VoteV1,
    last: Option<LogIdV1>,
}

/// A chunk of a snapshot file. The record's checksum covers all of it.
#[derive(Serialize, Deserialize)]
struct SnapshotPartV1 {
    to: u64,
    vote: VoteV1,
    id: String,
    last: Option<LogIdV1>,
    hash: [u8; 32],
    total: u64,
    offset: u64,
    bytes: Blob,
}

/// Identifies a snapshot. It is the same in all chunks of a transfer, even across interruptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotKey {
    pub id: String,
    pub last: Option<LogId>,
    /// BLAKE3 of the content.
    pub hash: [u8; 32],
    /// Length of the file, including the header.
    pub total: u64,
}

/// A chunk of a snapshot file and its offset. An empty chunk at the end asks whether the snapshot is installed.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotChunk {
    pub key: SnapshotKey,
    pub offset: u64,
    pub bytes: Bytes,
}

/// The receiver's response to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotProgress {
    /// The receiver's vote. If it is higher than the sender's, the sender has been deposed.
    pub vote: Vote,
    /// The offset that the receiver needs next.
    pub next_offset: u64,
    /// Whether the snapshot is installed, or was not needed.
    pub done: bool,
}

/// A decoded request.
#[derive(Debug)]
pub(crate) enum Request {
    Append(AppendRequest),
    Vote(VoteRequest<u64>),
    Snapshot { vote: Vote, part: SnapshotChunk },
}

impl Request {
    /// The sender's vote, if this request comes from a leader.
    pub(crate) fn leader(&self) -> Option<Vote> {
        match self {
            Self::Append(request) => Some(request.vote),
            Self::Snapshot { vote, .. } => Some(*vote),
            Self::Vote(_) => None,
        }
    }

    pub(crate) fn encode_append(to: u64, r: &AppendRequest) -> Bytes {
        let entries = r.entries.iter().map(EntryV1::from).collect();
        let prev = r.prev_log_id.map(Into::into);
        let commit = r.leader_commit.map(Into::into);
        encode(
            Kind::Request,
            PeerRpc::Append as u64,
            &AppendV1 {
                to,
                vote: r.vote.into(),
                prev,
                entries,
                commit,
            },
        )
        .into()
    }

    pub(crate) fn encode_vote(to: u64, r: &VoteRequest<u64>) -> Bytes {
        let request = VoteRequestV1 {
            to,
            vote: r.vote.into(),
            last: r.last_log_id.map(Into::into),
        };
        encode(Kind::Request, PeerRpc::Vote as u64, &request).into()
    }

    pub(crate) fn encode_snapshot(to: u64, vote: Vote, chunk: &SnapshotChunk) -> Bytes {
        let SnapshotChunk { key, offset, bytes } = chunk;
        let id = key.id.clone();
        let last = key.last.map(Into::into);
        let bytes = Blob(bytes.clone());
        let chunk = SnapshotPartV1 {
            to,
            vote: vote.into(),
            id,
            last,
            hash: key.hash,
            total: key.total,
            offset: *offset,
            bytes,
        };
        encode(Kind::Request, PeerRpc::Snapshot as u64, &chunk).into()
    }

    /// Decodes a request meant for server `me`, sent by the authenticated server `from`.
    pub(crate) fn decode(
        me: u64,
        from: u64,
        kind: PeerRpc,
        body: &[u8],
    ) -> Result<Self, PeerError> {
        let damaged =
            |d: Damage| PeerError::Refused(format!("{kind:?} request from server {from}: {d}"));
        let position = kind as u64;
        let (to, vote, request) = match kind {
            PeerRpc::Append => {
                let r: AppendV1 = decode(Kind::Request, position, body).map_err(damaged)?;
                let request = AppendRequest {
                    vote: r.vote.into(),
                    prev_log_id: r.prev.map(Into::into),
                    entries: r.entries.into_iter().map(Into::into).collect(),
                    leader_commit: r.commit.map(Into::into),
                };
                (r.to, r.vote, Self::Append(request))
            }
            PeerRpc::Vote => {
                let r: VoteRequestV1 = decode(Kind::Request, position, body).map_err(damaged)?;
                (
                    r.to,
                    r.vote,
                    Self::Vote(VoteRequest::new(r.vote.into(), r.last.map(Into::into))),
                )
            }
            PeerRpc::Snapshot => {
                let r: SnapshotPartV1 = decode(Kind::Request, position, body).map_err(damaged)?;
                if !r.vote.committed {
                    return Err(PeerError::Refused(format!(
                        "server {from} sent a snapshot but is not the leader"
                    )));
                }
                let key = SnapshotKey {
                    id: r.id,
                    last: r.last.map(Into::into),
                    hash: r.hash,
                    total: r.total,
                };
                let chunk = SnapshotChunk {
                    key,
                    offset: r.offset,
                    bytes: r.bytes.0,
                };
                (
                    r.to,
                    r.vote,
                    Self::Snapshot {
                        vote: r.vote.into(),
                        part: chunk,
                    },
                )
            }
            other => {
                return Err(PeerError::Refused(format!(
                    "{other:?} requests are not supported yet"
                )));
            }
        };
        if to != me {
            return Err(PeerError::Refused(format!(
                "{kind:?} request for server {to} reached server {me}"
            )));
        }
        // All three requests must come from the candidate or leader that the vote names. Anything else is a forgery.
        if vote.node != from {
            return Err(PeerError::Refused(format!(
                "server {from} sent a {kind:?} request that claims to be from server {}",
                vote.node
            )));
        }
        Ok(request)
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AppendReplyV1 {
    Success,
    Partial(Option<LogIdV1>),
    Conflict,
    HigherVote(VoteV1),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct VoteReplyV1 {
    vote: VoteV1,
    granted: bool,
    last: Option<LogIdV1>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SnapshotReplyV1 {
    vote: VoteV1,
    /// The offset that the receiver needs next.
    #[serde(rename = "wants")]
    next_offset: u64,
    done: bool,
}

/// Encodes and decodes responses. Each is tagged with the number of its request kind.
pub(crate) struct Reply;

impl Reply {
    pub(crate) fn encode_append(r: &AppendEntriesResponse<u64>) -> Bytes {
        let reply = match r {
            AppendEntriesResponse::Success => AppendReplyV1::Success,
            AppendEntriesResponse::PartialSuccess(upto) => {
                AppendReplyV1::Partial(upto.map(Into::into))
            }
            AppendEntriesResponse::Conflict => AppendReplyV1::Conflict,
            AppendEntriesResponse::HigherVote(vote) => AppendReplyV1::HigherVote((*vote).into()),
        };
        encode(Kind::Reply, PeerRpc::Append as u64, &reply).into()
    }

    pub(crate) fn decode_append(body: &[u8]) -> Result<AppendEntriesResponse<u64>, PeerError> {
        Ok(
            match decode(Kind::Reply, PeerRpc::Append as u64, body).map_err(bad_reply)? {
                AppendReplyV1::Success => AppendEntriesResponse::Success,
                AppendReplyV1::Partial(upto) => {
                    AppendEntriesResponse::PartialSuccess(upto.map(Into::into))
                }
                AppendReplyV1::Conflict => AppendEntriesResponse::Conflict,
                AppendReplyV1::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote.into()),
            },
        )
    }

    pub(crate) fn encode_vote(r: &VoteResponse<u64>) -> Bytes {
        let reply = VoteReplyV1 {
            vote: r.vote.into(),
            granted: r.vote_granted,
            last: r.last_log_id.map(Into::into),
        };
        encode(Kind::Reply, PeerRpc::Vote as u64, &reply).into()
    }

    pub(crate) fn decode_vote(body: &[u8]) -> Result<VoteResponse<u64>, PeerError> {
        let r: VoteReplyV1 = decode(Kind::Reply, PeerRpc::Vote as u64, body).map_err(bad_reply)?;
        Ok(VoteResponse {
            vote: r.vote.into(),
            vote_granted: r.granted,
            last_log_id: r.last.map(Into::into),
        })
    }

    pub(crate) fn encode_snapshot(p: &SnapshotProgress) -> Bytes {
        let reply = SnapshotReplyV1 {
            vote: p.vote.into(),
            next_offset: p.next_offset,
            done: p.done,
        };
        encode(Kind::Reply, PeerRpc::Snapshot as u64, &reply).into()
    }

    pub(crate) fn decode_snapshot(body: &[u8]) -> Result<SnapshotProgress, PeerError> {
        let r: SnapshotReplyV1 =
            decode(Kind::Reply, PeerRpc::Snapshot as u64, body).map_err(bad_reply)?;
        Ok(SnapshotProgress {
            vote: r.vote.into(),
            next_offset: r.next_offset,
            done: r.done,
        })
    }
}

fn bad_reply(damage: Damage) -> PeerError {
    PeerError::Refused(format!("invalid response from the peer: {damage}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};
    use proptest::prelude::*;

    use super::*;
    use crate::type_config::Entry;
    use crate::types::{Batch, LogId};

    fn sample() -> AppendRequest {
        let id = |i| LogId::new(CommittedLeaderId::new(4, 2), i);
        let batch = Batch(std::sync::Arc::new(vec![
            Blob(Bytes::from_static(b"one")),
            Blob(Bytes::from_static(&[0, 255])),
        ]));
        AppendRequest {
            vote: Vote::new_committed(4, 2),
            prev_log_id: Some(id(6)),
            entries: vec![
                Entry {
                    log_id: id(7),
                    payload: EntryPayload::Normal(batch),
                },
                Entry {
                    log_id: id(8),
                    payload: EntryPayload::Blank,
                },
            ],
            leader_commit: Some(id(6)),
        }
    }

    #[test]
    fn append_request_round_trips() {
        let body = Request::encode_append(1, &sample());
        let Request::Append(decoded) = Request::decode(1, 2, PeerRpc::Append, &body).unwrap()
        else {
            panic!("expected an append request")
        };
        assert_eq!(decoded.entries, sample().entries);
        assert_eq!(
            (decoded.vote, decoded.prev_log_id, decoded.leader_commit),
            (sample().vote, sample().prev_log_id, sample().leader_commit)
        );
    }

    #[test]
    fn misaddressed_or_forged_request_is_rejected() {
        let body = Request::encode_append(1, &sample());
        assert!(
            Request::decode(3, 2, PeerRpc::Append, &body).is_err(),
            "a request for another server must be rejected"
        );
        assert!(
            Request::decode(1, 3, PeerRpc::Append, &body).is_err(),
            "a request with another server's vote must be rejected"
        );
        assert!(
            Request::decode(1, 2, PeerRpc::Vote, &body).is_err(),
            "a request of the wrong kind must be rejected"
        );
    }

    #[test]
    fn append_responses_round_trip() {
        use AppendEntriesResponse::*;
        let id = LogId::new(CommittedLeaderId::new(4, 2), 9);
        for reply in [
            Success,
            PartialSuccess(None),
            PartialSuccess(Some(id)),
            Conflict,
            HigherVote(Vote::new(7, 3)),
        ] {
            assert_eq!(
                Reply::decode_append(&Reply::encode_append(&reply)).unwrap(),
                reply
            );
        }
    }

    proptest! {
        #[test]
        fn damaged_requests_are_refused_without_a_panic(at: prop::sample::Index, mask in 1u8.., cut: prop::sample::Index) {
            let body = Request::encode_append(1, &sample());
            let mut bad = body.to_vec();
            let at = at.index(bad.len());
            bad[at] ^= mask;
            prop_assert!(Request::decode(1, 2, PeerRpc::Append, &bad).is_err());
            prop_assert!(Request::decode(1, 2, PeerRpc::Append, &body[..cut.index(body.len())]).is_err());
        }

        /// A peer with a valid certificate may still send garbage in an intact envelope.
        #[test]
        fn garbage_in_a_valid_envelope_is_rejected_without_a_panic(payload in proptest::collection::vec(any::<u8>(), 0..200)) {
            for kind in [PeerRpc::Append, PeerRpc::Vote, PeerRpc::Snapshot] {
                let body = crate::record::seal(Kind::Request, 1, kind as u64, &payload);
                let _ = Request::decode(1, 2, kind, &body);
            }
        }
    }
}
