//! The backup interface used by the rest of Optimus. Only [`crate::restic`] knows which library implements it.

use std::sync::Arc;

use optimus_common::backup::{Answer, Backup, Copying, Failure, FailureKind, Made, Part, Restore, Restored, Snapshot, Task, Usage};
use optimus_common::time::{Span, Timestamp};

use crate::source::Counters;

/// An open repository. A method that fails leaves existing data unchanged.
pub trait Engine: Send {
    /// Creates a snapshot of all requested sources, or no snapshot at all.
    fn backup(&self, order: &Backup) -> Result<Made, Failure>;
    fn snapshots(&self) -> Result<Vec<Snapshot>, Failure>;
    fn list(&self, snapshot: &str, path: &str) -> Result<Answer, Failure>;
    /// Restores the requested paths. Files that cannot be restored are skipped and listed in the failure, and the rest
    /// is written.
    fn restore(&self, order: &Restore) -> Result<Restored, Failure>;
    fn check(&self, part: Option<Part>) -> Result<Answer, Failure>;
    /// Removes snapshots and, after `hold`, the data that only they needed. If no snapshot remains, the data is kept
    /// unless `last` is set.
    fn let_go(&self, snapshots: &[String], hold: Span, last: bool) -> Result<Answer, Failure>;
    /// Like [`Engine::forget_and_prune`], for when some snapshots remain.
    fn forget(&self, snapshots: &[String], hold: Span) -> Result<Answer, Failure> {
        self.let_go(snapshots, hold, false)
    }
    /// Removes the files of a WAL stored in the repository that backups from `oldest` onwards do not need.
    fn trim_log(&self, name: &str, oldest: Timestamp) -> Result<(), Failure>;
    fn usage(&self) -> Result<Usage, Failure>;
    /// Copies snapshots to another repository, each one atomically. Skips those that the target already has and those
    /// that this repository lacks.
    fn copy(&self, order: &Copying) -> Result<Answer, Failure>;
    fn counters(&self) -> Arc<Counters>;
}

/// Runs one task.
pub fn perform(engine: &dyn Engine, task: &Task) -> Result<Answer, Failure> {
    // Cancelled work does not know why it was cancelled, so prefer the recorded reason.
    work_on(engine, task).map_err(|failure| engine.counters().given_up().unwrap_or(failure))
}

fn work_on(engine: &dyn Engine, task: &Task) -> Result<Answer, Failure> {
    match task {
        Task::Backup(order) => engine.backup(order).map(Answer::Backup),
        Task::Snapshots => engine.snapshots().map(Answer::Snapshots),
        Task::List { snapshot, path } => engine.list(snapshot, path),
        Task::Restore(order) => engine.restore(order).map(Answer::Restored),
        Task::Check { part } => engine.check(*part),
        Task::Forget { snapshots, hold, log, last } => {
            let forgotten = engine.let_go(snapshots, *hold, *last)?;
            if let Some((name, oldest)) = log {
                let _ = engine.trim_log(name, *oldest); // retried on the next prune
            }
            Ok(forgotten)
        }
        Task::Usage => engine.usage().map(Answer::Usage),
        Task::Copy(order) => engine.copy(order),
        Task::Take(_) => Err(Failure::new(FailureKind::Refused, "for a log no repository is opened")),
    }
}
