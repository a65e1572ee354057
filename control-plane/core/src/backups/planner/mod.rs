//! Answers "which backup?" for every caller.

mod recovery;
mod restore;

pub(crate) use recovery::complete_until;
pub use recovery::{Candidate, Outage, plan_recovery};
pub use restore::{Refusal, RestorePlan, describe_removal, find_backup, plan_restore, replays_wal};
