//! `optimus deploy --rehearse-only`: rehearses the release commands of a project, and deploys nothing.

use std::time::Duration;

use optimus_api_types::v1::{DeployRequest, DeployResponse, DeploymentPhase};
use optimus_common::reason::code;

use crate::client::change::Change;
use crate::client::deploy_failure::{self, FailedDeployment};
use crate::client::{Session, follow};
use crate::ui::error::{Exit, Failure, FollowUp};
use crate::ui::rehearsal;

pub(super) async fn run(
    session: &Session,
    request: &DeployRequest,
    limit: Duration,
) -> Result<(), Failure> {
    let terminal = &session.terminal;
    let headline = format!(
        "cannot rehearse {}/{}",
        request.spec.project, request.spec.environment
    );
    let query = [("rehearsal", "only".to_owned())];
    let mut response = Change::post(super::deploy::PATH, &headline)
        .query(&query)
        .send::<DeployResponse>(session, request)
        .await?
        .value;
    let started = std::mem::take(&mut response.deployments);
    let (states, followed) = follow::follow(session, started, response.index, Some(limit)).await;
    followed?;
    follow::print_rehearsals(session, &states);
    let (mut failures, mut unrehearsed) = (Vec::new(), Vec::new());
    for progress in states.into_values() {
        let deployment = &progress.deployment;
        match &deployment.rehearsal {
            Some(found) => failures.extend(found.fault.map(|fault| {
                let mut failure = Failure::new(
                    Exit::DeploymentFailed,
                    format!("a deploy of {} would stop", deployment.key),
                )
                .because(fault.to_string());
                failure.code = Some(code::REHEARSAL_STOPPED.code.to_owned());
                failure.follow_up = Some(Box::new(FollowUp {
                    log: deploy_failure::rehearsal_log(deployment),
                    next: rehearsal::next_step(fault),
                    more: None,
                }));
                failure
            })),
            None if deployment.phase == DeploymentPhase::Held => {
                session.print_next_step(deployment);
                failures.push(Failure::new(
                    Exit::TimedOut,
                    format!("the rehearsal of {} has not started", deployment.key),
                ));
            }
            None => unrehearsed.extend(FailedDeployment::examine(&session.client, &progress).await),
        }
        response.deployments.push(progress.deployment);
    }
    if terminal.json {
        terminal.json_document(&response)?;
    }
    failures.extend(deploy_failure::report(unrehearsed, &[], None));
    failures.iter().for_each(|failure| failure.print(terminal));
    terminal.note("nothing was deployed");
    failures
        .first()
        .map_or(Ok(()), |failure| Err(Failure::quiet(failure.exit)))
}
