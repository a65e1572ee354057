//! API types for cluster events.

use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;

/// A cluster event. Events are identified and ordered by `index` and `n`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    pub index: u64,
    pub n: u32,
    pub at: Timestamp,
    /// The event kind, such as `deployment_started`, `copy_ready`, `copy_exited` or `node_joined`.
    pub kind: String,
    /// The object that the event is about, such as `shop/prod/web` or `node/host-1`.
    pub subject: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// The number of occurrences that this event stands for, if a replica's repeated events were coalesced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
}
