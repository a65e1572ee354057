//! Actions on an existing workload: scale, restart, stop and remove.

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, ScaleRequest};
use optimus_common::reason::code;
use optimus_common::spec::{self, FieldError, ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::settings;
use optimus_core::state::{Command, NewLimits, REPLICAS_MAX, State};
use optimus_insight::view::{self, OperationRow};

use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Set a workload's replica count or resource limits. New limits apply to running replicas without a restart.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:scale", tag = "workloads",
    operation_id = "scale_workload", params(ChangeQuery), request_body = ScaleRequest, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn scale_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let ScaleRequest {
        copies,
        cpu,
        cpu_request,
        memory_request,
        memory_limit,
    } = json::parse(&bytes)?;
    if let Some(copies) = copies.filter(|copies| *copies > REPLICAS_MAX) {
        let error = FieldError {
            pointer: "/copies".into(),
            message: format!("must be at most {REPLICAS_MAX}"),
        };
        return Err(ApiError::invalid(
            code::INVALID_SPEC,
            format!("{copies} replicas exceed the limit of {REPLICAS_MAX}"),
            vec![error],
        ));
    }
    let deployment = DeploymentId(ctx.store().env.new_id());
    let limits = NewLimits {
        cpu,
        cpu_request,
        memory_request,
        memory_limit,
    };
    if limits != NewLimits::default() {
        let follows = Some((key.clone(), None));
        let command = Command::Resize {
            key,
            limits,
            replicas: copies,
            deployment,
        };
        return commit_workload_change(ctx, &bytes, follows, |state| {
            validate_resize(state, command)
        })
        .await;
    }
    let Some(copies) = copies else {
        let error = FieldError {
            pointer: "/copies".into(),
            message: "specify replicas, cpu or memory".into(),
        };
        return Err(ApiError::invalid(
            code::INVALID_SPEC,
            "no changes specified",
            vec![error],
        ));
    };
    commit_action(
        ctx,
        &bytes,
        Command::Scale {
            key,
            replicas: copies,
            deployment,
        },
    )
    .await
}

/// Returns the command if the resized spec is valid.
fn validate_resize(state: &State, command: Command) -> Result<Command, ApiError> {
    let Command::Resize { key, limits, .. } = &command else {
        return Ok(command);
    };
    let Some(release) = state
        .workload(key)
        .and_then(|w| state.release(key, w.release))
    else {
        return Ok(command);
    };
    let spec = WorkloadSpec {
        resources: limits.applied_to(release.spec.resources),
        ..(*release.spec).clone()
    };
    let project = key.project.clone();
    let environment = key.environment.clone();
    let errors = spec::check(&ProjectSpec {
        project,
        environment,
        workloads: [(key.workload.clone(), spec)].into(),
    });
    match errors.first() {
        None => Ok(command),
        Some(first) => Err(ApiError::invalid(
            code::INVALID_SPEC,
            first.message.clone(),
            errors,
        )),
    }
}

/// Restart all replicas of a workload, a few at a time.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:restart", tag = "workloads",
    operation_id = "restart_workload", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn restart_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let bytes = read_empty_body(&mut ctx).await?;
    let deployment = DeploymentId(ctx.store().env.new_id());
    commit_action(ctx, &bytes, Command::Restart { key, deployment }).await
}

/// Stop all replicas of a workload. A deploy or restart starts them again.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:stop", tag = "workloads",
    operation_id = "stop_workload", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn stop_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let bytes = read_empty_body(&mut ctx).await?;
    commit_action(ctx, &bytes, Command::StopWorkload { key }).await
}

/// Stop a workload and remove it once its last replica has ended.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}", tag = "workloads",
    operation_id = "remove_workload", params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn remove_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let bytes = read_empty_body(&mut ctx).await?;
    commit_action(ctx, &bytes, Command::RemoveWorkload { key }).await
}

