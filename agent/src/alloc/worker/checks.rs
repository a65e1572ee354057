//! Starts the health checks of a run and handles their results.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::spec::{Check, ContainerNetwork, Driver, Probe};
use optimus_proxy::control::RunPort;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Worker, run_blocking};
use crate::alloc::machine::Event;
use crate::driver::Run;
use crate::health::prober::{self, ProbeOutcome, ProberConfig, ResultSink};
use crate::network::ports;
use crate::scrape::Scraper;

/// Capacity of the result channel of each probe. The prober waits when it is full.
const OUTCOME_QUEUE_MAX: usize = 4;
/// Time by which an attempt must outlive a crashed one before its own log is reported.
const CRASH_MARGIN_MS: u64 = 5000;

/// Health of an allocation.
#[derive(Default)]
pub(super) struct HealthState {
    pub(super) probes: Option<Probes>,
    /// The reason a running allocation is unhealthy or degraded.
    pub(super) running_reason: Option<Reason>,
    /// Whether the allocation has failed since it was last ready. If so, its last log lines are kept after a stop,
    /// because they explain the failure.
    pub(super) failed_since_ready: bool,
}

/// The health checks and the metrics scraper of one run.
pub(super) struct Probes {
    pub(super) readiness: Option<mpsc::Receiver<ProbeOutcome>>,
    pub(super) liveness: Option<mpsc::Receiver<ProbeOutcome>>,
    pub(super) scraper: Option<Scraper>,
    cancel: CancellationToken,
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

impl Worker {
    /// Starts the probes of a run. `ready` is its last known readiness.
    pub(super) fn start_probes(&self, run: &Arc<dyn Run>, ready: bool) -> Probes {
        let health = &self.spec.health;
        let cancel_probes = CancellationToken::new();
        let started = self
            .ctx
            .runtime
            .env
            .clock
            .monotonic()
            .saturating_sub(run.uptime());
        let readiness = health
            .readiness
            .as_ref()
            .and_then(|p| self.spawn_probe(run, p, started, true, ready, &cancel_probes));
        let liveness = health
            .liveness
            .as_ref()
            .and_then(|p| self.spawn_probe(run, p, started, false, false, &cancel_probes));
        Probes {
            readiness,
            liveness,
            scraper: None,
            cancel: cancel_probes,
        }
    }

    fn spawn_probe(
        &self,
        run: &Arc<dyn Run>,
        probe: &Probe,
        started: Duration,
        is_readiness: bool,
        resumed_good: bool,
        cancel_probes: &CancellationToken,
    ) -> Option<mpsc::Receiver<ProbeOutcome>> {
        let mut probe = probe.clone();
        if let Some(request) = &mut probe.first_request {
            // After a crash, the replica replaces no release.
            request.refuses_errors &= self.status.answer.is_none();
            request.needs_answer |= self.status.answer.is_some();
        }
        let target = self.probed_port(&probe);
        let is_private = self.ctx.networks.is_private(self.alloc.id);
        let port = match &probe.check {
            Check::Command { .. } => Some(0),
            _ => target
                .as_ref()
                .map(|port| port.host.filter(|_| !is_private).unwrap_or(port.inner)),
        };
        let Some(port) = port else {
            tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, port = ?probe.port, "a health check refers to a port that the workload does not have");
            return None;
        };
        let is_port_mapped = matches!(&self.spec.driver, Driver::Container(container) if container.network != ContainerNetwork::Host);
        let inner_port = target
            .filter(|_| is_port_mapped && !is_private && matches!(probe.check, Check::Tcp))
            .map(|port| port.inner);
        let (out, outcomes) = mpsc::channel(OUTCOME_QUEUE_MAX);
        let sink = ResultSink {
            alloc: self.alloc.id,
            check: if is_readiness {
                "readiness"
            } else {
                "liveness"
            },
            history: Arc::clone(&self.ctx.checks),
        };
        let networks = self.ctx.networks.clone();
        let alloc = self.alloc.id;
        let config = ProberConfig {
            is_answering: Arc::new(move || networks.is_answering(alloc)),
            probe,
            port,
            is_private,
            inner_port,
            run: Arc::clone(run),
            started,
            eager: is_readiness,
            resumed_good,
            sink,
        };
        let cancel_probes = cancel_probes.clone();
        let detach = self.ctx.runtime.detach.clone();
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        self.ctx.runtime.spawn("probe", async move {
            tokio::select! {
                () = prober::run(config, clock, out) => {}
                () = cancel_probes.cancelled() => {}
                () = detach.cancelled() => {}
            }
        });
        Some(outcomes)
    }

