//! Actions on a workload's deployment: promote, pause, resume, abort, retry, approve and roll back.

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, DeploymentActionRequest, HazardName};
use optimus_common::reason::code;
use optimus_common::spec::FieldError;
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::deployments::gates;
use optimus_core::state::{Command, DeploymentAction, State};

use super::actions::commit_workload_change;
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

/// Maximum length of a user-supplied reason.
pub const REASON_MAX: usize = 500;

/// Promote a deployment: the canaries or the second (blue-green) set replace the old release.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:promote", tag = "deployments",
    operation_id = "promote", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn promote(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |_| DeploymentAction::Promote).await
}

/// Pause a deployment. Failed replicas are still replaced, and deadlines are suspended.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:pause", tag = "deployments",
    operation_id = "pause", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn pause(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |_| DeploymentAction::Pause).await
}

/// Resume a paused deployment.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:resume", tag = "deployments",
    operation_id = "resume", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn resume(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |_| DeploymentAction::Resume).await
}

/// Abort a deployment. The previous release is kept or restored.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:abort", tag = "deployments",
    operation_id = "abort", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn abort(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |_| DeploymentAction::Abort).await
}

/// Retry the release whose deployment failed. If a hazard has ended it, its whole deploy is repeated.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:retry", tag = "deployments",
    operation_id = "retry", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn retry(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |request| {
        match std::mem::take(&mut request.accept_breaking) {
            true => DeploymentAction::AcceptBreaking,
            false => DeploymentAction::Retry,
        }
    })
    .await
}

/// Approve a deployment that is waiting for approval or for the end of a deploy freeze.
///
/// With `to`, the request fails unless that release is the one that is waiting.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:approve", tag = "deployments",
    operation_id = "approve", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn approve(ctx: Ctx) -> Result<Response, ApiError> {
    Box::pin(super::repositories::approval::check_held_commit(&ctx)).await?;
    let by = ctx.principal().name().to_string();
    commit_deployment_action(ctx, |_| DeploymentAction::Approve { by }).await
}

/// Roll back to the previous release that was not rejected, or to another retained release.
///
/// Mounts, backups, domains and access stay as they are. A dry run shows the target and what would change.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:rollback", tag = "deployments",
    operation_id = "rollback", params(ChangeQuery), request_body = Option<DeploymentActionRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn rollback(ctx: Ctx) -> Result<Response, ApiError> {
    commit_deployment_action(ctx, |request| {
        if let Some(release) = request.reject.take() {
            return DeploymentAction::Reject { release };
        }
        let code_only = std::mem::take(&mut request.code_only);
        if std::mem::take(&mut request.whole_deploy) {
            return DeploymentAction::RollBackDeploy { code_only };
        }
        let to = request.to.take();
        match code_only {
            true => DeploymentAction::RollBackCode { to },
            false => DeploymentAction::RollBack { to },
        }
    })
    .await
}

/// `make_action` takes the fields of the request that it uses. Any other field is an error.
async fn commit_deployment_action(
    mut ctx: Ctx,
    make_action: impl FnOnce(&mut DeploymentActionRequest) -> DeploymentAction,
) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let mut request: DeploymentActionRequest = if bytes.is_empty() {
        DeploymentActionRequest::default()
    } else {
        json::parse(&bytes)?
    };
    let reason = request.reason.take();
    let field_error = |pointer: &str, message: String| {
        let error = FieldError {
            pointer: pointer.into(),
            message: message.clone(),
        };
        ApiError::invalid(code::INVALID_SPEC, message, vec![error])
    };
    if reason
        .as_ref()
        .is_some_and(|reason| reason.len() > REASON_MAX || reason.contains(char::is_control))
    {
        return Err(field_error(
            "/reason",
            format!("the reason must be a single line of at most {REASON_MAX} bytes"),
        ));
    }
    let action = make_action(&mut request);
    let reviewed = request
        .to
        .take_if(|_| matches!(action, DeploymentAction::Approve { .. }));
    let unused = [
        (
            request.to.is_some(),
            "/to",
            "a target release is only valid for a rollback or an approval of one workload",
        ),
        (
            request.code_only,
            "/code_only",
            "`code_only` is only valid for a rollback without `reject`",
        ),
        (
            request.whole_deploy,
            "/whole_deploy",
            "`whole_deploy` is only valid for a rollback without `reject`",
        ),
        (
            request.reject.is_some(),
            "/reject",
            "`reject` is only valid for a rollback",
        ),
        (
            request.accept_breaking,
            "/accept_breaking",
            "`accept_breaking` is only valid for a retry",
        ),
    ];
    if let Some((_, pointer, message)) = unused.into_iter().find(|(is_set, ..)| *is_set) {
        return Err(field_error(pointer, message.into()));
    }
    if action == DeploymentAction::AcceptBreaking {
        ctx.accepted.extend(HazardName::OF_REHEARSALS);
    }
    let deployment = DeploymentId(ctx.store().env.new_id());
    commit_workload_change(ctx, &bytes, Some((key.clone(), None)), |state| {
        check_reviewed(state, &key, reviewed)?;
        let action = match action {
            DeploymentAction::Retry if gates::ended_by_hazard(state, &key).is_some() => {
                DeploymentAction::RepeatHeld
            }
            action => action,
        };
        Ok(Command::ControlDeployment {
            key,
            action,
            reason,
            deployment,
        })
    })
    .await
}

/// Fails if another release has replaced the one that the approver reviewed.
fn check_reviewed(state: &State, key: &WorkloadKey, reviewed: Option<u64>) -> Result<(), ApiError> {
    let held = state
        .workload(key)
        .and_then(|workload| state.held_deployment(workload));
    match (reviewed, held) {
        (Some(reviewed), Some(held)) if held.release != reviewed => {
            Err(ApiError::conflict(format!(
                "release {} of {key} is awaiting approval, not release {reviewed}",
                held.release
            ))
            .hint(format!("review it with `optimus deployments {key}`")))
        }
        _ => Ok(()),
    }
}
