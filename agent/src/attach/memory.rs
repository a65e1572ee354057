//! Detects that a command's replica ran out of memory, which an exit status alone does not show.

use std::path::PathBuf;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::attach::AttachExit;
use optimus_common::reason::Reason;

use crate::driver::Run;

/// How long to wait for the end of a replica that may have been killed together with the command.
const END_WAIT: Duration = Duration::from_secs(2);

/// What the kernel killed.
pub(super) enum OomKill {
    /// The command or one of its children. The replica still runs.
    Command,
    Replica {
        limit: Bytes,
    },
}

/// The number of OOM kills in a run's cgroup before a command started.
pub(super) struct OomWatch {
    file: PathBuf,
    before: u64,
}

impl OomWatch {
    /// Returns `None` if the run has no memory cgroup.
    pub fn start(run: &dyn Run) -> Option<Self> {
        let file = run.group_files()?.oom?;
        let before = optimus_runner::oom_kills(&std::fs::read_to_string(&file).ok()?);
        Some(OomWatch { file, before })
    }

    /// Returns the OOM kill that happened while the command ran, if any.
    pub async fn finish(self, run: &dyn Run, exit: &AttachExit) -> Option<OomKill> {
        // The file disappears with the replica.
        let text = std::fs::read_to_string(&self.file).ok();
        let has_kills = text.is_some_and(|text| optimus_runner::oom_kills(&text) > self.before);
        let was_killed = matches!(
            exit,
            AttachExit::Error(_) | AttachExit::Signal(libc::SIGKILL) | AttachExit::Code(137)
        );
        let may_have_ended = was_killed && !run.pids().contains(&run.pid());
        if !has_kills && !may_have_ended {
            return None;
        }
        match tokio::time::timeout(END_WAIT, run.wait())
            .await
            .map(|end| end.reason)
        {
            Ok(Reason::OutOfMemory { oom, .. }) => Some(OomKill::Replica { limit: oom.limit }),
            _ => has_kills.then_some(OomKill::Command),
        }
    }
}
