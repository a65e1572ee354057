//! Runs the [`Autoscaler`] on each new observation, and commits its changes.

use std::time::Duration;

use futures_util::future::join_all;
use optimus_common::Timestamp;
use optimus_core::autoscaler::Autoscaler;
use optimus_core::observation::OBSERVATION_INTERVAL;
use optimus_core::state::{ApplyResult, Command};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;
use crate::telemetry::Telemetry;

pub struct AutoscaleTask {
    telemetry: Telemetry,
    autoscaler: Autoscaler,
    /// The time of the last observation that was used.
    observed_at: Option<Timestamp>,
    /// The monotonic time from which a pass runs even without an observation, so that schedules still apply.
    due_at: Duration,
}

impl AutoscaleTask {
    pub fn new(telemetry: Telemetry) -> Self {
        AutoscaleTask {
            telemetry,
            autoscaler: Autoscaler::default(),
            observed_at: None,
            due_at: Duration::ZERO,
        }
    }
}

impl LeaderTask for AutoscaleTask {
    const NAME: &'static str = "autoscaler";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(1);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let clock = &store.env.clock;
        let now = clock.now();
        let observation = match self.telemetry.latest(now) {
            Some(latest) if self.observed_at != Some(latest.at) => {
                self.observed_at = Some(latest.at);
                latest
            }
            None if clock.monotonic() >= self.due_at => Default::default(),
            _ => return NextPass::within(Self::PERIOD),
        };
        self.due_at = clock.monotonic() + OBSERVATION_INTERVAL.as_duration();
        let changes = self.autoscaler.decide(&store.state(), &observation, now);
        // A change that fails is decided again with the next observation.
        for result in join_all(
            changes
                .into_iter()
                .map(|change| store.propose_as_leader(Command::Autoscale(change))),
        )
        .await
        {
            match result {
                Ok(ApplyResult::Refused(refusal)) => {
                    tracing::debug!(%refusal, "an autoscaling decision was outdated")
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to commit an autoscaling decision"),
            }
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.autoscaler = Autoscaler::default();
    }
}
