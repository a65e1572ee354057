//! Wire format of the requests that a server forwards to the leader for its clients: proposals and read indexes.
//!
//! Both carry a hop count, and only first-hop requests are served. A request is therefore forwarded at most once,
//! whatever the servers believe about the leader.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{PeerError, PeerRpc};
use crate::record::{Damage, Kind};
use crate::stored::{decode, encode};
use crate::types::Blob;

/// Hop count of a request from the server that the client contacted.
const FIRST_HOP: u8 = 1;

#[derive(Serialize, Deserialize)]
struct ProposeV1 {
    to: u64,
    hop: u8,
    /// Each proposer's commands, encoded as they will be stored in the log.
    groups: Vec<Vec<Blob>>,
}

#[derive(Serialize, Deserialize)]
struct ReadIndexV1 {
    to: u64,
    hop: u8,
}

/// The outcome of one proposer's forwarded commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ForwardOutcome {
    /// Committed and applied at `index`, with the encoded responses.
    Done { index: u64, answers: Vec<Blob> },
    /// Not accepted: this server is not the leader.
    NotLeader { leader: Option<u64> },
    /// Not accepted: the queue is full.
    Overloaded,
    /// Not accepted: this server does not understand or allow the commands.
    Refused(String),
    /// Accepted, but the outcome is unknown.
    Unknown,
}

/// The leader's response to a read index request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReadIndexResponse {
    /// A read that sees everything up to this index is linearizable.
    Index(u64),
    /// This server is not the leader, or could not prove it.
    NotLeader { leader: Option<u64> },
}

#[derive(Serialize, Deserialize)]
struct ProposeReplyV1 {
    groups: Vec<ForwardOutcome>,
}

pub(crate) fn encode_propose(to: u64, groups: Vec<Vec<Blob>>) -> Bytes {
    encode(
        Kind::Request,
        PeerRpc::Propose as u64,
        &ProposeV1 {
            to,
            hop: FIRST_HOP,
            groups,
        },
    )
    .into()
}

/// Decodes the command groups of a request addressed to server `me`.
pub(crate) fn decode_propose(me: u64, from: u64, body: &[u8]) -> Result<Vec<Vec<Blob>>, PeerError> {
    let kind = PeerRpc::Propose;
    let r: ProposeV1 =
        decode(Kind::Request, kind as u64, body).map_err(|d| damaged(kind, from, &d))?;
    check_routing(kind, me, r.to, r.hop)?;
    Ok(r.groups)
}

pub(crate) fn encode_read_index(to: u64) -> Bytes {
    encode(
        Kind::Request,
        PeerRpc::ReadIndex as u64,
        &ReadIndexV1 { to, hop: FIRST_HOP },
    )
    .into()
}

/// Validates a request addressed to server `me`.
pub(crate) fn decode_read_index(me: u64, from: u64, body: &[u8]) -> Result<(), PeerError> {
    let kind = PeerRpc::ReadIndex;
    let r: ReadIndexV1 =
        decode(Kind::Request, kind as u64, body).map_err(|d| damaged(kind, from, &d))?;
    check_routing(kind, me, r.to, r.hop)
}

fn damaged(kind: PeerRpc, from: u64, damage: &Damage) -> PeerError {
    PeerError::Refused(format!("{kind:?} request from server {from}: {damage}"))
}

fn check_routing(kind: PeerRpc, me: u64, to: u64, hop: u8) -> Result<(), PeerError> {
    if to != me {
        return Err(PeerError::Refused(format!(
            "{kind:?} request for server {to} reached server {me}"
        )));
    }
    if hop != FIRST_HOP {
        return Err(PeerError::Refused(format!(
            "{kind:?} request has gone through {hop} servers, at most {FIRST_HOP} is allowed"
        )));
    }
    Ok(())
}

pub(crate) fn encode_outcomes(groups: Vec<ForwardOutcome>) -> Bytes {
    encode(
        Kind::Reply,
        PeerRpc::Propose as u64,
        &ProposeReplyV1 { groups },
    )
    .into()
}

/// Returns `None` if the response is malformed. The request may still have been served.
pub(crate) fn decode_outcomes(body: &[u8]) -> Option<Vec<ForwardOutcome>> {
    decode::<ProposeReplyV1>(Kind::Reply, PeerRpc::Propose as u64, body)
        .ok()
        .map(|r| r.groups)
}

pub(crate) fn encode_read_index_response(response: ReadIndexResponse) -> Bytes {
    encode(Kind::Reply, PeerRpc::ReadIndex as u64, &response).into()
}

pub(crate) fn decode_read_index_response(body: &[u8]) -> Option<ReadIndexResponse> {
    decode(Kind::Reply, PeerRpc::ReadIndex as u64, body).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::seal;

    fn blob(bytes: &'static [u8]) -> Blob {
        Blob(Bytes::from_static(bytes))
    }

    #[test]
    fn requests_and_responses_round_trip() {
        let groups = vec![vec![blob(b"one"), blob(&[0, 255])], vec![blob(b"two")]];
        assert_eq!(
            decode_propose(3, 1, &encode_propose(3, groups.clone())).unwrap(),
            groups
        );
        decode_read_index(3, 1, &encode_read_index(3)).unwrap();
        let outcomes = vec![
            ForwardOutcome::Done {
                index: 9,
                answers: vec![blob(b"a")],
            },
            ForwardOutcome::NotLeader { leader: Some(2) },
            ForwardOutcome::Overloaded,
            ForwardOutcome::Refused("no".to_owned()),
            ForwardOutcome::Unknown,
        ];
        assert_eq!(
            decode_outcomes(&encode_outcomes(outcomes.clone())).unwrap(),
            outcomes
        );
        for response in [
            ReadIndexResponse::Index(u64::MAX),
            ReadIndexResponse::NotLeader { leader: None },
        ] {
            assert_eq!(
                decode_read_index_response(&encode_read_index_response(response)),
                Some(response)
            );
        }
    }

    #[test]
    fn a_request_for_another_server_or_on_its_second_hop_is_refused() {
        assert!(decode_propose(1, 2, &encode_propose(3, vec![])).is_err());
        assert!(decode_read_index(1, 2, &encode_read_index(3)).is_err());
        for hop in [0, 2, 255] {
            let second = encode(
                Kind::Request,
                PeerRpc::Propose as u64,
                &ProposeV1 {
                    to: 1,
                    hop,
                    groups: vec![],
                },
            );
            assert!(decode_propose(1, 2, &second).is_err(), "hop {hop}");
            let second = encode(
                Kind::Request,
                PeerRpc::ReadIndex as u64,
                &ReadIndexV1 { to: 1, hop },
            );
            assert!(decode_read_index(1, 2, &second).is_err(), "hop {hop}");
        }
    }

    proptest! {
        /// A peer with a valid certificate may still send garbage in an intact envelope.
        #[test]
        fn garbage_is_rejected_without_a_panic(payload in proptest::collection::vec(any::<u8>(), 0..200)) {
            for kind in [PeerRpc::Propose, PeerRpc::ReadIndex] {
                let request = seal(Kind::Request, 1, kind as u64, &payload);
                let reply = seal(Kind::Reply, 1, kind as u64, &payload);
                let _ = (decode_propose(1, 2, &request), decode_read_index(1, 2, &request), decode_outcomes(&reply), decode_read_index_response(&reply));
                prop_assert!(decode_propose(1, 2, &payload).is_err());
            }
        }
    }
}
