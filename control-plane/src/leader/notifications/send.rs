//! Sends one request to a receiver, in the format of its kind.

use std::sync::Arc;

use optimus_api_types::notifications::{NotificationBody, ReceiverRequest};
use optimus_common::alert::Severity;
use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::model::notifications::ReceiverKind;
use optimus_common::secret::SecretValue;
use optimus_common::{ClusterId, Name, Timestamp, workload_text};
use optimus_core::state::announced_alerts;
use optimus_core::state::{Receiver, State};
use optimus_insight::notifications::queue::Notification;
use optimus_insight::notifications::{console_url, text};
use reqwest::Url;
use serde::Serialize;
use serde_json::json;

use super::{alertmanager, mail};
use crate::egress_policy::check_url;
use crate::leader::delivery::outcome::DeliveryError;
use crate::leader::webhooks::WebhookSender;
use crate::leader::webhooks::send::WebhookSecrets;
use crate::store::Store;

/// Validates a receiver, and returns the URL to store. `local` allows loopback addresses.
///
/// # Errors
/// Describes the problem without quoting the URL.
pub fn check_request(request: &ReceiverRequest, local: bool) -> Result<Url, String> {
    let url = request.url.reveal();
    let settings = &request.settings;
    if let Some(error) = settings.error() {
        return Err(error);
    }
    if request.secret.is_some() && settings.kind != ReceiverKind::Webhook {
        return Err(format!(
            "`secret` does not apply to a receiver of kind `{}`",
            settings.kind
        ));
    }
    let announces = (request.topics.as_ref()).is_some_and(|topics| !topics.announce.is_empty());
    if announces
        && matches!(
            settings.kind,
            ReceiverKind::Alertmanager | ReceiverKind::Heartbeat
        )
    {
        return Err(format!(
            "`announce` does not apply to a receiver of kind `{}`",
            settings.kind
        ));
    }
    let checked = match settings.kind {
        ReceiverKind::Email => {
            mail::mailboxes(settings)?;
            mail::SmtpServer::parse(url, local).map(|server| server.url)
        }
        ReceiverKind::Alertmanager => check_url(url, local).map(alertmanager::alerts_url),
        ReceiverKind::Discord if url.ends_with("/slack") => {
            Err("remove `/slack` from the end of a Discord URL".to_owned())
        }
        _ => check_url(url, local),
    };
    checked.map_err(|reason| format!("`url`: {reason}"))
}

/// Rebuilds the request that would create a receiver. It contains the secret URL, so it must not leave this server.
///
/// # Errors
/// Fails if the URL cannot be unsealed.
pub fn to_request(
    sender: &WebhookSender,
    state: &State,
    name: &Name,
    receiver: &Receiver,
) -> Result<ReceiverRequest, String> {
    let WebhookSecrets { url, secret } =
        sender.unseal(state, &Receiver::secret_key(name), &receiver.sealed)?;
    let value = |text: String| SecretValue::new(text).map_err(|error| error.to_string());
    Ok(ReceiverRequest {
        url: value(url)?,
        secret: secret.map(value).transpose()?,
        settings: receiver.settings.clone(),
        topics: Some(receiver.topics.clone()),
    })
}

/// Sets `wait=true` in a Discord URL. Without it, Discord reports success for a message that it did not save.
fn with_confirmation(url: &str) -> Result<String, String> {
    let stored = Url::parse(url).map_err(|error| error.to_string())?;
    let others = stored.query_pairs().filter(|(name, _)| name != "wait");
    let mut url = stored.clone();
    url.query_pairs_mut()
        .clear()
        .extend_pairs(others)
        .append_pair("wait", "true");
    Ok(url.into())
}

/// A receiver, with everything that is needed to send it a request.
pub struct Delivery {
    sender: WebhookSender,
    state: Arc<State>,
    name: Name,
    receiver: Arc<Receiver>,
    console_url: String,
    now: Timestamp,
}

impl Delivery {
    pub fn new(
        sender: &WebhookSender,
        store: &Store,
        state: Arc<State>,
        name: Name,
        receiver: Arc<Receiver>,
    ) -> Self {
        let console_url = console_url(&state, &receiver.settings, store.status().server);
        Delivery {
            sender: sender.clone(),
            state,
            name,
            receiver,
            console_url,
            now: store.env.clock.now(),
        }
    }

    fn target(&self) -> Result<WebhookSecrets, String> {
        self.sender.unseal(
            &self.state,
            &Receiver::secret_key(&self.name),
            &self.receiver.sealed,
        )
    }

