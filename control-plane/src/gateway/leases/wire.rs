//! Lease messages between servers and the leader: the bodies of [`PeerRpc::Leases`](optimus_raft::PeerRpc::Leases).
//!
//! They use the standard frame format (kind, version, bincode), so that an incompatible message is refused instead of
//! misread. All times are ages in milliseconds on the sender's monotonic clock, so the clocks of two servers are never
//! compared.

use optimus_common::NodeId;
use optimus_common::codec::{self, DecodeError, FRAME_HEAD};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

const REPORT_FRAME: (u16, u16) = (601, 1);
const RESPONSE_FRAME: (u16, u16) = (602, 1);

/// Maximum number of nodes in a report; larger reports are refused. Each node takes 20 bytes.
pub const NODES_MAX: usize = 100_000;

/// A server's report to the leader of the nodes it hears from. Without changes or silent nodes, a report takes about 40
/// bytes regardless of the number of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseReport {
    /// The sender. Must match the server that the transport authenticated.
    pub server: u64,
    /// Random value chosen at server startup.
    pub incarnation: u64,
    /// Increases with each report of an incarnation. A late report is ignored.
    pub seq: u64,
    /// How long the server has been accepting sessions without interruption.
    pub serving: u64,
    /// Version, size and [`hash`](hash_of) of the set after `content` is applied.
    pub version: u64,
    pub count: u32,
    pub hash: u64,
    /// Every node in the set that is not in `silent` was heard within this time.
    pub within: u32,
    /// The remaining nodes of the set, each with the time since it was last heard.
    pub silent: Vec<(NodeId, u32)>,
    pub content: ReportContent,
}

/// The set of connected nodes, in full or as a delta.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportContent {
    /// The whole set with each session's age, and the recently disconnected nodes with the time since they were last
    /// heard.
    Full {
        nodes: Vec<(NodeId, u32)>,
        left: Vec<(NodeId, u32)>,
    },
    /// The changes since version `base`.
    Changes {
        base: u64,
        joined: Vec<(NodeId, u32)>,
        left: Vec<(NodeId, u32)>,
    },
}

/// The leader's response to a [`LeaseReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseResponse {
    /// The report was accepted. `replaced` lists nodes with the age in milliseconds of their session on another server;
    /// older local sessions must end.
    #[serde(rename = "Taken")]
    Accepted {
        version: u64,
        replaced: Vec<(NodeId, u32)>,
    },
    /// The leader does not have the delta's base version and needs the whole set.
    SendFull,
    /// The receiver is not the leader, or has lost its quorum.
    NotLeading,
}

/// Hashes one node. A set's digest is the XOR over its members, so it can be updated in constant time.
pub fn hash_of(node: NodeId) -> u64 {
    // splitmix64 over both halves: ids are time-ordered, so their plain XOR would collide.
    let (high, low) = node.0.as_u64_pair();
    mix(mix(high) ^ low)
}

fn mix(value: u64) -> u64 {
    let z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl LeaseReport {
    pub fn encode(&self) -> Vec<u8> {
        codec::frame(REPORT_FRAME.0, REPORT_FRAME.1, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let report: Self = decode_frame(REPORT_FRAME, bytes)?;
        let (ReportContent::Full { nodes: a, left: b }
        | ReportContent::Changes {
            base: _,
            joined: a,
            left: b,
        }) = &report.content;
        let longest = report.silent.len().max(a.len()).max(b.len());
        if longest > NODES_MAX {
            return Err(DecodeError::TooLong { length: longest });
        }
        Ok(report)
    }
}

impl LeaseResponse {
    pub fn encode(&self) -> Vec<u8> {
        codec::frame(RESPONSE_FRAME.0, RESPONSE_FRAME.1, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_frame(RESPONSE_FRAME, bytes)
    }
}

fn decode_frame<T: DeserializeOwned>(wanted: (u16, u16), bytes: &[u8]) -> Result<T, DecodeError> {
    let head: [u8; FRAME_HEAD] = bytes
        .get(..FRAME_HEAD)
        .and_then(|head| head.try_into().ok())
        .ok_or(DecodeError::Truncated {
            found: bytes.len(),
            needed: FRAME_HEAD,
        })?;
    let (kind, version, length) = codec::frame_head(head)?;
    let payload = &bytes[FRAME_HEAD..];
    if (kind, version) != wanted {
        return Err(DecodeError::Unknown { kind, version });
    }
    if length != payload.len() {
        return Err(DecodeError::Truncated {
            found: payload.len(),
            needed: length,
        });
    }
    codec::from_wire(payload)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn report(nodes: u128) -> LeaseReport {
        let nodes = (0..nodes)
            .map(|n| (NodeId(uuid::Uuid::from_u128(n)), 70_000))
            .collect();
        LeaseReport {
            server: 3,
            incarnation: u64::MAX,
            seq: 1_000_000,
            serving: 100_000_000,
            version: 70_000,
            count: 10_000,
            hash: u64::MAX,
            within: 1400,
            silent: vec![],
            content: ReportContent::Full {
                nodes,
                left: vec![],
            },
        }
    }

    #[test]
    fn report_takes_at_most_24_bytes_per_node() {
        assert!(
            report(0).encode().len() <= 64,
            "{}",
            report(0).encode().len()
        );
        let ten_thousand = report(10_000);
        assert!(ten_thousand.encode().len() <= 64 + 24 * 10_000);
        assert_eq!(
            LeaseReport::decode(&ten_thousand.encode()).unwrap(),
            ten_thousand
        );
    }

    #[test]
    fn corrupt_messages_fail_without_panicking() {
        let bytes = report(2).encode();
        for cut in 0..bytes.len() {
            assert!(LeaseReport::decode(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        assert!(
            LeaseResponse::decode(&bytes).is_err(),
            "a report must not decode as a response"
        );
        for response in [
            LeaseResponse::SendFull,
            LeaseResponse::NotLeading,
            LeaseResponse::Accepted {
                version: 7,
                replaced: vec![],
            },
        ] {
            assert_eq!(LeaseResponse::decode(&response.encode()).unwrap(), response);
        }
    }

    /// The bytes that release 0.1 writes. Servers of two releases communicate during an upgrade.
    #[test]
    fn the_bytes_of_version_1_still_decode() {
        let report_v1 = LeaseReport {
            server: 2,
            incarnation: 9,
            seq: 5,
            serving: 300,
            version: 4,
            count: 1,
            hash: 8,
            within: 900,
            silent: vec![],
            content: ReportContent::Changes {
                base: 4,
                joined: vec![],
                left: vec![],
            },
        };
        let bytes = [
            23, 0, 0, 0, 89, 2, 1, 0, 2, 9, 5, 251, 44, 1, 4, 1, 8, 251, 132, 3, 0, 1, 4, 0, 0,
        ];
        assert_eq!(report_v1.encode()[4..], bytes[4..]);
        assert_eq!(LeaseReport::decode(&report_v1.encode()).unwrap(), report_v1);
    }
}
