//! The QUIC protocol between servers and agents.
//!
//! Each agent has one connection, with ALPN [`ALPN_AGENT`] and mTLS using the cluster CA. The agent opens a
//! bidirectional **control stream** and sends [`Hello`]. The server replies with [`Welcome`], or sends
//! [`PeerRejection`] and closes. The server then sends [`DesiredSetFrame`], [`DesiredSetDelta`] and [`Ping`], and the
//! agent sends [`Report`] and [`Pong`]. For each request to the agent, such as [`LogRequest`], the server opens another
//! bidirectional stream, which also carries the response.
//!
//! Redeeming a join token uses ALPN [`ALPN_JOIN`], where the server is authenticated by its pinned CA and there is no
//! client certificate. One bidirectional stream carries a [`JoinRequest`], then a [`JoinResponse`] or
//! [`PeerRejection`].
//!
//! Frames use the positional bincode encoding of [`crate::codec`]. Values that gain fields over time (spec, status and
//! node fingerprint) are sent as MessagePack inside a [`Blob`], so an agent can be one release behind.

mod attach;
mod backup;
mod build;
mod certificates;
mod desired;
mod disk;
mod fingerprint;
mod host_security;
mod image;
mod join;
mod log_pull;
mod logs;
mod otlp;
mod prefetch;
mod routing;
mod scrape;
mod session;
mod status;
mod volumes;

pub use attach::*;
pub use backup::*;
pub use build::*;
pub use certificates::*;
pub use desired::*;
pub use disk::*;
pub use fingerprint::*;
pub use host_security::*;
pub use image::*;
pub use join::*;
pub use log_pull::*;
pub use logs::*;
pub use otlp::*;
pub use prefetch::*;
pub use routing::*;
pub use scrape::*;
pub use session::*;
pub use status::*;
pub use volumes::*;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::artifact::{ArtifactHead, ArtifactRequest, LayerList, LayeredRequest};
use crate::codec::{self, DecodeError};
use crate::usage::{HistoryRequest, HistoryResponse, UsageInterval, UsageReport};

pub const ALPN_AGENT: &[u8] = b"optimus-agent/1";
pub const ALPN_JOIN: &[u8] = b"optimus-join/1";
pub const ALPN_RAFT: &[u8] = b"optimus-raft/1";
/// The ALPN for relaying requests to agents that are connected to another server.
pub const ALPN_RELAY: &[u8] = b"optimus-relay/1";

/// The oldest and newest agent protocol versions that this build supports. The oldest is that of the previous release.
pub const PROTOCOL: (u16, u16) = (9, 9);
/// The node attribute that holds the agent's newest protocol version.
pub const PROTOCOL_ATTRIBUTE: &str = "agent.protocol";

/// A MessagePack-encoded value, for types that may gain fields in later releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob(pub Vec<u8>);

impl Blob {
    pub fn encode<T: Serialize>(value: &T) -> Self {
        Blob(codec::to_msgpack(value))
    }
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        codec::from_msgpack(&self.0)
    }
}

