//! Handlers for the security policies of projects, and for the privileges that their workloads are granted.

use axum::response::Response;
use optimus_api_types::security_policy::{GrantRequest, SecurityPolicy, SecurityPolicyStatus};
use optimus_common::WorkloadKey;
use optimus_core::privileges;
use optimus_core::state::{Command, State};
use optimus_insight::view;

use super::ReadQuery;
use super::settings::{commit_update, read_body};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Get a project's security policy, the workloads that violate it, and the privileges that are granted.
#[utoipa::path(get, path = "/v1/projects/{project}/security-policy", tag = "access", operation_id = "get_security_policy",
    params(ReadQuery), responses((status = 200, body = SecurityPolicyStatus)))]
pub(crate) async fn get_security_policy(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &view::security_policy(&state, &project))
}

/// Forbid privileges for a project's workloads. Requires `admin` for the whole cluster. Running replicas are not stopped.
#[utoipa::path(put, path = "/v1/projects/{project}/security-policy", tag = "access", operation_id = "set_security_policy",
    params(ChangeQuery), request_body = SecurityPolicy, responses((status = 200, body = SecurityPolicyStatus)))]
pub(crate) async fn set_security_policy(mut ctx: Ctx) -> Result<Response, ApiError> {
    let project = ctx.name("project")?;
    let (bytes, policy) = read_body::<SecurityPolicy>(&mut ctx).await?;
    // The policy protects the nodes from the project, so the project's own administrator cannot change it.
    ctx.require(Permission::Admin, &Scope::Everything)?;
    let command = Command::SetSecurityPolicy {
        project: project.clone(),
        policy,
    };
    commit_update(ctx, &bytes, command, |state| {
        Some(view::security_policy(state, &project))
    })
    .await
}

/// Let every user and pipeline that may deploy a workload give it these privileges. The workload need not exist yet. Requires
/// `admin` for the whole cluster.
#[utoipa::path(post, path = "/v1/projects/{project}/security-policy:grant", tag = "access", operation_id = "grant_privileges",
    params(ChangeQuery), request_body = GrantRequest, responses((status = 200, body = SecurityPolicyStatus)))]
pub(crate) async fn grant_privileges(ctx: Ctx) -> Result<Response, ApiError> {
    change_grant(ctx, true).await
}

/// Revoke granted privileges. A workload that uses one keeps it until it is deployed without it. Requires `admin` for the whole
/// cluster.
#[utoipa::path(post, path = "/v1/projects/{project}/security-policy:revoke", tag = "access", operation_id = "revoke_privileges",
    params(ChangeQuery), request_body = GrantRequest, responses((status = 200, body = SecurityPolicyStatus)))]
pub(crate) async fn revoke_privileges(ctx: Ctx) -> Result<Response, ApiError> {
    change_grant(ctx, false).await
}

async fn change_grant(mut ctx: Ctx, is_granted: bool) -> Result<Response, ApiError> {
    ctx.require(Permission::Admin, &Scope::Everything)?;
    let project = ctx.name("project")?;
    let query: ChangeQuery = ctx.query()?;
    let (bytes, request) = read_body::<GrantRequest>(&mut ctx).await?;
    if request.privileges.is_empty() {
        return Err(ApiError::bad_request("`privileges` is empty"));
    }
    let key = WorkloadKey {
        project: project.clone(),
        environment: request.environment.clone(),
        workload: request.workload.clone(),
    };
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        if !is_granted {
            check_revocable(state, &key, &request)?;
        } else if privileges::is_confined(state, &key) {
            let detail = format!("{key} is in a preview, and previews get no privileges");
            return Err(ApiError::conflict(detail).hint("use an ordinary environment"));
        }
        Ok(Command::ChangeGrant {
            key,
            privileges: request.privileges,
            is_granted,
        })
    })
    .await?;
    committed.respond(&ctx, &view::security_policy(&committed.state, &project))
}

/// Fails if revoking a privilege would change nothing.
fn check_revocable(
    state: &State,
    key: &WorkloadKey,
    request: &GrantRequest,
) -> Result<(), ApiError> {
    let stored = state.privilege_grants.get(key).cloned().unwrap_or_default();
    let Some(privilege) = request.privileges.difference(&stored).next() else {
        return Ok(());
    };
    Err(match privileges::in_use(state, key).contains(privilege) {
        true => ApiError::conflict(format!(
            "{key} has {privilege} only because its release uses it"
        ))
        .hint("deploy it without the setting, which ends the grant"),
        false => ApiError::conflict(format!("{key} has no grant of {privilege}")).hint(format!(
            "`optimus policy show {}` lists the grants",
            key.project
        )),
    })
}
