//! Lease enforcement for exclusive containers. The engine knows nothing of leases, so a separate runner process, the
//! watchdog, kills the container at expiry even if the agent is down.

use std::fs::File;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::reason::Reason;
use optimus_runner::{GATE_FILE, Request, StartFile};

use super::Shared;
use super::run::run_blocking;
use crate::data_dir::make_dir;
use crate::driver::process::supervisor::{self, RunDirState};
use crate::driver::{Run, RunEnd, StartError, StartRequest, process};

/// The watchdog's directory, inside the run directory.
pub const WATCHDOG_DIR: &str = "lease";
/// Name of the start step that fails if the watchdog cannot start.
pub(super) const STEP: &str = "start the lease watchdog";
/// Exit status that engines report for SIGKILL.
const KILLED: i32 = 128 + libc::SIGKILL;
/// Maximum time for the engine to notice that a container has exited, and the polling interval meanwhile.
const EXIT_NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The runner process that enforces a container's lease.
pub(super) enum LeaseWatchdog {
    Running(Arc<dyn Run>),
    /// The watchdog had already exited, for this reason, when this agent started.
    Exited(Reason),
}

impl LeaseWatchdog {
    /// Waits for the watchdog to exit and returns the reason: [`Reason::LeaseEnded`], [`Reason::Exited`] if it was told
    /// to stop, or another reason if it was killed.
    pub async fn wait(&self) -> Reason {
        match self {
            LeaseWatchdog::Running(run) => run.wait().await.reason,
            LeaseWatchdog::Exited(reason) => reason.clone(),
        }
    }

    /// Stops the watchdog, which also kills what remains of the container.
    pub async fn stop(&self) -> Reason {
        if let LeaseWatchdog::Running(run) = self
            && let Err(error) = run.kill().await
        {
            tracing::warn!(error = %crate::ledger::error_chain(&error), "failed to stop the lease watchdog");
        }
        self.wait().await
    }
}

/// Refines a container's exit reason with its watchdog's. The engine reports that the container was killed, but not
/// why.
pub(super) fn attribute_exit(ended: RunEnd, watchdog: &Reason) -> RunEnd {
    match ended.reason {
        Reason::Exited { exit }
            if exit.code == Some(KILLED) && matches!(watchdog, Reason::LeaseEnded { .. }) =>
        {
            RunEnd {
                reason: Reason::LeaseEnded { exit },
            }
        }
        reason => RunEnd { reason },
    }
}

/// Returns the path of the gate file. The container mounts it, so it cannot start once the watchdog has removed the
/// file.
pub(super) fn gate(run_dir: &Path) -> PathBuf {
    run_dir.join(WATCHDOG_DIR).join(GATE_FILE)
}

/// Creates the gate file. Blocking.
pub(super) fn make_gate(run_dir: &Path) -> io::Result<()> {
    make_dir(&run_dir.join(WATCHDOG_DIR))?;
    File::create(gate(run_dir)).map(drop)
}

impl Shared {
    /// Starts the watchdog for a container that is created but not started. `id` is the engine's container id. Returns
    /// `None` if the run needs no lease.
    pub(super) async fn start_watchdog(
        &self,
        request: &StartRequest,
        id: &str,
    ) -> Result<Option<LeaseWatchdog>, StartError> {
        let Some(lease) = request.lease.clone() else {
            return Ok(None);
        };
        if !rustix::process::geteuid().is_root() {
            return Err(StartError::step(
                STEP,
                "the agent must run as root to kill a container without the container engine",
            ));
        }
        let alloc = request.alloc.id;
        let attempt = request.attempt;
        let start = StartFile {
            alloc: alloc.to_string(),
            attempt,
            container: Some(id.to_owned()),
            ..StartFile::default()
        };
        let dir = self.run_dir(alloc, attempt).join(WATCHDOG_DIR);
        let watchdog_dir = dir.clone();
        let runner = self.config.runner.clone();
        let clock = Arc::clone(&self.env.clock);
        let launched = run_blocking(move || {
            let lease_until_ms = Some(supervisor::since_boot(*lease.borrow(), &*clock));
            Ok(supervisor::launch(
                &runner,
                &watchdog_dir,
                &StartFile {
                    lease_until_ms,
                    ..start
                },
            ))
        });
        let supervised = launched
            .await
            .map_err(|error| StartError::step(STEP, error))??;
        let run = process::adopt_runner(self.env.clone(), None, dir, attempt, supervised)
            .map_err(|error| StartError::step(STEP, error))?;
        Ok(Some(LeaseWatchdog::Running(run)))
    }

