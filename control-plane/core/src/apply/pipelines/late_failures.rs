//! Fails a run that has succeeded or is waiting, once one of its releases is rolled back or one of its jobs fails.

use optimus_common::model::pipelines::{PipelineStatus, StageStatus};

use super::*;
use crate::pipelines::outcome::late_failure;
use crate::pipelines::transitions::{add_note, end_run};

impl Applier<'_> {
    /// Checks the runs of a project, after an automatic rollback or the failure of a job.
    pub(in crate::apply) fn fail_outdated_runs(&mut self, project: &Name) {
        let runs = self.state.pipeline_runs(project);
        let failed: Vec<PipelineRun> = runs.filter_map(|run| self.failed_late(run)).collect();
        for run in failed {
            self.put_pipeline_run(run);
        }
    }

    /// Returns the run with the stage that deployed the failure marked as failed, so that a retry starts there. A run
    /// that is busy is checked when it next waits or succeeds.
    pub(super) fn failed_late(&self, run: &PipelineRun) -> Option<PipelineRun> {
        let is_idle = matches!(
            run.status,
            PipelineStatus::Succeeded | PipelineStatus::Waiting
        );
        if !is_idle || !self.state.had(Feature::Verdicts) {
            return None;
        }
        let mut stages = (0u32..).zip(&run.stages);
        let (position, failure) = stages.find_map(|(position, stage)| {
            Some((position, late_failure(self.state, run, stage)?))
        })?;
        let reason = bounded(&failure.reason);
        let mut run = run.clone();
        // This aborts the held deployments of a stage that waits.
        end_run(&mut run, self.at, PipelineStatus::Cancelled, reason.clone());
        let stage = &mut run.stages[position as usize];
        add_note(stage, self.at, reason.clone());
        stage.status = StageStatus::Failed;
        stage.reason = Some(reason.clone());
        if failure.is_rollback {
            let checkpoints = run.checkpoints.entry(position).or_default();
            checkpoints.insert(PipelineRun::ROLLED_BACK.to_owned(), String::new());
        }
        run.status = PipelineStatus::Failed;
        run.reason = Some(reason);
        run.ended_at = Some(self.at);
        Some(run)
    }
}
