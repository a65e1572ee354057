//! Settings of the receivers to which alerts are delivered.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::alerts::{Alert, Announcement};
use crate::alert::Severity;
use crate::ids::Name;
use crate::time::{Span, Timestamp};

pub const GROUP_WAIT_DEFAULT: Span = Span::secs(30);
pub const GROUP_WAIT_MAX: Span = Span::secs(600);
pub const HEARTBEAT_INTERVAL_DEFAULT: Span = Span::secs(60);
pub const HEARTBEAT_INTERVAL_MIN: Span = Span::secs(1);
/// Maximum number of a receiver's projects, of its environments and of its recipients.
pub const RECEIVER_LIST_MAX: usize = 50;
/// Maximum length of an e-mail address and of the console URL.
pub const RECEIVER_TEXT_MAX: usize = 254;

/// How notifications are delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReceiverKind {
    /// A JSON body (`NotificationBody`), for programs.
    Webhook,
    /// `{"text": "..."}`, for Slack, Mattermost, Google Chat and Rocket.Chat.
    Slack,
    Discord,
    Email,
    /// Prometheus Alertmanager, through its API v2.
    Alertmanager,
    /// A URL that is requested at an interval while the cluster has a leader with a quorum. It receives no alerts.
    Heartbeat,
}

impl ReceiverKind {
    pub const ALL: [ReceiverKind; 6] = {
        use ReceiverKind::*;
        [Webhook, Slack, Discord, Email, Alertmanager, Heartbeat]
    };

    pub fn as_str(self) -> &'static str {
        match self {
            ReceiverKind::Webhook => "webhook",
            ReceiverKind::Slack => "slack",
            ReceiverKind::Discord => "discord",
            ReceiverKind::Email => "email",
            ReceiverKind::Alertmanager => "alertmanager",
            ReceiverKind::Heartbeat => "heartbeat",
        }
    }
}

impl fmt::Display for ReceiverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for ReceiverKind {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.as_str() == text)
            .ok_or_else(|| format!("unknown receiver kind `{text}`"))
    }
}

/// The alerts that a receiver gets. With `projects` or `environments`, it gets none about nodes or the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiverRoute {
    /// Empty means all projects.
    #[serde(default)]
    pub projects: Vec<Name>,
    /// Empty means all environments.
    #[serde(default)]
    pub environments: Vec<Name>,
    /// Default: `warning`.
    #[serde(default)]
    pub min_severity: Severity,
}

impl ReceiverRoute {
    pub fn matches(&self, alert: &Alert) -> bool {
        let allows = |names: &[Name], name: Option<&Name>| {
            names.is_empty() || name.is_some_and(|name| names.contains(name))
        };
        // An alert about a repository concerns every environment of its project.
        let is_project_wide = alert.project.is_some() && alert.environment.is_none();
        (alert.severity >= self.min_severity || alert.announcement.is_some())
            && allows(&self.projects, alert.project.as_ref())
            && (is_project_wide || allows(&self.environments, alert.environment.as_ref()))
    }
}

/// What a receiver gets besides the alerts of its route, and what it leaves out. These are not part of
/// [`ReceiverSettings`], because released clients refuse unknown fields there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ReceiverTopics {
    /// Not for `alertmanager` and `heartbeat`.
    pub announce: BTreeSet<Announcement>,
    /// Whether everything about the previews of pull requests is left out.
    pub skip_previews: bool,
}

impl ReceiverTopics {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn matches(&self, alert: &Alert) -> bool {
        !(self.skip_previews && alert.preview)
            && (alert.announcement).is_none_or(|topic| self.announce.contains(&topic))
    }

    /// Returns the end of the sentence that [`ReceiverSettings::describe_traffic`] begins.
    pub fn describe(&self) -> String {
        let announced = self.announce.iter().map(|topic| match topic {
            Announcement::Deploys => ", successful deploys",
            Announcement::Errors => ", new errors",
        });
        (announced.chain(self.skip_previews.then_some(", without previews"))).collect()
    }
}

