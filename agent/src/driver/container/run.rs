//! One live container: the task that follows its logs and waits for its exit, and the operations on it.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bollard::query_parameters::{
    KillContainerOptionsBuilder, LogsOptionsBuilder, WaitContainerOptionsBuilder,
};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::env::Env;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::reason::Reason;
use optimus_common::spec::ResolvedImage;
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;
use optimus_runner::{Masker, signal_recipients};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::engine::{CALL_TIMEOUT, Engine, EngineError, EngineState};
use super::lease::{self, LeaseWatchdog};
use super::mask_store::MaskStore;
use super::output::{LineEnd, OutputStore};
use super::record::{self, END_FILE, EndRecord};
use super::{cgroup, exec, exit_status, written};
use crate::driver::command::{Command, CommandExit};
use crate::driver::unsaved_files::{self, Wanted};
use crate::driver::{Run, RunEnd, RunError, Stats};
use crate::isolation::{ControlGroup, cgroup_of};
use crate::metrics::group::CgroupStatFiles;

/// Maximum number of log messages per write.
const BATCH_MAX: usize = 256;
/// Time to wait for more messages before writing a batch. The engine sends each line separately and each write costs
/// two thread switches, which limits unbatched writes to 600 lines per second on a busy host.
const BATCH_WINDOW: Duration = Duration::from_millis(20);
/// Time for which an incomplete line waits for its remainder.
const PARTIAL_LINE_WAIT: Duration = Duration::from_secs(1);
/// Delay before a broken log stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// Timeout for collecting the remaining logs after the exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before a log write is retried on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// While the engine is down, a container counts as ended after it has had no processes for this long.
const GONE_AFTER: Duration = Duration::from_secs(20);
const GONE_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ContainerRun {
    pub env: Env,
    pub engine: Arc<Engine>,
    pub alloc: AllocId,
    pub attempt: u32,
    pub name: String,
    pub run_dir: PathBuf,
    /// `None` if the container's cgroup is not visible to the agent.
    pub group: Option<Arc<ControlGroup>>,
    pub memory_limit: Bytes,
    pub pid: u32,
    /// The image's stop signal, which replaces the default signal.
    pub stop_signal: Option<i32>,
    pub bind: Option<IpAddr>,
    pub started_at: Timestamp,
    /// Start time on the agent's monotonic clock.
    pub started: Duration,
    pub unenforced: Vec<String>,
    pub uncovered_volumes: Vec<String>,
    pub image: Option<Box<ResolvedImage>>,
    /// Whether the engine has been unavailable since the container was last seen running.
    pub lost_engine: AtomicBool,
    pub ended: watch::Sender<Option<RunEnd>>,
    pub dropped: AtomicU64,
    /// The reason the container's state is currently unknown.
    pub degraded: Mutex<Option<Reason>>,
    /// Cancelled when the driver closes.
    pub close: CancellationToken,
    /// Volume locks. Released explicitly at exit, because references to the run may outlive it.
    pub volume_locks: Mutex<Vec<File>>,
    /// Lease watchdog of an exclusive allocation.
    pub watchdog: Option<LeaseWatchdog>,
    pub masks: Arc<MaskStore>,
}

