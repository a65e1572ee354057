//! Encodes channel contents as JSON frames. Each item is encoded once, regardless of the number of frames and
//! subscribers.

use std::collections::BTreeSet;

use axum::extract::ws::Utf8Bytes;
use optimus_api_types::stream::{Item, WorkloadRow};
use optimus_common::Timestamp;
use optimus_common::workload_text::to_marked_json;
use optimus_control_plane::store::ConsensusStatus;
use optimus_control_plane::telemetry::Telemetry;
use optimus_core::state::{State, Workload};
use optimus_core::state_diff::ChangedObject;
use optimus_insight::problems::Health;
use optimus_insight::view::{self, SummaryCache};
use serde::Serialize;

use super::channel::Channel;
use super::feed::Frames;

/// Maximum number of items per frame.
const ITEMS_PER_FRAME: usize = 500;
/// Number of events in the initial snapshot of a subscription.
const INITIAL_EVENTS: usize = 100;

/// A state to render, with the additional data that the views need.
pub(crate) struct RenderContext<'a> {
    pub state: &'a State,
    /// Summaries of the workloads in `state`.
    pub summaries: &'a SummaryCache,
    pub telemetry: &'a Telemetry,
    pub now: Timestamp,
    pub consensus: &'a ConsensusStatus,
}

/// Encodes one item as marked JSON, which each subscriber's `LogAccess` then filters. `data` is `None` for a deleted
/// object.
pub(crate) fn item<T: Serialize>(key: impl ToString, data: Option<T>) -> String {
    let item = Item {
        key: key.to_string(),
        data,
    };
    to_marked_json(&item).expect("views always serialize to JSON")
}

impl RenderContext<'_> {
    /// Renders all items of a channel, or returns `None` if its subject does not exist.
    pub fn all_items(&self, channel: &Channel) -> Option<Vec<String>> {
        let RenderContext {
            state,
            summaries: summary_cache,
            telemetry,
            now,
            consensus,
        } = *self;
        Some(match channel {
            Channel::Fleet => {
                let status = view::status(
                    &Health::new(state, telemetry.latest(now).as_deref(), now),
                    consensus.leader,
                    consensus.term,
                    consensus.voters,
                    summary_cache,
                    |_| true,
                )?;
                vec![item("fleet", Some(status))]
            }
            Channel::Services { .. } => {
                let rows = state
                    .workloads
                    .iter()
                    .filter(|(key, _)| channel.includes(&ChangedObject::Workload((*key).clone())));
                rows.map(|(key, row)| item(key, Some(self.row(row))))
                    .collect()
            }
            Channel::Service(key) => {
                let workload = view::workload(state, state.workload(key)?, now);
                let replicas = state.allocs_of(key).map(|alloc| {
                    item(
                        allocation_key(alloc.id),
                        Some(view::allocation(state, alloc)),
                    )
                });
                std::iter::once(item("workload", Some(workload)))
                    .chain(replicas)
                    .collect()
            }
            Channel::Deployment(id) => vec![item(
                id,
                Some(view::deployment(state, state.deployments.get(id)?)),
            )],
            Channel::Nodes => state
                .nodes
                .values()
                .map(|row| item(row.id, Some(view::node(state, row, now))))
                .collect(),
            Channel::Events => {
                let newest: Vec<_> = state.events.values().rev().take(INITIAL_EVENTS).collect();
                newest.into_iter().rev().map(|row| event(row)).collect()
            }
            Channel::Metrics(key) | Channel::Logs(key) => {
                state.workload(key)?;
                vec![]
            }
            Channel::NodeMetrics => vec![],
        })
    }

    /// Renders the current state of the channel's items that changed after `from`.
    pub fn changed_items(
        &self,
        channel: &Channel,
        from: u64,
        changed: &BTreeSet<ChangedObject>,
    ) -> Vec<String> {
        let RenderContext { state, now, .. } = *self;
        match channel {
            Channel::Fleet => self.all_items(channel).unwrap_or_default(),
            Channel::Events => state
                .events
                .range((from.saturating_add(1), 0)..)
                .map(|(_, row)| event(row))
                .collect(),
            _ => {
                let visible = changed.iter().filter(|changed| channel.includes(changed));
                let items = visible.map(|changed| match (channel, changed) {
                    (Channel::Service(_), ChangedObject::Workload(key)) => item(
                        "workload",
                        state
                            .workload(key)
                            .map(|row| view::workload(state, row, now)),
                    ),
                    (_, ChangedObject::Workload(key)) => {
                        item(key, state.workload(key).map(|row| self.row(row)))
                    }
                    (_, ChangedObject::Replica(_, id)) => item(
                        allocation_key(*id),
                        state.allocs.get(id).map(|row| view::allocation(state, row)),
                    ),
                    (_, ChangedObject::Deployment(id)) => item(
                        id,
                        state
                            .deployments
                            .get(id)
                            .map(|row| view::deployment(state, row)),
                    ),
                    (_, ChangedObject::Node(id)) => item(
                        id,
                        state.nodes.get(id).map(|row| view::node(state, row, now)),
                    ),
                });
                items.collect()
            }
        }
    }

    fn row(&self, row: &Workload) -> WorkloadRow {
        let workload_view = view::workload(self.state, row, self.now);
        WorkloadRow {
            key: workload_view.key,
            phase: workload_view.phase,
            replicas_desired: workload_view.replicas_desired,
            replicas_ready: workload_view.replicas_ready,
            release: workload_view.release,
            revision: workload_view.revision,
            updated_at: workload_view.updated_at,
            reason: workload_view.reason.map(|reason| reason.title),
        }
    }
}

