//! Frames that open an agent session and keep it alive: the handshake, heartbeats, leases and the server list.

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::ids::{ClusterId, NodeId};
use crate::time::{Span, Timestamp};

/// The first frame that an agent sends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest and newest protocol versions that the agent supports.
    pub versions: (u16, u16),
    /// Must equal the node id in the certificate.
    pub node: NodeId,
    /// Generation of the agent's current desired set, or 0 if it has none.
    pub generation: u64,
    /// An encoded [`NodeFingerprint`](super::NodeFingerprint).
    pub facts: Blob,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Welcome {
    pub version: u16,
    pub cluster: ClusterId,
    /// The heartbeat interval. The agent must send a report or a pong at least this often.
    pub heartbeat: Span,
}

/// The reason why the peer is rejected. The connection closes after this frame.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRejection {
    pub code: String,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub n: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    pub n: u64,
}

/// A pong that carries the agent's clock, from which the server estimates clock skew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockPong {
    pub n: u64,
    /// The agent's wall-clock time when it replied.
    pub at: Timestamp,
}

/// Requests a lease for the node's exclusive replicas. Sent every second while there are any. See [`crate::lease`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The agent's clock at the time of the request, in milliseconds. Only the agent interprets it.
    pub at: u64,
}

/// Grants the lease request that was sent at `at`. The node is considered up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    pub at: u64,
}

/// The addresses of the cluster's servers. Sent after [`Welcome`] and on each change, since [`VERSION_SERVERS`](super::VERSION_SERVERS).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerList {
    /// The `host:port` of each server. Never empty, and at most [`SERVERS_MAX`](crate::join_token::SERVERS_MAX).
    pub addresses: Vec<String>,
}
