//! Stored webhooks and their delivery status.

use std::sync::Arc;

use optimus_common::model::notifications::DroppedMessages;
use optimus_common::model::webhooks::WebhookFormat;
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, WrappedDataKey};

pub const WEBHOOKS_MAX: usize = 50;
/// Maximum stored length of a delivery error.
pub const WEBHOOK_ERROR_MAX: usize = 200;

/// A webhook, which receives events over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// The encrypted URL and signing secret. The URL is secret because anyone who knows a chat's webhook URL can post
    /// to it.
    pub sealed: Arc<SecretVersion>,
    /// Host of the webhook URL, for display. The full URL is secret.
    pub host: String,
    #[serde(rename = "form")]
    pub format: WebhookFormat,
    /// Event filter, in the syntax of list filters.
    pub filter: String,
    /// Whether events include text from workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub include_logs: bool,
    /// Index at which the webhook was configured. Delivery results for an earlier revision are ignored.
    #[serde(default)]
    pub revision: u64,
    pub changed_at: Timestamp,
    /// Delivery cursor: all matching events up to this one have been delivered.
    #[serde(rename = "told", default)]
    pub cursor: (u64, u32),
    /// Time of the last successful delivery.
    #[serde(rename = "last_told_at", default)]
    pub last_delivered_at: Option<Timestamp>,
    /// Time since which all deliveries have failed, and the last error.
    #[serde(default)]
    pub failing: Option<(Timestamp, String)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<DroppedMessages>,
}

impl Webhook {
    /// Returns the key under which the URL is encrypted. It cannot collide with a workload's secret, whose name has no
    /// spaces.
    pub fn secret_key(name: &Name) -> SecretKey {
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("webhook {name}"),
        }
    }
}

/// A change to a webhook. Like other commands, it is short-lived, so its large variant is not boxed.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum WebhookChange {
    /// Creates or replaces a webhook. It receives only later events.
    Set {
        name: Name,
        hook: Webhook,
        /// The data key that encrypts the URL.
        #[serde(rename = "vault")]
        data_key: Option<WrappedDataKey>,
    },
    Remove {
        name: Name,
    },
    /// Records a delivery attempt by the leader, or advances the cursor after a long time without matching events.
    #[serde(rename = "Told")]
    Progress {
        name: Name,
        revision: u64,
        /// The new delivery cursor.
        #[serde(rename = "told")]
        cursor: (u64, u32),
        /// The error, if the delivery failed.
        failed: Option<String>,
        /// Whether there was anything to deliver.
        #[serde(rename = "tried")]
        attempted: bool,
    },
    /// Moves the cursor past an event that the endpoint rejected.
    Dropped {
        name: Name,
        revision: u64,
        cursor: (u64, u32),
        reason: String,
    },
}