    /// Returns the port that a network check connects to: the one it names, or else the first.
    fn probed_port(&self, probe: &Probe) -> Option<RunPort> {
        let mut ports = ports::run_ports(&self.alloc, &self.spec)
            .into_iter()
            .filter(|_| !matches!(probe.check, Check::Command { .. }));
        let name = (probe.first_request.as_ref()).map_or(&probe.port, |request| &request.port);
        ports.find(|port| name.as_ref().is_none_or(|name| *name == port.name))
    }

    pub(super) async fn on_readiness(&mut self, outcome: Option<ProbeOutcome>) {
        match outcome {
            Some(ProbeOutcome::Good) => {
                self.health.running_reason = None;
                self.health.failed_since_ready = false;
                self.status.last_lines = vec![];
                self.set_ready(true);
                if self.spec.database.is_some() {
                    self.record_volume_use().await;
                }
            }
            Some(ProbeOutcome::Answered(answer)) => self.status.answer = Some(answer),
            Some(ProbeOutcome::Failing { probe, last } | ProbeOutcome::Bad { probe, last }) => {
                let Some(run) = self.run.clone() else { return };
                let port = self
                    .spec
                    .health
                    .readiness
                    .as_ref()
                    .and_then(|probe| self.probed_port(probe))
                    .map(|port| port.inner);
                let listening = run_blocking(move || ports::listening(&run.pids()))
                    .await
                    .unwrap_or_default();
                // A database's check is an internal script, and its port opens only after recovery.
                let (probe, port) = match &self.spec.database {
                    Some(database) => {
                        let title = database.engine.facts().title;
                        (
                            format!("{title} is starting or recovering; readiness check"),
                            None,
                        )
                    }
                    None => (probe, port),
                };
                self.health.running_reason = Some(Reason::NotReady {
                    probe,
                    last,
                    listening,
                    port,
                });
                self.refresh_last_lines().await;
                self.health.failed_since_ready = true;
                self.set_ready(false);
            }
            None => self
                .health
                .probes
                .as_mut()
                .into_iter()
                .for_each(|p| p.readiness = None),
        }
    }

    /// Reports the log of the running attempt, unless it is still likely to repeat the previous attempt's crash. Its
    /// startup messages would replace the lines that have the error.
    pub(super) async fn refresh_last_lines(&mut self) {
        let now = self.ctx.runtime.env.clock.now();
        let uptime = now.since(self.status.started_at.unwrap_or(now));
        let may_crash_again = self.health.failed_since_ready
            && self
                .status
                .last_exit
                .as_ref()
                .is_some_and(|exit| uptime.0 < exit.ran_for.0.saturating_add(CRASH_MARGIN_MS));
        if !may_crash_again {
            self.status.last_lines = self.last_lines(self.attempt).await;
        }
    }

    pub(super) async fn on_liveness(&mut self, outcome: Option<ProbeOutcome>) {
        match outcome {
            Some(ProbeOutcome::Bad { probe, last }) => {
                let reason = Reason::LivenessFailed { probe, last };
                tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting the replica");
                self.status.last_lines = self.last_lines(self.attempt).await;
                self.dispatch(Event::LivenessFailed {
                    attempt: self.attempt,
                    reason,
                })
                .await;
            }
            Some(ProbeOutcome::Good | ProbeOutcome::Answered(_) | ProbeOutcome::Failing { .. }) => {
            }
            None => self
                .health
                .probes
                .as_mut()
                .into_iter()
                .for_each(|p| p.liveness = None),
        }
    }

    pub(super) fn set_ready(&mut self, ready: bool) {
        if ready && !self.status.ready {
            self.status.ready_since = Some(self.ctx.runtime.env.clock.now());
            self.scraper()
                .into_iter()
                .for_each(Scraper::forget_failures);
        }
        self.status.ready = ready;
    }
}