impl ContainerRun {
    /// Follows the container until it exits, writing its logs to `store`.
    pub async fn watch(self: Arc<Self>, store: OutputStore) {
        let mut store = store;
        let ended = loop {
            let lost = tokio::select! {
                () = self.close.cancelled() => return,
                _ = self.engine.until_up() => None,
                ended = self.gone_without_engine() => Some(ended),
            };
            if let Some(ended) = lost {
                break ended;
            }
            self.set_degraded(None);
            store = match self.follow_and_wait(store).await {
                Some(store) => store,
                None => return, // closing
            };
            match self.check_exit().await {
                Ok(Some(ended)) => {
                    store = match self.drain_output(store).await {
                        Some(store) => store,
                        None => return,
                    };
                    drop(store);
                    break ended;
                }
                Ok(None) => self.lost_engine.store(false, Ordering::Relaxed),
                Err(error) => {
                    self.lost_engine.store(true, Ordering::Relaxed);
                    tracing::debug!(alloc = %self.alloc, %error, "failed to inspect a container")
                }
            }
            if let EngineState::Down(why) = self.engine.state() {
                self.set_degraded(Some(Reason::EngineDown { error: why }));
            }
            tokio::select! {
                () = self.close.cancelled() => return,
                () = self.env.clock.sleep(RECONNECT_DELAY) => {}
            }
        };
        let ended = match &self.watchdog {
            Some(watchdog) => lease::attribute_exit(ended, &watchdog.stop().await),
            None => ended,
        };
        let run_dir = self.run_dir.clone();
        let end = EndRecord {
            reason: ended.reason.clone(),
        };
        let masks = Arc::clone(&self.masks);
        let written =
            run_blocking(move || record::write(&run_dir, END_FILE, &end).map(|()| masks.remove()))
                .await;
        if let Err(error) = written {
            tracing::warn!(alloc = %self.alloc, %error, "failed to record a container's exit");
        }
        self.volume_locks.lock().clear();
        self.ended.send_replace(Some(ended));
    }

