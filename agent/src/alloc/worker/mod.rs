//! The per-allocation task, which feeds events to the state machine and performs the resulting actions.
//!
//! The worker recovers the run of a previous agent or starts a new one. It then waits for a stop request, a start
//! result, an exit, a health check result or a deadline. Dropping the task leaves the run untouched: agent shutdown
//! never stops a workload implicitly.
//!
//! [`runs`] starts and stops runs, [`checks`] handles health checks, [`changes`] applies in-place updates, [`files`]
//! refreshes config files, [`kept_files`] keeps what a run has written, [`kills`] finds the cause of a kill, [`lease`] passes on lease renewals, [`poll`] checks conditions that raise no event, [`scrape`]
//! has the run's metrics scraped, [`shared_network`] joins another service's network, and [`after_stop`] runs the post-stop hook.

mod after_stop;
mod changes;
mod checks;
mod files;
mod kept_files;
mod kills;
mod lease;
mod poll;
mod runs;
mod scrape;
mod shared_network;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_common::spec::{Kind, WorkloadSpec};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::checks::{HealthState, Probes};
use self::files::FileState;
use self::lease::LeaseState;
use self::poll::PollState;
use super::context::AllocContext;
use super::machine::{Event, Goal, Machine, Policy, State};
use super::status;
use crate::backup::FollowGuard;
use crate::data_dir::alloc_dir;
use crate::driver::{Driver, RecoveredRun, Run, RunEnd, StartError};
use crate::health::prober::ProbeOutcome;
use crate::isolation::Priority;
use crate::ledger::AllocRecord;
use crate::logs;
use crate::metrics::node_memory;

/// Interval for polling a running allocation for conditions that raise no event, such as dropped log lines.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between progress reports for a download.
const FETCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

type StartFuture = BoxFuture<'static, Result<Arc<dyn Run>, StartError>>;

/// Last recorded progress of an allocation. A replacement worker resumes from it after a panic.
pub type AllocCheckpoint = Arc<Mutex<Option<AllocRecord>>>;

/// Drives one allocation from start to its final state.
pub struct Worker {
    ctx: Arc<AllocContext>,
    driver: Arc<dyn Driver>,
    alloc: Arc<DesiredAlloc>,
    spec: Arc<WorkloadSpec>,
    stop: CancellationToken,
    updates: watch::Receiver<Arc<DesiredAlloc>>,
    checkpoint: AllocCheckpoint,
    /// The reason the desired resource limits could not be applied.
    resize_error: Option<Reason>,
    machine: Machine,
    /// Final state of the allocation itself. Set once `machine` has switched to the `after_stop` hook.
    final_state: Option<State>,
    /// Whether any run of this allocation has started.
    has_run: bool,
    status: AllocStatus,
    run: Option<Arc<dyn Run>>,
    starting: Option<StartFuture>,
    /// Cancels the start in progress; see [`crate::driver::StartRequest::cancel`].
    cancel_start: CancellationToken,
    /// The last attempt started. `skipped` counts the attempt numbers up to it that are not restarts, for example
    /// because an agent died before running them.
    attempt: u32,
    skipped: u32,
    cleaning: FuturesUnordered<BoxFuture<'static, ()>>,
    /// Set by the cleanup of a run that has left data outside its volumes.
    kept_data: Arc<AtomicBool>,
    files: FileState,
    health: HealthState,
    polling: PollState,
    /// The run's entry among the users of the node's memory.
    memory_user: Option<Arc<node_memory::User>>,
    /// The time at which the run is killed, once it has got its stop signal.
    kill_at: Arc<OnceLock<Duration>>,
    /// `None` unless the allocation is exclusive.
    lease: Option<LeaseState>,
    /// Keeps continuous backup of the allocation's databases active while it runs.
    follow_guard: Option<Arc<FollowGuard>>,
}

/// The reason the worker woke up.
enum Wakeup {
    Detach,
    Stop,
    Started(Result<Arc<dyn Run>, StartError>),
    Ended(RunEnd),
    Readiness(Option<ProbeOutcome>),
    Liveness(Option<ProbeOutcome>),
    Deadline,
    Poll,
    /// Time to report artifact download progress.
    Fetching,
    /// Service endpoints changed.
    Services,
    /// The restart for changed config files is due.
    RestartDue,
    Cleaned,
    Update,
    /// The lease was renewed.
    Lease,
}

