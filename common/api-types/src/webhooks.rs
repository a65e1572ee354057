//! API types for webhooks, which deliver cluster events to other programs.

use optimus_common::ids::{ClusterId, Name};
pub use optimus_common::model::webhooks::*;
use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::notifications::DroppedMessages;
use super::v1::Event;

/// The default event filter of a webhook. It matches events that may need a user's attention.
pub const DEFAULT_WEBHOOK_FILTER: &str = "kind = deployment_ended OR kind = deployment_held OR kind = node_down OR kind = node_up \
     OR kind = alert_firing OR kind = alert_resolved OR kind = certificate_failed OR (reason:* AND (kind = run_ended OR kind = build)) \
     OR (kind = backup AND (message:failed OR message:longer OR message:RPO OR message:lost))";

/// A webhook that receives cluster events.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Webhook {
    pub name: Name,
    /// The host of the webhook URL. The full URL is secret and is never returned.
    pub host: String,
    pub form: WebhookFormat,
    pub filter: String,
    /// Whether events include text from workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub include_logs: bool,
    pub changed_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_notified_at: Option<Timestamp>,
    /// When deliveries started failing. Delivery is retried indefinitely, and missed events are sent if they are still
    /// retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_reason: Option<String>,
    /// The events that the endpoint rejected. They are not sent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<DroppedMessages>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookRequest {
    /// The URL to `POST` to, for example `https://hooks.slack.com/services/...`.
    #[schema(value_type = String, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub url: SecretValue,
    #[serde(default)]
    pub form: WebhookFormat,
    /// The events to deliver, in list filter syntax: `kind = deployment_ended AND subject = "shop/prod/*"`. The default
    /// covers alerts that fire or resolve, deployments that end or wait for a user, nodes that go down or come up,
    /// failed runs, builds and backups, and missed recovery point objectives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// A secret for signing payloads as specified by <https://www.standardwebhooks.com>. Either `whsec_` followed by
    /// base64, or any text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub secret: Option<SecretValue>,
    /// Whether events include text from workloads, such as the last log line. Setting it needs the `logs` permission in
    /// the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub include_logs: bool,
}

/// The payload of a webhook with the `json` format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WebhookBody {
    pub cluster: ClusterId,
    /// The name of the webhook.
    pub webhook: Name,
    /// The events, in order. An event may be redelivered if the response was lost, so deduplicate by `index` and `n`.
    pub events: Vec<Event>,
    /// Whether earlier events expired before they could be delivered, or were rejected.
    #[serde(default)]
    pub missed: bool,
}

/// The result of a test delivery.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = WebhookTested)]
pub struct WebhookTestResult {
    pub delivered: bool,
    /// The reason why the delivery failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
