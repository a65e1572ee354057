//! Watches the runs that a stage's deployments start in jobs. A job's deployment ends before its run does.

use optimus_common::{Name, Span};
use optimus_core::pipelines::outcome::{deploy_run, job_failure, runs_on_deploy};
use optimus_core::state::RunPhase;

use super::context::{Stage, StageResult};

/// The watch ends this long before the stage's deadline, so that a slow job does not time the stage out. If the
/// job fails later, the pipeline run fails then.
const DEADLINE_MARGIN: Span = Span::secs(5);

pub(super) enum Progress {
    Running,
    Failed(String),
    Done { warnings: Vec<String> },
}

/// Returns the progress of the jobs of a stage whose deployments have succeeded.
pub(super) async fn follow(stage: &Stage, environment: &Name) -> StageResult<Progress> {
    let state = &stage.state;
    let record = stage.record();
    let now = stage.now();
    let has_time = record
        .deadline_at
        .is_none_or(|deadline| now + DEADLINE_MARGIN < deadline);
    let mut is_running = false;
    let mut warnings = Vec::new();
    for deployed in &record.releases {
        let key = stage.workload_key(environment, &deployed.workload);
        let release = state.release(&key, deployed.release);
        let Some(release) = release.filter(|release| runs_on_deploy(release)) else {
            continue;
        };
        let failure = job_failure(state, release);
        if deployed
            .deployment
            .is_none_or(|id| !state.deployments.contains_key(&id))
        {
            warnings.extend(failure);
            continue;
        }
        if state.workload(&key).is_none_or(|row| row.stopped) {
            warnings.push(format!("job {key} is stopped, so it did not run"));
            continue;
        }
        let run = deploy_run(state, release);
        if let Some(failure) = failure {
            let is_from_earlier_attempt = run.is_some_and(|run| run.ended_at < record.started_at);
            if !is_from_earlier_attempt {
                return Ok(Progress::Failed(failure));
            }
            let caller = stage.idempotent_caller(&format!("run {}", key.workload));
            stage.deps.api.run_job(caller, &key).await?;
            is_running = true;
            continue;
        }
        let is_due = state
            .job(&key)
            .is_none_or(|row| row.ran_release < release.number);
        let is_unfinished = run.map_or(is_due, |run| !run.phase.is_final());
        if is_unfinished && has_time {
            is_running = true;
        } else if is_unfinished {
            warnings.push(format!(
                "job {key} has not finished; this run will fail if the job does"
            ));
        } else if run.is_some_and(|run| run.phase == RunPhase::Cancelled) {
            warnings.push(format!("the run of job {key} was cancelled"));
        }
    }
    Ok(match is_running {
        true => Progress::Running,
        false => Progress::Done { warnings },
    })
}
