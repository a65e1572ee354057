//! Parses a project file or a Compose file on the server, with or without its source directory, for users who have no CLI.

use axum::response::Response;
use optimus_api_types::v1::{
    DeployRequest, ReadComposeRequest, ReadComposeResponse, ReadFileRequest, ReadFileResponse,
};
use optimus_common::artifact::Digest;
use optimus_common::reason::code;
use optimus_common::spec::database::Engine;
use optimus_common::{Name, WorkloadKey, spec};
use optimus_control_plane::artifacts::sources::{
    EnvironmentContents, SourceAnalysis, SourceAnalysisError, Sources, UPLOADED_MAX,
};
use optimus_core::builds;
use optimus_core::state::EnvironmentKey;
use optimus_host::telemetry::ErrorChain;

use super::artifacts::store_artifact;
use super::deploy::check_spec;
use super::settings::read_body;
use super::templates;
use crate::auth::{Permission, Scope};
use crate::json;
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};

/// Parse a project file as `optimus deploy` does. Deploys nothing.
///
/// Without `files`, only the text is parsed, and a running workload keeps the files it was deployed with. Pass the
/// response's `request` to `POST /v1/plan` or `POST /v1/deploy`.
#[utoipa::path(post, path = "/v1/project-files:read", tag = "workloads", operation_id = "read_project_file",
    request_body = ReadFileRequest, responses((status = 200, body = ReadFileResponse)))]
pub(crate) async fn read_project_file(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let file_request: ReadFileRequest = json::parse(&bytes)?;
    let response = match file_request.files {
        Some(files) => parse_with_files(&ctx, file_request, files).await?,
        None => parse_text_only(&ctx, file_request).await?,
    };
    // The file may name a different project than the request does.
    let spec = &response.request.spec;
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(spec.project.clone(), spec.environment.clone()),
    )?;
    check_spec(spec)?;
    ctx.json(ctx.store().state().index, &response)
}

async fn parse_text_only(
    ctx: &Ctx,
    file_request: ReadFileRequest,
) -> Result<ReadFileResponse, ApiError> {
    let ReadFileRequest {
        source,
        project,
        environment,
        files: _,
        volumes_of: _,
    } = file_request;
    let state = ctx.read(Freshness::default()).await?;
    let running = |key: &WorkloadKey| {
        let release = state.release(key, state.workload(key)?.release)?;
        Some((&*release.spec, release.source.as_deref()))
    };
    let parsed =
        spec::parse_edited(&source, &project, &environment, running).map_err(|errors| {
            let detail = errors.to_string();
            ApiError::invalid(code::INVALID_SPEC, detail.trim_end(), errors.field_errors())
        })?;
    let request = DeployRequest {
        spec: parsed.spec,
        source: Some(source),
        if_revision: None,
        if_plan: None,
        file: None,
        volume_sources: None,
        compose: None,
        unsaid: parsed.inherited,
        commit: None,
        history: vec![],
        secrets: Default::default(),
    };
    Ok(ReadFileResponse {
        request,
        warnings: parsed.warnings,
        source: None,
        found: None,
        secrets: vec![],
        first_deploy: vec![],
        missing_variables: vec![],
    })
}

async fn parse_with_files(
    ctx: &Ctx,
    request: ReadFileRequest,
    files: Digest,
) -> Result<ReadFileResponse, ApiError> {
    let (sources, mut existing) = prepare(ctx, &request.project, &request.environment).await?;
    if let Some(target) = &request.volumes_of {
        existing.storage = prepare(ctx, &request.project, target).await?.1.storage;
    }
    let (bundle, row) = ctx
        .shared
        .deps
        .artifacts
        .obtain(files)
        .await
        .map_err(|error| ApiError::bad_request(ErrorChain(&error).to_string()))?;
    if row.size > UPLOADED_MAX {
        return Err(ApiError::too_large(UPLOADED_MAX.0 as usize)
            .hint("for larger folders, run `optimus deploy` in the folder"));
    }
    let containers = builds::cluster_supports_containers(&ctx.store().state());
    finish(
        ctx,
        sources.read(bundle, request, containers, existing).await,
    )
    .await
}

/// Convert a Compose project or a template as `optimus deploy` does. Deploys nothing.
///
/// Only the given files and variables are read. To deploy the result, pass `project.request` to
/// `POST /v1/deploy`, with the values of `project.secrets` in its `secrets`.
#[utoipa::path(post, path = "/v1/compose-files:read", tag = "workloads", operation_id = "read_compose_files",
    request_body = ReadComposeRequest, responses((status = 200, body = ReadComposeResponse)))]
pub(crate) async fn read_compose_files(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, mut request) = read_body::<ReadComposeRequest>(&mut ctx).await?;
    let (sources, existing) = prepare(&ctx, &request.project, &request.environment).await?;
    if let Some(id) = &request.template {
        for (name, text) in templates::files_of(&ctx, id).await? {
            request.files.entry(name).or_insert(text);
        }
    }
    if request.files.is_empty() {
        return Err(ApiError::bad_request("specify `files` or `template`"));
    }
    let response = finish(&ctx, sources.read_compose(request, existing).await).await?;
    if let Some(project) = &response.project {
        check_spec(&project.request.spec)?;
    }
    ctx.json(ctx.store().state().index, &response)
}

/// Checks the permission before any file is read. Returns the analyzer and the contents of the environment.
async fn prepare<'c>(
    ctx: &'c Ctx,
    project: &Name,
    environment: &Name,
) -> Result<(&'c Sources, EnvironmentContents), ApiError> {
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(project.clone(), environment.clone()),
    )?;
    let sources = ctx.shared.deps.sources.as_ref().ok_or_else(|| {
        ApiError::conflict("this server does not support folder uploads")
            .hint("use `optimus deploy` instead")
    })?;
    let key = EnvironmentKey {
        project: project.clone(),
        environment: environment.clone(),
    };
    let state = ctx.read(Freshness::default()).await?;
    let secrets = state
        .secrets_in(&key)
        .map(|(name, _)| name.clone())
        .collect();
    let variables = (state.environments.get(&key))
        .map(|row| row.rules.initial_variables.clone())
        .unwrap_or_default();
    let storage = optimus_insight::view::stack(&state, &key)
        .map(|stack| stack.storage())
        .unwrap_or_default();
    let workloads = state
        .workloads
        .values()
        .filter(|row| row.key.project == *project && !row.removing)
        .filter_map(|row| {
            Some((
                row.key.clone(),
                state.release(&row.key, row.release)?.spec.clone(),
            ))
        })
        .collect();
    let offers = Engine::ALL.map(|engine| optimus_insight::view::database_offer(&state, engine));
    Ok((
        sources,
        EnvironmentContents {
            secrets,
            variables,
            storage,
            workloads,
            database_versions: offers.map(|offer| (offer.engine, offer.version)).into(),
        },
    ))
}

/// Stores the bundles of an analysis, and returns its response.
async fn finish<T>(
    ctx: &Ctx,
    analysis: Result<SourceAnalysis<T>, SourceAnalysisError>,
) -> Result<T, ApiError> {
    let analysis = analysis.map_err(|failure| {
        let error = ApiError::invalid(code::INVALID_SPEC, failure.detail, failure.errors);
        match failure.hint {
            Some(hint) => error.hint(hint),
            None => error,
        }
    })?;
    for (digest, bytes) in &analysis.bundles {
        store_artifact(&ctx.shared.deps.artifacts, *digest, bytes).await?;
    }
    Ok(analysis.response)
}