    /// Kills the container if its watchdog was killed, since nothing would then enforce the lease.
    pub async fn kill_if_watchdog_dies(self: Arc<Self>) {
        let Some(watchdog) = &self.watchdog else {
            return;
        };
        let mut ended = self.ended.subscribe();
        let end = async {
            let Reason::ExitUnknown { what } = watchdog.wait().await else {
                return;
            };
            if matches!(self.check_exit().await, Ok(Some(_))) {
                return; // both have ended, for example in a host reboot
            }
            tracing::error!(alloc = %self.alloc, what, "a container's lease watchdog died; killing the container");
            while let Err(error) = self.kill_all().await {
                tracing::warn!(alloc = %self.alloc, error = %crate::ledger::error_chain(&error), "failed to kill the container");
                self.env.clock.sleep(GONE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = ended.wait_for(Option::is_some) => {}
            () = self.close.cancelled() => {}
            () = end => {}
        }
    }

    /// Follows the logs until the container exits, the engine goes down or the driver closes.
    async fn follow_and_wait(&self, store: OutputStore) -> Option<OutputStore> {
        let Ok(up) = self.engine.connection() else {
            return Some(store);
        };
        let stop = self.close.child_token();
        let wait_for_end = async {
            let options = WaitContainerOptionsBuilder::default()
                .condition("not-running")
                .build();
            let exited = async {
                // Podman 4.3 keeps a core busy for as long as a wait request is open, so the kernel is asked first.
                if let Some(process) = Box::pin(self.main_process()).await {
                    self.record_layer().await;
                    let _ = process.readable().await;
                }
                let mut wait = std::pin::pin!(up.docker.wait_container(&self.name, Some(options)));
                let _ = wait.next().await; // the container is inspected afterwards
            };
            tokio::select! {
                () = exited => {}
                () = self.engine.until_down() => {}
                () = stop.cancelled() => {}
            }
            stop.cancel();
        };
        let follow = async {
            let mut store = store;
            loop {
                store = self.copy_output(store, true, &stop).await?;
                tokio::select! {
                    () = self.env.clock.sleep(RECONNECT_DELAY) => {}
                    () = stop.cancelled() => return Some(store),
                }
            }
        };
        let ((), store) = tokio::join!(wait_for_end, follow);
        store.filter(|_| !self.close.is_cancelled())
    }

    /// Opens a pidfd of the main process, which becomes readable when it exits. Returns `None` if the process has
    /// ended or is not visible to the agent.
    async fn main_process(&self) -> Option<AsyncFd<OwnedFd>> {
        let id = self.engine.inspect(&self.name).await.ok()?.id?;
        let pid = self.pid;
        let pidfd = pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()?;
        // After a reboot, the recorded pid may belong to another process.
        let is_ours = run_blocking(move || Ok(cgroup::find(&id, pid).is_some())).await;
        if !is_ours.unwrap_or(false) {
            return None;
        }
        // SAFETY: the descriptor is owned, so it stays open for as long as it is registered.
        unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }.ok()
    }

    async fn record_layer(&self) {
        let (run_dir, pid) = (self.run_dir.clone(), self.pid);
        if let Err(error) = run_blocking(move || written::record_layer(&run_dir, pid)).await {
            tracing::debug!(alloc = %self.alloc, %error, "failed to record a container's layer");
        }
    }

    /// Collects the remaining logs of an exited container.
    async fn drain_output(&self, store: OutputStore) -> Option<OutputStore> {
        let stop = self.close.child_token();
        let copied = self.copy_output(store, false, &stop);
        let time_out = async {
            self.env.clock.sleep(DRAIN_TIMEOUT).await;
            stop.cancel();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            store = copied => store,
            () = time_out => None, // unreachable: `copied` finishes first
        }
    }

    /// Copies logs from the engine, starting at the store's checkpoint, until the stream ends or `stop` is cancelled.
    /// Never stops in the middle of a batch. Returns `None` if the runtime is shutting down.
    async fn copy_output(
        &self,
        mut store: OutputStore,
        follow: bool,
        stop: &CancellationToken,
    ) -> Option<OutputStore> {
        let Ok(up) = self.engine.connection() else {
            return Some(store);
        };
        let since = store.resume();
        let options = LogsOptionsBuilder::default()
            .follow(follow)
            .stdout(true)
            .stderr(true)
            .timestamps(true)
            .since(since)
            .build();
        let mut messages = std::pin::pin!(up.docker.logs(&self.name, Some(options)).fuse());
        loop {
            let first = tokio::select! {
                biased;
                () = stop.cancelled() => return Some(store),
                first = messages.next() => first,
                () = self.env.clock.sleep(PARTIAL_LINE_WAIT), if store.has_partial_lines() => {
                    store.end_partial_lines(LineEnd::Cut);
                    store = self.flush(store, stop).await?;
                    continue;
                }
            };
            let Some(first) = first else {
                // A stream that is followed is opened again, and then has the rest of the line.
                if !follow {
                    store.end_partial_lines(LineEnd::EndOfOutput);
                }
                return self.flush(store, stop).await;
            };
            let mut batch = vec![first];
            let mut batch_timeout = self.env.clock.sleep(BATCH_WINDOW);
            while batch.len() < BATCH_MAX {
                tokio::select! {
                    biased;
                    message = messages.next() => match message {
                        Some(message) => batch.push(message),
                        None => break, // the next read sees the end of the stream again
                    },
                    () = &mut batch_timeout => break,
                }
            }
            store.set_masker(self.masks.masker());
            let mut broken = false;
            for message in batch {
                match message {
                    Ok(message) if !broken => store.push(&message),
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(alloc = %self.alloc, %error, "a container's log stream was interrupted");
                        broken = true;
                    }
                }
            }
            store = self.flush(store, stop).await?;
            if broken {
                return Some(store);
            }
        }
    }

    /// Flushes the store, retrying while the disk is full. The engine keeps buffering meanwhile.
    async fn flush(&self, mut store: OutputStore, stop: &CancellationToken) -> Option<OutputStore> {
        let mut full = false;
        loop {
            let written = run_blocking(move || {
                let result = store.flush();
                Ok((store, result))
            });
            let (returned_store, result) = written.await.ok()?;
            store = returned_store;
            let Err(error) = result else {
                if full {
                    tracing::info!(alloc = %self.alloc, "resumed writing container logs");
                }
                return Some(store);
            };
            if !full {
                full = true;
                tracing::warn!(alloc = %self.alloc, %error, "failed to write container logs; retrying");
            }
            tokio::select! {
                () = self.env.clock.sleep(DISK_FULL_RETRY_DELAY) => {}
                () = stop.cancelled() => {
                    self.dropped.fetch_add(store.pending_lines(), Ordering::Relaxed);
                    return Some(store);
                }
            }
        }
    }