fn allocation_key(id: optimus_common::AllocId) -> String {
    format!("allocation/{id}")
}

fn event(row: &optimus_core::state::Event) -> String {
    item(format!("{}/{}", row.index, row.n), Some(view::event(row)))
}

/// Splits a snapshot into frames. There is always at least one, so that the client knows when the snapshot is complete.
pub(crate) fn snapshot(channel: &Channel, seq: u64, items: &[String]) -> Frames {
    let frame_count = items.len().div_ceil(ITEMS_PER_FRAME).max(1);
    let frame = |n: usize| {
        let items = items.iter().skip(n * ITEMS_PER_FRAME).take(ITEMS_PER_FRAME);
        encode_frame("snap", channel, seq, items, n + 1 < frame_count)
    };
    (0..frame_count).map(frame).collect()
}

/// Splits the changes between two indexes into frames; there are none if nothing changed. Only the last frame carries
/// `to`, because a client that disconnects earlier has not seen all changes.
pub(crate) fn changes(channel: &Channel, from: u64, to: u64, items: &[String]) -> Frames {
    let frame_count = items.len().div_ceil(ITEMS_PER_FRAME);
    let frame = |(n, items): (usize, &[String])| {
        encode_frame(
            "ev",
            channel,
            if n + 1 < frame_count { from } else { to },
            items.iter(),
            false,
        )
    };
    items
        .chunks(ITEMS_PER_FRAME)
        .enumerate()
        .map(frame)
        .collect()
}

/// Encodes a [`FromServer::Snap`](optimus_api_types::stream::FromServer) or `Ev` frame from already encoded items.
fn encode_frame<'a>(
    kind: &str,
    channel: &Channel,
    seq: u64,
    items: impl Iterator<Item = &'a String>,
    more: bool,
) -> Utf8Bytes {
    let mut text = format!(r#"{{"type":"{kind}","channel":"{channel}","seq":{seq},"items":["#);
    for (n, item) in items.enumerate() {
        if n > 0 {
            text.push(',');
        }
        text.push_str(item);
    }
    text.push_str(if more { r#"],"more":true}"# } else { "]}" });
    text.into()
}

/// Wraps NDJSON lines in a frame, for channels that have no log index.
pub(crate) fn log_frame(channel: &Channel, lines: &[u8]) -> Option<Utf8Bytes> {
    let lines = std::str::from_utf8(lines).ok()?;
    let items: Vec<String> = lines
        .lines()
        .filter(|line| !line.is_empty())
        .map(|line| format!(r#"{{"key":"line","data":{line}}}"#))
        .collect();
    (!items.is_empty()).then(|| encode_frame("ev", channel, 0, items.iter(), false))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_api_types::stream::StreamServerMessage;

    use super::*;

    #[test]
    fn frames_deserialize_as_server_messages() {
        let items: Vec<String> = (0..1001).map(|n| item(n, (n > 0).then_some(n))).collect();
        let frames = changes(&Channel::Nodes, 5, 9, &items);
        assert_eq!(frames.len(), 3);
        let read: Vec<StreamServerMessage> = frames
            .iter()
            .map(|text| serde_json::from_str(text).unwrap())
            .collect();
        let StreamServerMessage::Ev {
            channel,
            seq,
            items: first,
        } = &read[0]
        else {
            panic!("{:?}", read[0])
        };
        assert_eq!(
            (channel.as_str(), *seq, first.len(), first[0].data.as_ref()),
            ("nodes", 5, 500, None)
        );
        assert!(
            matches!(&read[2], StreamServerMessage::Ev { seq: 9, items, .. } if items.len() == 1)
        );
        assert!(changes(&Channel::Nodes, 5, 9, &[]).is_empty());

        let frames = snapshot(&Channel::Nodes, 9, &items);
        let more: Vec<bool> = frames
            .iter()
            .map(|text| match serde_json::from_str(text).unwrap() {
                StreamServerMessage::<serde_json::Value>::Snap { more, .. } => more,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(more, [true, true, false]);
        assert_eq!(snapshot(&Channel::Nodes, 9, &[]).len(), 1);
    }

    #[test]
    fn lines_become_items() {
        let frame = log_frame(&Channel::Events, b"{\"a\":1}\n\n{\"a\":2}\n").unwrap();
        assert!(
            matches!(serde_json::from_str(&frame).unwrap(), StreamServerMessage::<serde_json::Value>::Ev { items, .. } if items.len() == 2)
        );
        assert!(log_frame(&Channel::Events, b"\n").is_none(), "a heartbeat");
    }
}
