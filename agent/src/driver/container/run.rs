//! One live container: the task that follows its logs and waits for its exit, and the operations on it.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bollard::query_parameters::{KillContainerOptionsBuilder, LogsOptionsBuilder, WaitContainerOptionsBuilder};
use futures_util::StreamExt;
use optimus_common::AllocId;
use optimus_common::env::Env;
use optimus_common::reason::Reason;
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::engine::{CALL_MAX, Engine, EngineError, State};
use super::lease::{self, Keeper};
use super::output::Store;
use super::record::{self, END_FILE, EndRecord};
use super::{ending, exec};
use crate::attach::command::{Command, Left};
use crate::driver::{Boxed, Ended, Run, RunError, Stats};
use crate::isolation::Group;

/// Maximum number of log messages per write.
const BATCH: usize = 256;
/// Time to wait for more messages before writing a batch. The engine sends each line separately and each write costs
/// two thread switches, which limits unbatched writes to 600 lines per second on a busy host.
const GATHER: Duration = Duration::from_millis(20);
/// Delay before a broken log stream is reopened.
const AGAIN: Duration = Duration::from_millis(200);
/// Timeout for collecting the remaining logs after the exit.
const REST_MAX: Duration = Duration::from_secs(20);
/// Delay before a log write is retried on a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// While the engine is down, a container counts as ended after it has had no processes for this long.
const GONE_AFTER: Duration = Duration::from_secs(20);
const GONE_LOOK: Duration = Duration::from_secs(1);

pub(super) struct ContainerRun {
    pub env: Env,
    pub engine: Arc<Engine>,
    pub alloc: AllocId,
    pub attempt: u32,
    pub name: String,
    pub run_dir: PathBuf,
    /// `None` if the container's cgroup is not visible to the agent.
    pub group: Option<Arc<Group>>,
    pub memory_limit: Bytes,
    pub pid: u32,
    pub started_at: Timestamp,
    /// Start time on the agent's monotonic clock.
    pub started: Duration,
    pub unenforced: Vec<String>,
    pub ended: watch::Sender<Option<Ended>>,
    pub dropped: AtomicU64,
    /// The reason the container's state is currently unknown.
    pub trouble: Mutex<Option<Reason>>,
    /// Cancelled when the driver closes.
    pub close: CancellationToken,
    /// Volume locks. Released explicitly at exit, because references to the run may outlive it.
    pub held: Mutex<Vec<File>>,
    /// Lease watchdog of an exclusive allocation.
    pub keeper: Option<Keeper>,
}

impl ContainerRun {
    /// Follows the container until it exits, writing its logs to `store`.
    pub async fn watch(self: Arc<Self>, store: Store) {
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
            self.set_trouble(None);
            store = match self.follow_and_wait(store).await {
                Some(store) => store,
                None => return, // closing
            };
            match self.look().await {
                Ok(Some(ended)) => {
                    store = match self.rest(store).await {
                        Some(store) => store,
                        None => return,
                    };
                    drop(store);
                    break ended;
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(alloc = %self.alloc, %error, "failed to look at a container"),
            }
            if let State::Down(why) = self.engine.state() {
                self.set_trouble(Some(Reason::EngineDown { error: why }));
            }
            tokio::select! {
                () = self.close.cancelled() => return,
                () = self.env.clock.sleep(AGAIN) => {}
            }
        };
        let ended = match &self.keeper {
            Some(keeper) => lease::judge(ended, &keeper.end().await),
            None => ended,
        };
        let (run_dir, end) = (self.run_dir.clone(), EndRecord { reason: ended.reason.clone() });
        let written = off_thread(move || record::write(&run_dir, END_FILE, &end)).await;
        if let Err(error) = written {
            tracing::warn!(alloc = %self.alloc, %error, "failed to record the end of a container");
        }
        self.held.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.ended.send_replace(Some(ended));
    }

    /// Kills the container if its watchdog was killed, since nothing would then enforce the lease.
    pub async fn end_unkept(self: Arc<Self>) {
        let Some(keeper) = &self.keeper else { return };
        let mut ended = self.ended.subscribe();
        let end = async {
            let Reason::ExitUnknown { what } = keeper.left().await else { return };
            if matches!(self.look().await, Ok(Some(_))) {
                return; // both have ended, for example in a host reboot
            }
            tracing::error!(alloc = %self.alloc, what, "nobody keeps the lease of a container any more: ending it");
            while let Err(error) = self.kill_all().await {
                tracing::warn!(alloc = %self.alloc, error = %crate::ledger::chain(&error), "failed to end it");
                self.env.clock.sleep(GONE_LOOK).await;
            }
        };
        tokio::select! {
            _ = ended.wait_for(Option::is_some) => {}
            () = self.close.cancelled() => {}
            () = end => {}
        }
    }

