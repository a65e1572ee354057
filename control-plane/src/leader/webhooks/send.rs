//! Sends webhook requests, with timeouts, without redirects and subject to the egress policy.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::CONTENT_TYPE;
use optimus_common::api::v1::Event;
use optimus_common::api::webhooks::{WebhookBody, WebhookFormat, WebhookRequest};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Timestamp};
use optimus_core::state::{State, Webhook};
use reqwest::{Client, Url, redirect};
use serde::{Deserialize, Serialize};

use crate::egress_policy::{FilteringResolver, check_url};
use crate::identity::SecretBox;

const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The sealed part of a webhook: its URL and signing secret.
#[derive(Serialize, Deserialize)]
struct WebhookSecrets {
    url: String,
    #[serde(default)]
    secret: Option<String>,
}

/// The HTTP client for webhooks.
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
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

impl WebhookSender {
    /// `local` allows loopback addresses.
    pub fn new(secrets: Arc<dyn SecretBox>, local: bool) -> Self {
        WebhookSender { secrets, client: Arc::default(), allow_loopback: local }
    }

    pub fn allows_loopback(&self) -> bool {
        self.allow_loopback
    }

    /// Encodes a webhook's URL and secret as one string for sealing.
    pub fn encode_secrets(url: &Url, secret: Option<&SecretValue>) -> String {
        let sealed = WebhookSecrets { url: url.to_string(), secret: secret.map(|secret| secret.reveal().to_owned()) };
        serde_json::to_string(&sealed).expect("webhook secrets always serialize to JSON")
    }

    fn unseal(&self, state: &State, name: &Name, hook: &Webhook) -> Result<WebhookSecrets, String> {
        let opened = self.secrets.open(state, &Webhook::secret_key(name), &hook.sealed).map_err(|error| error.to_string())?;
        serde_json::from_str(opened.reveal()).map_err(|_| "the stored webhook URL is corrupt".to_owned())
    }

    /// Rebuilds the request that would create this webhook. It contains the secret URL, so it must not leave this
    /// server.
    ///
    /// # Errors
    /// Fails if the URL cannot be unsealed.
    pub fn to_request(&self, state: &State, name: &Name, hook: &Webhook) -> Result<WebhookRequest, String> {
        let WebhookSecrets { url, secret } = self.unseal(state, name, hook)?;
        let text = |text: String| SecretValue::new(text).map_err(|error| error.to_string());
        let secret = secret.map(text).transpose()?;
        Ok(WebhookRequest { url: text(url)?, form: hook.form, filter: Some(hook.filter.clone()), secret })
    }

    fn client(&self) -> Result<&Client, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = Client::builder()
            .dns_resolver(Arc::new(FilteringResolver { local: self.allow_loopback }))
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
    ) -> Result<(), String> {
        let WebhookSecrets { url, secret } = self.unseal(state, name, hook)?;
        let url = check_url(&url, self.allow_loopback)?;
        let id = events.last().map(|last| format!("{name}-{}-{}", last.index, last.n)).unwrap_or_default();
        let body = match hook.form {
            WebhookFormat::Json => {
                let cluster = state.cluster.as_ref().map(|cluster| cluster.id).ok_or("the cluster has not been created yet")?;
                serde_json::to_vec(&WebhookBody { cluster, webhook: name.clone(), events, missed })
            }
            WebhookFormat::Text => serde_json::to_vec(&serde_json::json!({ "text": format_text(&events, missed) })),
        };
        let body = body.map_err(|error| error.to_string())?;
        let seconds = now.0 / 1000;
        let mut request = self.client()?.post(url).header(CONTENT_TYPE, "application/json");
        if let Some(secret) = secret {
            request = request.header("webhook-signature", signature(&secret, &id, seconds, &body));
        }
        let request = request.header("webhook-id", id).header("webhook-timestamp", seconds.to_string()).body(body);
        let response = request.send().await.map_err(|error| root_cause(&error.without_url()))?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(format!("the endpoint returned {status}")),
        }
    }
}

/// Computes the `v1,BASE64` signature of Standard Webhooks.
fn signature(secret: &str, id: &str, seconds: u64, body: &[u8]) -> String {
    let key = secret.strip_prefix("whsec_").and_then(|text| STANDARD.decode(text).ok()).unwrap_or_else(|| secret.as_bytes().to_vec());
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key);
    let signed = [format!("{id}.{seconds}.").as_bytes(), body].concat();
    format!("v1,{}", STANDARD.encode(ring::hmac::sign(&key, &signed)))
}

/// Formats one line per event, for chat services.
fn format_text(events: &[Event], missed: bool) -> String {
    let missed = missed.then(|| "Some earlier events were lost.".to_owned());
    let line = |event: &Event| match &event.reason {
        Some(reason) => format!("{}: {} ({})", event.subject, event.message, reason.message),
        None => format!("{}: {}", event.subject, event.message),
    };
    missed.into_iter().chain(events.iter().map(line)).collect::<Vec<_>>().join("\n")
}

/// Returns the root cause, which is more informative than the errors that wrap it.
fn root_cause(error: &dyn std::error::Error) -> String {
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

    #[test]
    fn signature_matches_standard_webhooks() {
        // The example from the standard's documentation.
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let body = br#"{"test": 2432232314}"#;
        let signed = signature(secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body);
        assert_eq!(signed, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        assert_ne!(signature("plain", "a", 1, body), signature("other", "a", 1, body));
    }
}
