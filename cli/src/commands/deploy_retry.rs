//! Offers to take the next step of a failed deploy, so that the deploy can be repeated.

use std::time::Duration;

use optimus_api_types::v1::{DeployRequest, UpdateSettingsRequest};
use optimus_common::WorkloadKey;
use optimus_common::spec::secret_name_error;

use super::overrides::change::send;
use crate::client::deploy_wait::wait_for_deployments;
use crate::client::{Session, first_deploy, imported_secrets};
use crate::ui::confirm::ask;
use crate::ui::error::{Exit, Failure};
use crate::ui::next_step::NextStep;

/// Asks whether to take the next step of a failure that has been printed, and takes it. Returns whether it did.
pub(super) async fn offer(
    session: &Session,
    request: &DeployRequest,
    failure: &Failure,
    timeout: Duration,
) -> Result<bool, Failure> {
    // Ctrl-C or a timeout can follow the failure of another workload.
    if failure.exit != Exit::DeploymentFailed {
        return Ok(false);
    }
    match failure.follow_up.as_ref().map(|follow_up| &follow_up.next) {
        // The name comes from the application's log.
        Some(NextStep::SetVariable { key, name }) if secret_name_error(name).is_none() => {
            set_variable(session, request, key, name, timeout).await
        }
        Some(NextStep::RaiseMemory {
            key,
            request,
            limit,
        }) => {
            let question = format!("Raise the memory limit of {key} to {limit} and deploy again?");
            if !ask(&session.terminal, &question)? {
                return Ok(false);
            }
            let change = UpdateSettingsRequest {
                set: [("memory".to_owned(), format!("{request}..{limit}").into())].into(),
                ..Default::default()
            };
            apply(session, key, &change, timeout).await?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Stores the variable as a secret, which reaches all processes of a detected application. A stored value is kept.
async fn set_variable(
    session: &Session,
    request: &DeployRequest,
    key: &WorkloadKey,
    name: &str,
    timeout: Duration,
) -> Result<bool, Failure> {
    let terminal = &session.terminal;
    let is_passed = (request.unsaid.get(&key.workload)).is_some_and(|unsaid| unsaid.secrets);
    let stored = imported_secrets::stored_names(session, &request.spec).await?;
    if stored.contains(name) {
        let question = format!("Pass the secret {name} to {key} and deploy again?");
        if is_passed || !ask(terminal, &question)? {
            return Ok(false);
        }
    } else {
        terminal
            .note("Enter the value to store it as a secret and deploy again, or nothing to stop.");
        let Some(value) = first_deploy::prompt_value(terminal, name)? else {
            return Ok(false);
        };
        first_deploy::store(session, &request.spec, name, value).await?;
    }
    if !is_passed {
        let change = UpdateSettingsRequest {
            add: [("secrets".to_owned(), vec![name.to_owned()])].into(),
            ..Default::default()
        };
        apply(session, key, &change, timeout).await?;
    }
    Ok(true)
}

/// Changes a setting and waits until it is live. Otherwise the rollback of a repeated deploy would undo it.
async fn apply(
    session: &Session,
    key: &WorkloadKey,
    change: &UpdateSettingsRequest,
    timeout: Duration,
) -> Result<(), Failure> {
    let (response, request_id) = send(session, key, change, false).await?;
    if response.deployments.is_empty() {
        return Ok(());
    }
    let wait = wait_for_deployments(
        session,
        response.deployments,
        &[],
        response.index,
        timeout,
        request_id.as_deref(),
    );
    Box::pin(wait).await.1
}
