//! The loop that repeats one health check of one run.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::env::Clock;
use optimus_common::first_answer::Answer;
use optimus_common::model::checks::CheckResult;
use optimus_common::spec::{Check, Probe};
use tokio::sync::mpsc;

use super::check;
use super::first_request::{PendingRequest, Progress};
use super::probe_state::{ProbeState, Verdict};
use super::results::CheckHistory;
use crate::driver::Run;
use crate::isolation::cgroup_of;

/// Failures are not reported before this uptime, because "starting" describes the run better until then.
pub const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// Health reported by a prober. Only changes are sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Good,
    /// The run has answered its first request. Its health is reported separately.
    Answered(Answer),
    /// The check is failing, but has not reached the threshold.
    Failing {
        probe: String,
        last: String,
    },
    /// The check failed `unhealthy_after` times in a row.
    Bad {
        probe: String,
        last: String,
    },
}

/// The check that a prober runs, and its target.
#[derive(Clone)]
pub struct ProberConfig {
    pub probe: Probe,
    /// The port to connect to. Zero for a command check.
    pub port: u16,
    /// Whether `port` is in the run's private network instead of the host's.
    pub is_private: bool,
    /// Container port to verify as well, if the engine publishes the host port. The engine accepts connections before
    /// the program listens.
    pub inner_port: Option<u16>,
    /// The run in which a command check executes.
    pub run: Arc<dyn Run>,
    /// Start time of the run, on the monotonic clock.
    pub started: Duration,
    /// Check at short intervals until the run is first healthy.
    pub eager: bool,
    /// Whether the run was healthy when last checked.
    pub resumed_good: bool,
    /// Returns whether the run is answering visitors.
    pub is_answering: Arc<dyn Fn() -> bool + Send + Sync>,
    pub sink: ResultSink,
}

/// Destination for the individual check results.
#[derive(Clone)]
pub struct ResultSink {
    pub alloc: AllocId,
    /// `readiness` or `liveness`.
    pub check: &'static str,
    pub history: Arc<CheckHistory>,
}

/// Repeats the check and sends changes to `out`, until `out` closes or the task is dropped.
pub async fn run(config: ProberConfig, clock: Arc<dyn Clock>, out: mpsc::Sender<ProbeOutcome>) {
    let ProberConfig {
        probe,
        port,
        is_private,
        inner_port: container_port,
        run,
        started,
        eager,
        resumed_good,
        is_answering,
        sink: result_sink,
    } = config;
    let ResultSink {
        alloc,
        check: name,
        history: results,
    } = result_sink;
    let mut state = if resumed_good {
        ProbeState::resumed_good(&probe)
    } else {
        ProbeState::new(&probe, eager)
    };
    let mut last_sent: Option<ProbeOutcome> = resumed_good.then_some(ProbeOutcome::Good);
    let private_pid = is_private.then(|| run.pid());
    let perform_check = || async {
        match (&probe.check, container_port) {
            (Check::Command { argv }, _) => {
                check::run_command_check(&*run, argv, probe.timeout.as_duration()).await
            }
            (_, Some(container_port)) => {
                check::run_mapped_port_check(&probe, port, run.pid(), container_port).await
            }
            (_, None) => check::run_network_check(&probe, port, private_pid, run.masker()).await,
        }
    };
    let mut first_request = (probe.first_request.clone())
        .filter(|_| !resumed_good)
        .map(|request| PendingRequest::new(*request));
    loop {
        clock.sleep(state.next_delay()).await;
        let at = clock.now();
        let check_start = clock.monotonic();
        let mut asked = check::describe(&probe, port);
        let mut result = perform_check().await;
        if result.is_ok()
            && let Some(request) = &mut first_request
        {
            match request.send(port, private_pid).await {
                Progress::Answered(answer, text) => {
                    asked = request.describe(port);
                    result = Ok(text);
                    first_request = None;
                    if out.send(ProbeOutcome::Answered(answer)).await.is_err() {
                        return;
                    }
                }
                Progress::Failed(why) => {
                    asked = request.describe(port);
                    result = Err(why);
                }
                // A crash also ends a request without an answer.
                Progress::Unanswered { is_final } => {
                    result = perform_check().await;
                    first_request.take_if(|_| is_final && result.is_ok());
                }
            }
        }
        let up = clock.monotonic().saturating_sub(started);
        results.add(
            alloc,
            CheckResult {
                at,
                check: name.to_owned(),
                asked: asked.clone(),
                good: result.is_ok(),
                answer: match &result {
                    Ok(text) | Err(text) => text.clone(),
                },
                took: clock.monotonic().saturating_sub(check_start).into(),
            },
        );
        // Ignore failures while the run is frozen for a backup.
        if result.is_err() && cgroup_of(run.pid()).is_some_and(|group| group.is_frozen()) {
            continue;
        }
        // A check that times out while visitors get their answers is only queued behind them. Removing or restarting the
        // replica would turn a slow site into one that is down.
        let has_timed_out = clock.monotonic() >= check_start + probe.timeout.as_duration();
        if result.is_err() && has_timed_out && is_answering() {
            continue;
        }
        let before = state.verdict();
        let verdict = state.record(result.is_ok(), up);
        let outcome = match (verdict, result) {
            (Verdict::Good, _) => ProbeOutcome::Good, // isolated failures of a healthy run are not reported
            (Verdict::Bad, Err(last)) => ProbeOutcome::Bad { probe: asked, last },
            (Verdict::Unknown, Err(last)) if up >= QUIET_PERIOD => {
                ProbeOutcome::Failing { probe: asked, last }
            }
            (Verdict::Unknown | Verdict::Bad, _) => continue,
        };
        // Send the same outcome only once, unless the verdict changed in between.
        if last_sent.as_ref() != Some(&outcome) || verdict != before {
            if out.send(outcome.clone()).await.is_err() {
                return;
            }
            last_sent = Some(outcome);
        }
    }
}
