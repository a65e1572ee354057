//! Handlers for a stack, which is all workloads of an environment.

use axum::response::Response;
use optimus_api_types::v1::{
    PlannedRestore, Stack, StackActionResponse, StackRestorePlan, StartStackRequest,
    StopStackRequest,
};
use optimus_common::{DeploymentId, Timestamp, WorkloadKey};
use optimus_core::backups::{Overlap, planner};
use optimus_core::settings;
use optimus_core::stacks::{self, StackAction};
use optimus_core::state::{Command, EnvironmentKey, State};
use optimus_insight::view;

use super::backups::{backup_row, find_point};
use super::environments::{environment_key, environment_scope, not_found_error};
use super::{ReadQuery, actions};
use crate::auth::Permission;
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

fn find(state: &State, key: &EnvironmentKey) -> Result<Stack, ApiError> {
    view::stack(state, key).ok_or_else(|| not_found_error(key))
}

/// Get the workloads, volumes and secrets of an environment, and the number of replicas that still run.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/stack", tag = "environments", operation_id = "get_stack",
    params(ReadQuery), responses((status = 200, body = Stack)))]
pub(crate) async fn get_stack(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = environment_key(&ctx)?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &find(&state, &key)?)
}

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RestorePlanQuery {
    /// The point in time to restore. Without it, the plan uses the newest backups.
    at: Option<Timestamp>,
}

/// Get the workloads whose backups restore the data of an environment. Preview and restore each step with its `paths`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/stack/restore-plan", tag = "backups", operation_id = "get_stack_restore_plan",
    params(RestorePlanQuery), responses((status = 200, body = StackRestorePlan)))]
pub(crate) async fn get_stack_restore_plan(ctx: Ctx) -> Result<Response, ApiError> {
    let query: RestorePlanQuery = ctx.query()?;
    let key = environment_key(&ctx)?;
    let state = ctx
        .read(crate::request::context::Freshness::default())
        .await?;
    find(&state, &key)?;
    let plan = planner::plan_stack_restore(&state, &key, query.at, ctx.store().env.clock.now())?;
    ctx.json(state.index, &plan)
}

/// Stop all workloads of an environment. A protected environment also requires the `approve` permission.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/stack:stop", tag = "environments", operation_id = "stop_stack",
    params(ChangeQuery), request_body = Option<StopStackRequest>, responses((status = 200, body = StackActionResponse)))]
pub(crate) async fn stop_stack(ctx: Ctx) -> Result<Response, ApiError> {
    act(ctx, StackAction::Stop).await
}

/// Start the stopped workloads of an environment in dependency order, with their previous replica counts.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/stack:start", tag = "environments", operation_id = "start_stack",
    params(ChangeQuery), request_body = Option<StartStackRequest>, responses((status = 200, body = StackActionResponse)))]
pub(crate) async fn start_stack(ctx: Ctx) -> Result<Response, ApiError> {
    act(ctx, StackAction::Start).await
}

/// Restart the workloads of an environment in dependency order, and start those that are stopped.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/stack:restart", tag = "environments", operation_id = "restart_stack",
    params(ChangeQuery), responses((status = 200, body = StackActionResponse)))]
pub(crate) async fn restart_stack(ctx: Ctx) -> Result<Response, ApiError> {
    act(ctx, StackAction::Restart).await
}

/// Remove all workloads of an environment, and keep its volumes, secrets, backups and rules. A protected environment also
/// requires the `approve` permission.
#[utoipa::path(delete, path = "/v1/projects/{project}/envs/{env}/stack", tag = "environments", operation_id = "remove_stack",
    params(ChangeQuery), responses((status = 200, body = StackActionResponse)))]
pub(crate) async fn remove_stack(ctx: Ctx) -> Result<Response, ApiError> {
    act(ctx, StackAction::Remove).await
}

fn plan_restore(
    state: &State,
    stack: &EnvironmentKey,
    restore: &PlannedRestore,
) -> Result<Command, ApiError> {
    let key = WorkloadKey {
        project: stack.project.clone(),
        environment: stack.environment.clone(),
        workload: restore.workload.clone(),
    };
    let point = find_point(backup_row(state, &key)?, &key, &restore.backup)?;
    Ok(Command::PlanRestore {
        snapshot: point.snapshot.clone(),
        until: restore.at.filter(|_| point.continuous),
        key,
    })
}