impl Worker {
    /// Creates a worker. Cancelling `stop` stops the allocation. `checkpoint` holds the progress made by a previous
    /// agent or worker.
    pub fn new(
        ctx: Arc<AllocContext>,
        driver: Arc<dyn Driver>,
        alloc: Arc<DesiredAlloc>,
        spec: WorkloadSpec,
        stop: CancellationToken,
        updates: watch::Receiver<Arc<DesiredAlloc>>,
        checkpoint: AllocCheckpoint,
    ) -> Self {
        let record = checkpoint.lock().clone();
        let end = |phase, status: &AllocStatus| status::final_state(phase, status.reason.clone());
        let ended_state = record.as_ref().and_then(|record| {
            Some((
                end(record.final_phase?, &record.status),
                spec.after_stop_spec()?,
            ))
        });
        let (ended_state, spec) = match ended_state {
            Some((ended_state, after_stop)) => (Some(ended_state), after_stop),
            None => (None, spec),
        };
        let policy = Policy::from_spec(&spec);
        let (machine, status, attempt, skipped) = match record {
            // A terminal allocation stays terminal and is reported unchanged.
            Some(AllocRecord {
                attempt,
                consecutive_restarts: streak,
                skipped,
                final_phase: _,
                status,
            }) if status.phase.is_terminal() => (
                Machine::ended(policy, end(status.phase, &status), streak),
                status,
                attempt,
                skipped,
            ),
            Some(AllocRecord {
                attempt,
                consecutive_restarts: streak,
                skipped,
                final_phase: _,
                status,
            }) => {
                // A pending restart is counted again when its cause is re-read, so undo the first count.
                let streak = if status.phase == Phase::Backoff {
                    streak.saturating_sub(1)
                } else {
                    streak
                };
                (Machine::new(policy, streak), status, attempt, skipped)
            }
            None => (
                Machine::new(policy, 0),
                AllocStatus::unknown(alloc.id),
                0,
                0,
            ),
        };
        let files = FileState::new(ctx.files.changes());
        let lease = spec
            .placement
            .exclusive
            .then(|| LeaseState::new(&ctx.leases));
        Worker {
            ctx,
            driver,
            alloc,
            spec: Arc::new(spec),
            stop,
            updates,
            checkpoint,
            resize_error: None,
            machine,
            final_state: ended_state,
            has_run: false,
            status,
            run: None,
            starting: None,
            cancel_start: CancellationToken::new(),
            attempt,
            skipped,
            cleaning: FuturesUnordered::new(),
            kept_data: Arc::default(),
            files,
            health: HealthState::default(),
            polling: PollState::default(),
            memory_user: None,
            kill_at: Arc::default(),
            lease,
            follow_guard: None,
        }
    }

    /// Runs until the allocation reaches a final state or the agent detaches.
    pub async fn run(mut self) {
        if !self.machine.is_final() {
            self.recover_or_start().await;
        } else if self.attempt > 0 {
            self.clean_up(self.attempt); // the previous agent may have died during cleanup
        }
        self.publish();
        let mut stop_seen = false;
        while !self.machine.is_final() {
            match self.next_wakeup(stop_seen).await {
                Wakeup::Detach => return self.detached().await,
                Wakeup::Stop => {
                    stop_seen = true;
                    self.dispatch(Event::StopRequested).await;
                }
                Wakeup::Started(result) => self.on_started(result).await,
                Wakeup::Ended(ended) => self.on_ended(ended).await,
                Wakeup::Readiness(outcome) => self.on_readiness(outcome).await,
                Wakeup::Liveness(outcome) => self.on_liveness(outcome).await,
                Wakeup::Deadline => self.dispatch(Event::Tick).await,
                Wakeup::Poll => self.poll_run().await,
                Wakeup::Update => self.update().await,
                Wakeup::Lease => self.renew_lease().await,
                Wakeup::Fetching if self.driver.pull_status(&self.spec).is_some() => {
                    self.machine.renew_start_deadline(self.ctx.now());
                }
                Wakeup::Fetching => {}
                Wakeup::Services => self.refresh_files().await,
                Wakeup::RestartDue => self.restart_for_changed_files().await,
                Wakeup::Cleaned => {}
            }
            self.publish();
        }
        while self.cleaning.next().await.is_some() {}
        self.publish();
        if let Some(record) = self.shutdown_record() {
            self.ctx.ledger.record_durably(self.alloc.id, record).await; // a write failure has already been logged
        }
    }