    /// Inspects the container and returns how it ended, or `None` while it runs.
    async fn check_exit(&self) -> Result<Option<RunEnd>, EngineError> {
        match self.engine.inspect(&self.name).await {
            Ok(found) => {
                Ok(
                    exit_status::exit_reason(&found, self.group.as_deref(), self.memory_limit)
                        .map(|reason| RunEnd { reason }),
                )
            }
            Err(error) if error.is_not_found() => {
                let what = "the container was removed outside Optimus".to_owned();
                Ok(Some(RunEnd {
                    reason: Reason::ExitUnknown { what },
                }))
            }
            Err(error) => Err(error),
        }
    }

    /// While the engine is down, reports that as the run's reason. Resolves once the container has had no processes for
    /// `GONE_AFTER`.
    async fn gone_without_engine(&self) -> RunEnd {
        self.env.clock.sleep(RECONNECT_DELAY).await; // the engine is usually up
        let mut empty_since = None;
        loop {
            if let EngineState::Down(error) = self.engine.state() {
                let down = Reason::EngineDown { error };
                self.set_degraded(Some(down.clone()));
                let now = self.env.clock.monotonic();
                match self.is_empty().await {
                    true => {
                        let since = *empty_since.get_or_insert(now);
                        if now.saturating_sub(since) >= GONE_AFTER {
                            return RunEnd { reason: down };
                        }
                    }
                    false => empty_since = None,
                }
            }
            self.env.clock.sleep(GONE_POLL_INTERVAL).await;
        }
    }

    async fn is_empty(&self) -> bool {
        let group = self.group.clone();
        let pid = self.pid;
        let checked = run_blocking(move || {
            Ok(match group {
                Some(group) => group.pids().is_empty(),
                None => !Path::new(&format!("/proc/{pid}")).exists(),
            })
        });
        checked.await.unwrap_or(false)
    }

    fn set_degraded(&self, reason: Option<Reason>) {
        *self.degraded.lock() = reason;
    }

    /// Signals the programs of a wrapper shell directly, because the engine has no API for it. Signals the main process
    /// if there are none, or if the agent cannot reach them.
    async fn signal_program(&self, signal: i32) -> Result<(), EngineError> {
        let group = self.group.clone();
        let main = self.pid;
        let sent = run_blocking(move || {
            let mut recipients = signal_recipients(main, signal);
            // The cgroup proves that the pids belong to this container.
            let members = group.map(|group| group.pids()).unwrap_or_default();
            recipients.retain(|pid| members.contains(pid));
            let mut sent = false;
            for pid in recipients {
                // SAFETY: kill takes no pointers, and the pid is a positive one from the cgroup.
                sent |= unsafe { libc::kill(pid.cast_signed(), signal) } == 0;
            }
            Ok(sent)
        })
        .await;
        if sent.unwrap_or(false) {
            return Ok(());
        }
        self.signal(signal).await
    }

