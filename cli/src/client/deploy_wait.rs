//! Follows the deployments that a command has started, and reports how they ended.

use std::time::Duration;

use optimus_api_types::v1::{Allocation, DeployResponse, Deployment, DeploymentPhase, Workload};
use optimus_common::WorkloadKey;
use serde::Serialize;

use super::deploy_failure::{self, FailedDeployment};
use super::short_id::IdArg;
use super::{Session, deploy_check, follow, site_warnings, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::progress::summary::summary_lines;
use crate::ui::{change_report, endpoints};

/// Follows the deployments that a request started, then prints their endpoints. Without a `limit`, only prints what was
/// started.
pub async fn follow_and_report(
    session: &Session,
    response: DeployResponse,
    limit: Option<Duration>,
    request_id: Option<&str>,
) -> Result<(), Failure> {
    for (workload, report) in &response.reports {
        change_report::announce(&session.terminal, workload, report);
    }
    if response.reports.values().any(site_warnings::adds_gate) {
        site_warnings::down_nodes(session).await;
    }
    Box::pin(follow_with_document(
        session,
        response,
        limit,
        request_id,
        DeployResponse::clone,
    ))
    .await
}

/// Follows the deployments. With `--json`, prints the `document` of their last known states.
pub async fn follow_with_document<D: Serialize>(
    session: &Session,
    mut response: DeployResponse,
    limit: Option<Duration>,
    request_id: Option<&str>,
    document: impl FnOnce(&DeployResponse) -> D,
) -> Result<(), Failure> {
    let Some(limit) = limit else {
        return print_started(session, &response, &document(&response));
    };
    // An unchanged workload may still have an earlier deployment in progress.
    let mut deployments = response.deployments.clone();
    let mut unchanged = Vec::new();
    for key in &response.unchanged {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], "cannot follow the deployment")
            .await?
            .value;
        match workload
            .deployment
            .filter(|deployment| !deployment.phase.is_final())
        {
            Some(deployment) => {
                session.terminal.note(&format!(
                    "{key}: already up to date; following its deployment in progress"
                ));
                deployments.push(deployment);
            }
            None => unchanged.push(key.clone()),
        }
    }
    let (last_seen, outcome) = wait_for_deployments(
        session,
        deployments,
        &unchanged,
        response.index,
        limit,
        request_id,
    )
    .await;
    for deployment in &mut response.deployments {
        if let Some(end) = last_seen.iter().find(|end| end.id == deployment.id) {
            *deployment = end.clone();
        }
    }
    if session.terminal.json {
        session.terminal.json_document(&document(&response))?;
    }
    outcome?;
    if !session.terminal.json {
        let mut keys: Vec<WorkloadKey> = response
            .deployments
            .iter()
            .map(|d| d.key.clone())
            .chain(response.unchanged)
            .collect();
        keys.sort();
        print_endpoints(session, &keys).await?;
    }
    Ok(())
}

/// Prints the deployments that were started, for `--no-wait`.
fn print_started(
    session: &Session,
    response: &DeployResponse,
    document: &impl Serialize,
) -> Result<(), Failure> {
    for key in &response.unchanged {
        session.terminal.note(&format!("{key}: already up to date"));
    }
    if session.terminal.json {
        session.terminal.json_document(document)?;
        return Ok(());
    }
    for deployment in &response.deployments {
        session
            .terminal
            .line(&format!("{} {}", deployment.key, deployment.id))?;
    }
    session.print_resume_hint(&response.deployments);
    Ok(())
}