    /// Follows the logs until the container exits, the engine goes down or the driver closes.
    async fn follow_and_wait(&self, store: Store) -> Option<Store> {
        let Ok(up) = self.engine.up() else { return Some(store) };
        let stop = self.close.child_token();
        let over = async {
            let options = WaitContainerOptionsBuilder::default().condition("not-running").build();
            let mut wait = std::pin::pin!(up.docker.wait_container(&self.name, Some(options)));
            tokio::select! {
                _ = wait.next() => {} // ignore the result; the container is inspected afterwards
                () = self.engine.until_down() => {}
                () = stop.cancelled() => {}
            }
            stop.cancel();
        };
        let follow = async {
            let mut store = store;
            loop {
                store = self.take_output(store, true, &stop).await?;
                tokio::select! {
                    () = self.env.clock.sleep(AGAIN) => {}
                    () = stop.cancelled() => return Some(store),
                }
            }
        };
        let ((), store) = tokio::join!(over, follow);
        store.filter(|_| !self.close.is_cancelled())
    }

    /// Collects the remaining logs of an exited container.
    async fn rest(&self, store: Store) -> Option<Store> {
        let stop = self.close.child_token();
        let taken = self.take_output(store, false, &stop);
        let late = async {
            self.env.clock.sleep(REST_MAX).await;
            stop.cancel();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            store = taken => store,
            () = late => None, // unreachable: `taken` finishes first
        }
    }

