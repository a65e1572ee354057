//! Waits for the run that a deploy starts in a job. The job's deployment ends before that run does.

use std::time::Duration;

use optimus_api_types::v1::{JobRun, Page, RunPhase, Workload, WorkloadPhase};
use optimus_common::spec::{Kind, RunOn};
use tokio::time::Instant;

use super::{Session, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::remote_text::reason_text;
use crate::ui::wait::WaitNotice;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A run starts with its deployment. A release that has none after this time changed only settings, and starts none.
const START_DELAY_MAX: Duration = Duration::from_secs(3);

pub fn runs_on_deploy(workload: &Workload) -> bool {
    workload.phase != WorkloadPhase::Stopped
        && workload.spec.kind == Kind::Job
        && workload.spec.job_runs().on == RunOn::Deploy
}

/// Waits for the newest run of the job's release, and fails if it does. `is_new` says whether this command made the release.
pub async fn wait_for_run(
    session: &Session,
    job: &Workload,
    is_new: bool,
    deadline: Instant,
) -> Result<(), Failure> {
    let key = &job.key;
    let path = format!("{}/runs", target::path(key));
    let began = Instant::now();
    let mut notice = WaitNotice::start();
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    loop {
        let runs: Page<JobRun> = session
            .client
            .list(&path, &[], "cannot check the result of the job")
            .await?;
        let of_release = runs.items.iter().filter(|run| run.release == job.release);
        let newest = of_release.max_by_key(|run| run.number);
        let cause = newest.and_then(|run| run.reason.as_ref()).map(reason_text);
        match newest {
            None if !is_new || began.elapsed() >= START_DELAY_MAX => return Ok(()),
            Some(run) if run.phase == RunPhase::Succeeded => return Ok(()),
            // A user cancelled the run of an earlier deploy, which says nothing about this one.
            Some(run) if run.phase == RunPhase::Cancelled && !is_new => {
                return Ok(());
            }
            Some(run) if run.phase.is_final() => {
                let summary = format!("run {} of {key} did not succeed", run.number);
                let mut failure = Failure::new(Exit::DeploymentFailed, summary);
                failure.causes.extend(cause);
                return Err(failure.hint(format!(
                    "`optimus logs {key}` shows why; `optimus run {key}` tries again"
                )));
            }
            _ => {}
        }
        if Instant::now() >= deadline {
            let mut failure =
                Failure::new(Exit::TimedOut, format!("timed out; {key} has not finished"));
            failure.causes.extend(cause);
            return Err(failure.hint("`optimus jobs` shows its result"));
        }
        notice.report(&format!("waiting for the job {key}"));
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = &mut interrupt => return Err(Failure::quiet(Exit::Interrupted)),
        }
    }
}
