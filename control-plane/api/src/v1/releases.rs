//! Handlers for listing and inspecting a workload's retained releases.

use axum::response::Response;
use optimus_api_types::releases::Release;
use optimus_api_types::v1::{Page, SpecChange};
use optimus_common::spec::{self, ParseContext, PromotedSpec, WorkloadSpec};
use optimus_core::state;
use optimus_insight::view;

use super::plan::differences;
use super::{ListQuery, ReadQuery, deploy, workloads};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// List a workload's retained releases, newest first, without their project files.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/releases", tag = "workloads",
    operation_id = "list_releases", params(ListQuery), responses((status = 200, body = Page<Release>)))]
pub(crate) async fn list_releases(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let request = query.page(&ctx, format!("releases {key}"))?;
    let before: Option<u64> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    workloads::find_workload(&state, &key)?;
    let mut rows: Vec<_> = state
        .releases_of(&key)
        .filter(|row| before.is_none_or(|before| row.number < before))
        .collect();
    rows.reverse();
    let number = |row: &&std::sync::Arc<state::Release>| row.number.to_string();
    let page = request.list(state.index, rows.into_iter(), number, |row| {
        Some(view::release(&state, row, false))
    })?;
    ctx.page(&page)
}

/// Get a release, with the project file that it was deployed from and the workload's drift from that file.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/releases/{number}", tag = "workloads",
    operation_id = "get_release", params(ReadQuery), responses((status = 200, body = Release)))]
pub(crate) async fn get_release(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let number: u64 = ctx
        .param("number")?
        .parse()
        .map_err(|_| ApiError::bad_request("the release must be a number, such as 3"))?;
    let state = ctx.read(query.fresh()).await?;
    workloads::find_workload(&state, &key)?;
    let row = state.release(&key, number).ok_or_else(|| {
        ApiError::not_found(format!(
            "{key} has no release {number}; the latest {} releases are retained, or fewer if a server's disk is full",
            state::RELEASES_KEPT
        ))
    })?;
    ctx.object(
        &state,
        &Release {
            drift: drift(&state, row),
            ..view::release(&state, row, may_read_file(&ctx, row))
        },
    )
}

/// Returns whether the caller may read a release's project file, which can have sections for other environments. Users
/// who deploy the file need all of it, because a promotion reads those sections.
fn may_read_file(ctx: &Ctx, release: &state::Release) -> bool {
    let key = &release.key;
    let caller = ctx.principal();
    let own = Scope::Environment(key.project.clone(), key.environment.clone());
    if caller.may(Permission::Deploy, &own)
        || caller.may(Permission::View, &Scope::Project(key.project.clone()))
    {
        return true;
    }
    let context = ParseContext {
        default_project: Some(key.project.clone()),
        base_dir: "/".into(),
        environment: Some(key.environment.clone()),
    };
    let text = release.source.as_deref().unwrap_or_default();
    spec::parse_stored_toml(text, &context).is_ok_and(|file| {
        file.environments
            .iter()
            .all(|name| caller.can_see(&key.project, name))
    })
}

/// Returns the fields that redeploying the workload's project file would change.
fn drift(state: &state::State, current: &state::Release) -> Option<Vec<SpecChange>> {
    let key = &current.key;
    let workload = state
        .workload(key)
        .filter(|workload| workload.release == current.number)?;
    // A release created by patching the spec has no file, so use the latest earlier release that has one.
    let with_source = state
        .releases_of(key)
        .filter(|release| release.number <= current.number && release.source.is_some())
        .last()?;
    let evaluated = spec::promote_spec(
        &with_source.spec_without_overrides(),
        key,
        with_source.source.as_deref(),
        &key.environment,
    );
    let PromotedSpec {
        spec: mut file,
        inherited: inherited_fields,
        ..
    } = evaluated.ok()?;
    deploy::apply_defaults_to_workload(state, key, &mut file, inherited_fields);
    file.runtime.all_secrets = current.spec.runtime.all_secrets;
    // Overrides outlast a deploy, so they are not drift.
    if let Some(overrides) = &current.overrides {
        let mut layers = spec::overrides::Layers::new(&file, None);
        layers.inherit(overrides, |_, _| true);
        file = layers.spec;
    }
    // A file without `replicas` keeps the current replica count.
    file.replicas = file.replicas.or(Some(workload.replicas));
    Some(differences(
        &file,
        &WorkloadSpec {
            replicas: Some(workload.replicas),
            ..(*current.spec).clone()
        },
    ))
}
