//! Raft's network layer: encodes openraft's requests as checksummed records and sends them over a [`PeerTransport`].
//!
//! The transport (QUIC with mTLS) authenticates the peer and moves bytes. This module defines the messages and
//! implements guard G3.

mod client;
pub(crate) mod forwarded;
mod guard;
mod pipeline;
mod snapshot;
mod wire;

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

pub(crate) use self::client::{Contacts, PeerNetwork};
pub use self::guard::{InvalidAppend, check_append};
pub(crate) use self::pipeline::AppendPipeline;
pub(crate) use self::snapshot::{CHUNK_SIZE, SnapshotThrottle};
pub(crate) use self::wire::{Reply, Request, SnapshotChunk, SnapshotKey, SnapshotProgress};

/// A server to call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The server's id. The transport must verify that its certificate matches.
    pub id: u64,
    /// The server's address according to the membership.
    pub addr: String,
}

/// The request kinds. Their numbers are part of the wire format and are never reused.
///
/// `Snapshot` bodies hold up to 1 MiB. A transport must not make one request wait for another, so that a snapshot never
/// blocks a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum PeerRpc {
    /// Log entries and heartbeats.
    Append = 1,
    /// A request for a vote.
    Vote = 2,
    /// A chunk of a snapshot.
    Snapshot = 3,
    /// Commands forwarded to the leader.
    Propose = 4,
    /// A request for the index that a linearizable read must wait for.
    ReadIndex = 5,
    /// Leadership transfer and pre-vote.
    Transfer = 6,
    /// A server's lease report to the leader.
    Leases = 7,
    /// Cluster administration, such as status and leadership transfer requests.
    Admin = 8,
    /// A chunk of an artifact.
    Artifact = 9,
}

impl TryFrom<u8> for PeerRpc {
    type Error = PeerError;

    fn try_from(number: u8) -> Result<Self, PeerError> {
        match number {
            1 => Ok(Self::Append),
            2 => Ok(Self::Vote),
            3 => Ok(Self::Snapshot),
            4 => Ok(Self::Propose),
            5 => Ok(Self::ReadIndex),
            6 => Ok(Self::Transfer),
            7 => Ok(Self::Leases),
            8 => Ok(Self::Admin),
            9 => Ok(Self::Artifact),
            _ => Err(PeerError::Refused(format!("unknown peer request {number}"))),
        }
    }
}

/// Error from a call to a peer. openraft retries all of them after a pause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// There was no connection and nothing was sent, so the request certainly had no effect.
    #[error("peer is unreachable: {0}")]
    NotSent(String),
    /// The connection is missing or broke. The request may have arrived.
    #[error("peer is unreachable: {0}")]
    Unreachable(String),
    /// No response arrived in time.
    #[error("peer request timed out")]
    Timeout,
    /// The request is malformed, meant for another server, or would damage the log.
    #[error("peer refused: {0}")]
    Refused(String),
    /// The peer is stopping or has failed.
    #[error("peer has stopped: {0}")]
    Stopped(String),
}

/// Delivers a request to a peer and returns its response.
pub trait PeerTransport: Send + Sync + Debug + 'static {
    /// Calls `to` and waits up to `ttl` for the response. The receiver passes the body to
    /// [`RaftNode::handle_peer_rpc`](crate::RaftNode::handle_peer_rpc).
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// The longest network round trip to a connected peer. Election timers scale with it.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

/// Handles peer requests other than Raft's own; see [`RaftNode::set_handler`](crate::RaftNode::set_handler).
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles one request from server `from`, which the transport has authenticated.
    fn handle(
        &self,
        from: u64,
        kind: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;
}

/// The transport of a server without peers. Every call fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeers;

impl PeerTransport for NoPeers {
    fn call(
        &self,
        to: Peer,
        _: PeerRpc,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        Box::pin(async move {
            Err(PeerError::Unreachable(format!(
                "this server has no transport to reach server {}",
                to.id
            )))
        })
    }
}
