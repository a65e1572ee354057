//! Handlers for deploying a project file and patching a workload's spec.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_common::api::v1::{DeployAnswer, DeployRequest, FieldError, Workload};
use optimus_common::environment::Unsaid;
use optimus_common::reason::{Code, code};
use optimus_common::spec::{self, ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::state::command::DeployItem;
use optimus_core::state::{Applied, Command, Deployment, EnvironmentKey, SecretKey, State, VaultKey, VolumeKey};
use optimus_core::view::{self, Work};
use serde::{Deserialize, Serialize};

use super::patch;
use super::plan::{check_planned, differences, planned};
use super::workloads::row;
use crate::api::context::Ctx;
use crate::api::idempotency::{self, ChangeQuery, Identity};
use crate::api::json;
use crate::api::problem::ApiError;
use crate::auth::{Permission, Scope};

/// Maximum size of the project file text stored with a release.
pub const SOURCE_MAX: usize = 256 * 1024;
/// Maximum number of workloads in one deploy.
pub const WORKLOADS_PER_DEPLOY_MAX: usize = 500;

/// Deploy the workloads of a project file. A deployment starts for each workload that changed.
///
/// The change is atomic. A retry with the same Idempotency-Key and body takes effect once and returns the same
/// deployments.
#[utoipa::path(post, path = "/v1/deploy", tag = "workloads", operation_id = "deploy", params(ChangeQuery),
    request_body = DeployRequest, responses((status = 200, body = DeployAnswer)))]
pub(crate) async fn deploy(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: DeployRequest = json::parse(&bytes)?;
    check(&request)?;
    ctx.allow(Permission::Deploy, &Scope::Environment(request.spec.project.clone(), request.spec.environment.clone()))?;
    let identity = Identity::of(&ctx, &bytes)?;
    let DeployRequest { spec, source, if_revision, if_plan, unsaid } = request;
    let source: Option<Arc<str>> = source.map(Into::into);
    let env = ctx.store().env.clone();
    let now = env.clock.now();
    let committed = idempotency::commit(&ctx, identity, &query, |state| {
        let spec = fill(state, spec, &unsaid)?;
        check_needs(state, &spec)?;
        // With `if_plan`, the plan must still be the same, and nothing may change between this check and the commit.
        let mut revision = if_revision;
        if let Some(digest) = &if_plan {
            check_planned(&planned(state, &spec, source.as_deref(), now)?, digest)?;
            revision = Some(revision.map_or(state.index, |asked| asked.min(state.index)));
        }
        let ProjectSpec { project, environment, workloads } = spec;
        let items = workloads.into_iter().map(|(workload, spec)| DeployItem {
            key: WorkloadKey { project: project.clone(), environment: environment.clone(), workload },
            spec: Arc::new(spec),
            source: source.clone(),
            deployment: DeploymentId(env.new_id()),
        });
        let items = items.collect();
        Ok(match revision {
            Some(revision) => Command::DeployIf { items, revision },
            None => Command::Deploy { items },
        })
    })
    .await?;
    let Applied::Deployed { index, deployments, unchanged } = committed.applied.clone() else {
        return Err(ApiError::internal("a deploy was answered with something else"));
    };
    // For a retry, the deployments may have progressed or been removed. Return each in its current state.
    let state = &committed.state;
    let rows: Vec<&Arc<Deployment>> = deployments.iter().filter_map(|id| state.deployments.get(id)).collect();
    let changes = rows.iter().filter_map(|row| {
        let spec = |release| state.release(&row.key, release).map(|release| &*release.spec);
        Some((row.key.workload.clone(), differences(spec(row.release.checked_sub(1)?)?, spec(row.release)?)))
    });
    let deployments = rows.iter().map(|row| view::deployment(state, row)).collect();
    let answer = committed.answer(&ctx, &DeployAnswer { deployments, unchanged, changes: changes.collect(), index })?;
    // With several deployments there is no single operation to link to.
    let only = match rows.as_slice() {
        [row] => Some(Work::Deployment(row)),
        _ => None,
    };
    Ok(committed.began(&ctx, answer, only))
}

/// The settable fields of a workload.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WorkloadSettings {
    pub spec: WorkloadSpec,
}

/// Update part of a workload's `spec`. This starts a deployment, as the same change in a project file would.
///
/// The resulting release has no project file. The next deploy of a project file replaces the whole spec.
#[utoipa::path(patch, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}", tag = "workloads", operation_id = "patch_workload",
    params(ChangeQuery), responses((status = 200, body = Workload)))]
pub(crate) async fn patch_workload(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    patch::lay_over(&mut ctx).await?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let WorkloadSettings { spec } = json::parse(&bytes)?;
    let (project, environment) = (key.project.clone(), key.environment.clone());
    let changed = ProjectSpec { project, environment, workloads: [(key.workload.clone(), spec.clone())].into() };
    check_spec(&changed)?;
    let identity = Identity::of(&ctx, &bytes)?;
    let deployment = DeploymentId(ctx.store().env.new_id());
    let item = DeployItem { key: key.clone(), spec: Arc::new(spec), source: None, deployment };
    let committed = idempotency::commit(&ctx, identity, &query, |state| {
        check_needs(state, &changed)?;
        Ok(Command::Deploy { items: vec![item] })
    })
    .await?;
    let state = &committed.state;
    committed.shown(&ctx, &view::workload(state, row(state, &key)?, ctx.store().env.clock.now()))
}

