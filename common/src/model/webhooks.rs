//! The body formats of webhooks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The payload format of a webhook.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = WebhookForm)]
pub enum WebhookFormat {
    /// A structured JSON body (`WebhookBody`), for programs.
    #[default]
    Json,
    /// `{"text": "..."}` with one line per event. Works with Slack, Mattermost, Google Chat, Rocket.Chat, and Discord
    /// if the URL ends in `/slack`.
    Text,
}
