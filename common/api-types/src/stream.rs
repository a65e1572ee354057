//! Messages of `GET /v1/stream`, which multiplexes channels over one WebSocket. See `docs/reference/stream.md` for the
//! protocol.
//!
//! A subscription is identified only by its channel, so the server can encode each message once for all subscribers.

use optimus_common::ids::WorkloadKey;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::v1::{Problem, WorkloadPhase};

/// The WebSocket subprotocol that both sides must specify.
pub const PROTOCOL: &str = "optimus.v1+json";

/// The number of log indexes in an epoch. A cluster restore skips at least this many (ADR 8).
const EPOCH_LENGTH: u64 = 1_000_000_000;

/// Returns the epoch of a log index. A new epoch begins when the cluster is restored, and otherwise perhaps once in
/// several years.
pub fn epoch_of(index: u64) -> u64 {
    index / EPOCH_LENGTH
}

/// A message from the client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum StreamClientMessage {
    /// The first message. If `subscriber` is set, the cluster stores that subscriber's position in `events`.
    Hello {
        /// The client's name and version, for the server's log.
        #[serde(default)]
        client: Option<String>,
        #[serde(default)]
        subscriber: Option<String>,
    },
    Sub {
        channel: String,
        #[serde(default)]
        since: Since,
        /// For `logs/…` channels: start with only this many recent lines per replica.
        #[serde(default)]
        tail: Option<u32>,
        /// Maximum updates per second. Changes in between are coalesced.
        #[serde(default)]
        max_hz: Option<f64>,
    },
    Unsub {
        channel: String,
    },
    /// Acknowledges all events up to `seq`. A named subscriber resumes after them.
    Ack {
        seq: u64,
    },
    Ping {
        #[serde(default)]
        t: u64,
    },
}

/// The starting point of a subscription.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Since {
    /// Start with a full snapshot, followed by changes.
    #[default]
    Snapshot,
    /// Send only future changes.
    Now,
    /// Resume after the last event acknowledged by the subscriber named in `hello`.
    Acked,
    /// Resume after the newest `seq` that the client received from any server.
    #[serde(untagged)]
    After { epoch: u64, seq: u64 },
}

/// A message from the server. `seq` is an index in the replicated log, so it has the same meaning on every server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum StreamServerMessage<T = serde_json::Value> {
    Welcome {
        session: String,
        epoch: u64,
        index: u64,
        heartbeat_s: u64,
        limits: StreamLimits,
        server_time: Timestamp,
    },
    /// Confirms a subscription, with its starting `seq` and mode.
    Subscribed {
        channel: String,
        seq: u64,
        mode: Mode,
    },
    /// One part of a snapshot. `more` is unset in the last part.
    Snap {
        channel: String,
        seq: u64,
        items: Vec<Item<T>>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        more: bool,
    },
    /// The changes up to `seq`. Each key appears once, with its current value.
    Ev {
        channel: String,
        seq: u64,
        items: Vec<Item<T>>,
    },
    /// Every subscription is up to date as of `seq`.
    Bookmark {
        seq: u64,
    },
    /// The client missed the changes between `from` and `to`. A snapshot or the oldest retained event follows.
    Gap {
        channel: String,
        from: u64,
        to: u64,
        reason: GapReason,
    },
    Err {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        channel: Option<String>,
        problem: Box<Problem>,
    },
    Pong {
        t: u64,
    },
    /// The server is closing the connection. Reconnect to any server after `retry_ms`.
    Bye {
        reason: ByeReason,
        retry_ms: u64,
    },
}

/// A keyed item in a channel. An item without `data` was deleted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Item<T = serde_json::Value> {
    pub key: String,
    #[serde(default = "none", skip_serializing_if = "Option::is_none")]
    pub data: Option<T>,
}

fn none<T>() -> Option<T> {
    None
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// A full snapshot follows, then live changes.
    Snapshot,
    /// The missed changes follow, then live changes.
    Replayed,
    /// Only live changes follow.
    Live,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapReason {
    /// The requested position is older than the retained history.
    Expired,
    /// The client read too slowly.
    SlowConsumer,
    /// The cluster was restored, so the client's latest state may have been rolled back.
    EpochChanged,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ByeReason {
    /// The server is shutting down.
    Stopping,
    SlowConsumer,
    /// The client sent nothing for two heartbeat intervals.
    Silent,
    /// The client's credential is no longer valid.
    Unauthenticated,
    /// The client violated the protocol.
    Protocol,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamLimits {
    /// Maximum subscriptions per connection.
    pub subscriptions: u32,
    /// Maximum size of a client message, in bytes.
    pub message: u32,
}

/// A workload's summary in the `services` channel. The `service/…` channels have the full details.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadRow {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub phase: WorkloadPhase,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    pub release: u64,
    pub revision: u64,
    pub updated_at: Timestamp,
    /// A short reason why the workload is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A ticket from `POST /v1/stream-tickets`. It opens one stream for a client that cannot send its credential with the
/// WebSocket request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StreamTicket {
    /// The value for `GET /v1/stream?ticket=`. It is single-use and valid only on this server.
    pub ticket: String,
    pub expires_at: Timestamp,
    /// How long the ticket is valid.
    pub expires_in: Span,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn client_messages_are_parsed_strictly() {
        let read = |text: &str| serde_json::from_str::<StreamClientMessage>(text);
        let sub = |since| StreamClientMessage::Sub {
            channel: "nodes".into(),
            since,
            tail: None,
            max_hz: None,
        };
        assert_eq!(
            read(r#"{"type":"sub","channel":"nodes"}"#).unwrap(),
            sub(Since::Snapshot)
        );
        assert_eq!(
            read(r#"{"type":"sub","channel":"nodes","since":"now"}"#).unwrap(),
            sub(Since::Now)
        );
        let after = r#"{"type":"sub","channel":"nodes","since":{"epoch":0,"seq":12}}"#;
        assert_eq!(
            read(after).unwrap(),
            sub(Since::After { epoch: 0, seq: 12 })
        );
        assert!(read(r#"{"type":"sub","channel":"nodes","sinc":"now"}"#).is_err());
        assert!(read(r#"{"type":"sub","channel":"nodes","since":"yesterday"}"#).is_err());
    }

    #[test]
    fn restore_starts_a_new_epoch() {
        let lost = 123;
        assert_ne!(epoch_of(lost), epoch_of(lost + 1_000_000_000));
        assert_eq!(epoch_of(lost), epoch_of(lost + 1000));
    }
}
