//! The leader task that writes scheduled exports.

use std::time::Duration;

use optimus_host::telemetry::ErrorChain;

use super::driver::{LeaderTask, NextPass, Wake};
use crate::recovery::schedule::Schedule;
use crate::store::Store;

/// Writes an export whenever the schedule has one due.
pub struct ExportTask(pub Schedule);

impl LeaderTask for ExportTask {
    const NAME: &'static str = "exports";
    const WAKE: Wake = Wake::Timer;
    /// Interval between checks for a due export, and the pause after a failure.
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = ();

    async fn pass(&mut self, _: &Store) -> NextPass {
        if let Err(error) = self.0.step().await {
            self.0.metrics.record_failure();
            tracing::error!(error = %ErrorChain(&error), "the scheduled export failed; trying again");
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {}
}