    fn cluster(&self) -> Result<ClusterId, String> {
        self.state
            .cluster
            .as_ref()
            .map(|cluster| cluster.id)
            .ok_or_else(|| "the cluster has not been created yet".to_owned())
    }

    async fn post(&self, id: &str, body: impl Serialize) -> Result<(), DeliveryError> {
        let body = serde_json::to_vec(&body).map_err(|error| error.to_string())?;
        let mut target = self.target()?;
        if self.receiver.settings.kind == ReceiverKind::Discord {
            target.url = with_confirmation(&target.url)?;
        }
        self.sender.post(&target, id, body, self.now).await
    }

    /// Returns an alert as this receiver may see it.
    fn disclose(&self, alert: &Alert) -> Alert {
        let mut alert = alert.clone();
        if !self.receiver.settings.include_logs {
            workload_text::hide(&mut alert.summary);
            workload_text::hide(&mut alert.next_step);
        }
        alert
    }

    pub(super) async fn send(&self, notification: &Notification) -> Result<(), DeliveryError> {
        let alerts = notification.alerts.iter();
        let notification = &Notification {
            alerts: alerts
                .map(|(transition, alert)| (*transition, self.disclose(alert)))
                .collect(),
            missed: notification.missed,
        };
        let id = format!("{}-{}", self.name, notification.id());
        let console_url = self.console_url.as_str();
        let body = match self.receiver.settings.kind {
            ReceiverKind::Webhook => json!(NotificationBody {
                cluster: self.cluster()?,
                receiver: self.name.clone(),
                title: text::title(notification),
                console_url: console_url.to_owned(),
                alerts: notification.alerts().cloned().collect(),
                missed: notification.missed,
            }),
            ReceiverKind::Slack => json!({ "text": text::slack(notification, console_url) }),
            ReceiverKind::Discord => {
                json!({ "content": text::discord(notification, console_url), "allowed_mentions": { "parse": [] } })
            }
            ReceiverKind::Alertmanager => alertmanager::body(
                notification.alerts(),
                self.cluster()?,
                console_url,
                self.now,
            ),
            ReceiverKind::Email => {
                let server =
                    mail::SmtpServer::parse(&self.target()?.url, self.sender.allows_loopback())?;
                let message = mail::message(
                    &self.receiver.settings,
                    &id,
                    text::title(notification),
                    text::mail(notification, console_url),
                )?;
                // The SMTP session is a large future.
                return Box::pin(server.send(&message)).await;
            }
            ReceiverKind::Heartbeat => return self.heartbeat().await,
        };
        self.post(&id, body).await
    }

    pub(super) async fn heartbeat(&self) -> Result<(), DeliveryError> {
        self.sender.get(&self.target()?).await
    }

    /// Sends all active alerts to Alertmanager, `batch` in each request. A rejected request does not stop the others.
    pub(super) async fn refresh(&self, batch: usize) -> Result<(), DeliveryError> {
        let alerts: Vec<Alert> = announced_alerts(&self.state, &self.receiver)
            .map(|alert| self.disclose(alert))
            .collect();
        let mut outcome = Ok(());
        for (n, chunk) in alerts.chunks(batch).enumerate() {
            let body =
                alertmanager::body(chunk.iter(), self.cluster()?, &self.console_url, self.now);
            match self
                .post(&format!("{}-{}-{n}", self.name, self.now.0), body)
                .await
            {
                rejected @ Err(DeliveryError::Rejected(_)) => outcome = rejected,
                other => other?,
            }
        }
        outcome
    }

    /// Sends a notification of an invented alert, or one heartbeat.
    ///
    /// # Errors
    /// Describes why the receiver did not accept it.
    pub async fn send_test(&self) -> Result<(), DeliveryError> {
        let alert = Alert {
            id: format!("test-{}", self.now.0),
            rule: Name::new("test").map_err(|error| error.to_string())?,
            severity: Severity::Info,
            state: AlertState::Firing,
            subject: "cluster".into(),
            project: None,
            environment: None,
            workload: None,
            node: None,
            group: "cluster".into(),
            summary: format!("this is a test of the notification receiver {}", self.name),
            next_step: "No action is needed.".into(),
            console_path: "/".into(),
            started_at: self.now,
            fired_at: Some(self.now),
            ended_at: None,
            acknowledged: None,
            silenced_until: None,
            change: None,
            preview: false,
            announcement: None,
        };
        self.send(&Notification {
            alerts: vec![(0, alert)],
            missed: false,
        })
        .await
    }
}