/// Validates a deploy request before anything is proposed.
pub(crate) fn check(request: &DeployRequest) -> Result<(), ApiError> {
    if request.source.as_ref().is_some_and(|source| source.len() > SOURCE_MAX) {
        let error = FieldError { pointer: "/source".into(), message: format!("longer than {SOURCE_MAX} bytes") };
        return Err(ApiError::invalid(code::INVALID_SPEC, "the project file is too long", vec![error]));
    }
    let workloads = request.spec.workloads.len();
    if workloads == 0 || workloads > WORKLOADS_PER_DEPLOY_MAX {
        let message = format!("{workloads} workloads; at least 1 and at most {WORKLOADS_PER_DEPLOY_MAX} can be deployed at once");
        let error = FieldError { pointer: "/workloads".into(), message };
        return Err(ApiError::invalid(code::INVALID_SPEC, "the number of workloads is out of range", vec![error]));
    }
    check_spec(&request.spec)
}

/// Validates a spec, regardless of where it came from.
pub(crate) fn check_spec(spec: &ProjectSpec) -> Result<(), ApiError> {
    refuse(code::INVALID_SPEC, "breaks a rule", spec::check(spec))?;
    refuse(code::NOT_AVAILABLE_YET, "not available yet", spec::not_available(spec))
}

/// Rejects a deploy that refers to a missing secret or volume. Otherwise the failure would only show after a build and
/// a missed deadline. A plan reports this next to its other results instead.
pub(crate) fn check_needs(state: &State, spec: &ProjectSpec) -> Result<(), ApiError> {
    let ProjectSpec { project, environment, workloads } = spec;
    let vault = VaultKey { project: project.clone(), environment: environment.clone() };
    let is_secret = |name: &str| state.secrets.contains_key(&SecretKey { vault: vault.clone(), name: name.to_owned() });
    let secrets = workloads.values().flat_map(WorkloadSpec::all_secrets).map(String::as_str).filter(|name| !is_secret(name));
    refuse_without("secret", &secrets.collect(), &vault, |name| {
        format!("set it first: `optimus secret set {name} --project {project} --env {environment}`")
    })?;
    let volume = |name: &Name| VolumeKey { project: project.clone(), environment: environment.clone(), name: name.clone() };
    let volumes =
        workloads.values().flat_map(|workload| &workload.placement.volumes).filter(|name| !state.volumes.contains_key(&volume(name)));
    refuse_without("volume", &volumes.map(Name::as_str).collect(), &vault, |name| {
        format!("say first where it is to be: `optimus volume create {project}/{environment}/{name} --node HOST`")
    })
}

fn refuse_without(what: &str, missing: &BTreeSet<&str>, at: &VaultKey, hint: impl Fn(&str) -> String) -> Result<(), ApiError> {
    let Some(first) = missing.first() else { return Ok(()) };
    let names: Vec<&str> = missing.iter().copied().collect();
    let detail = match names.as_slice() {
        [one] => format!("there is no {what} {one} in {at}"),
        several => format!("there are no {what}s {} in {at}", several.join(", ")),
    };
    Err(ApiError::new(StatusCode::CONFLICT, code::MISSING, detail).hint(hint(first)))
}

/// Fills in the fields that each workload inherits from its environment.
pub(crate) fn fill(state: &State, mut spec: ProjectSpec, unsaid: &BTreeMap<Name, Unsaid>) -> Result<ProjectSpec, ApiError> {
    let key = EnvironmentKey { project: spec.project.clone(), environment: spec.environment.clone() };
    for (name, workload) in &mut spec.workloads {
        fill_one(state, &key, workload, unsaid.get(name).copied().unwrap_or_default());
    }
    // Inherited secrets may exceed the limit per workload.
    if unsaid.values().any(|left| left.secrets) {
        check_spec(&spec)?;
    }
    Ok(spec)
}

pub(crate) fn fill_one(state: &State, at: &EnvironmentKey, spec: &mut WorkloadSpec, unsaid: Unsaid) {
    if let Some(row) = state.environments.get(at) {
        row.rules.fill(spec, unsaid);
    }
    if unsaid.secrets {
        let vault = VaultKey { project: at.project.clone(), environment: at.environment.clone() };
        spec.secrets = state.all_secrets_for(&vault, spec);
    }
}

fn refuse(code: Code, what: &str, errors: Vec<FieldError>) -> Result<(), ApiError> {
    let detail = match errors.as_slice() {
        [] => return Ok(()),
        [one] => format!("`{}`: {}", one.pointer, one.message),
        more => format!("{} fields: {what}", more.len()),
    };
    Err(ApiError::invalid(code, detail, errors))
}
