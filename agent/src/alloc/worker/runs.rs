//! Starts, stops and cleans up the runs of an allocation as its state machine directs.

use std::collections::VecDeque;
use std::sync::Arc;

use optimus_common::AllocId;
use optimus_common::protocol::ONE_OFF_SLOT;
use optimus_common::reason::Reason;
use optimus_common::spec::{Kind, ResolvedImage, RestartCondition, WorkloadSpec};
use optimus_common::time::Span;
use optimus_common::workload_text::WorkloadText;
use optimus_host::failpoint;
use tokio_util::sync::CancellationToken;

use super::{StartFuture, Worker, run_blocking};
use crate::alloc::lease::{Leases, is_lease_failure};
use crate::alloc::machine::{Action, Event, Goal, State};
use crate::attach::one_off;
use crate::data_dir::VOLUMES;
use crate::driver::environment::missing_secret;
use crate::driver::{
    ExecOutput, NetworkSetup, Run, RunEnd, StartError, StartRequest, exec_captured,
};
use crate::logs;
use crate::storage::config_files;
use crate::storage::volumes::{last_use, presence, variable_name};

/// The longest run that can complete a service.
const ONE_SHOT_MAX: optimus_common::Span = optimus_common::Span::secs(3600);

impl Worker {
    pub(super) async fn perform(&mut self, action: Action, events: &mut VecDeque<Event>) {
        match action {
            Action::Start { attempt } => {
                self.attempt = attempt;
                self.health.running_reason = None;
                self.status.limits = Some(self.spec.resources);
                self.resize_error = None;
                self.files.pending_restart = None;
                self.files.render_error = None;
                self.cancel_start = CancellationToken::new();
                if self.final_state.is_some() {
                    self.persist_after_stop().await;
                }
                self.starting = Some(match missing_secret(&self.spec) {
                    Some(missing) => Box::pin(std::future::ready(Err(missing))),
                    None => self.start(attempt),
                });
            }
            Action::Stop { attempt } => {
                let Some(run) = self.run.clone().filter(|r| r.attempt() == attempt) else {
                    return;
                };
                self.health.probes = None;
                self.stop_run(run).await;
            }
            Action::Kill { attempt } => match self.run.clone().filter(|r| r.attempt() == attempt) {
                Some(run) => {
                    tracing::warn!(alloc = %self.alloc.id, attempt, "the run did not stop in time; killing all its processes");
                    if let Err(error) = run.kill().await {
                        tracing::warn!(alloc = %self.alloc.id, error = %crate::ledger::error_chain(&error), "failed to kill a run");
                    }
                }
                None => {
                    self.cancel_start.cancel();
                    self.starting = None;
                    self.driver.reap(self.alloc.id, attempt).await;
                    self.ctx.networks.detach(self.alloc.id).await;
                    self.remove_files(attempt);
                    let reason = Reason::ExitUnknown {
                        what: "the start was aborted".to_owned(),
                    };
                    events.push_back(Event::Ended {
                        attempt,
                        reason,
                        jitter: self.ctx.runtime.env.random_fraction(),
                    });
                }
            },
        }
    }

    /// Drains the run's connections, runs its `before_stop` command, and sends the stop signal.
    async fn stop_run(&mut self, run: Arc<dyn Run>) {
        let alloc = self.alloc.id;
        let signal = signal_number(&self.spec.stop.signal);
        let grace = self.spec.stop.grace;
        let is_final_stop = matches!(
            self.machine.state(),
            State::Ending {
                goal: Goal::Stop,
                ..
            }
        ) && !self.is_leaving();
        let drain_limit = Span(grace.0 / 2);
        let drain = self
            .ctx
            .networks
            .drain(alloc, drain_limit)
            .filter(|_| is_final_stop);
        let hook = self
            .spec
            .runtime
            .before_stop
            .as_ref()
            .map(|command| command.argv())
            .or_else(|| crate::database::persist_command(&self.spec, variable_name));
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        let kill_at = Arc::clone(&self.kill_at);
        if drain.is_some() {
            self.machine.extend_stop_deadline(drain_limit.as_duration());
        } else if hook.is_none() {
            kill_at.get_or_init(|| clock.monotonic() + grace.as_duration());
            return stop_or_kill(alloc, &*run, signal, grace).await;
        }
        // Use a separate task: the run may exit, or its deadline pass, first.
        let detach = self.ctx.runtime.detach.clone();
        self.ctx.runtime.spawn("before-stop", async move {
            let prepare = async {
                if let Some(drain) = drain {
                    drain.await;
                }
                let Some(argv) = hook else { return grace };
                let began = clock.monotonic();
                match exec_captured(&*run, argv, grace.as_duration()).await {
                    Ok(ExecOutput { code: 0, .. }) => {}
                    Ok(ExecOutput { code, .. }) => {
                        tracing::warn!(%alloc, code, "the `before_stop` command failed")
                    }
                    Err(why) => {
                        tracing::warn!(%alloc, why, "the `before_stop` command did not complete")
                    }
                }
                grace
                    .as_duration()
                    .saturating_sub(clock.monotonic().saturating_sub(began))
                    .into()
            };
            // If the agent detaches first, the next agent repeats the stop.
            if let Some(grace_left) = detach.run_until_cancelled(prepare).await {
                kill_at.get_or_init(|| clock.monotonic() + grace_left.as_duration());
                stop_or_kill(alloc, &*run, signal, grace_left).await;
            }
        });
    }

