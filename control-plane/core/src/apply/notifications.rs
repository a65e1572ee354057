//! Applies changes to notification receivers.

use optimus_common::model::notifications::DroppedMessages;

use super::*;
use crate::state::audit::truncate_utf8;

impl Applier<'_> {
    pub(super) fn change_receiver(&mut self, change: ReceiverChange) -> ApplyResult {
        match change {
            ReceiverChange::Set {
                name,
                sealed,
                host,
                settings,
                data_key,
            } => {
                let previous = self.state.receivers.get(&name).cloned();
                if previous.is_none() && self.state.receivers.len() >= RECEIVERS_MAX {
                    return too_many("notification receivers", RECEIVERS_MAX as u64);
                }
                if let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key) {
                    return refused;
                }
                // Correcting a wrong URL must not lose the notifications that are waiting.
                let previous = previous.filter(|row| {
                    row.settings.kind == settings.kind && row.settings.route == settings.route
                });
                let start = ReceiverProgress {
                    cursor: self.state.alerts.last_transition(),
                    is_synced: false,
                };
                let receiver = Receiver {
                    sealed,
                    host,
                    settings: *settings,
                    revision: self.index,
                    changed_at: self.at,
                    progress: previous.map_or(start, |row| row.progress),
                    last_delivered_at: None,
                    failing: None,
                    dropped: None,
                };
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
