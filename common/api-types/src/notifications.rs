//! API types for notification receivers, to which alerts are delivered.

use optimus_common::ids::{ClusterId, Name};
pub use optimus_common::model::notifications::*;
use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::alerts::Alert;

/// A destination for alert notifications, with its delivery status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = NotificationReceiver)]
pub struct Receiver {
    pub name: Name,
    /// The host of the receiver's URL. The full URL is secret and is never returned.
    pub host: String,
    pub settings: ReceiverSettings,
    #[serde(default, skip_serializing_if = "ReceiverTopics::is_default")]
    pub topics: ReceiverTopics,
    pub changed_at: Timestamp,
    /// When a notification was last accepted. Heartbeats, tests and repeats to Alertmanager are not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_delivered_at: Option<Timestamp>,
    /// When deliveries started failing. They are retried indefinitely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<DroppedMessages>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiverRequest {
    /// An HTTP URL. For `email`: `smtp://USER:PASSWORD@HOST` (STARTTLS), `smtps://USER:PASSWORD@HOST` (implicit TLS) or
    /// `smtp://HOST?tls=none`.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub url: SecretValue,
    /// For `webhook`: a secret for signing payloads as specified by <https://www.standardwebhooks.com>.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub secret: Option<SecretValue>,
    pub settings: ReceiverSettings,
    /// If unset, an existing receiver keeps its topics. A new one announces nothing, and leaves out previews unless its
    /// route names environments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topics: Option<ReceiverTopics>,
}

/// The payload for a receiver of kind `webhook`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NotificationBody {
    pub cluster: ClusterId,
    pub receiver: Name,
    /// A one-line summary of the alerts.
    pub title: String,
    /// Append an alert's `console_path` to get its link.
    pub console_url: String,
    /// The newest state of each alert.
    pub alerts: Vec<Alert>,
    /// Whether earlier changes of alerts expired before they could be delivered.
    pub missed: bool,
}

/// The result of a test notification.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReceiverTestResult {
    pub delivered: bool,
    /// The reason why the delivery failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
