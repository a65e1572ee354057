//! Rewrites an alert whose condition has cleared, so that it neither claims a present failure nor gives old advice.

use optimus_common::gauge::Gauge;
use optimus_common::model::alerts::Alert;
use optimus_common::{Span, Timestamp};

/// Describes an alert that is still firing, because its condition has not been clear for long enough.
pub fn recovering(alert: Alert) -> Alert {
    Alert {
        summary: format!("recovering; {}", earlier(&alert.summary)),
        next_step: "none; the alert resolves once its condition has stayed clear".to_owned(),
        ..alert
    }
}

/// Describes an alert that resolves. It claims no repair, because stopping a workload also ends its alerts.
pub(crate) fn ended(alert: Alert, at: Timestamp) -> Alert {
    let lasted = Span::secs(at.since(alert.started_at).0 / 1000);
    Alert {
        summary: format!("ended after {lasted}; {}", earlier(&alert.summary)),
        next_step: "none; the alert has resolved".to_owned(),
        ..alert
    }
}

fn earlier(summary: &str) -> String {
    match summary.split_once(" is ") {
        Some((metric, rest)) if metric.parse::<Gauge>().is_ok() => {
            format!("earlier: {metric} was {rest}")
        }
        _ => format!("earlier: {summary}"),
    }
}
