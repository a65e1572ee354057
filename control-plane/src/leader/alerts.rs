//! Evaluates the alert rules and commits the changes. [`optimus_insight::alerts`] makes the decisions.

use std::time::Duration;

use optimus_core::observation::OBSERVATION_INTERVAL;
use optimus_core::state::{AlertChange, ApplyResult, Command};
use optimus_host::speedup::shorten;
use optimus_insight::alerts::{AlertEvaluator, STEPS_MAX};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;
use crate::telemetry::Telemetry;

/// The pause before the next pass, if a command could not hold all changes.
const BACKLOG_PAUSE: Duration = Duration::from_millis(200);

pub struct AlertTask {
    telemetry: Telemetry,
    evaluator: AlertEvaluator,
}

impl AlertTask {
    pub fn new(telemetry: Telemetry) -> Self {
        AlertTask {
            telemetry,
            evaluator: AlertEvaluator::default(),
        }
    }
}

impl LeaderTask for AlertTask {
    const NAME: &'static str = "alerts";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = OBSERVATION_INTERVAL.as_duration();
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let now = store.env.clock.now();
        let change =
            self.evaluator
                .evaluate(&store.state(), self.telemetry.latest(now).as_deref(), now);
        let Some(change) = change else {
            return NextPass::after(shorten(Self::PERIOD));
        };
        let is_full =
            matches!(&change, AlertChange::Evaluated { steps, .. } if steps.len() == STEPS_MAX);
        match store.propose_as_leader(Command::Alerts(change)).await {
            Ok(ApplyResult::Done { .. }) if is_full => return NextPass::after(BACKLOG_PAUSE),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to record alert changes; the next evaluation will retry")
            }
        }
        NextPass::after(shorten(Self::PERIOD))
    }

    fn reset(&mut self) {
        self.evaluator = AlertEvaluator::default();
    }
}
