//! Stored notification receivers and their delivery progress.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::model::notifications::{DroppedMessages, ReceiverSettings, ReceiverTopics};
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, State, WrappedDataKey};

pub const RECEIVERS_MAX: usize = 50;

/// A destination for alert notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// The encrypted URL and signing secret.
    pub sealed: Arc<SecretVersion>,
    /// Host of the URL, for display.
    pub host: String,
    pub settings: ReceiverSettings,
    #[serde(default, skip_serializing_if = "ReceiverTopics::is_default")]
    pub topics: ReceiverTopics,
    /// Index at which the receiver was configured. Delivery results for an earlier revision are ignored.
    pub revision: u64,
    pub changed_at: Timestamp,
    pub progress: ReceiverProgress,
    pub last_delivered_at: Option<Timestamp>,
    /// Time since which all deliveries have failed, and the last error.
    pub failing: Option<(Timestamp, String)>,
    pub dropped: Option<DroppedMessages>,
    /// The IDs of alerts that have left the route, and whose resolutions the receiver must still get.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub owed_resolutions: BTreeSet<String>,
    /// The last transition before the route changed. The current route applies only to later ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rerouted_after: Option<u64>,
}

impl Receiver {
    /// Returns whether an alert or an announcement is on the receiver's route, and among its topics.
    pub fn wants(&self, alert: &Alert) -> bool {
        self.settings.route.matches(alert) && self.topics.matches(alert)
    }

    /// Returns whether the receiver gets the transition `number`, which led to `alert`.
    pub fn accepts(&self, number: u64, alert: &Alert) -> bool {
        let is_routed = self.rerouted_after.is_none_or(|last| number > last) && self.wants(alert);
        is_routed
            || (alert.state == AlertState::Resolved && self.owed_resolutions.contains(&alert.id))
    }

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
    /// Creates or replaces a receiver. Its backlog is kept unless its kind or route changes. A new route keeps
    /// only the resolutions.
    Set {
        name: Name,
        sealed: Arc<SecretVersion>,
        host: String,
        settings: Box<ReceiverSettings>,
        #[serde(default, skip_serializing_if = "ReceiverTopics::is_default")]
        topics: ReceiverTopics,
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

/// Returns the active alerts of a receiver that have had a transition.
pub fn announced_alerts<'a>(
    state: &'a State,
    receiver: &'a Receiver,
) -> impl Iterator<Item = &'a Alert> {
    let announced = state
        .alerts
        .active
        .values()
        .filter(|row| row.announced.is_some())
        .map(|row| &row.alert);
    announced.filter(|alert| alert.state != AlertState::Pending && receiver.wants(alert))
}
