//! Creates followers, which are workers and cron jobs with another workload's code, and updates them after its edits.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::project_setup::ExtendRequest;
use optimus_api_types::v1::DeployResponse;
use optimus_common::spec::{ProjectSpec, Schedule, parse_line};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::state::{ApplyResult, Command, DeployItem, State};
use optimus_core::{admission, followers};
use optimus_insight::view;

use super::deploy;
use super::settings::read_body;
use super::workloads::find_workload;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, as_caller, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Add a worker or a cron job that has this workload's code and variables, and follows its deploys and its edits.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:extend", tag = "workloads",
    operation_id = "extend_workload", params(ChangeQuery), request_body = ExtendRequest,
    responses((status = 200, body = DeployResponse)))]
pub(crate) async fn extend_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let base = ctx.workload_key()?;
    let (bytes, request) = read_body::<ExtendRequest>(&mut ctx).await?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let deployment = DeploymentId(ctx.store().env.new_id());
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let items = vec![new_follower(state, &base, request, deployment)?];
        // A workload that another request has just created must not be replaced.
        Ok(Command::DeployIf {
            items,
            revision: state.index,
            rehearsal: Default::default(),
        })
    })
    .await?;
    let state = &committed.state;
    let ApplyResult::Deployed { deployments, .. } = &committed.applied else {
        return Err(ApiError::internal("unexpected result for a deploy command"));
    };
    let rows = deployments
        .iter()
        .filter_map(|id| state.deployments.get(id));
    let response = DeployResponse {
        deployments: rows.map(|row| view::deployment(state, row)).collect(),
        index: committed.index(),
        ..DeployResponse::default()
    };
    committed.respond(&ctx, &response)
}

fn new_follower(
    state: &State,
    base: &WorkloadKey,
    request: ExtendRequest,
    deployment: DeploymentId,
) -> Result<DeployItem, ApiError> {
    let ExtendRequest {
        name,
        run,
        schedule,
        timezone,
    } = request;
    find_workload(state, base)?;
    let key = WorkloadKey {
        workload: name,
        ..base.clone()
    };
    if state.workload(&key).is_some() {
        return Err(ApiError::conflict(format!("{key} already exists")).hint("choose another name"));
    }
    let release = (state.configured_release(base))
        .filter(|release| release.spec.database.is_none() && release.spec.extends().is_none())
        .ok_or_else(|| {
            ApiError::conflict(format!("{base} has no code of its own"))
                .hint("select the application's service")
        })?;
    if schedule.is_none() && timezone.is_some() {
        return Err(ApiError::bad_request("`timezone` requires `schedule`"));
    }
    let run = parse_line(&run).map_err(|why| ApiError::bad_request(format!("`run`: {why}")))?;
    let schedule = schedule.map(|cron| Schedule {
        timezone: timezone.unwrap_or_else(|| "UTC".to_owned()),
        ..Schedule::from_cron(cron)
    });
    let spec = followers::create(&base.workload, &release.spec, run, schedule);
    let project = ProjectSpec {
        project: key.project.clone(),
        environment: key.environment.clone(),
        workloads: [(key.workload.clone(), spec.clone())].into(),
    };
    deploy::check_spec(&project)?;
    Ok(DeployItem {
        key,
        spec: Arc::new(spec),
        source: None,
        file: None,
        deployment,
        provenance: Default::default(),
    })
}

/// Adds to an edit of `bases` the deploy that gives it to their followers. Returns a warning if that would be refused.
pub(super) fn follow_edit(
    ctx: &Ctx,
    state: &State,
    edit: &mut admission::Request,
    bases: &[WorkloadKey],
) -> Option<String> {
    let env = &ctx.store().env;
    let mut edited = state.clone();
    edited.simulate(as_caller(ctx, edit.change.command.clone()), env.clock.now());
    let items = followers::of_edit(&edited, bases, || DeploymentId(env.new_id()));
    if items.is_empty() {
        return None;
    }
    let names = Vec::from_iter(items.iter().map(|item| item.key.workload.as_str())).join(", ");
    let command = as_caller(ctx, Command::Deploy { items });
    if let ApplyResult::Refused(refusal) = edited.simulate(command.clone(), env.clock.now()) {
        return Some(format!(
            "{names} will get this change only with the next deploy: {refusal}"
        ));
    }
    edit.change.then.push(command);
    None
}
