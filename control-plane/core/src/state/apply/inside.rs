//! Records an event when a user attaches to a replica.

use super::*;

impl Step<'_> {
    pub(super) fn enter_copy(&mut self, alloc: AllocId, by: &str, what: &str) -> Applied {
        let Some(alloc) = self.state.allocs.get(&alloc) else { return self.unchanged() };
        let subject = alloc.subject();
        self.event(EventKind::CopyEntered, &subject, &entered(by, what), None);
        self.done()
    }
}

/// Formats the event's message, such as ``admin ran `sh` ``.
pub fn entered(by: &str, what: &str) -> String {
    format!("{by} {what}")
}
