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
/// How long a deploy watches a run by default. Most jobs that cannot work fail within this time, with their retries.
const WATCHED_FOR: Duration = Duration::from_secs(10);
/// A run starts with its deployment. A release that has none after this time changed only settings, and starts none.
const START_DELAY_MAX: Duration = Duration::from_secs(3);

pub fn runs_on_deploy(workload: &Workload) -> bool {
    workload.phase != WorkloadPhase::Stopped
        && workload.spec.kind == Kind::Job
        && workload.spec.job_runs().on == RunOn::Deploy
}

/// Returns when a command stops waiting for its jobs. They run at the same time, so they share the limit.
pub fn watch_deadline(session: &Session, deadline: Instant) -> Instant {
    match session.waits_for_jobs() {
        true => deadline,
        false => deadline.min(Instant::now() + WATCHED_FOR),
    }
}

/// Fails if the newest run of the job's release fails. Unless the session waits for jobs, the run of a release that
/// `is_new` is watched until the `deadline`, and that of another release is only checked.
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
        let has_watched = !is_new || Instant::now() >= deadline;
        match newest {
            None if !is_new || began.elapsed() >= START_DELAY_MAX => return Ok(()),
            Some(run) if run.phase == RunPhase::Succeeded => return Ok(()),
            // A user cancelled the run of an earlier deploy, which says nothing about this one.
            Some(run)
                if run.phase == RunPhase::Cancelled && !is_new && !session.waits_for_jobs() =>
            {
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
        if has_watched && !session.waits_for_jobs() {
            let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
            session.terminal.note(&format!(
                "{key} is a job that may still be running{cause}; `optimus jobs` shows its result"
            ));
            return Ok(());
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
