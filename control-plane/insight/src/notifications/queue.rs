//! Turns the log of alert transitions into one receiver's notifications.
//!
//! The backlog is computed from the replicated state each time, so a receiver that is down holds no messages in memory.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::model::notifications::ReceiverKind::{Discord, Email, Slack};
use optimus_common::model::notifications::{GROUP_WAIT_DEFAULT, ReceiverKind};
use optimus_common::{Span, Timestamp};
use optimus_core::state::{Receiver, ReceiverProgress, State, announced_alerts};

use crate::problems::has_ended_unrepaired;

/// If more groups are due at once, they become one notification, so that a large outage does not flood a chat.
pub const SEPARATE_GROUPS_MAX: usize = 10;

/// One message to a receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// The newest state of each alert, and the number of the transition to it. The number is 0 for an alert that fired
    /// before the receiver's cursor.
    pub alerts: Vec<(u64, Alert)>,
    /// Whether transitions expired before they could be delivered.
    pub missed: bool,
}

impl Notification {
    pub fn alerts(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.iter().map(|(_, alert)| alert)
    }

    /// Returns an ID that stays the same when the notification is sent again, even by another leader.
    pub fn id(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (number, alert) in &self.alerts {
            hasher
                .update(&number.to_le_bytes())
                .update(alert.id.as_bytes());
        }
        hasher.finalize().to_hex()[..32].to_owned()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Send(Notification),
    /// The oldest group is still collecting alerts for this long.
    Wait(Span),
    Idle,
}

/// An alert that the receiver has yet to hear of.
struct Entry<'a> {
    /// The numbers of the oldest and the newest undelivered transition.
    first: u64,
    last: u64,
    since: Timestamp,
    alert: &'a Alert,
    /// The state in the oldest undelivered transition.
    first_state: AlertState,
}

impl Entry<'_> {
    /// Returns the alert to send. A resolution says so if it is also the receiver's first notice of the alert.
    fn message(&self) -> Alert {
        let mut alert = self.alert.clone();
        if self.first_state == AlertState::Firing && alert.state == AlertState::Resolved {
            alert.summary = format!(
                "fired at {} and resolved before a notification was sent: {}",
                self.since, alert.summary
            );
        }
        alert
    }
}

/// A leader's memory of what a receiver got beyond its committed cursor. Groups are interleaved in the log, so the cursor
/// cannot always pass a delivered transition. A new leader may deliver those again.
#[derive(Debug, Default)]
pub struct Queue {
    /// The newest handled transition of each alert, by ID.
    handled: BTreeMap<String, u64>,
}

impl Queue {
    /// Returns the next notification, with at most `limit` alerts.
    pub fn next(
        &mut self,
        state: &State,
        receiver: &Receiver,
        now: Timestamp,
        limit: usize,
    ) -> Next {
        self.forget_committed(state, receiver);
        let backlog = self.backlog(state, receiver, now);
        let Some(oldest) = backlog.first() else {
            return Next::Idle;
        };
        // Alertmanager groups alerts itself.
        let is_grouped = receiver.settings.kind != ReceiverKind::Alertmanager;
        let wait = if is_grouped {
            receiver.settings.group_wait.unwrap_or(GROUP_WAIT_DEFAULT)
        } else {
            Span(0)
        };
        // A time in the future comes from a clock that was wrong, and must not delay a notification.
        let is_due = |entry: &&Entry<'_>| entry.since > now || now.since(entry.since) >= wait;
        if !is_due(&oldest) {
            return Next::Wait((oldest.since + wait).since(now));
        }
        let mut groups: BTreeSet<&str> = backlog
            .iter()
            .filter(is_due)
            .map(|entry| entry.alert.group.as_str())
            .collect();
        if is_grouped && groups.len() <= SEPARATE_GROUPS_MAX {
            groups = BTreeSet::from([oldest.alert.group.as_str()]);
        }
        let entries = backlog
            .iter()
            .filter(|entry| groups.contains(entry.alert.group.as_str()))
            .take(limit);
        Next::Send(Notification {
            alerts: entries.map(|entry| (entry.last, entry.message())).collect(),
            missed: has_missed(state, receiver),
        })
    }

    /// Records that a notification was delivered or dropped.
    pub fn finish(&mut self, notification: &Notification) {
        self.handled.extend(
            notification
                .alerts
                .iter()
                .map(|(number, alert)| (alert.id.clone(), *number)),
        );
    }

