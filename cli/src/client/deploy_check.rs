//! The last step of a command that waits for deployments: checks the workloads against the list of problems.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_api_types::problems::{Problem, ProblemList};
use optimus_api_types::releases::Release;
use optimus_api_types::v1::{
    Allocation, Deployment, DeploymentPhase, FirstVisit, Workload, WorkloadPhase,
};
use optimus_common::spec::Kind;
use optimus_common::{DeploymentId, Reason, Timestamp, WorkloadKey};
use tokio::time::Instant;

use super::deploy_failure::{self, FailedDeployment};
use super::{Session, deploy_jobs, follow, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::next_step::NextStep;
use crate::ui::progress::Progress;
use crate::ui::remote_text::plain_text;

/// The change that a command has made to a workload that it checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Deployed,
    /// Only a workload that it uses was deployed, at this time.
    Dependency(Timestamp),
    Nothing,
}

/// Maximum time for a workload to restart in the new network of another, and the interval of checks meanwhile.
const REJOIN_MAX: Duration = Duration::from_secs(90);
const REJOIN_POLL: Duration = Duration::from_secs(2);
/// Maximum time to follow the rollback of a deployment that was waiting for a user.
const ROLLBACK_MAX: Duration = Duration::from_secs(60);
/// Interval of checks for the first visit. The server limits how long that can be pending.
const VISIT_POLL: Duration = Duration::from_millis(25);
const HEADLINE: &str = "cannot check the result of the deployment";

/// Updates the deployments that were waiting for a user when another one failed, because they may have returned with it.
pub async fn refresh_waiting(session: &Session, states: &mut BTreeMap<DeploymentId, Progress>) {
    let has_failed = |progress: &Progress| progress.deployment.phase > DeploymentPhase::Succeeded;
    if !states.values().any(has_failed) {
        return;
    }
    let mut undone = Vec::new();
    for (id, progress) in states.iter() {
        if progress.deployment.is_settled()
            && progress.deployment.phase.is_forward()
            && let Ok(newest) = (session.client)
                .get::<Deployment>(&format!("/v1/deployments/{id}"), &[], HEADLINE)
                .await
            && newest.value.phase > DeploymentPhase::Succeeded
        {
            undone.push(newest.value);
        }
    }
    if !undone.is_empty() {
        // The command fails anyway, so the last known state is enough if the wait does too.
        states.extend(
            follow::follow(session, undone, 0, Some(ROLLBACK_MAX))
                .await
                .0,
        );
    }
}

/// Returns the failure of a deployment that has settled, or of its workload. Lesser problems are printed as warnings.
pub async fn check_deployment(
    session: &Session,
    progress: &mut Progress,
    request_id: Option<&str>,
) -> Result<(), Failure> {
    Box::pin(check_workload(session, progress)).await?;
    let failed = FailedDeployment::examine(&session.client, progress).await;
    let failure = deploy_failure::report(Vec::from_iter(failed), &[], request_id).pop();
    failure.map_or(Ok(()), Err)
}

/// Like [`check_deployment`], but leaves the failure of the deployment itself to the caller.
pub async fn check_workload(session: &Session, progress: &mut Progress) -> Result<(), Failure> {
    if progress.deployment.phase == DeploymentPhase::Succeeded
        && let Some(workload) = fetch_workload(session, &progress.deployment.key).await?
    {
        // The watch period can roll a release back while the command waits for other workloads.
        let is_undone = |newest: &Deployment| {
            newest.id == progress.deployment.id && newest.phase > DeploymentPhase::Succeeded
        };
        match workload.deployment.clone().filter(is_undone) {
            Some(undone) => progress.deployment = undone,
            None => {
                check_problems(session, &workload, Change::Deployed).await?;
                if progress.deployment.trigger == "deploy" {
                    Box::pin(check_first_visit(session, &workload)).await?;
                }
            }
        }
    }
    if progress.deployment.phase == DeploymentPhase::RolledBack {
        report_restored(session, &progress.deployment).await?;
    }
    if let Some(warning) = progress.deployment.analysis_warning() {
        warn(session, &progress.deployment.key, &warning);
    }
    Ok(())
}

/// Fails if a workload that needed no deployment does not work. `deployed` are the deployments of the same command.
pub async fn check_unchanged(
    session: &Session,
    key: &WorkloadKey,
    deployed: &[Deployment],
) -> Result<(), Failure> {
    let Some(workload) = fetch_workload(session, key).await? else {
        return Ok(());
    };
    let spec = &workload.spec;
    let is_used = |deployment: &&Deployment| {
        let name = &deployment.key.workload;
        deployment.phase == DeploymentPhase::Succeeded && spec.refers_to(name)
    };
    let change = match deployed.iter().find(is_used) {
        Some(deployment) => Change::Dependency(deployment.created_at),
        None => Change::Nothing,
    };
    let is_network = |row: &Deployment| spec.network_owner() == Some(&row.key.workload);
    let workload = match deployed.iter().find(|row| is_network(row)) {
        Some(owner) => wait_until_rejoined(session, workload, &owner.key).await?,
        None => workload,
    };
    check_problems(session, &workload, change).await?;
    Box::pin(check_first_visit(session, &workload)).await
}

