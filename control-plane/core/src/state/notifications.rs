//! Stored notification receivers and their delivery progress.

use std::sync::Arc;

use optimus_common::model::notifications::{DroppedMessages, ReceiverSettings};
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, WrappedDataKey};

pub const RECEIVERS_MAX: usize = 50;

/// A destination for alert notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// The encrypted URL and signing secret.
    pub sealed: Arc<SecretVersion>,
    /// Host of the URL, for display.
    pub host: String,
    pub settings: ReceiverSettings,
    /// Index at which the receiver was configured. Delivery results for an earlier revision are ignored.
    pub revision: u64,
    pub changed_at: Timestamp,
    pub progress: ReceiverProgress,
    pub last_delivered_at: Option<Timestamp>,
    /// Time since which all deliveries have failed, and the last error.
    pub failing: Option<(Timestamp, String)>,
    pub dropped: Option<DroppedMessages>,
}

impl Receiver {
    /// Returns the key under which the URL is encrypted. It cannot collide with a workload's secret, whose name has no
    /// spaces.
    pub fn secret_key(name: &Name) -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("notification receiver {name}"),
        }
    }
}

/// A receiver's position in the log of alert transitions. A new leader resumes from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiverProgress {
    /// Every transition up to this sequence number was delivered, dropped or routed elsewhere.
    pub cursor: u64,
    /// Whether the alerts that were already firing when the receiver was added have been delivered.
    pub is_synced: bool,
}

/// The result of an attempt to deliver a notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryResult {
    Delivered,
    /// A periodic request succeeded after failures.
    Recovered,
    /// The message will be sent again.
    Failed(String),
    /// The message was refused and will not be sent again.
    Dropped(String),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ReceiverChange {
    /// Creates or replaces a receiver. Its backlog is kept unless its kind or route changes.
    Set {
        name: Name,
        sealed: Arc<SecretVersion>,
        host: String,
        settings: Box<ReceiverSettings>,
        /// The data key that encrypts the URL.
        #[serde(rename = "vault")]
        data_key: WrappedDataKey,
    },
    Remove {
        name: Name,
    },
    /// Records the leader's progress. `result` is `None` if it only skipped transitions.
    Progress {
        name: Name,
        revision: u64,
        progress: ReceiverProgress,
        result: Option<DeliveryResult>,
    },
}
