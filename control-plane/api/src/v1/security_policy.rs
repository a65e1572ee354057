//! Handlers for the security policies of projects.

use axum::response::Response;
use optimus_api_types::security_policy::{SecurityPolicy, SecurityPolicyStatus};
use optimus_core::state::Command;
use optimus_insight::view;

use super::ReadQuery;
use super::settings::{commit_update, read_body};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;

/// Get a project's security policy, and the workloads that violate it.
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