/// Waits for the server's visit to a deployed site, and fails or warns if the site has refused it.
async fn check_first_visit(session: &Session, workload: &Workload) -> Result<(), Failure> {
    let key = &workload.key;
    let visit_of = |workload: &Workload| {
        workload
            .deployment
            .as_ref()?
            .first_visit
            .as_deref()
            .cloned()
    };
    let (mut visit, mut pause) = (visit_of(workload), VISIT_POLL);
    while visit == Some(FirstVisit::Pending) {
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(VISIT_POLL * 20);
        visit = fetch_workload(session, key)
            .await?
            .as_ref()
            .and_then(visit_of);
    }
    let Some(FirstVisit::Refused {
        summary,
        next_step,
        fails_deploy,
    }) = visit
    else {
        return Ok(());
    };
    if fails_deploy {
        let failure = Failure::new(
            Exit::DeploymentFailed,
            format!("{key} was deployed, but visitors cannot use it"),
        );
        return Err(failure.because(summary).hint(next_step));
    }
    let text = format!("{summary}; next step: {next_step}");
    if session.is_new_warning(&key.to_string(), &text) {
        warn(session, key, &text);
    }
    Ok(())
}

/// Waits for a workload that restarts because the owner of its network was replaced, and returns its newest state.
async fn wait_until_rejoined(
    session: &Session,
    mut workload: Workload,
    owner: &WorkloadKey,
) -> Result<Workload, Failure> {
    let deadline = Instant::now() + REJOIN_MAX;
    loop {
        tokio::time::sleep(REJOIN_POLL).await;
        // Until its restart begins, the workload looks healthy in a network that no longer exists.
        let owners = running_replicas(session, owner).await;
        let is_cut_off = |replica: &Allocation| {
            let is_newer =
                |it: &Allocation| it.node == replica.node && it.started_at > replica.started_at;
            owners.iter().any(is_newer)
        };
        let has_restarted = !running_replicas(session, &workload.key)
            .await
            .iter()
            .any(is_cut_off);
        let Some(newer) = fetch_workload(session, &workload.key).await? else {
            return Ok(workload);
        };
        workload = newer;
        let problems = fetch_problems(session, &workload.key).await?.problems;
        let is_back = has_restarted
            && workload.replicas_ready >= workload.replicas_desired
            && !problems.iter().any(|problem| problem.fails_deploy(false));
        if is_back || Instant::now() >= deadline {
            return Ok(workload);
        }
    }
}

async fn running_replicas(session: &Session, key: &WorkloadKey) -> Vec<Allocation> {
    let replicas = deploy_failure::fetch_replicas(&session.client, key).await;
    let replicas = replicas.into_iter().flatten();
    replicas.filter(|it| it.desired_run && it.ready).collect()
}

/// Warns about what a rollback has not repaired: an applied migration, and problems of the release that is back.
async fn report_restored(session: &Session, deployment: &Deployment) -> Result<(), Failure> {
    let key = &deployment.key;
    let reason = deployment.reason.as_ref().map(|reason| &reason.detail);
    if deployment.release_step.is_some() && !matches!(reason, Some(Reason::ReleaseCommand { .. })) {
        warn(
            session,
            key,
            "the release command has run, and a rollback does not undo its migrations",
        );
    }
    // The latest requests still include those of the release that was left, so only the verdict can tell.
    let fails_requests = match fetch_workload(session, key).await? {
        Some(workload) => has_failed_since_deployment(session, &workload).await?,
        None => false,
    };
    for problem in fetch_problems(session, key).await?.problems {
        if problem.fails_deploy(false) && (fails_requests || problem.code != "requests_failing") {
            warn(
                session,
                key,
                &format!(
                    "the restored release has a problem too: {}",
                    problem.summary
                ),
            );
        }
    }
    Ok(())
}

/// Returns the problems of a workload, or none if the user may not read them.
pub async fn fetch_problems(session: &Session, key: &WorkloadKey) -> Result<ProblemList, Failure> {
    let query = [
        ("project", key.project.to_string()),
        ("environment", key.environment.to_string()),
        ("workload", key.workload.to_string()),
    ];
    let response = session
        .client
        .get::<ProblemList>("/v1/problems", &query, HEADLINE)
        .await;
    Ok(if_readable(response.map(|response| response.value))?.unwrap_or_default())
}

/// Waits for the workload's run and checks it, if it is a job that runs on a deploy.
pub async fn check_job(
    session: &Session,
    key: &WorkloadKey,
    is_new: bool,
    deadline: Instant,
) -> Result<(), Failure> {
    if let Some(job) = fetch_workload(session, key).await?
        && deploy_jobs::runs_on_deploy(&job)
    {
        if_readable(deploy_jobs::wait_for_run(session, &job, is_new, deadline).await)?;
    }
    Ok(())
}

