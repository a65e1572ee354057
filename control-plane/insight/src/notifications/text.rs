//! The text of notifications. Alerts contain text that users and workloads control, so it is sanitised here.

use std::cmp::Reverse;

use optimus_common::model::alerts::{Alert, AlertState};
use optimus_core::state::audit::truncate_utf8;

use super::queue::Notification;

/// Discord rejects longer messages. All limits are in bytes, which is safe however a service counts characters.
pub const DISCORD_MAX: usize = 2000;
/// Slack splits longer messages, and Google Chat rejects those over 4,096 characters.
pub const SLACK_MAX: usize = 4000;
/// Maximum number of alerts listed in an e-mail.
const MAIL_ALERTS_MAX: usize = 100;
const TITLE_MAX: usize = 250;
const LINE_MAX: usize = 350;
const NEXT_STEP_MAX: usize = 600;
const LINK_MAX: usize = 600;
/// Space for the line that counts the alerts that are not listed.
const OMITTED_LINE_MAX: usize = 30;
const MISSED_NOTICE: &str = "Some earlier notifications were lost.";

/// Replaces control characters, which could start a mail header or a forged line, and shortens the text to `max` bytes.
pub fn one_line(text: &str, max: usize) -> String {
    let mut line = text.replace(char::is_control, " ");
    if line.len() > max {
        truncate_utf8(&mut line, max.saturating_sub(3));
        line.push_str("...");
    }
    line
}

/// Breaks chat mentions such as `@all`, `<!channel>` and `<@U123>` with a zero-width space. Addresses and image digests
/// stay intact.
pub fn defuse_mentions(text: &str) -> String {
    let mut defused = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let before = &text[..at];
        let after = &text[at + character.len_utf8()..];
        let is_mention = match character {
            '@' => {
                !before.ends_with(|c: char| c.is_ascii_alphanumeric())
                    || after.starts_with("everyone")
                    || after.starts_with("here")
            }
            '<' => after.starts_with(['!', '@']) || after.starts_with("users/"),
            _ => false,
        };
        defused.push(character);
        if is_mention {
            defused.push('\u{200b}');
        }
    }
    defused
}

/// Returns the alerts by importance: unresolved first, then a cause before its effects, then by severity.
fn by_importance(notification: &Notification) -> Vec<&Alert> {
    let mut alerts: Vec<&Alert> = notification.alerts().collect();
    alerts.sort_by_key(|alert| {
        (
            alert.state == AlertState::Resolved,
            alert.workload.is_some(),
            Reverse(alert.severity),
        )
    });
    alerts
}

fn label(alert: &Alert) -> &'static str {
    match alert.state {
        AlertState::Resolved => "resolved",
        AlertState::NoData => "no data",
        AlertState::Pending | AlertState::Firing => alert.severity.as_str(),
    }
}

/// Returns the sentence about an alert's change, as long as it is true.
fn change_title(alert: &Alert) -> Option<&str> {
    let change = alert
        .change
        .as_ref()
        .filter(|_| alert.state != AlertState::Resolved)?;
    Some(&change.title)
}

/// Returns an alert's line. It does not repeat what the title says about the change of the only alert.
fn describe(alert: &Alert, is_alone: bool) -> String {
    let Alert {
        rule,
        subject,
        summary,
        ..
    } = alert;
    let cause = match &alert.workload {
        Some(workload) => format!("{workload}: {summary}"),
        None => summary.clone(),
    };
    match change_title(alert) {
        Some(_) if is_alone => cause,
        Some(title) => format!("[{}] {title}; {cause}", label(alert)),
        None => format!("[{}] {rule} on {subject}: {summary}", label(alert)),
    }
}

pub fn link(console_url: &str, alert: &Alert) -> String {
    one_line(&format!("{console_url}{}", alert.console_path), LINK_MAX)
}

/// Returns a title such as `[CRITICAL] node-down on node/host-3 and 2 more alerts`.
pub fn title(notification: &Notification) -> String {
    let alerts = by_importance(notification);
    let Some(lead) = alerts.first() else {
        return String::new();
    };
    let more = match alerts.len() - 1 {
        0 => String::new(),
        more if change_title(lead).is_some() => format!(" (+{more} more)"),
        1 => " and 1 more alert".to_owned(),
        more => format!(" and {more} more alerts"),
    };
    let about = format!("{} on {}", lead.rule, lead.subject);
    let about = change_title(lead).unwrap_or(&about);
    one_line(
        &format!("[{}] {about}{more}", label(lead).to_uppercase()),
        TITLE_MAX,
    )
}

pub fn slack(notification: &Notification, console_url: &str) -> String {
    let escape = |text: &str| {
        defuse_mentions(
            &text
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;"),
        )
    };
    chat(notification, console_url, SLACK_MAX, escape)
}

pub fn discord(notification: &Notification, console_url: &str) -> String {
    chat(notification, console_url, DISCORD_MAX, defuse_mentions)
}

/// Lists as many alerts as fit into `max` bytes. The title, the next step and the link are always included.
fn chat(
    notification: &Notification,
    console_url: &str,
    max: usize,
    escape: impl Fn(&str) -> String,
) -> String {
    let alerts = by_importance(notification);
    let Some(lead) = alerts.first() else {
        return String::new();
    };
    let clean = |text: &str, max: usize| one_line(&escape(text), max);
    let mut footer: Vec<String> = notification
        .missed
        .then(|| MISSED_NOTICE.to_owned())
        .into_iter()
        .collect();
    if lead.state != AlertState::Resolved && !lead.next_step.is_empty() {
        footer.push(clean(
            &format!("Next step: {}", lead.next_step),
            NEXT_STEP_MAX,
        ));
    }
    footer.push(clean(&link(console_url, lead), LINK_MAX));
    let footer = footer.join("\n");
    let mut text = clean(&title(notification), TITLE_MAX) + "\n";
    for (listed, alert) in alerts.iter().enumerate() {
        let line = format!(
            "- {}\n",
            clean(&describe(alert, alerts.len() == 1), LINE_MAX)
        );
        if text.len() + line.len() + OMITTED_LINE_MAX + footer.len() > max {
            text += &format!("- and {} more\n", alerts.len() - listed);
            break;
        }
        text += &line;
    }
    text + &footer
}

/// Returns the plain-text body of an e-mail.
pub fn mail(notification: &Notification, console_url: &str) -> String {
    let alerts = by_importance(notification);
    let mut paragraphs: Vec<String> = notification
        .missed
        .then(|| MISSED_NOTICE.to_owned())
        .into_iter()
        .collect();
    paragraphs.extend(alerts.iter().take(MAIL_ALERTS_MAX).map(|alert| {
        let status = match alert.ended_at {
            Some(at) => format!("Resolved: {at}\n"),
            None if alert.next_step.is_empty() => String::new(),
            None => one_line(&format!("Next step: {}", alert.next_step), NEXT_STEP_MAX) + "\n",
        };
        format!(
            "{}\nStarted: {}\n{status}{}",
            one_line(&describe(alert, alerts.len() == 1), SLACK_MAX),
            alert.started_at,
            link(console_url, alert)
        )
    }));
    if alerts.len() > MAIL_ALERTS_MAX {
        paragraphs.push(format!(
            "{} more alerts are not listed.",
            alerts.len() - MAIL_ALERTS_MAX
        ));
    }
    paragraphs.join("\n\n") + "\n"
}