    /// Copies logs from the engine, starting at the store's checkpoint, until the stream ends or `stop` is cancelled.
    /// Never stops in the middle of a batch. Returns `None` if the runtime is shutting down.
    async fn take_output(&self, mut store: Store, follow: bool, stop: &CancellationToken) -> Option<Store> {
        let Ok(up) = self.engine.up() else { return Some(store) };
        let since = store.resume();
        let options = LogsOptionsBuilder::default().follow(follow).stdout(true).stderr(true).timestamps(true).since(since).build();
        let mut pieces = std::pin::pin!(up.docker.logs(&self.name, Some(options)).fuse());
        loop {
            let first = tokio::select! {
                biased;
                () = stop.cancelled() => return Some(store),
                first = pieces.next() => first,
            };
            let Some(first) = first else { return Some(store) };
            let (mut batch, mut over) = (vec![first], self.env.clock.sleep(GATHER));
            while batch.len() < BATCH {
                tokio::select! {
                    biased;
                    piece = pieces.next() => match piece {
                        Some(piece) => batch.push(piece),
                        None => break, // the next read sees the end of the stream again
                    },
                    () = &mut over => break,
                }
            }
            let mut broken = false;
            for piece in batch {
                match piece {
                    Ok(piece) if !broken => store.take(&piece),
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(alloc = %self.alloc, %error, "the output of a container broke off");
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
    async fn flush(&self, mut store: Store, stop: &CancellationToken) -> Option<Store> {
        let mut full = false;
        loop {
            let written = off_thread(move || {
                let result = store.flush();
                Ok((store, result))
            });
            let (back, result) = written.await.ok()?;
            store = back;
            let Err(error) = result else {
                if full {
                    tracing::info!(alloc = %self.alloc, "output of a container is written again");
                }
                return Some(store);
            };
            if !full {
                full = true;
                tracing::warn!(alloc = %self.alloc, %error, "failed to write the output of a container; trying again");
            }
            tokio::select! {
                () = self.env.clock.sleep(FULL_PAUSE) => {}
                () = stop.cancelled() => {
                    self.dropped.fetch_add(store.pending_lines(), Ordering::Relaxed);
                    return Some(store);
                }
            }
        }
    }

    /// Inspects the container and returns how it ended, or `None` while it runs.
    async fn look(&self) -> Result<Option<Ended>, EngineError> {
        match self.engine.inspect(&self.name).await {
            Ok(found) => Ok(ending::of(&found, self.group.as_deref(), self.memory_limit).map(|reason| Ended { reason })),
            Err(error) if error.is_not_found() => {
                let what = "its container was removed, and not by Optimus".to_owned();
                Ok(Some(Ended { reason: Reason::ExitUnknown { what } }))
            }
            Err(error) => Err(error),
        }
    }

    /// While the engine is down, reports that as the run's reason. Resolves once the container has had no processes for
    /// `GONE_AFTER`.
    async fn gone_without_engine(&self) -> Ended {
        self.env.clock.sleep(AGAIN).await; // the engine is usually up
        let mut empty_since = None;
        loop {
            if let State::Down(error) = self.engine.state() {
                let down = Reason::EngineDown { error };
                self.set_trouble(Some(down.clone()));
                let now = self.env.clock.monotonic();
                match self.is_empty().await {
                    true => {
                        let since = *empty_since.get_or_insert(now);
                        if now.saturating_sub(since) >= GONE_AFTER {
                            return Ended { reason: down };
                        }
                    }
                    false => empty_since = None,
                }
            }
            self.env.clock.sleep(GONE_LOOK).await;
        }
    }

    async fn is_empty(&self) -> bool {
        let (group, pid) = (self.group.clone(), self.pid);
        let looked = off_thread(move || {
            Ok(match group {
                Some(group) => group.pids().is_empty(),
                None => !std::path::Path::new(&format!("/proc/{pid}")).exists(),
            })
        });
        looked.await.unwrap_or(false)
    }

    fn set_trouble(&self, trouble: Option<Reason>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = trouble;
    }

    async fn signal(&self, signal: i32) -> Result<(), EngineError> {
        let name = self.name.clone();
        let options = KillContainerOptionsBuilder::default().signal(&signal.to_string()).build();
        match self.engine.call(CALL_MAX, |docker| async move { docker.kill_container(&name, Some(options)).await }).await {
            // The container is not running or does not exist.
            Err(EngineError::Refused { status: 404 | 409, .. }) => Ok(()),
            other => other,
        }
    }

    /// Kills the container through the engine, or through its cgroup if that fails.
    async fn kill_all(&self) -> Result<(), RunError> {
        let failed = |source| RunError { step: "kill its container", source };
        match (self.signal(libc::SIGKILL).await, self.group.clone()) {
            (Ok(()), _) => Ok(()),
            (Err(_), Some(group)) => match off_thread(move || Ok(group.kill_all())).await.map_err(failed)? {
                true => Ok(()),
                false => Err(failed(io::Error::other("some of its processes outlive SIGKILL"))),
            },
            (Err(error), None) => Err(failed(io::Error::other(error))),
        }
    }
}

pub(super) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down with the agent. That says nothing about the run, so never resolve.
        Err(cut_off) if cut_off.is_cancelled() => std::future::pending().await,
        Err(panicked) => Err(io::Error::other(panicked)),
    }
}

/// The [`Run`] implementation for a container.
pub(super) struct Handle(pub Arc<ContainerRun>);

impl Run for Handle {
    fn attempt(&self) -> u32 {
        self.0.attempt
    }
    fn pid(&self) -> u32 {
        self.0.pid
    }
    fn started_at(&self) -> Timestamp {
        self.0.started_at
    }
    fn up(&self) -> Duration {
        self.0.env.clock.monotonic().saturating_sub(self.0.started)
    }
    fn unenforced(&self) -> Vec<String> {
        self.0.unenforced.clone()
    }
    fn wait(&self) -> Boxed<'_, Ended> {
        let mut ended = self.0.ended.subscribe();
        Box::pin(async move {
            match ended.wait_for(Option::is_some).await.map(|e| e.clone()) {
                Ok(Some(ended)) => ended,
                _ => std::future::pending().await, // the sender is in the run that is borrowed
            }
        })
    }
    fn stop(&self, signal: i32, grace: Span) -> Boxed<'_, Result<(), RunError>> {
        Box::pin(async move {
            let asked = self.0.signal(signal).await;
            asked.map_err(|e| RunError { step: "ask the container to stop", source: io::Error::other(e) })?;
            let (run, mut ended) = (Arc::clone(&self.0), self.0.ended.subscribe());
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
                        tracing::warn!(alloc = %run.alloc, error = %crate::ledger::chain(&error), "failed to kill a container after its grace");
                    }
                }),
            );
            Ok(())
        })
    }
    fn kill(&self) -> Boxed<'_, Result<(), RunError>> {
        Box::pin(self.0.kill_all())
    }
    fn pids(&self) -> Vec<u32> {
        self.0.group.as_ref().map_or_else(|| vec![self.0.pid], |g| g.pids())
    }
    fn stats(&self) -> Result<Stats, RunError> {
        let failed = |source| RunError { step: "read its use of resources", source };
        let group = self.0.group.as_ref().ok_or_else(|| failed(io::ErrorKind::Unsupported.into()))?;
        let usage = group.usage().map_err(failed)?;
        Ok(Stats {
            cpu: Duration::from_micros(usage.cpu_usec),
            memory: Bytes(usage.memory_current),
            memory_peak: Bytes(usage.memory_peak),
            processes: u32::try_from(usage.pids).unwrap_or(u32::MAX),
        })
    }
    fn dropped_lines(&self) -> u64 {
        self.0.dropped.load(Ordering::Relaxed)
    }
    fn trouble(&self) -> Option<Reason> {
        self.0.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
    fn lease(&self, until: Duration) -> Boxed<'_, Result<(), RunError>> {
        match &self.0.keeper {
            Some(Keeper::Lives(keeper)) => keeper.lease(until),
            _ => Box::pin(std::future::ready(Ok(()))), // the container has already ended or has no lease
        }
    }
    fn signal(&self, signal: i32) -> Boxed<'_, Result<(), RunError>> {
        Box::pin(async move {
            let sent = self.0.signal(signal).await;
            sent.map_err(|e| RunError { step: "send the container a signal", source: io::Error::other(e) })
        })
    }
    fn inside(&self, command: Command) -> Boxed<'_, Result<Left, String>> {
        Box::pin(exec::inside(&self.0, command))
    }
}