macro_rules! messages {
    ($(#[$doc:meta])* $vis:vis enum $name:ident { $($variant:ident = $kind:literal v $version:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq)]
        $vis enum $name { $($variant($variant)),+ }
        impl $name {
            /// Encodes the message as a complete frame.
            pub fn encode(&self) -> Vec<u8> {
                match self { $($name::$variant(m) => codec::frame($kind, $version, m)),+ }
            }
            /// Decodes the payload of a frame with the given `kind` and `version`.
            pub fn decode(kind: u16, version: u16, payload: &[u8]) -> Result<Self, DecodeError> {
                match (kind, version) {
                    $(($kind, $version) => Ok($name::$variant(codec::from_wire(payload)?)),)+
                    (kind, version) => Err(DecodeError::Unknown { kind, version }),
                }
            }
        }
        $(impl From<$variant> for $name { fn from(m: $variant) -> Self { $name::$variant(m) } })+
    };
}

messages! {
    /// Every frame of the agent and join protocols. Numbers are never reused.
    pub enum Message {
        Hello = 1 v 1,
        Welcome = 2 v 1,
        PeerRejection = 3 v 1,
        DesiredSetFrame = 4 v 1,
        Report = 5 v 1,
        Ping = 6 v 1,
        Pong = 7 v 1,
        JoinRequest = 8 v 1,
        JoinResponse = 9 v 1,
        LogRequest = 10 v 1,
        LogChunk = 11 v 1,
        RenewRequest = 12 v 1,
        RenewResponse = 13 v 1,
        ServerJoinRequest = 14 v 1,
        ServerJoinResponse = 15 v 1,
        ServerList = 16 v 1,
        TrustBundle = 17 v 1,
        TrustBundleAck = 18 v 1,
        ClockPong = 19 v 1,
        UsageReport = 20 v 1,
        UsageInterval = 21 v 1,
        HistoryRequest = 22 v 1,
        HistoryResponse = 23 v 1,
        Attach = 24 v 1,
        StreamChunk = 25 v 1,
        PrefetchRequestFrame = 26 v 1,
        PrefetchResponseFrame = 27 v 1,
        FingerprintUpdate = 28 v 1,
        ArtifactRequest = 30 v 1,
        ArtifactHead = 31 v 1,
        LayeredRequest = 32 v 1,
        LayerList = 33 v 1,
        BackupRequestFrame = 40 v 1,
        BackupEventFrame = 41 v 1,
        RepositoryOpen = 42 v 1,
        RepositoryServe = 43 v 1,
        RepositoryReady = 44 v 1,
        BuildRequestFrame = 50 v 1,
        BuildUpdateFrame = 51 v 1,
        BuildLogRequest = 52 v 1,
        ArtifactOffer = 53 v 1,
        ArtifactAccept = 54 v 1,
        ArtifactAck = 55 v 1,
        LayeredOffer = 56 v 1,
        ServiceList = 60 v 1,
        LeaseRequest = 64 v 1,
        LeaseGrant = 65 v 1,
        LogSearch = 66 v 1,
        VolumeDeleteRequest = 70 v 1,
        VolumeDeleteResponse = 71 v 1,
        DesiredSetDelta = 72 v 1,
        RoutingFrame = 80 v 1,
        ProxyReportFrame = 81 v 1,
        ScrapeRequest = 90 v 1,
        Scrape = 91 v 1,
        OtlpSettingsFrame = 95 v 1,
        OtlpStatusRequest = 96 v 1,
        OtlpStatusResponse = 97 v 1,
        ImageRequest = 100 v 1,
        ImageResponse = 101 v 1,
        LogPullRequest = 105 v 1,
        LogPullResponse = 106 v 1,
        DiskRequest = 120 v 1,
        DiskResponse = 121 v 1,
        HostSecurityRequest = 130 v 1,
        HostSecurityResponse = 131 v 1,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::ids::AllocId;
    use crate::reason::{Exit, Reason};
    use crate::time::{Span, Timestamp};

    #[test]
    fn phase_all_is_indexed_by_discriminant() {
        assert!(
            Phase::ALL
                .into_iter()
                .enumerate()
                .all(|(n, phase)| phase as usize == n)
        );
    }

    #[test]
    fn a_message_survives_the_round_trip() {
        let message = Message::Ping(Ping { n: 300 });
        let bytes = message.encode();
        let (kind, version, length) = codec::frame_head(bytes[..8].try_into().unwrap()).unwrap();
        assert_eq!(length, bytes.len() - codec::FRAME_HEAD);
        assert_eq!(
            Message::decode(kind, version, &bytes[8..]).unwrap(),
            message
        );
        assert!(Message::decode(999, 1, &[]).is_err());
    }

    #[test]
    fn v1_bytes_still_decode() {
        // Ping { n: 300 } as release 0.1 wrote it.
        assert_eq!(
            Message::Ping(Ping { n: 300 }).encode(),
            [7, 0, 0, 0, 6, 0, 1, 0, 251, 44, 1]
        );
    }

    #[test]
    fn a_status_with_a_nested_reason_survives_msgpack() {
        let exit = Exit {
            code: Some(1),
            signal: None,
            oom: None,
            at: Timestamp(5),
            ran_for: Span(7),
        };
        let status = AllocStatus {
            id: AllocId(uuid::Uuid::from_u128(7)),
            seq: 1,
            phase: Phase::Backoff,
            ready: false,
            ready_since: None,
            reason: Some(Reason::CrashLoop {
                restarts: 3,
                next_start: Timestamp(9),
                last: Box::new(Reason::Exited { exit: exit.clone() }),
            }),
            restarts: 3,
            pid: None,
            started_at: None,
            last_exit: Some(exit),
            unenforced: vec![],
            last_lines: vec!["boom".into()],
            limits: None,
            volumes: vec![],
            child_oom_kills: None,
            uncovered_volumes: vec![],
            answer: None,
            killed_after: None,
            kept_data: false,
            full_host: None,
            image: None,
        };
        assert_eq!(
            Blob::encode(&status).decode::<AllocStatus>().unwrap(),
            status
        );
    }
}
