//! Backup messages from servers to agents, and between an agent and its backup worker process.
//!
//! A server sends a [`BackupRequest`] that names volumes. The agent resolves their paths and gives its worker a
//! [`WorkerJob`]. The worker reads the job as one line of JSON on stdin and writes one line of JSON per
//! [`BackupEvent`], ending with [`BackupEvent::Done`] or [`BackupEvent::Failed`]. The agent and the worker are the same
//! build, so their messages need no version compatibility. Secrets are passed only in the job.

mod event;
mod finding;
mod inspect;
mod job;
mod rehearsal;
mod request;
mod timeline;

pub use event::*;
pub use finding::*;
pub use inspect::*;
pub use job::*;
pub use rehearsal::*;
pub use request::*;
pub use timeline::*;