/// Waits for the deployments to end, prints every error and then a summary of all workloads, and returns the last known
/// states. The returned failure only carries the exit code, the hazards that have ended a deployment, and a next step
/// that is a setting.
pub async fn wait_for_deployments(
    session: &Session,
    deployments: Vec<Deployment>,
    unchanged: &[WorkloadKey],
    index: u64,
    limit: Duration,
    request_id: Option<&str>,
) -> (Vec<Deployment>, Result<(), Failure>) {
    let terminal = &session.terminal;
    let deadline = tokio::time::Instant::now() + limit;
    let (mut states, followed) = follow::follow(session, deployments, index, Some(limit)).await;
    follow::print_rehearsals(session, &states);
    let mut failures = Vec::new();
    let mut unhealthy = Vec::new();
    let mut failed: Vec<FailedDeployment> = Vec::new();
    // Fetching the logs of failed replicas would delay the exit after Ctrl-C.
    if !followed
        .as_ref()
        .is_err_and(|failure| failure.exit == Exit::Interrupted)
    {
        deploy_check::refresh_waiting(session, &mut states).await;
        for progress in states
            .values_mut()
            .filter(|progress| progress.deployment.is_settled())
        {
            let mut checked = deploy_check::check_workload(session, progress).await;
            if checked.is_ok() {
                failed.extend(FailedDeployment::examine(&session.client, progress).await);
            }
            if checked.is_ok() && progress.deployment.phase == DeploymentPhase::Succeeded {
                let key = &progress.deployment.key;
                checked = deploy_check::check_job(session, key, true, deadline).await;
            }
            if let Err(failure) = checked {
                if progress.deployment.phase == DeploymentPhase::Succeeded
                    && failure.exit == Exit::DeploymentFailed
                {
                    unhealthy.push(progress.deployment.key.clone());
                }
                failures.push(failure);
            }
        }
        let deployed: Vec<_> = states
            .values()
            .map(|progress| progress.deployment.clone())
            .collect();
        for key in unchanged.iter().filter(|_| followed.is_ok()) {
            let mut checked = deploy_check::check_unchanged(session, key, &deployed).await;
            if checked.is_ok() {
                checked = deploy_check::check_job(session, key, false, deadline).await;
            }
            if let Err(failure) = checked {
                if failure.exit == Exit::DeploymentFailed {
                    unhealthy.push(key.clone());
                }
                failures.push(failure);
            }
        }
    }
    let told = failed.len();
    failures.extend(deploy_failure::report(failed, &unhealthy, request_id));
    failures.extend(followed.err());
    for failure in &failures {
        failure.print(terminal);
    }
    let last_seen: Vec<Deployment> = states
        .into_values()
        .map(|progress| progress.deployment)
        .collect();
    // If every workload has failed, the errors have said all that the summary would.
    if told < last_seen.len() + unchanged.len() {
        if !failures.is_empty() {
            terminal.note("");
        }
        for line in summary_lines(&last_seen, unchanged, &unhealthy, terminal.stderr_paint()) {
            terminal.note_paragraph(&line);
        }
    }
    let mut outcome = Ok(());
    for deployment in last_seen
        .iter()
        .filter(|deployment| deployment.is_settled() && deployment.phase.is_forward())
    {
        session.print_next_step(deployment);
        outcome = session.unfinished();
    }
    // Neither a job that is still running nor a deployment that was cancelled with its unit may hide a failure.
    let worst = failures.iter().max_by_key(|failure| {
        (
            failure.exit != Exit::TimedOut,
            failure.exit != Exit::Conflict,
        )
    });
    let hazards = last_seen.iter().flat_map(|row| &row.hazards);
    let hazards = hazards.map(|hazard| hazard.name).collect();
    let mut follow_ups = failures.iter().filter_map(|it| it.follow_up.as_ref());
    let follow_up = follow_ups.find(|it| it.next.is_setting()).cloned();
    let failure = worst.map(|failure| Failure {
        hazards,
        follow_up,
        ..Failure::quiet(failure.exit)
    });
    (last_seen, failure.map_or(outcome, Err))
}

/// Prints the URLs or endpoints of the workloads. Private ports go to standard error, because this machine cannot
/// connect to them.
async fn print_endpoints(session: &Session, keys: &[WorkloadKey]) -> Result<(), Failure> {
    for key in keys {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], "cannot read the endpoints")
            .await?
            .value;
        for endpoint in endpoints::public(&workload) {
            session.terminal.line(&format!("{key} {endpoint}"))?;
        }
        if endpoints::are_cluster_only(&workload) {
            session.terminal.note(&format!(
                "{key} is reachable only inside the cluster; give it a `domain`, or set `open_ports = true`"
            ));
        }
        let private = endpoints::private(&workload);
        if private.is_empty() {
            continue;
        }
        let path = format!("{}/allocations", target::path(key));
        let replicas = session
            .client
            .list::<Allocation>(&path, &[], "cannot read the endpoints")
            .await?;
        let privacy = endpoints::privacy(&replicas.items);
        for endpoint in private {
            session
                .terminal
                .note(&format!("{key} {endpoint} ({privacy})"));
        }
    }
    Ok(())
}

/// Follows deployments that are in progress.
pub async fn resume(
    session: &Session,
    ids: &[IdArg],
    limit: Option<Duration>,
) -> Result<(), Failure> {
    let mut deployments = Vec::new();
    let mut index = 0;
    for id in ids {
        let id = id.resolve(&session.client, "deployments").await?;
        let response = session
            .client
            .get::<Deployment>(
                &format!("/v1/deployments/{id}"),
                &[],
                &format!("cannot follow deployment {id}"),
            )
            .await?;
        index = response.index.unwrap_or(index).max(index);
        deployments.push(response.value);
    }
    let keys: Vec<WorkloadKey> = deployments
        .iter()
        .map(|deployment| deployment.key.clone())
        .collect();
    let limit = limit.unwrap_or(crate::flags::WAIT_DEFAULT);
    let (last_seen, outcome) =
        wait_for_deployments(session, deployments, &[], index, limit, None).await;
    if session.terminal.json {
        session.terminal.json_document(&DeployResponse {
            deployments: last_seen,
            index,
            ..DeployResponse::default()
        })?;
    }
    outcome?;
    if !session.terminal.json {
        print_endpoints(session, &keys).await?;
    }
    Ok(())
}
