//! Parses a project file on the server, with or without its source directory, for users who have no CLI.

use axum::response::Response;
use optimus_api_types::v1::{DeployRequest, ReadFileRequest, ReadFileResponse};
use optimus_common::WorkloadKey;
use optimus_common::artifact::Digest;
use optimus_common::reason::code;
use optimus_common::spec;
use optimus_control_plane::artifacts::sources::UPLOADED_MAX;
use optimus_core::builds;
use optimus_host::telemetry::ErrorChain;

use super::artifacts::store_artifact;
use super::deploy::check_spec;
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
        unsaid: parsed.inherited,
    };
    Ok(ReadFileResponse {
        request,
        warnings: parsed.warnings,
        source: None,
        found: None,
    })
}

async fn parse_with_files(
    ctx: &Ctx,
    request: ReadFileRequest,
    files: Digest,
) -> Result<ReadFileResponse, ApiError> {
    // Check the permission before reading any files.
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(request.project.clone(), request.environment.clone()),
    )?;
    let deps = &ctx.shared.deps;
    let sources = deps.sources.as_ref().ok_or_else(|| {
        ApiError::conflict("this server does not support folder uploads")
            .hint("use `optimus deploy` instead")
    })?;
    let (bundle, row) = deps
        .artifacts
        .obtain(files)
        .await
        .map_err(|error| ApiError::bad_request(ErrorChain(&error).to_string()))?;
    if row.size > UPLOADED_MAX {
        return Err(ApiError::too_large(UPLOADED_MAX.0 as usize)
            .hint("for larger folders, run `optimus deploy` in the folder"));
    }
    let containers = builds::cluster_supports_containers(&ctx.store().state());
    let analysis = sources
        .read(bundle, request, containers)
        .await
        .map_err(|failure| {
            let error = ApiError::invalid(code::INVALID_SPEC, failure.detail, failure.errors);
            if let Some(hint) = failure.hint {
                error.hint(hint)
            } else {
                error
            }
        })?;
    for (digest, bytes) in &analysis.bundles {
        store_artifact(&deps.artifacts, *digest, bytes).await?;
    }
    Ok(analysis.response)
}