    /// Returns the progress that can be committed without losing a notification.
    pub fn progress(&self, state: &State, receiver: &Receiver, now: Timestamp) -> ReceiverProgress {
        match self
            .backlog(state, receiver, now)
            .first()
            .map(|oldest| oldest.first)
        {
            Some(0) => receiver.progress,
            Some(first) => ReceiverProgress {
                cursor: first - 1,
                is_synced: true,
            },
            None => ReceiverProgress {
                cursor: state.alerts.last_transition(),
                is_synced: true,
            },
        }
    }

    /// Returns the undelivered alerts, oldest first.
    fn backlog<'a>(
        &self,
        state: &'a State,
        receiver: &'a Receiver,
        now: Timestamp,
    ) -> Vec<Entry<'a>> {
        let mut entries: BTreeMap<&str, Entry<'a>> = BTreeMap::new();
        for (&number, transition) in state
            .alerts
            .transitions
            .range(receiver.progress.cursor + 1..)
        {
            let alert = &transition.alert;
            if receiver.accepts(number, alert)
                && self
                    .handled
                    .get(&alert.id)
                    .is_none_or(|handled| *handled < number)
            {
                let entry = entries.entry(&alert.id).or_insert(Entry {
                    first: number,
                    last: number,
                    since: transition.at,
                    first_state: alert.state,
                    alert,
                });
                entry.last = number;
                entry.alert = alert;
            }
        }
        if needs_sync(state, receiver) {
            let is_wanted = |alert: &&Alert| {
                !self.handled.contains_key(&alert.id)
                    && state.alerts.silenced_until(alert, now).is_none()
            };
            for alert in announced_alerts(state, receiver).filter(is_wanted) {
                entries.entry(&alert.id).or_insert(Entry {
                    first: 0,
                    last: 0,
                    since: Timestamp(0),
                    first_state: alert.state,
                    alert,
                });
            }
        }
        let mut entries: Vec<Entry<'a>> = entries.into_values().collect();
        // Programs get every alert. People get one message for a change, and hear of its end only if that is good news.
        if matches!(receiver.settings.kind, Slack | Discord | Email) {
            entries.retain(|entry| {
                let is_false_end = entry.first_state == AlertState::Resolved
                    && has_ended_unrepaired(state, entry.alert);
                !is_false_end && !is_repeat(state, receiver, entry.alert)
            });
        }
        entries.sort_by_key(|entry| entry.first);
        entries
    }

    /// Bounds `handled` by the retained transitions and the active alerts.
    fn forget_committed(&mut self, state: &State, receiver: &Receiver) {
        let floor = receiver.progress.cursor.max(last_expired(state));
        let mut syncing = BTreeSet::new();
        if needs_sync(state, receiver) {
            syncing.extend(
                state
                    .alerts
                    .active
                    .values()
                    .map(|row| row.alert.id.as_str()),
            );
        }
        self.handled
            .retain(|id, number| *number > floor || syncing.contains(id.as_str()));
    }
}

/// Returns whether a receiver hears of an alert's failed change through an earlier alert.
fn is_repeat(state: &State, receiver: &Receiver, alert: &Alert) -> bool {
    fn failed_change(alert: &Alert) -> Option<&String> {
        let change = alert
            .change
            .as_ref()
            .filter(|_| alert.announcement.is_none());
        change.map(|change| &change.id)
    }
    let Some(id) = failed_change(alert) else {
        return false;
    };
    let mut alerts = state.alerts.transitions.values().map(|row| &row.alert);
    (alerts.find(|other| failed_change(other) == Some(id) && receiver.wants(other)))
        .is_some_and(|first| first.id != alert.id)
}

/// Returns the number of the newest transition that is no longer in the log.
fn last_expired(state: &State) -> u64 {
    state
        .alerts
        .transitions
        .get_min()
        .map_or(0, |(first, _)| first.saturating_sub(1))
}

fn has_missed(state: &State, receiver: &Receiver) -> bool {
    receiver.progress.cursor < last_expired(state)
}

/// Returns whether the log is not enough for the receiver to hear of every active alert.
fn needs_sync(state: &State, receiver: &Receiver) -> bool {
    !receiver.progress.is_synced || has_missed(state, receiver)
}