/// The settings of a receiver that are not secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiverSettings {
    pub kind: ReceiverKind,
    #[serde(default)]
    pub route: ReceiverRoute,
    /// How long related alerts are collected into one notification: default 30 s, at most 10 minutes. Not for
    /// `alertmanager` and `heartbeat`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_wait: Option<Span>,
    /// For `email`: the sender, as `user@example.com` or `Name <user@example.com>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// For `email`: the recipients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// For `heartbeat`: the time between requests. Default: 1 minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Span>,
    /// The base URL of links to the console. Default: the API domain, or else the leader's API address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    /// Whether alerts include text from workloads, such as the last log line. Setting it needs the `logs` permission in
    /// the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub include_logs: bool,
}

impl ReceiverSettings {
    /// Returns the first reason why the settings are invalid.
    pub fn error(&self) -> Option<String> {
        let ReceiverSettings {
            kind,
            route,
            group_wait,
            from,
            to,
            interval,
            console_url,
            include_logs,
        } = self;
        let is_email = *kind == ReceiverKind::Email;
        let is_heartbeat = *kind == ReceiverKind::Heartbeat;
        let unused = [
            ("route", is_heartbeat && *route != ReceiverRoute::default()),
            (
                "group_wait",
                group_wait.is_some() && (is_heartbeat || *kind == ReceiverKind::Alertmanager),
            ),
            ("from", from.is_some() && !is_email),
            ("to", !to.is_empty() && !is_email),
            ("interval", interval.is_some() && !is_heartbeat),
            ("include_logs", *include_logs && is_heartbeat),
        ];
        let is_bad_text =
            |text: &String| text.len() > RECEIVER_TEXT_MAX || text.contains(char::is_control);
        let is_bad_url = |url: &String| {
            let rest = url
                .strip_prefix("https://")
                .or_else(|| url.strip_prefix("http://"));
            rest.is_none_or(|rest| rest.is_empty() || rest.contains([' ', '@', '<', '>', '?', '#']))
        };
        Some(
            if let Some((field, _)) = unused.iter().find(|(_, is_unused)| *is_unused) {
                format!("`{field}` does not apply to a receiver of kind `{kind}`")
            } else if is_email && (from.is_none() || to.is_empty()) {
                "a receiver of kind `email` needs `from` and `to`".to_owned()
            } else if route
                .projects
                .len()
                .max(route.environments.len())
                .max(to.len())
                > RECEIVER_LIST_MAX
            {
                format!(
                    "`projects`, `environments` and `to` may each have at most {RECEIVER_LIST_MAX} items"
                )
            } else if from.iter().chain(to).chain(console_url).any(is_bad_text) {
                format!(
                    "e-mail addresses and `console_url` must be one line of at most {RECEIVER_TEXT_MAX} bytes"
                )
            } else if console_url.as_ref().is_some_and(is_bad_url) {
                "`console_url` must be a URL such as https://optimus.example.com, without credentials or a query".to_owned()
            } else if group_wait.is_some_and(|wait| wait > GROUP_WAIT_MAX) {
                format!("`group_wait` must be at most {GROUP_WAIT_MAX}")
            } else if interval.is_some_and(|interval| interval < HEARTBEAT_INTERVAL_MIN) {
                format!("`interval` must be at least {HEARTBEAT_INTERVAL_MIN}")
            } else {
                return None;
            },
        )
    }

    /// Describes what the receiver gets, such as `critical alerts of project shop`.
    pub fn describe_traffic(&self) -> String {
        if self.kind == ReceiverKind::Heartbeat {
            return format!(
                "a request every {}",
                self.interval.unwrap_or(HEARTBEAT_INTERVAL_DEFAULT)
            );
        }
        let severities = match self.route.min_severity {
            Severity::Info => "all",
            Severity::Warning => "warning and critical",
            Severity::Critical => "critical",
        };
        let list = |label: &str, names: &[Name]| match names {
            [] => String::new(),
            _ => format!(
                " {label} {}",
                names
                    .iter()
                    .map(Name::as_str)
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
        };
        format!(
            "{severities} alerts{}{}{}",
            list("of project", &self.route.projects),
            list("in environment", &self.route.environments),
            if self.include_logs {
                ", with log text"
            } else {
                ""
            }
        )
    }
}

/// The messages that a receiver refused permanently, since it was last changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DroppedMessages {
    pub count: u64,
    pub last_at: Timestamp,
    pub last_reason: String,
}