    /// Starts a run, unless the directory of one of its volumes has disappeared.
    fn start(&self, attempt: u32) -> StartFuture {
        let start = self.start_run(attempt);
        if self.spec.placement.volumes.is_empty() {
            return start;
        }
        let dir = self.ctx.allocs_dir.with_file_name(VOLUMES);
        let alloc = Arc::clone(&self.alloc);
        let spec = Arc::clone(&self.spec);
        Box::pin(async move {
            let checked =
                run_blocking(move || presence::check_present(&dir, &alloc.key, &spec)).await;
            if let Some(Err(missing)) = checked {
                return Err(StartError::step("open a volume", missing));
            }
            start.await
        })
    }

    /// Resolves the variables, renders the config files and waits for the lease, if the run needs them. Then starts the
    /// run through the driver.
    fn start_run(&self, attempt: u32) -> StartFuture {
        let alloc = Arc::clone(&self.alloc);
        let spec = self.spec_for_start();
        let request = StartRequest {
            alloc,
            spec,
            attempt,
            files: None,
            lease: None,
            cancel: self.cancel_start.clone(),
            network: Default::default(),
        };
        let driver = Arc::clone(&self.driver);
        let networks = self.ctx.networks.clone();
        if self.lease.is_none()
            && !config_files::has_any(&self.spec)
            && !self.spec.has_env_references()
            && self.spec.network_owner().is_none()
        {
            return Box::pin(async move { networks.start(&*driver, request).await });
        }
        let files = Arc::clone(&self.ctx.files);
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        let stop = if self.final_state.is_none() {
            self.stop.clone()
        } else {
            CancellationToken::new()
        };
        let renewals = self.lease.as_ref().map(|lease| lease.renewals.clone());
        let owner = self.find_network_owner();
        Box::pin(async move {
            let prerequisites = async {
                let owner = owner.await?;
                let spec = networks
                    .resolve_env_for_start(&request.alloc, &request.spec)
                    .await
                    .map_err(StartError::retryable)?;
                let rendered = files
                    .render_for_start(&request.alloc, &spec, attempt, &*clock)
                    .await
                    .map_err(StartError::retryable)?;
                let lease = match renewals {
                    Some(renewals) => {
                        Leases::wait_until_startable(renewals.clone(), &*clock).await?;
                        Some(renewals)
                    }
                    None => None,
                };
                Ok((spec, rendered.map(Arc::new), lease, owner))
            };
            let (spec, files, lease, owner) = tokio::select! {
                biased; // a stop request wins: the replica now runs elsewhere
                () = stop.cancelled() => Err(StartError::retryable(Reason::StopRequested)),
                prerequisites = prerequisites => prerequisites,
            }?;
            networks
                .start(
                    &*driver,
                    StartRequest {
                        spec,
                        files,
                        lease,
                        network: NetworkSetup {
                            owner,
                            ..NetworkSetup::default()
                        },
                        ..request
                    },
                )
                .await
        })
    }

    /// Returns the spec for a start. A replica that was placed before its release recorded an image keeps its first one.
    fn spec_for_start(&self) -> Arc<WorkloadSpec> {
        let mut spec = Arc::clone(&self.spec);
        let weighted = self.priority().weighted(spec.resources);
        if weighted != spec.resources {
            Arc::make_mut(&mut spec).resources = weighted;
        }
        if let Some(image) = &self.status.image
            && spec.recorded_image().is_none()
        {
            Arc::make_mut(&mut spec).set_recorded_image(Some(ResolvedImage::clone(image)));
        }
        spec
    }

