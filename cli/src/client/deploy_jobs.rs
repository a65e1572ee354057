//! Waits for the run that a deploy starts in a job. The job's deployment ends before that run does.

use std::time::Duration;

use optimus_api_types::v1::{JobRun, Page, RunPhase, Workload};
use optimus_common::spec::{Kind, RunOn};
use tokio::time::Instant;

use super::{Session, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::wait::WaitNotice;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub fn runs_on_deploy(workload: &Workload) -> bool {
    workload.spec.kind == Kind::Job && workload.spec.job_runs().on == RunOn::Deploy
}

/// Fails unless the newest run of the job's release succeeds. Only a release that `is_new` must have a run.
pub async fn wait_for_run(
    session: &Session,
    job: &Workload,
    is_new: bool,
    deadline: Instant,
) -> Result<(), Failure> {
    let key = &job.key;
    let path = format!("{}/runs", target::path(key));
    let mut notice = WaitNotice::start();
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    loop {
        let runs: Page<JobRun> = session
            .client
            .list(&path, &[], "cannot check the result of the job")
            .await?;
        let of_release = runs.items.iter().filter(|run| run.release == job.release);
        match of_release.max_by_key(|run| run.number) {
            None if !is_new => return Ok(()),
            Some(run) if run.phase == RunPhase::Succeeded => return Ok(()),
            Some(run) if run.phase.is_final() => {
                let summary = format!("run {} of {key} did not succeed", run.number);
                return Err(Failure::new(Exit::DeploymentFailed, summary).hint(format!(
                    "`optimus logs {key}` shows why; `optimus run {key}` tries again"
                )));
            }
            _ => {}
        }
        if Instant::now() >= deadline {
            return Err(
                Failure::new(Exit::TimedOut, format!("timed out; {key} has not finished"))
                    .hint("`optimus jobs` shows its result"),
            );
        }
        notice.report(&format!("waiting for the job {key}"));
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = &mut interrupt => return Err(Failure::quiet(Exit::Interrupted)),
        }
    }
}
