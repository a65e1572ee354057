//! I10: every request that got a response has exactly one audit record, in the order of application, and the hash chain
//! of the records is intact.

use optimus_common::ids::RequestId;
use optimus_core::state::Feature;

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct Audited {
    /// Requests that were applied or rejected, each listed once.
    answered: Vec<RequestId>,
    /// Position up to which requests have been counted. Other servers apply the same entries.
    checked: (u64, usize),
}

impl Invariant for Audited {
    fn name(&self) -> &'static str {
        "audited (I10)"
    }

    fn on(&mut self, event: &Event<'_>, _: &Model) -> Result<(), String> {
        match *event {
            Event::Applied {
                index,
                n,
                proposal,
                before,
                after,
                ..
            } if (index, n) > self.checked => {
                self.checked = (index, n);
                // Clusters below this version have no audit log.
                let has_audit_log = before.cluster_version() >= Feature::Audit.level();
                let fresh = |id: &RequestId| {
                    has_audit_log
                        && !before.requests.contains_key(id)
                        && after.requests.contains_key(id)
                };
                let request = proposal.request.as_ref().map(|(id, _)| *id).filter(fresh);
                self.answered.extend(request);
                let rows = (before.audit.newest, after.audit.newest);
                if rows.1 != rows.0 + u64::from(request.is_some()) {
                    return Err(format!(
                        "the newest row was {} before and {} after request {request:?} at {index}",
                        rows.0, rows.1
                    ));
                }
                Ok(())
            }
            Event::End(end) => {
                // Checking one server is enough: `converged` ensures that all have the same state.
                let Some((server, state)) = end.states.first_key_value() else {
                    return Ok(());
                };
                if let Some(row) = state.audit.broken_at() {
                    return Err(format!("the chain of server {server} breaks at row {row}"));
                }
                let recorded = state
                    .audit
                    .rows
                    .values()
                    .map(|row| row.entry.actor.request.clone());
                if self.answered.is_empty()
                    || !recorded.eq(self.answered.iter().map(|id| id.0.to_string()))
                {
                    let rows = state.audit.rows.len();
                    let answered = self.answered.len();
                    return Err(format!(
                        "server {server} has {rows} rows, which are not those of the {answered} requests answered"
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
