//! Applies changes to notification receivers.

use optimus_common::model::alerts::Alert;
use optimus_common::model::notifications::{DroppedMessages, ReceiverKind};

use super::*;
use crate::state::announced_alerts;
use crate::state::audit::truncate_utf8;

impl Applier<'_> {
    pub(super) fn change_receiver(&mut self, change: ReceiverChange) -> ApplyResult {
        match change {
            ReceiverChange::Set {
                name,
                sealed,
                host,
                settings,
                topics,
                data_key,
            } => {
                let previous = self.state.receivers.get(&name).cloned();
                if previous.is_none() && self.state.receivers.len() >= RECEIVERS_MAX {
                    return too_many("notification receivers", RECEIVERS_MAX as u64);
                }
                if let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key) {
                    return refused;
                }
                let start = ReceiverProgress {
                    cursor: self.state.alerts.last_transition(),
                    is_synced: false,
                };
                let mut receiver = Receiver {
                    sealed,
                    host,
                    settings: *settings,
                    topics,
                    revision: self.index,
                    changed_at: self.at,
                    progress: start,
                    last_delivered_at: None,
                    failing: None,
                    dropped: None,
                    owed_resolutions: Default::default(),
                    rerouted_after: None,
                };
                if let Some(previous) = previous {
                    inherit_backlog(self.state, &previous, &mut receiver);
                }
                self.state.receivers.insert(name, Arc::new(receiver));
                self.done()
            }
            ReceiverChange::Remove { name } => match self.state.receivers.remove(&name) {
                Some(_) => self.done(),
                None => ApplyResult::Refused(CommandError::NoSuchReceiver(name)),
            },
            ReceiverChange::Progress {
                name,
                revision,
                progress,
                result,
            } => {
                let at = self.at;
                let alerts = Arc::clone(&self.state.alerts);
                let row = self
                    .state
                    .receivers
                    .get_mut(&name)
                    .filter(|row| row.revision == revision);
                let Some(row) = row.map(Arc::make_mut) else {
                    return self.unchanged();
                };
                row.progress.cursor = row.progress.cursor.max(progress.cursor);
                row.progress.is_synced |= progress.is_synced;
                forget_delivered_resolutions(&alerts, row);
                match result {
                    None => {}
                    Some(DeliveryResult::Delivered) => {
                        row.last_delivered_at = Some(at);
                        row.failing = None;
                    }
                    Some(DeliveryResult::Recovered) => row.failing = None,
                    Some(DeliveryResult::Failed(mut error)) => {
                        truncate_utf8(&mut error, WEBHOOK_ERROR_MAX);
                        row.failing =
                            Some((row.failing.as_ref().map_or(at, |(since, _)| *since), error));
                    }
                    Some(DeliveryResult::Dropped(reason)) => {
                        count_dropped(&mut row.dropped, at, reason);
                        row.failing = None;
                    }
                }
                self.done()
            }
        }
    }

    /// Keeps an announced alert's resolution for the receivers whose routes the alert leaves.
    pub(super) fn keep_resolution(&mut self, old: &Alert, new: &Alert) {
        if !self.state.had(Feature::DeploymentAlerts) {
            return;
        }
        let names: Vec<_> = self
            .state
            .receivers
            .iter()
            .filter(|(_, row)| row.settings.kind != ReceiverKind::Heartbeat)
            .filter(|(_, row)| row.wants(old) && !row.wants(new))
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            if let Some(row) = self.state.receivers.get_mut(&name) {
                Arc::make_mut(row).owed_resolutions.insert(new.id.clone());
            }
        }
    }
}

/// Passes the notifications that a replaced receiver still needs to its replacement.
fn inherit_backlog(state: &State, old: &Receiver, new: &mut Receiver) {
    if old.settings.kind != new.settings.kind {
        return;
    }
    new.owed_resolutions.clone_from(&old.owed_resolutions);
    if old.settings.route == new.settings.route && old.topics == new.topics {
        // Correcting a wrong URL must not lose the notifications that are waiting.
        new.progress = old.progress;
        new.rerouted_after = old.rerouted_after;
    } else if state.had(Feature::DeploymentAlerts) {
        new.rerouted_after = Some(state.alerts.last_transition());
        let active = announced_alerts(state, old);
        new.owed_resolutions
            .extend(active.map(|alert| alert.id.clone()));
        for (&number, transition) in state.alerts.transitions.range(old.progress.cursor + 1..) {
            if old.accepts(number, &transition.alert) {
                new.owed_resolutions.insert(transition.alert.id.clone());
                new.progress.cursor = new.progress.cursor.min(number - 1);
            }
        }
    }
}

/// Bounds the owed resolutions by the active alerts and the undelivered transitions.
fn forget_delivered_resolutions(alerts: &Alerts, receiver: &mut Receiver) {
    if receiver.owed_resolutions.is_empty() {
        return;
    }
    let waiting = alerts
        .transitions
        .range(receiver.progress.cursor + 1..)
        .map(|(_, row)| row.alert.id.as_str());
    let active = alerts.active.values().map(|row| row.alert.id.as_str());
    let open: std::collections::BTreeSet<&str> = waiting.chain(active).collect();
    receiver
        .owed_resolutions
        .retain(|id| open.contains(id.as_str()));
}

pub(super) fn count_dropped(
    dropped: &mut Option<DroppedMessages>,
    at: Timestamp,
    mut reason: String,
) {
    truncate_utf8(&mut reason, WEBHOOK_ERROR_MAX);
    let count = dropped.as_ref().map_or(0, |dropped| dropped.count) + 1;
    *dropped = Some(DroppedMessages {
        count,
        last_at: at,
        last_reason: reason,
    });
}
