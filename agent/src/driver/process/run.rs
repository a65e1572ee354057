//! One live process run: its runner's pidfd, its cgroup and its directory.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::env::Env;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::reason::Reason;
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;
use optimus_host::safe_tar::ConfinedDir;
use optimus_runner::{ExitRecord, MaskFile, Masker, Request};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::supervisor::{self, RunnerHandle};
use super::{exec, prepare};
use crate::driver::command::{Command, CommandExit};
use crate::driver::unsaved_files::{self, Wanted};
use crate::driver::{Run, RunEnd, RunError, Stats};
use crate::isolation::ControlGroup;
use crate::metrics::group::CgroupStatFiles;

pub(super) struct ProcessRun {
    env: Env,
    /// `None` if the host has no usable cgroups and the start was allowed without them.
    group: Option<Arc<ControlGroup>>,
    run_dir: PathBuf,
    attempt: u32,
    pid: u32,
    started_at: Timestamp,
    /// Start time on the agent's monotonic clock.
    started: Duration,
    unenforced: Vec<String>,
    pidfd: AsyncFd<OwnedFd>,
    /// The secrets that this agent has given to the runner.
    masker: Mutex<Masker>,
}

impl ProcessRun {
    pub(super) fn new(
        env: Env,
        group: Option<Arc<ControlGroup>>,
        run_dir: PathBuf,
        attempt: u32,
        runner_handle: RunnerHandle,
        unenforced: Vec<String>,
    ) -> io::Result<Self> {
        let RunnerHandle {
            pidfd,
            pid,
            started_at,
            up,
        } = runner_handle;
        let started = env.clock.monotonic().saturating_sub(up);
        // SAFETY: the `OwnedFd` is moved in, so the descriptor stays open and nothing else closes it.
        let pidfd = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }
            .map_err(io::Error::from)?;
        Ok(ProcessRun {
            env,
            group,
            run_dir,
            attempt,
            pid,
            started_at,
            started,
            unenforced,
            pidfd,
            masker: Mutex::default(),
        })
    }

    /// Reads the exit record after the runner has exited. If the runner was killed, kills the remaining processes.
    /// Idempotent.
    async fn collect_exit(&self) -> RunEnd {
        supervisor::reap(self.pidfd.as_fd());
        let group = self.group.clone();
        let run_dir = self.run_dir.clone();
        let read = run_blocking(move || {
            let exit = ExitRecord::read(&run_dir);
            if !matches!(exit, Ok(Some(_)))
                && let Some(group) = group
            {
                group.kill_all();
            }
            exit
        });
        let reason = match read.await {
            Ok(Some(exit)) => supervisor::exit_reason(exit),
            Ok(None) => Reason::ExitUnknown {
                what: "its supervisor was killed".to_owned(),
            },
            Err(error) => Reason::ExitUnknown {
                what: format!("its exit record cannot be read: {error}"),
            },
        };
        RunEnd { reason }
    }

    pub(super) fn with_masker(self, masker: Masker) -> Self {
        *self.masker.lock() = masker;
        self
    }

    async fn send_request(&self, request: Request) -> io::Result<()> {
        let run_dir = self.run_dir.clone();
        run_blocking(move || supervisor::send_request(&run_dir, request)).await
    }
}

impl Drop for ProcessRun {
    /// Reaps the runner if nothing waited for it, as for a cancelled build step.
    fn drop(&mut self) {
        supervisor::reap(self.pidfd.as_fd());
    }
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down with the agent. That says nothing about the run, so never resolve.
        Err(join_error) if join_error.is_cancelled() => std::future::pending().await,
        Err(panicked) => Err(io::Error::other(panicked)),
    }
}

