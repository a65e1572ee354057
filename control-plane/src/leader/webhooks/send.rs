//! Sends webhook requests, with timeouts, without redirects and subject to the egress policy.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use optimus_api_types::v1::Event;
use optimus_api_types::webhooks::{WebhookBody, WebhookRequest};
use optimus_common::model::webhooks::WebhookFormat;
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Timestamp};
use optimus_core::state::{SecretKey, SecretVersion, State, Webhook};
use optimus_insight::notifications::text::{DISCORD_MAX, defuse_mentions, one_line};
use reqwest::{Client, RequestBuilder, Url, redirect};
use serde::{Deserialize, Serialize};

use crate::egress_policy::{FilteringResolver, check_url};
use crate::identity::SecretBox;
use crate::leader::delivery::outcome::DeliveryError;

const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MISSED_NOTICE: &str = "Some earlier events were lost.";
/// Maximum length of the event lines in a text message. Discord has the lowest limit of the chats that accept the format.
const TEXT_MAX: usize = DISCORD_MAX - MISSED_NOTICE.len() - 1;

/// The sealed part of a webhook or a notification receiver: its URL and signing secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct WebhookSecrets {
    pub url: String,
    #[serde(default)]
    pub secret: Option<String>,
}

/// The HTTP client for webhooks and notification receivers.
#[derive(Clone)]
pub struct WebhookSender {
    secrets: Arc<dyn SecretBox>,
    /// Created on first use, because most clusters have no webhooks.
    client: Arc<OnceLock<Client>>,
    allow_loopback: bool,
}

/// Returns the URL's host and port, for display.
pub fn host(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port()
        .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

impl WebhookSender {
    /// `local` allows loopback addresses.
    pub fn new(secrets: Arc<dyn SecretBox>, local: bool) -> Self {
        WebhookSender {
            secrets,
            client: Arc::default(),
            allow_loopback: local,
        }
    }

    pub fn allows_loopback(&self) -> bool {
        self.allow_loopback
    }

    /// Encodes a webhook's URL and secret as one string for sealing.
    pub fn encode_secrets(url: &Url, secret: Option<&SecretValue>) -> String {
        let sealed = WebhookSecrets {
            url: url.to_string(),
            secret: secret.map(|secret| secret.reveal().to_owned()),
        };
        serde_json::to_string(&sealed).expect("webhook secrets always serialize to JSON")
    }

    pub(crate) fn unseal(
        &self,
        state: &State,
        key: &SecretKey,
        sealed: &SecretVersion,
    ) -> Result<WebhookSecrets, String> {
        let opened = self
            .secrets
            .open(state, key, sealed)
            .map_err(|error| error.to_string())?;
        serde_json::from_str(opened.reveal())
            .map_err(|_| "the stored webhook URL is corrupt".to_owned())
    }

    /// Rebuilds the request that would create this webhook. It contains the secret URL, so it must not leave this
    /// server.
    ///
    /// # Errors
    /// Fails if the URL cannot be unsealed.
    pub fn to_request(
        &self,
        state: &State,
        name: &Name,
        hook: &Webhook,
    ) -> Result<WebhookRequest, String> {
        let WebhookSecrets { url, secret } =
            self.unseal(state, &Webhook::secret_key(name), &hook.sealed)?;
        let text = |text: String| SecretValue::new(text).map_err(|error| error.to_string());
        let secret = secret.map(text).transpose()?;
        Ok(WebhookRequest {
            url: text(url)?,
            form: hook.format,
            filter: Some(hook.filter.clone()),
            include_logs: hook.include_logs,
            secret,
        })
    }

    fn client(&self) -> Result<&Client, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = Client::builder()
            .dns_resolver(Arc::new(FilteringResolver {
                local: self.allow_loopback,
            }))
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(TIMEOUT)
            .user_agent(concat!("optimus/", env!("CARGO_PKG_VERSION")));
        let built = builder.build().map_err(|error| root_cause(&error))?;
        Ok(self.client.get_or_init(|| built))
    }

    /// Delivers one or more events to a webhook.
    ///
    /// # Errors
    /// Describes why the delivery failed, without the URL or the response body.
    pub async fn send(
        &self,
        state: &State,
        (name, hook): (&Name, &Webhook),
        events: Vec<Event>,
        missed: bool,
        now: Timestamp,
    ) -> Result<(), DeliveryError> {
        let target = self.unseal(state, &Webhook::secret_key(name), &hook.sealed)?;
        let id = events
            .last()
            .map(|last| format!("{name}-{}-{}", last.index, last.n))
            .unwrap_or_default();
        let body = match hook.format {
            WebhookFormat::Json => {
                let cluster = state
                    .cluster
                    .as_ref()
                    .map(|cluster| cluster.id)
                    .ok_or("the cluster has not been created yet".to_owned())?;
                serde_json::to_vec(&WebhookBody {
                    cluster,
                    webhook: name.clone(),
                    events,
                    missed,
                })
            }
            WebhookFormat::Text => {
                serde_json::to_vec(&serde_json::json!({ "text": format_text(&events, missed) }))
            }
        };
        self.post(&target, &id, body.map_err(|error| error.to_string())?, now)
            .await
    }

    /// Posts a JSON body with the headers of Standard Webhooks. It is signed if the target has a secret.
    pub(crate) async fn post(
        &self,
        target: &WebhookSecrets,
        id: &str,
        body: Vec<u8>,
        now: Timestamp,
    ) -> Result<(), DeliveryError> {
        let seconds = now.0 / 1000;
        let mut request = self
            .client()?
            .post(check_url(&target.url, self.allow_loopback)?)
            .header(CONTENT_TYPE, "application/json");
        if let Some(secret) = &target.secret {
            request = request.header("webhook-signature", signature(secret, id, seconds, &body));
        }
        execute(
            request
                .header("webhook-id", id)
                .header("webhook-timestamp", seconds.to_string())
                .body(body),
        )
        .await
    }

    pub(crate) async fn get(&self, target: &WebhookSecrets) -> Result<(), DeliveryError> {
        let request = self
            .client()?
            .get(check_url(&target.url, self.allow_loopback)?);
        execute(request).await
    }
}