    /// Forwards lease renewals while the container starts, since the worker can only do so once it has a run. Never
    /// returns.
    pub(super) async fn forward_renewals_during_start<T>(&self, request: &StartRequest) -> T {
        let Some(mut renewals) = request.lease.clone() else {
            return pending().await;
        };
        let dir = self
            .run_dir(request.alloc.id, request.attempt)
            .join(WATCHDOG_DIR);
        while renewals.changed().await.is_ok() {
            let until_ms = supervisor::since_boot(*renewals.borrow_and_update(), &*self.env.clock);
            let dir = dir.clone();
            if let Err(error) =
                run_blocking(move || supervisor::send_request(&dir, Request::Lease { until_ms }))
                    .await
            {
                tracing::warn!(alloc = %request.alloc.id, %error, "failed to forward a lease renewal");
            }
        }
        pending().await
    }

    /// Whether the watchdog can find the processes of a started container. Also true if the container has already
    /// exited, which the engine may report slightly later.
    pub(super) async fn watchdog_can_reach(&self, name: &str, id: &str, pid: u32) -> bool {
        let deadline = self.env.clock.monotonic() + EXIT_NOTICE_TIMEOUT;
        loop {
            if optimus_runner::is_in_container(pid, id)
                || self.inspect(name).await.is_ok_and(|found| {
                    found
                        .state
                        .is_some_and(|state| state.running == Some(false))
                })
            {
                return true;
            }
            if self.env.clock.monotonic() >= deadline {
                return false;
            }
            self.env.clock.sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Recovers the watchdog of an existing attempt. Returns `None` if the attempt had no lease.
    pub(super) async fn recover_watchdog(
        &self,
        alloc: AllocId,
        attempt: u32,
    ) -> Option<LeaseWatchdog> {
        let dir = self.run_dir(alloc, attempt).join(WATCHDOG_DIR);
        let watchdog_dir = dir.clone();
        let found = run_blocking(move || {
            Ok(watchdog_dir
                .exists()
                .then(|| supervisor::find(&watchdog_dir)))
        })
        .await;
        let lost = |what: String| LeaseWatchdog::Exited(Reason::ExitUnknown { what });
        Some(match found {
            Ok(None) => return None,
            Ok(Some(RunDirState::Alive(supervised))) => {
                match process::adopt_runner(self.env.clone(), None, dir, attempt, supervised) {
                    Ok(run) => LeaseWatchdog::Running(run),
                    Err(error) => lost(error.to_string()),
                }
            }
            Ok(Some(RunDirState::Ended(exit))) => {
                LeaseWatchdog::Exited(supervisor::exit_reason(exit))
            }
            Ok(Some(RunDirState::Lost(what))) => lost(what),
            Ok(Some(RunDirState::Nothing)) => lost("the lease watchdog never started".to_owned()),
            Err(error) => lost(error.to_string()),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::reason::Exit;
    use optimus_common::time::{Span, Timestamp};

    use super::*;

    #[test]
    fn container_killed_by_watchdog_is_reported_as_lease_ended() {
        let exit = |code| Exit {
            code: Some(code),
            signal: None,
            oom: None,
            at: Timestamp(1),
            ran_for: Span(1),
        };
        let reported = |code: i32, watchdog: Reason| {
            attribute_exit(
                RunEnd {
                    reason: Reason::Exited { exit: exit(code) },
                },
                &watchdog,
            )
            .reason
        };
        assert_eq!(
            reported(137, Reason::LeaseEnded { exit: exit(0) }),
            Reason::LeaseEnded { exit: exit(137) }
        );
        assert_eq!(
            reported(3, Reason::LeaseEnded { exit: exit(0) }),
            Reason::Exited { exit: exit(3) },
            "a container that exited on its own keeps its exit reason"
        );
        assert_eq!(
            reported(137, Reason::Exited { exit: exit(0) }),
            Reason::Exited { exit: exit(137) }
        );
    }
}