impl Run for ProcessRun {
    fn attempt(&self) -> u32 {
        self.attempt
    }
    fn pid(&self) -> u32 {
        self.pid
    }
    fn started_at(&self) -> Timestamp {
        self.started_at
    }
    fn uptime(&self) -> Duration {
        self.env.clock.monotonic().saturating_sub(self.started)
    }
    fn unenforced(&self) -> Vec<String> {
        self.unenforced.clone()
    }
    fn wait(&self) -> BoxFuture<'_, RunEnd> {
        Box::pin(async {
            // Readiness is not cleared, because a pidfd stays readable. An error means that no event will come, so
            // collect at once.
            drop(self.pidfd.readable().await);
            self.collect_exit().await
        })
    }
    fn stop(&self, signal: i32, grace: Span) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let result = self
                .send_request(Request::Stop {
                    signal,
                    grace_ms: grace.0,
                })
                .await;
            result.map_err(|source| RunError {
                step: "send a stop request to the runner",
                source,
            })
        })
    }
    fn kill(&self) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async {
            // Prefer killing through the runner, which still writes an exit record.
            if let Err(error) = self.send_request(Request::Kill).await {
                tracing::warn!(%error, run_dir = %self.run_dir.display(), "the runner is not responding; killing it too");
                supervisor::kill_runner(self.pidfd.as_fd());
            }
            let Some(group) = self.group.clone() else {
                return Ok(());
            };
            let failed = |source| RunError {
                step: "kill the run's processes",
                source,
            };
            match run_blocking(move || Ok(group.kill_all()))
                .await
                .map_err(failed)?
            {
                true => Ok(()),
                false => Err(failed(io::Error::other(
                    "some processes are still running after SIGKILL",
                ))),
            }
        })
    }
    fn pids(&self) -> Vec<u32> {
        self.group
            .as_ref()
            .map_or_else(|| vec![self.pid], |g| g.pids())
    }
    fn stats(&self) -> Result<Stats, RunError> {
        let failed = |source| RunError {
            step: "read resource usage",
            source,
        };
        let usage = self
            .group
            .as_ref()
            .ok_or_else(|| failed(io::ErrorKind::Unsupported.into()))?
            .usage()
            .map_err(failed)?;
        Ok(Stats {
            cpu: Duration::from_micros(usage.cpu_usec),
            memory: Bytes(usage.memory_current),
            memory_peak: Bytes(usage.memory_peak),
            processes: u32::try_from(usage.pids).unwrap_or(u32::MAX),
        })
    }
    fn group_files(&self) -> Option<CgroupStatFiles> {
        self.group.as_ref().map(|g| g.files())
    }
    fn bind_address(&self) -> Option<std::net::IpAddr> {
        None
    }
    fn unsaved_files(
        &self,
        dir: &str,
        data_since: Option<Timestamp>,
        skipped: &[String],
    ) -> Vec<UnsavedPath> {
        let app = self.run_dir.join(prepare::APP);
        let wanted = data_since.map_or(Wanted::All, |_| Wanted::Data);
        let since = self.started_at.max(data_since.unwrap_or_default());
        unsaved_files::scan(&app, dir, wanted, since, skipped, &self.masker())
    }
    fn written_data(&self, search: &optimus_common::attach::DataSearch) -> Vec<UnsavedPath> {
        let app = self.run_dir.join(prepare::APP);
        let mut found = crate::driver::written_data::at_paths(&app, search);
        if search.databases {
            found.extend(unsaved_files::scan(
                &app,
                &search.dir,
                Wanted::Sqlite,
                search.since,
                &[],
                &self.masker(),
            ));
        }
        found
    }
    fn masker(&self) -> Masker {
        self.masker.lock().clone()
    }
    fn add_masks(&self, secrets: Vec<String>) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let mut masker = self.masker();
            if !masker.add(secrets) {
                return Ok(());
            }
            *self.masker.lock() = masker.clone();
            let run_dir = self.run_dir.clone();
            let sent = run_blocking(move || {
                let _file = MaskFile::write(&run_dir, masker.secrets())?;
                supervisor::send_request(&run_dir, Request::Mask)
            });
            sent.await.map_err(|source| RunError {
                step: "send the secrets to the runner",
                source,
            })
        })
    }
    fn extend_lease(&self, until: Duration) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let until_ms = supervisor::since_boot(until, &*self.env.clock);
            let result = self.send_request(Request::Lease { until_ms }).await;
            result.map_err(|source| RunError {
                step: "send the lease renewal to the runner",
                source,
            })
        })
    }
    fn signal(&self, signal: i32) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let result = self.send_request(Request::Signal { signal }).await;
            result.map_err(|source| RunError {
                step: "send a signal through the runner",
                source,
            })
        })
    }
    fn exec(&self, command: Command) -> BoxFuture<'_, Result<CommandExit, String>> {
        Box::pin(exec::run(&self.run_dir, command))
    }
    fn disk_used(&self) -> Option<Bytes> {
        ConfinedDir::open(&self.run_dir)
            .and_then(|dir| dir.disk_usage(Path::new("tmp")))
            .ok()
            .map(Bytes)
    }
    fn dropped_lines(&self) -> u64 {
        supervisor::dropped_lines(&self.run_dir).unwrap_or(0)
    }
}