pub fn warn(session: &Session, key: &WorkloadKey, text: &str) {
    let label = session.terminal.stderr_paint().busy("warning:");
    session
        .terminal
        .note(&format!("{label} {key}: {}", plain_text(text)));
}

/// Ignores the error of a server that lacks a route, or of a user who may not read it.
fn if_readable<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Ok(None),
        result => result.map(Some),
    }
}

async fn fetch_workload(session: &Session, key: &WorkloadKey) -> Result<Option<Workload>, Failure> {
    let response = session
        .client
        .get::<Workload>(&target::path(key), &[], HEADLINE)
        .await;
    if_readable(response.map(|response| response.value))
}

/// Returns whether the workload's release is failing, and has failed requests since its deployment began.
async fn has_failed_since_deployment(
    session: &Session,
    workload: &Workload,
) -> Result<bool, Failure> {
    let path = format!(
        "{}/releases/{}",
        target::path(&workload.key),
        workload.release
    );
    let release = if_readable(session.client.get::<Release>(&path, &[], HEADLINE).await)?;
    let verdict = release.and_then(|response| response.value.verdict);
    let began_at = workload
        .deployment
        .as_ref()
        .map(|deployment| deployment.created_at);
    Ok(verdict.is_some_and(|verdict| verdict.last_failed_at > began_at))
}

async fn check_problems(
    session: &Session,
    workload: &Workload,
    change: Change,
) -> Result<(), Failure> {
    let is_unchanged = change != Change::Deployed;
    let client = &session.client;
    let key = &workload.key;
    // A workload that is created again under the same name starts without known warnings.
    let subject = format!("{key} {}", workload.created_at.0);
    if let Some(warning) = &workload.url_warning
        && session.is_new_warning(&subject, warning)
    {
        warn(session, key, warning);
    }
    if workload.completed {
        session.terminal.note(&format!(
            "{key}: exited with status 0, and is not restarted"
        ));
    }
    if workload.spec.kind == Kind::Service
        && workload.replicas_desired == 0
        && workload.autoscaling.is_none()
    {
        let text = format!(
            "it has no replicas, so release {} is not running",
            workload.release
        );
        warn(session, key, &text);
    }
    if workload.phase == WorkloadPhase::Stopped {
        warn(
            session,
            key,
            &format!(
                "it is stopped and stays so; `optimus restart {key}` starts release {}",
                workload.release
            ),
        );
    }
    let list = fetch_problems(session, key).await?;
    let is_freshly_proven = !is_unchanged && workload.replicas_ready >= workload.replicas_desired;
    let is_about_requests = |problem: &Problem| problem.code == "requests_failing";
    let fails_requests = list.problems.iter().any(is_about_requests)
        && has_failed_since_deployment(session, workload).await?;
    // An outage is only a notice during planned maintenance, but the workload still does not run.
    let paused = list
        .notices
        .iter()
        .filter(|notice| notice.fails_deploy(true));
    let (fatal, others): (Vec<_>, Vec<_>) = list.problems.iter().chain(paused).partition(|problem| {
        // A failure from before the deployment of a dependency may be the one that it repairs.
        let may_be_repaired = matches!(change, Change::Dependency(at) if problem.since.is_some_and(|since| since < at));
        !may_be_repaired && (problem.fails_deploy(is_freshly_proven) || (fails_requests && is_about_requests(problem)))
    });
    // A user who has just made a site private must learn that it is not, or that its settings have no effect. The
    // same goes for a database that cannot fail over, and for data that is not kept.
    let notices = list.notices.iter().filter(|notice| {
        notice.code.starts_with("auth_")
            || matches!(
                notice.code.as_str(),
                "backup_missing"
                    | "no_redundancy"
                    | "recovering"
                    | "secret_rolled_back"
                    | "too_few_servers"
                    | "unverified"
                    | "volume_not_kept"
            )
    });
    // A site that is less private than its settings say is not healthy, so that warning is repeated.
    let notices = notices.filter(|notice| {
        notice.code.starts_with("auth_") || session.is_new_warning(&subject, &notice.summary)
    });
    let is_news =
        |problem: &&Problem| !(session.is_restoring && problem.code == "restore_incomplete");
    for problem in others.into_iter().chain(notices).filter(is_news) {
        warn(
            session,
            key,
            &format!("{}; next step: {}", problem.summary, problem.next_step),
        );
    }
    let Some(worst) = fatal.first() else {
        return Ok(());
    };
    let status = if is_unchanged {
        "is up to date"
    } else {
        "was deployed"
    };
    let summary = format!(
        "{key} {status}, but release {} is not healthy",
        workload.release
    );
    let mut failure = Failure::new(Exit::DeploymentFailed, summary);
    failure.causes = fatal
        .iter()
        .map(|problem| problem.summary.clone())
        .collect();
    let next = NextStep::Advice(worst.next_step.clone());
    Err(deploy_failure::with_evidence(client, workload, failure, next).await)
}