async fn act(mut ctx: Ctx, action: StackAction) -> Result<Response, ApiError> {
    let key = environment_key(&ctx)?;
    let bytes = if matches!(action, StackAction::Start | StackAction::Stop) {
        let body = ctx.take_body();
        json::body_bytes(&ctx.parts.headers, body, true).await?
    } else {
        actions::read_empty_body(&mut ctx).await?
    };
    let (action, workloads, restores) = match action {
        _ if bytes.is_empty() => (action, vec![], vec![]),
        StackAction::Start => (
            action,
            json::parse::<StartStackRequest>(&bytes)?.workloads,
            vec![],
        ),
        StackAction::Stop => {
            let StopStackRequest { suspend, restores } = json::parse(&bytes)?;
            (
                if suspend {
                    StackAction::Suspend
                } else {
                    action
                },
                vec![],
                restores,
            )
        }
        _ => (action, vec![], vec![]),
    };
    if !restores.is_empty() {
        ctx.require(Permission::Backup, &environment_scope(&key))?;
    }
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let starts = matches!(action, StackAction::Start | StackAction::Restart);
    let mut before = Vec::new();
    let committed = commit(&ctx, fingerprint, &query, |state| {
        before = state.workloads_in(&key.project, &key.environment).cloned().collect();
        let stack = find(state, &key)?;
        if starts && stack.workloads.iter().all(|workload| workload.removing) {
            return Err(ApiError::conflict(format!("{key} has no workloads")).hint("deploy it with `optimus deploy`"));
        }
        if stack.protected && !starts {
            ctx.require(Permission::Approve, &environment_scope(&key)).map_err(|_| {
                ApiError::forbidden(
                    format!("permission denied: {key} is protected, so stopping or removing all of it also needs `approve`"),
                    "ask a user who may approve its deployments",
                )
            })?;
        }
        if let Some(name) = workloads.iter().find(|name| stack.workloads.iter().all(|workload| workload.name != **name)) {
            return Err(ApiError::not_found(format!("workload {key}/{name} not found")));
        }
        if action == StackAction::Suspend
            && let Some(row) = state.workloads_in(&key.project, &key.environment).find(|row| state.rollout_of(&row.key).is_some())
        {
            return Err(ApiError::conflict(Overlap::Rollout(row.key.clone()).to_string()));
        }
        let mut commands = stacks::commands(state, &key, action, || DeploymentId(ctx.store().env.new_id()));
        commands.retain(|command| match command {
            Command::Restart { key, .. } | Command::Scale { key, .. } => workloads.is_empty() || workloads.contains(&key.workload),
            _ => true,
        });
        for restore in &restores {
            commands.push(plan_restore(state, &key, restore)?);
        }
        Ok((!commands.is_empty()).then_some(Command::Batch(commands)))
    })
    .await?;
    let state = &committed.state;
    let index = committed.index();
    let deployments = state
        .workloads_in(&key.project, &key.environment)
        .filter(|_| starts)
        .filter_map(|row| {
            let held = row.held.filter(|_| row.stopped);
            state.deployments.get(&held.or(row.deployment)?)
        })
        // The state of a repeated request can be newer than its commit, and must not hide a failure.
        .filter(|row| !row.phase.is_final() || committed.replayed)
        .map(|row| view::deployment(state, row))
        .collect();
    let response = StackActionResponse {
        hazards: committed.hazards.clone(),
        index,
        changed: committed.has_changed(),
        deployments,
        warnings: (before.iter().filter(|_| action == StackAction::Stop))
            .filter_map(|row| {
                Some(format!(
                    "stopping {} {}",
                    row.key,
                    settings::cancelled_rollout(state, row)?
                ))
            })
            .collect(),
        suspended: state
            .workloads_in(&key.project, &key.environment)
            .filter(|row| row.is_suspended())
            .map(|row| row.key.workload.clone())
            .collect(),
    };
    committed.respond(&ctx, &response)
}