    /// Waits for the next wakeup. All branches are cancel-safe.
    async fn next_wakeup(&mut self, stop_seen: bool) -> Wakeup {
        let run = self.run.clone();
        let running = matches!(self.machine.state(), State::Running { .. });
        let fetching = self.is_fetching();
        let mut lease = self
            .lease
            .as_mut()
            .map(|lease| &mut lease.renewals)
            .filter(|_| run.is_some());
        let (mut readiness, mut liveness) = match &mut self.health.probes {
            Some(Probes {
                readiness,
                liveness,
                ..
            }) => (readiness.as_mut(), liveness.as_mut()),
            None => (None, None),
        };
        let clock = &self.ctx.runtime.env.clock;
        let until_deadline = self
            .machine
            .deadline()
            .map(|at| at.saturating_sub(clock.monotonic()));
        let until_restart = self
            .files
            .pending_restart
            .as_ref()
            .map(|(at, _)| at.saturating_sub(clock.monotonic()));
        let references_services = !self.spec.referenced_services().is_empty();
        let until_poll = self.polling.next_at.saturating_sub(clock.monotonic());
        let may_download = self.spec.artifact.is_some()
            || self.spec.container().is_some()
            || !self.spec.placement.constraints.is_empty();
        let may_stop = !stop_seen && self.final_state.is_none();
        tokio::select! {
            biased;
            ended = async { run.as_ref().expect("guarded").wait().await }, if run.is_some() => Wakeup::Ended(ended),
            result = async { self.starting.as_mut().expect("guarded").await }, if self.starting.is_some() => Wakeup::Started(result),
            () = self.stop.cancelled(), if may_stop => Wakeup::Stop,
            () = self.ctx.runtime.leave.cancelled(), if may_stop => Wakeup::Stop,
            () = self.ctx.runtime.detach.cancelled(), if self.starting.is_none() || fetching => Wakeup::Detach,
            outcome = async { readiness.as_mut().expect("guarded").recv().await }, if readiness.is_some() && running => Wakeup::Readiness(outcome),
            outcome = async { liveness.as_mut().expect("guarded").recv().await }, if liveness.is_some() && running => Wakeup::Liveness(outcome),
            () = clock.sleep(until_deadline.unwrap_or_default()), if until_deadline.is_some() => Wakeup::Deadline,
            Some(()) = self.cleaning.next(), if !self.cleaning.is_empty() => Wakeup::Cleaned,
            Ok(()) = self.updates.changed() => Wakeup::Update,
            Ok(()) = self.files.services.changed(), if running && references_services && !self.files.refresh_deferred => Wakeup::Services,
            () = clock.sleep(until_restart.unwrap_or_default()), if running && until_restart.is_some() => Wakeup::RestartDue,
            Ok(()) = async { lease.as_mut().expect("guarded").changed().await }, if lease.is_some() => Wakeup::Lease,
            () = clock.sleep(until_poll), if running => Wakeup::Poll,
            () = clock.sleep(FETCH_PROGRESS_INTERVAL), if self.starting.is_some() && may_download => Wakeup::Fetching,
        }
    }