/// Reads the body of an action that takes no parameters. Accepts only `{}` or an empty body.
pub(crate) async fn read_empty_body(ctx: &mut Ctx) -> Result<Vec<u8>, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    if !bytes.is_empty() {
        let fields: serde_json::Map<String, serde_json::Value> = json::parse(&bytes)?;
        if let Some(field) = fields.keys().next() {
            return Err(ApiError::bad_request(format!(
                "this action takes no parameters, found `{field}`"
            )));
        }
    }
    Ok(bytes)
}

/// Commits a workload command and responds with the deployment that it started or changed, if any.
pub(crate) async fn commit_action(
    ctx: Ctx,
    body: &[u8],
    command: Command,
) -> Result<Response, ApiError> {
    let follows = match &command {
        Command::Restart { key, .. } | Command::ControlDeployment { key, .. } => {
            Some((key.clone(), None))
        }
        // Scaling starts no deployment if a failed release was left in place.
        Command::Scale {
            key, deployment, ..
        } => Some((key.clone(), Some(*deployment))),
        _ => None,
    };
    commit_workload_change(ctx, body, follows, |_| Ok(command)).await
}

/// Like [`commit_action`], for a command that depends on the state.
pub(crate) async fn commit_action_with(
    ctx: Ctx,
    body: &[u8],
    command: impl FnOnce(&State) -> Result<Command, ApiError>,
) -> Result<Response, ApiError> {
    commit_workload_change(ctx, body, None, command).await
}

/// `follows` names a workload whose deployment the command starts or gives a new replica count. If it includes a
/// deployment id, a finished deployment is returned only if it has that id.
pub(super) async fn commit_workload_change(
    ctx: Ctx,
    body: &[u8],
    follows: Option<(WorkloadKey, Option<DeploymentId>)>,
    command: impl FnOnce(&State) -> Result<Command, ApiError>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, body)?;
    let mut before = None;
    let mut held_before = None;
    let mut whole_deploy = None;
    let mut stop_report = None;
    let mut stopped = None;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        before = follows
            .as_ref()
            .and_then(|(key, _)| state.workload(key))
            .cloned();
        held_before = (before.as_ref()).and_then(|row| state.held_deployment(row).cloned());
        let command = command(state)?;
        if let Command::StopWorkload { key } = &command {
            stop_report = settings::stop_report(state, key);
            stopped = state.workload(key).cloned();
        }
        if let Command::ControlDeployment {
            key,
            action: optimus_core::state::DeploymentAction::RollBackDeploy { code_only },
            ..
        } = &command
        {
            whole_deploy = Some((key.clone(), state.clone(), *code_only));
        }
        let is_automatic =
            ctx.principal().is_pipeline() && matches!(command, Command::ControlDeployment { .. });
        Ok(optimus_core::admission::Request {
            is_automatic,
            ..command.into()
        })
    })
    .await?;
    let state = &committed.state;
    let index = committed.index();
    let changed = committed.has_changed();
    if let Some(warning) = stopped.and_then(|before| settings::cancelled_rollout(state, &before)) {
        stop_report.get_or_insert_default().removals.push(warning);
    }
    let row = follows.filter(|_| changed).and_then(|(key, started)| {
        let workload = state.workload(&key)?;
        // The command's own deployment may wait for an approval, a build or a rehearsal, while an older one is still the
        // workload's.
        if let Some(held) = state.held_deployment(workload)
            && before.is_some()
            && held_before.as_ref() != Some(held)
        {
            return Some(held);
        }
        let row = state.deployments.get(&workload.deployment?)?;
        (!row.phase.is_final() || started.is_none_or(|id| id == row.id)).then_some(row)
    });
    let response = committed.respond(
        &ctx,
        &ActionResponse {
            index,
            deployment: row.map(|row| view::deployment(state, row)),
            changed,
            hazards: committed.hazards.clone(),
            report: before
                .and_then(|before| settings::action_report(state, &before))
                .or(stop_report),
            others: whole_deploy
                .map(|(key, before, code_only)| {
                    view::other_rollbacks(&before, state, &key, code_only)
                })
                .unwrap_or_default(),
        },
    )?;
    Ok(committed.with_operation_location(
        &ctx,
        response,
        row.map(|row| OperationRow::Deployment(row)),
    ))
}
