//! The format of Alertmanager's API v2.

use std::time::Duration;

use optimus_common::model::alerts::Alert;
use optimus_common::{ClusterId, Span, Timestamp};
use optimus_insight::notifications::text;
use reqwest::Url;
use serde_json::{Value, json};

/// How often active alerts are sent again.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Alertmanager resolves an alert that is not sent again within this time. It covers a leader change and several retries.
const VALIDITY: Span = Span::secs(5 * 60);
const ALERTS_PATH: &str = "/api/v2/alerts";

/// Completes Alertmanager's base URL, unless it is complete already.
pub fn alerts_url(mut url: Url) -> Url {
    let path = url.path().trim_end_matches('/');
    let path = format!(
        "{}{ALERTS_PATH}",
        path.strip_suffix(ALERTS_PATH).unwrap_or(path)
    );
    url.set_path(&path);
    url
}

pub fn body<'a>(
    alerts: impl Iterator<Item = &'a Alert>,
    cluster: ClusterId,
    console_url: &str,
    now: Timestamp,
) -> Value {
    let entry = |alert: &Alert| {
        // Labels identify an alert, so whatever can change while it fires is an annotation.
        let mut labels = json!({ "alertname": alert.rule, "severity": alert.severity, "cluster": cluster, "subject": alert.subject });
        for (label, value) in [
            ("project", &alert.project),
            ("environment", &alert.environment),
            ("workload", &alert.workload),
        ] {
            if let Some(value) = value {
                labels[label] = json!(value);
            }
        }
        if let Some(node) = alert
            .subject
            .strip_prefix("node/")
            .filter(|_| alert.workload.is_none())
        {
            labels["node"] = json!(node);
        }
        json!({
            "labels": labels,
            "annotations": { "summary": alert.summary, "next_step": alert.next_step, "state": alert.state, "group": alert.group },
            "startsAt": alert.started_at,
            // Alertmanager rejects an alert that ends before it starts, which a clock change could cause.
            "endsAt": alert.ended_at.unwrap_or(now + VALIDITY).max(alert.started_at),
            "generatorURL": text::link(console_url, alert),
        })
    };
    alerts.map(entry).collect()
}