    /// Recovers the run left by a previous agent, or starts a new one.
    async fn recover_or_start(&mut self) {
        if let Some(reason) = self
            .status
            .reason
            .clone()
            .filter(|_| self.status.is_completed())
        {
            self.has_run = true;
            self.clean_up(self.attempt);
            return self.dispatch(Event::Completed { reason }).await;
        }
        let was_ready = self.status.phase == Phase::Running && self.status.ready;
        let resumes = self.status.phase == Phase::Pending
            && self.status.reason == Some(Reason::StopRequested)
            && !self.stop.is_cancelled();
        let found = self
            .driver
            .recover(self.alloc.id)
            .await
            .filter(|found| match found {
                // Ignore the ended run if the `after_stop` hook never started, or was interrupted by a host restart.
                RecoveredRun::Ended { attempt, ended, .. } if self.final_state.is_some() => {
                    *attempt == self.attempt && ended.exit().is_some()
                }
                // A run that was stopped for a shutdown has not failed; see `shutdown_record`.
                RecoveredRun::Ended { attempt, .. } if resumes => *attempt > self.attempt,
                _ => true,
            });
        let may_stop = self.stop.is_cancelled() && self.final_state.is_none();
        match found {
            Some(RecoveredRun::Alive(run)) => {
                let attempt = run.attempt();
                let up = run.uptime();
                let ready = was_ready && attempt == self.attempt;
                tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, attempt, pid = run.pid(), "recovered a running replica");
                self.ctx.networks.adopt(&self.alloc, &self.spec, &run).await;
                self.dispatch(Event::Recovered { attempt, up }).await;
                // The health checks start with the adoption, and their output must already be masked.
                self.run = Some(Arc::clone(&run));
                self.update_masks().await;
                self.adopt_run(run, ready);
                self.record_volume_use().await;
                self.apply_limits().await;
                self.refresh_files().await;
            }
            Some(RecoveredRun::Ended {
                attempt,
                newest,
                ended,
            }) => {
                self.attempt = newest;
                self.skipped += newest.saturating_sub(attempt);
                self.has_run = true;
                self.keep_files_if_stopping(attempt).await;
                if may_stop {
                    self.ctx.networks.detach(self.alloc.id).await;
                    self.record_exit(attempt, &ended).await;
                    self.clean_up(attempt);
                    self.dispatch(Event::StopRequested).await;
                } else {
                    self.finish_run(attempt, newest, ended).await;
                }
            }
            None if may_stop => self.dispatch(Event::StopRequested).await,
            // The run vanished, for example in a host reboot. Only the control plane may decide to rerun a job.
            None if self.spec.kind == Kind::Job
                && self.final_state.is_none()
                && matches!(self.status.phase, Phase::Running | Phase::Stopping) =>
            {
                let reason = Reason::ExitUnknown {
                    what: "no trace of the run was found".to_owned(),
                };
                self.dispatch(Event::Ended {
                    attempt: self.attempt,
                    reason,
                    jitter: 0.0,
                })
                .await;
            }
            None => {
                let existing_attempts =
                    logs::segments::attempts(&self.alloc_dir()).unwrap_or_default();
                let attempt = existing_attempts
                    .last()
                    .copied()
                    .unwrap_or(0)
                    .max(self.attempt)
                    + 1;
                // A failed start counts as a restart. An interrupted start is repeated without being counted.
                let restarts = match self.status.phase {
                    Phase::Backoff => self.status.restarts + 1,
                    _ => self.status.restarts,
                };
                self.skipped = (attempt - 1).saturating_sub(restarts);
                self.dispatch(Event::Launch { attempt }).await;
            }
        }
    }

    /// Feeds an event to the machine and performs the resulting actions until no events remain.
    async fn dispatch(&mut self, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let lacked_lease = matches!(self.machine.state(), State::Backoff { reason, .. } if super::lease::is_lease_failure(reason));
            let actions = match self.machine.handle(event, self.ctx.now()) {
                Ok(actions) => actions,
                Err(illegal) => {
                    tracing::warn!(alloc = %self.alloc.id, %illegal, "ignored an event");
                    continue;
                }
            };
            if lacked_lease && matches!(self.machine.state(), State::Starting { .. }) {
                self.skipped += 1;
            }
            for action in actions {
                self.perform(action, &mut events).await;
            }
            events.extend(self.begin_after_stop());
        }
        if let State::Backoff { reason, .. } = self.machine.state() {
            tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "backing off before the next start");
        }
    }

    fn is_fetching(&self) -> bool {
        self.ctx.artifacts.as_ref().is_some_and(|artifacts| {
            self.spec
                .artifacts()
                .any(|digest| artifacts.is_fetching(digest))
        }) || self.driver.pull_status(&self.spec).is_some()
    }

    /// Returns the progress of a pull or a download, or the artifact's download error.
    fn fetch_status(&self, phase: Phase) -> Option<Reason> {
        if phase == Phase::Starting
            && let Some(status) = self.driver.pull_status(&self.spec)
        {
            return Some(status);
        }
        let artifacts = self
            .ctx
            .artifacts
            .as_ref()
            .filter(|_| phase == Phase::Starting)?;
        if let Some(why) = self
            .spec
            .artifacts()
            .find_map(|digest| artifacts.fetch_error(digest))
        {
            return Some(StartError::step("fetch the artifact", why).reason);
        }
        let (done, total) = self
            .spec
            .artifacts()
            .find_map(|digest| artifacts.progress(digest))?;
        Some(Reason::Fetching { done, total })
    }

    /// Whether the allocation is stopping only because of agent shutdown. The next agent restarts it.
    fn is_leaving(&self) -> bool {
        self.ctx.runtime.leave.is_cancelled() && !self.stop.is_cancelled()
    }

    /// Returns the record of a replica that was stopped for a shutdown, which the next agent starts without counting a
    /// restart. A job has none: the next agent reports its exit, and the control plane decides whether to run it again.
    fn shutdown_record(&self) -> Option<AllocRecord> {
        let was_stopped = self.is_leaving()
            && self.final_state.is_none()
            && matches!(self.machine.state(), State::Stopped { .. });
        (was_stopped && self.spec.kind != Kind::Job).then(|| AllocRecord {
            attempt: self.attempt,
            consecutive_restarts: 0,
            skipped: self.skipped,
            final_phase: None,
            status: AllocStatus {
                reason: Some(Reason::StopRequested),
                restarts: self.status.restarts,
                ..AllocStatus::unknown(self.alloc.id)
            },
        })
    }

    /// Reports the status to the control plane and records it in the ledger, if it changed.
    fn publish(&mut self) {
        if self.is_leaving() && self.machine.is_final() && self.final_state.is_none() {
            // The next agent finds the ended run and starts it again.
            return self
                .ctx
                .ledger
                .record(self.alloc.id, self.shutdown_record());
        }
        let degraded_reason = || {
            self.resize_error
                .clone()
                .or_else(|| self.files.render_error.clone())
                .or_else(|| self.scrape_failure())
        };
        let state = self.final_state.as_ref().unwrap_or(self.machine.state());
        let is_stopping = matches!(
            state,
            State::Ending {
                goal: Goal::Stop,
                ..
            } | State::Stopped { .. }
        );
        let (phase, reason) = match status::describe(
            state,
            self.health.running_reason.clone().or_else(degraded_reason),
        ) {
            (_, Some(last)) if self.final_state.is_some() && !self.machine.is_final() => (
                Phase::Stopping,
                Some(Reason::AfterStopRunning {
                    last: Box::new(last),
                }),
            ),
            // While starting, keep the previous failure reason, which is more informative than "starting".
            (Phase::Starting, reason)
                if matches!(self.status.phase, Phase::Backoff | Phase::Starting) =>
            {
                (
                    Phase::Starting,
                    self.status
                        .reason
                        .take()
                        .filter(|last| !last.is_benign())
                        .or(reason),
                )
            }
            other_status => other_status,
        };
        self.status.kept_data |= self.kept_data.load(Ordering::Relaxed);
        self.status.phase = phase;
        self.status.reason = self.fetch_status(phase).or(reason);
        self.status.restarts = self.attempt.saturating_sub(1 + self.skipped);
        if phase != Phase::Running {
            self.status.ready = false;
            self.status.ready_since = None;
        }
        if self.run.is_none() {
            self.status.pid = None;
            self.status.started_at = None;
        }
        if !self.health.failed_since_ready && is_stopping {
            self.status.last_lines = vec![];
        }
        if self.ctx.reports.publish(&mut self.status) {
            self.ctx.ledger.record(self.alloc.id, Some(self.record()));
        }
    }

    fn record(&self) -> AllocRecord {
        let final_phase = self
            .final_state
            .as_ref()
            .filter(|_| !self.machine.is_final())
            .map(|end| status::describe(end, None).0);
        let record = AllocRecord {
            attempt: self.attempt,
            consecutive_restarts: self.machine.restart_streak(),
            skipped: self.skipped,
            final_phase,
            status: self.status.clone(),
        };
        *self.checkpoint.lock() = Some(record.clone());
        record
    }

    /// Detaches from the run and leaves it alive. Any start in progress has already finished, so the next agent finds a
    /// complete run.
    async fn detached(&mut self) {
        self.health.probes = None;
        while self.cleaning.next().await.is_some() {}
    }

    fn priority(&self) -> Priority {
        Priority::of(&self.alloc, &self.spec)
    }

    fn alloc_dir(&self) -> PathBuf {
        alloc_dir(&self.ctx.allocs_dir, self.alloc.id)
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok() // `None` on panic, which the runtime logs; nothing depends on the result
}
