//! Applies changes to webhooks. These emit no events, because delivering such an event would cause another one, without
//! end.

use super::*;
use crate::state::audit::truncate_utf8;
use crate::state::{SecretScope, WEBHOOK_ERROR_MAX, WEBHOOKS_MAX, Webhook, WebhookChange};

impl Applier<'_> {
    pub(super) fn change_webhook(&mut self, change: WebhookChange) -> ApplyResult {
        match change {
            WebhookChange::Set {
                name,
                hook,
                data_key,
            } => {
                let hooks = &self.state.webhooks;
                if !hooks.contains_key(&name) && hooks.len() >= WEBHOOKS_MAX {
                    return too_many("webhooks", WEBHOOKS_MAX as u64);
                }
                if let Some(data_key) = data_key
                    && let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key)
                {
                    return refused;
                }
                let cursor = (self.index, u32::MAX);
                let hook = Webhook {
                    revision: self.index,
                    changed_at: self.at,
                    cursor,
                    last_delivered_at: None,
                    failing: None,
                    ..hook
                };
                self.state.webhooks.insert(name, Arc::new(hook));
                self.done()
            }
            WebhookChange::Remove { name } => match self.state.webhooks.remove(&name) {
                Some(_) => self.done(),
                None => ApplyResult::Refused(CommandError::NoSuchWebhook(name)),
            },
            WebhookChange::Dropped {
                name,
                revision,
                cursor,
                reason,
            } => {
                let hook = self
                    .state
                    .webhooks
                    .get_mut(&name)
                    .filter(|hook| hook.revision == revision);
                let Some(hook) = hook.map(Arc::make_mut) else {
                    return self.unchanged();
                };
                hook.cursor = hook.cursor.max(cursor);
                hook.failing = None;
                super::notifications::count_dropped(&mut hook.dropped, self.at, reason);
                self.done()
            }
            WebhookChange::Progress {
                name,
                revision,
                cursor,
                failed,
                attempted,
            } => {
                let at = self.at;
                let hook = self
                    .state
                    .webhooks
                    .get_mut(&name)
                    .filter(|hook| hook.revision == revision);
                let Some(hook) = hook.map(Arc::make_mut) else {
                    return self.unchanged();
                };
                match failed {
                    Some(mut error) => {
                        truncate_utf8(&mut error, WEBHOOK_ERROR_MAX);
                        let since = hook.failing.as_ref().map_or(at, |(since, _)| *since);
                        hook.failing = Some((since, error));
                    }
                    None => {
                        hook.cursor = hook.cursor.max(cursor);
                        if attempted {
                            hook.last_delivered_at = Some(at);
                            hook.failing = None;
                        }
                    }
                }
                self.done()
            }
        }
    }
}
