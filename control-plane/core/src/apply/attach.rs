//! Records an event when a user attaches to a replica.

use super::*;

impl Applier<'_> {
    pub(super) fn record_attach(&mut self, alloc: AllocId, by: &str, action: &str) -> ApplyResult {
        let Some(alloc) = self.state.allocs.get(&alloc) else {
            return self.unchanged();
        };
        let subject = alloc.subject();
        self.event(
            EventKind::ReplicaAttached,
            &subject,
            &attach_message(by, action),
            None,
        );
        self.done()
    }
}

/// Formats the event's message, such as ``admin ran `sh` ``.
pub fn attach_message(by: &str, action: &str) -> String {
    format!("{by} {action}")
}