async fn execute(request: RequestBuilder) -> Result<(), DeliveryError> {
    let response = request
        .send()
        .await
        .map_err(|error| root_cause(&error.without_url()))?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(DeliveryError::from_response(
        response.status(),
        response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok()),
    ))
}

/// Computes the `v1,BASE64` signature of Standard Webhooks.
fn signature(secret: &str, id: &str, seconds: u64, body: &[u8]) -> String {
    let key = secret
        .strip_prefix("whsec_")
        .and_then(|text| STANDARD.decode(text).ok())
        .unwrap_or_else(|| secret.as_bytes().to_vec());
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key);
    let signed = [format!("{id}.{seconds}.").as_bytes(), body].concat();
    format!("v1,{}", STANDARD.encode(ring::hmac::sign(&key, &signed)))
}

/// Formats one line per event, for chat services.
fn format_text(events: &[Event], missed: bool) -> String {
    let missed = missed.then(|| MISSED_NOTICE.to_owned());
    missed
        .into_iter()
        .chain(events.iter().map(text_line))
        .collect::<Vec<_>>()
        .join("\n")
}

fn text_line(event: &Event) -> String {
    let line = match &event.reason {
        Some(reason) => format!("{}: {} ({})", event.subject, event.message, reason.message),
        None => format!("{}: {}", event.subject, event.message),
    };
    one_line(&defuse_mentions(&line), TEXT_MAX)
}

/// Returns how many of the first events fit into one text message. The first event always fits.
pub(super) fn events_in_one_text(events: &[Event]) -> usize {
    let lengths = events.iter().scan(0, |length, event| {
        *length += text_line(event).len() + 1;
        Some(*length - 1)
    });
    lengths.take_while(|length| *length <= TEXT_MAX).count()
}

/// Returns the root cause, which is more informative than the errors that wrap it.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn event(kind: &str, message: &str) -> Event {
        let kind = kind.into();
        let subject = "shop/prod/web".into();
        let message = message.into();
        Event {
            index: 1,
            n: 0,
            at: Timestamp(0),
            kind,
            subject,
            message,
            count: None,
            reason: None,
        }
    }

    #[test]
    fn text_messages_fit_the_smallest_chat() {
        for length in [0, 40, 900, 1953, 1954, 1955, 50_000] {
            let events = vec![event("backup", &"x".repeat(length)); 200];
            let fitting = events_in_one_text(&events);
            assert!((1..200).contains(&fitting), "{length}: {fitting}");
            assert!(
                format_text(&events[..fitting], true).len() <= DISCORD_MAX,
                "{length}"
            );
        }
    }

    #[test]
    fn default_filter_matches_alerts_and_missed_recovery_points() {
        let filter =
            crate::filter::Filter::parse(optimus_api_types::webhooks::DEFAULT_WEBHOOK_FILTER)
                .unwrap();
        for (kind, message, is_expected) in [
            ("alert_firing", "", true),
            ("alert_resolved", "", true),
            (
                "backup",
                "the latest backup is older than the RPO of 1h",
                true,
            ),
            ("backup", "the latest backup meets the RPO again", true),
            (
                "backup",
                "database changes since noon may be lost: disk full",
                true,
            ),
            ("backup", "backed up", false),
        ] {
            assert_eq!(
                filter.matches(&serde_json::to_value(event(kind, message)).unwrap()),
                is_expected,
                "{kind}: {message}"
            );
        }
    }

    #[test]
    fn signature_matches_standard_webhooks() {
        // The example from the standard's documentation.
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let body = br#"{"test": 2432232314}"#;
        let signed = signature(secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body);
        assert_eq!(signed, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        assert_ne!(
            signature("plain", "a", 1, body),
            signature("other", "a", 1, body)
        );
    }
}