    /// Signals the main process through the engine, or directly if the engine is unavailable.
    async fn signal(&self, signal: i32) -> Result<(), EngineError> {
        let name = self.name.clone();
        let options = KillContainerOptionsBuilder::default()
            .signal(&signal.to_string())
            .build();
        match self
            .engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.kill_container(&name, Some(options)).await
            })
            .await
        {
            // The container is not running or does not exist.
            Err(EngineError::Refused {
                status: 404 | 409, ..
            }) => Ok(()),
            Err(error) if error.is_unavailable() => {
                self.signal_directly(signal).await.map_err(|_| error)
            }
            other => other,
        }
    }

    /// Signals the main process without the engine, unless it has ended. Its end takes the whole pid namespace with it.
    ///
    /// The rest of the cgroup is left alone. Podman's monitor process is in it, and if that is killed before it records
    /// the exit, Podman reports the container as running for ever.
    async fn signal_directly(&self, signal: i32) -> io::Result<()> {
        // The cgroup proves that the pid has not been reused.
        let group = self
            .group
            .clone()
            .filter(|_| self.pid != 0)
            .ok_or_else(|| io::Error::other("its main process is unknown"))?;
        let pid = self.pid;
        run_blocking(move || {
            // SAFETY: kill takes no pointers, and the pid is a positive one from the cgroup.
            if group.pids().contains(&pid) && unsafe { libc::kill(pid.cast_signed(), signal) } != 0
            {
                let error = io::Error::last_os_error();
                return if error.raw_os_error() == Some(libc::ESRCH) {
                    Ok(())
                } else {
                    Err(error)
                };
            }
            Ok(())
        })
        .await
    }

    /// Kills the container, directly if the engine fails. Podman answers 500 for a container that has just exited.
    async fn kill_all(&self) -> Result<(), RunError> {
        let Err(error) = self.signal(libc::SIGKILL).await else {
            return Ok(());
        };
        let killed = self.signal_directly(libc::SIGKILL).await;
        killed.map_err(|direct| RunError {
            step: "kill the container",
            source: io::Error::other(format!("{error}, and {direct}")),
        })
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

/// The [`Run`] implementation for a container.
pub(super) struct ContainerHandle(pub Arc<ContainerRun>);

impl Run for ContainerHandle {
    fn attempt(&self) -> u32 {
        self.0.attempt
    }
    fn pid(&self) -> u32 {
        self.0.pid
    }
    fn started_at(&self) -> Timestamp {
        self.0.started_at
    }
    fn uptime(&self) -> Duration {
        self.0.env.clock.monotonic().saturating_sub(self.0.started)
    }
    fn unenforced(&self) -> Vec<String> {
        self.0.unenforced.clone()
    }
    fn uncovered_volumes(&self) -> Vec<String> {
        self.0.uncovered_volumes.clone()
    }
    fn image(&self) -> Option<Box<ResolvedImage>> {
        self.0.image.clone()
    }
    fn was_unsupervised(&self) -> bool {
        self.0.lost_engine.load(Ordering::Relaxed)
    }
    fn wait(&self) -> BoxFuture<'_, RunEnd> {
        let mut ended = self.0.ended.subscribe();
        Box::pin(async move {
            match ended.wait_for(Option::is_some).await.map(|e| e.clone()) {
                Ok(Some(ended)) => ended,
                _ => std::future::pending().await, // the sender is in the run that is borrowed
            }
        })
    }
    fn stop(&self, signal: i32, grace: Span) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let signal = self
                .0
                .stop_signal
                .filter(|_| signal == libc::SIGTERM)
                .unwrap_or(signal);
            let signalled = self.0.signal_program(signal).await;
            signalled.map_err(|e| RunError {
                step: "stop the container",
                source: io::Error::other(e),
            })?;
            let run = Arc::clone(&self.0);
            let mut ended = self.0.ended.subscribe();
            let env = self.0.env.clone();
            env.spawn.spawn(
                "container-grace",
                Box::pin(async move {
                    tokio::select! {
                        _ = ended.wait_for(Option::is_some) => return,
                        () = run.close.cancelled() => return,
                        () = run.env.clock.sleep(grace.as_duration()) => {}
                    }
                    if let Err(error) = run.kill_all().await {
                        tracing::warn!(alloc = %run.alloc, error = %crate::ledger::error_chain(&error), "failed to kill a container after its grace period");
                    }
                }),
            );
            Ok(())
        })
    }
    fn kill(&self) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(self.0.kill_all())
    }
    fn pids(&self) -> Vec<u32> {
        self.0
            .group
            .as_ref()
            .map_or_else(|| vec![self.0.pid], |g| g.pids())
    }
    fn stats(&self) -> Result<Stats, RunError> {
        let failed = |source| RunError {
            step: "read resource usage",
            source,
        };
        let group = self
            .0
            .group
            .as_ref()
            .ok_or_else(|| failed(io::ErrorKind::Unsupported.into()))?;
        let usage = group.usage().map_err(failed)?;
        Ok(Stats {
            cpu: Duration::from_micros(usage.cpu_usec),
            memory: Bytes(usage.memory_current),
            memory_peak: Bytes(usage.memory_peak),
            processes: u32::try_from(usage.pids).unwrap_or(u32::MAX),
        })
    }
    fn group_files(&self) -> Option<CgroupStatFiles> {
        // Prefer the engine's cgroup to the agent's above it: a parent lists no processes, and on v1 it counts no I/O.
        let outer = self.0.group.as_ref()?;
        let is_inside = |own: &ControlGroup| {
            Path::new(own.path()).starts_with(outer.path().trim_start_matches('/'))
        };
        Some(
            cgroup_of(self.0.pid)
                .filter(is_inside)
                .map_or_else(|| outer.files(), |own| own.files()),
        )
    }
    fn bind_address(&self) -> Option<IpAddr> {
        self.0.bind
    }
    fn dropped_lines(&self) -> u64 {
        self.0.dropped.load(Ordering::Relaxed)
    }
    fn degraded_reason(&self) -> Option<Reason> {
        self.0.degraded.lock().clone()
    }
    fn unsaved_files(
        &self,
        _dir: &str,
        data_since: Option<Timestamp>,
        skipped: &[String],
    ) -> Vec<UnsavedPath> {
        let mounts =
            std::fs::read_to_string(format!("/proc/{}/mountinfo", self.0.pid)).unwrap_or_default();
        let Some(since) = data_since else {
            return Vec::new();
        };
        let layer = unsaved_files::writable_layer(&mounts);
        let mut dirs = Vec::from_iter(layer.map(|layer| (layer.to_owned(), PathBuf::new())));
        let copies = self.0.run_dir.join(super::mounts::UPLOADS_DIR);
        dirs.extend(unsaved_files::mounted_uploads(&mounts, &copies));
        let since = since.max(self.0.started_at);
        unsaved_files::scan_container(&dirs, since, skipped, &self.masker())
    }
    fn written_data(&self, search: &optimus_common::attach::DataSearch) -> Vec<UnsavedPath> {
        let process = Path::new("/proc").join(self.0.pid.to_string());
        let mut found = crate::driver::written_data::at_paths(&process.join("root"), search);
        let mounts = std::fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
        if let Some(layer) = unsaved_files::writable_layer(&mounts).filter(|_| search.databases) {
            let databases =
                unsaved_files::scan(layer, "", Wanted::Sqlite, search.since, &[], &self.masker());
            found.extend(databases.into_iter().map(|file| UnsavedPath {
                path: format!("/{}", file.path.reveal()).into(),
                ..file
            }));
        }
        found
    }
    fn masker(&self) -> Masker {
        self.0.masks.masker()
    }
    fn add_masks(&self, secrets: Vec<String>) -> BoxFuture<'_, Result<(), RunError>> {
        let masks = Arc::clone(&self.0.masks);
        Box::pin(async move {
            let added = run_blocking(move || masks.add(secrets)).await;
            added.map_err(|source| RunError {
                step: "save the secrets to mask",
                source,
            })
        })
    }
    fn extend_lease(&self, until: Duration) -> BoxFuture<'_, Result<(), RunError>> {
        match &self.0.watchdog {
            Some(LeaseWatchdog::Running(watchdog)) => watchdog.extend_lease(until),
            _ => Box::pin(std::future::ready(Ok(()))), // the container has already ended or has no lease
        }
    }
    fn signal(&self, signal: i32) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async move {
            let sent = self.0.signal_program(signal).await;
            sent.map_err(|e| RunError {
                step: "signal the container",
                source: io::Error::other(e),
            })
        })
    }
    fn exec(&self, command: Command) -> BoxFuture<'_, Result<CommandExit, String>> {
        Box::pin(exec::run_command(&self.0, command))
    }
}