    pub(super) async fn on_started(&mut self, result: Result<Arc<dyn Run>, StartError>) {
        self.starting = None;
        match result {
            Ok(run) => {
                let attempt = run.attempt();
                tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, attempt, pid = run.pid(), "started");
                self.record_volume_use().await;
                self.adopt_run(run, false);
                failpoint::hit("agent.running");
                self.dispatch(Event::Started { attempt }).await;
                self.update_masks().await;
                // The spec may have changed during the start.
                self.update_ports().await;
                self.apply_limits().await;
                self.refresh_files().await;
            }
            Err(StartError { reason, elsewhere }) => {
                tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, elsewhere, "failed to start");
                let attempt = self.attempt;
                let jitter = self.ctx.runtime.env.random_fraction();
                self.remove_files(attempt);
                if self.final_state.is_none() {
                    self.health.failed_since_ready = true;
                    self.status.last_lines = self.last_lines(attempt).await;
                }
                self.dispatch(Event::StartFailed {
                    attempt,
                    reason,
                    elsewhere,
                    jitter,
                })
                .await;
            }
        }
    }

    /// Records that this node has the current data of the allocation's volumes.
    pub(super) async fn record_volume_use(&mut self) {
        if self.spec.placement.volumes.is_empty() {
            return;
        }
        let dir = self.ctx.allocs_dir.with_file_name(VOLUMES);
        let alloc = Arc::clone(&self.alloc);
        let spec = Arc::clone(&self.spec);
        let is_ready = self.status.ready;
        let recorded = run_blocking(move || {
            last_use::record(&dir, &alloc, &spec)?;
            match is_ready {
                true => presence::record_database(&dir, &alloc.key, &spec),
                false => Ok(()),
            }
        })
        .await;
        if let Some(Err(error)) = recorded {
            tracing::warn!(alloc = %self.alloc.id, %error, "failed to record the use of a volume");
        }
    }

    /// Adopts a live run: records its details and starts its health checks.
    pub(super) fn adopt_run(&mut self, run: Arc<dyn Run>, ready: bool) {
        self.attempt = run.attempt();
        self.has_run = true;
        // The status describes the workload, not its `after_stop` hook.
        let replica_run = self.final_state.is_none().then_some(&run);
        if self.status.started_at != Some(run.started_at()) {
            self.status.child_oom_kills = None; // each run has its own cgroup
        }
        self.status.pid = replica_run.map(|run| run.pid());
        self.status.started_at = replica_run.map(|run| run.started_at());
        self.status.unenforced = run.unenforced();
        self.status.uncovered_volumes = run.uncovered_volumes();
        let unrecorded_tag = self
            .spec
            .image_tag()
            .filter(|_| self.spec.recorded_image().is_none());
        // Podman reports the tag of a recovered container in its long form.
        self.status.image = unrecorded_tag.zip(run.image()).map(|(tag, mut image)| {
            tag.clone_into(&mut image.reference);
            image
        });
        self.status
            .unenforced
            .extend(self.ctx.networks.unenforced(self.alloc.id, &self.spec));
        self.polling.dropped_lines = 0;
        let ready = ready || self.spec.health.readiness.is_none();
        self.health.running_reason = (!ready).then_some(Reason::Starting);
        self.set_ready(ready);
        self.polling
            .schedule(self.ctx.runtime.env.clock.monotonic());
        self.health.probes = Some(self.start_probes(&run, ready));
        let group_files = run.group_files();
        self.polling.oom_file = group_files.as_ref().and_then(|files| files.oom.clone());
        self.memory_user = group_files.clone().map(|files| {
            self.priority().set_disk_weight(&files);
            self.ctx.memory.add_user(&self.alloc.key, false, files)
        });
        if let (Some(metrics), Some(files)) = (&self.ctx.metrics, group_files) {
            metrics.watch(self.alloc.id, files);
        }
        let registry = &self.ctx.run_registry;
        let key = &self.alloc.key;
        if self.alloc.index == ONE_OFF_SLOT {
            one_off::register(
                &self.ctx.runtime,
                registry,
                self.alloc.id,
                key,
                Arc::clone(&run),
            );
        } else {
            registry.insert(self.alloc.id, key, Arc::clone(&run));
        }
        self.follow_guard = self
            .ctx
            .backups
            .follow(&self.alloc.key, &self.spec, &self.ctx.runtime);
        self.run = Some(run);
        self.update_scraper();
    }

    pub(super) async fn on_ended(&mut self, ended: RunEnd) {
        failpoint::hit("agent.ended");
        let attempt = self.attempt;
        let mut ended = ended.with_limit(self.status.limits.map(|limits| limits.memory_limit));
        self.explain_end(&mut ended).await;
        self.memory_user = None;
        let was_supervised = self.run.take().is_some_and(|run| !run.was_unsupervised());
        self.follow_guard = None;
        self.ctx.run_registry.remove(self.alloc.id);
        self.health.probes = None;
        if let Some(metrics) = &self.ctx.metrics {
            metrics.forget(self.alloc.id);
        }
        self.keep_files_if_stopping(attempt).await;
        if was_supervised && self.is_completed_by(&ended) {
            self.ctx.networks.detach(self.alloc.id).await;
            self.status.last_exit = ended.exit().cloned();
            self.dispatch(Event::Completed {
                reason: ended.reason,
            })
            .await;
            return self.clean_up(attempt);
        }
        self.finish_run(attempt, attempt, ended).await;
    }

    /// Returns whether an exit completes a service. A server also exits with status 0 when it is signalled, so one that
    /// has a readiness check or has run for long is restarted.
    fn is_completed_by(&self, ended: &RunEnd) -> bool {
        let is_success = matches!(&ended.reason, Reason::Exited { exit } if exit.code == Some(0) && exit.ran_for <= ONE_SHOT_MAX);
        is_success
            && self.spec.restart.when == RestartCondition::OnFailure
            && self.spec.kind != Kind::Job
            && self.spec.health.readiness.is_none()
            && matches!(self.machine.state(), State::Running { .. })
    }

    /// Records how a run ended and lets the machine decide the next step. Attempt numbers continue after `newest`.
    pub(super) async fn finish_run(&mut self, attempt: u32, newest: u32, ended: RunEnd) {
        tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, attempt, reason = %ended.reason, "ended");
        self.ctx.networks.detach(self.alloc.id).await;
        self.record_exit(attempt, &ended).await;
        self.health.failed_since_ready |= !matches!(
            self.machine.state(),
            State::Ending {
                goal: Goal::Stop,
                ..
            }
        );
        let jitter = self.ctx.runtime.env.random_fraction();
        self.dispatch(Event::Ended {
            attempt: newest,
            reason: ended.reason,
            jitter,
        })
        .await;
        failpoint::hit("agent.stopped");
        self.clean_up(attempt);
    }

    /// Stores the exit status and last log lines in the allocation's status. The `after_stop` hook leaves only its
    /// logs.
    pub(super) async fn record_exit(&mut self, attempt: u32, ended: &RunEnd) {
        if self.final_state.is_some() {
            return;
        }
        // The servers hear of this only later, without its reason, and would take the kill for a crash.
        if self.spec.kind != Kind::Job && is_lease_failure(&ended.reason) {
            return;
        }
        self.status.last_exit = ended.exit().cloned();
        self.status.last_lines = self.last_lines(attempt).await;
    }

    pub(super) fn clean_up(&mut self, attempt: u32) {
        let keep = self.keep_files(attempt);
        let remove = self.driver.clean_up(self.alloc.id, attempt);
        self.cleaning.push(Box::pin(async move {
            keep.await;
            remove.await;
        }));
        self.remove_files(attempt);
    }

    fn remove_files(&mut self, attempt: u32) {
        if config_files::has_any(&self.spec) {
            let files = Arc::clone(&self.ctx.files);
            let alloc = self.alloc.id;
            self.cleaning.push(Box::pin(async move {
                run_blocking(move || files.root().remove(alloc, attempt))
                    .await
                    .unwrap_or_default()
            }));
        }
    }

    /// Reads the last log lines of an attempt. The future does not borrow `self`, because the worker is `Send` but not
    /// `Sync`.
    pub(super) fn last_lines(
        &self,
        attempt: u32,
    ) -> impl Future<Output = Vec<WorkloadText>> + Send + use<> {
        let dir = self.alloc_dir();
        let alloc = self.alloc.id;
        async move {
            match run_blocking(move || logs::last_lines(&dir, attempt)).await {
                Some(Ok(lines)) => lines.into_iter().map(WorkloadText::from).collect(),
                Some(Err(error)) => {
                    tracing::warn!(%alloc, %error, "failed to read the last log lines");
                    vec![]
                }
                None => vec![],
            }
        }
    }
}

/// Sends the stop signal to a run, and kills the run if that fails. The machine's deadline also kills it later.
async fn stop_or_kill(alloc: AllocId, run: &dyn Run, signal: i32, grace: Span) {
    if let Err(error) = run.stop(signal, grace).await {
        tracing::warn!(%alloc, error = %crate::ledger::error_chain(&error), "failed to send the stop signal");
        if let Err(error) = run.kill().await {
            tracing::warn!(%alloc, error = %crate::ledger::error_chain(&error), "failed to kill a run");
        }
    }
    failpoint::hit("agent.asked");
}

/// Returns the number of a stop signal. The spec parser rejects signals that are not listed here.
fn signal_number(name: &str) -> i32 {
    match name.strip_prefix("SIG").unwrap_or(name) {
        "INT" => libc::SIGINT,
        "QUIT" => libc::SIGQUIT,
        "HUP" => libc::SIGHUP,
        "USR1" => libc::SIGUSR1,
        "USR2" => libc::SIGUSR2,
        _ => libc::SIGTERM,
    }
}
