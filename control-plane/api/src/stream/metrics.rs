//! Publishes node and replica metrics, as last reported by the agents connected to this server.

use std::sync::Arc;

use optimus_api_types::usage::UsageRow;
use optimus_common::{NodeId, Timestamp, WorkloadKey};
use optimus_control_plane::telemetry::usage::NodeUsage;
use optimus_core::state::State;

use super::channel::Channel;
use super::feed::Feed;
use super::render;
use crate::usage::{UsageSubject, usage_rows};

/// Publishes the current resource usage to each of the given metrics feeds.
pub(super) fn publish(
    feeds: &[Arc<Feed>],
    state: &State,
    usages: &[(NodeId, NodeUsage)],
    monotonic: std::time::Duration,
    now: Timestamp,
) {
    for feed in feeds {
        let is_selected = |key: &WorkloadKey| matches!(&feed.channel, Channel::Metrics(subject) if subject == key);
        let subject = if feed.channel == Channel::NodeMetrics {
            UsageSubject::Nodes
        } else {
            UsageSubject::Allocations
        };
        let key = |row: &UsageRow| {
            row.allocation
                .as_ref()
                .map_or_else(|| row.node.to_string(), |replica| replica.id.to_string())
        };
        let items: Vec<String> = usages
            .iter()
            .flat_map(|(node, usage)| {
                usage_rows(state, *node, usage, monotonic, subject, &is_selected)
            })
            .map(|row| render::item(key(&row), Some(row)))
            .collect();
        // Metrics have no log index. The timestamp serves as the sequence number, so that each sample is newer than the
        // last.
        feed.publish(now.0, render::changes(&feed.channel, now.0, now.0, &items));
    }
}
