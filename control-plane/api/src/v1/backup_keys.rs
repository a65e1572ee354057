//! Handlers for backup keys: repository passwords and the recovery key.

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::{
    BackupKeyResponse, RecoveryKey, RecoveryKeyCheck, RecoveryKeyRequest, RepositoryKeyCheck,
};
use optimus_common::backup::{DerivedRecoveryKey, FailureKind, Inspection};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_control_plane::leader::backups::{BackupKeys, RepositoryLocation};
use optimus_core::backups::{UsedRepository, node_for_repository, used_repositories};
use optimus_core::state::{SecretScope, State};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use utoipa::IntoParams;

use super::backup_inspection::{INSPECTION_TIMEOUT, InspectionError, build_request, inspect};
use super::{ReadQuery, actions};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Rotate the password of an environment's backup repositories. Each repository adopts the new password at its next
/// write. The old password stays valid until the repository is next pruned.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}:rotate-backup-key", tag = "backups", operation_id = "rotate_backup_key",
    params(ChangeQuery), responses((status = 200, body = BackupKeyResponse)))]
pub(crate) async fn rotate_backup_key(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = |param: &str| {
        optimus_common::Name::new(ctx.param(param)?)
            .map_err(|error| ApiError::bad_request(error.to_string()))
    };
    let environment = SecretScope {
        project: name("project")?,
        environment: name("env")?,
    };
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let keys = BackupKeys(ctx.shared.deps.secrets.clone());
    let entropy = ctx.store().env.entropy.clone();
    let command = |state: &State| {
        if !state.backup_keys.contains_key(&environment) {
            return Err(ApiError::not_found(format!(
                "{environment} has no backups yet"
            )));
        }
        keys.rotate_password(state, environment.clone(), &*entropy)
            .map_err(ApiError::conflict)
    };
    let committed = commit(&ctx, fingerprint, &query, command).await?;
    let state = &committed.state;
    let key = state
        .backup_keys
        .get(&environment)
        .ok_or_else(|| ApiError::not_found(format!("{environment} has no backups")))?;
    committed.respond(
        &ctx,
        &BackupKeyResponse {
            index: committed.index(),
            created_at: key.created_at,
        },
    )
}

/// Get the recovery key's creation time and the data needed to verify a copy of the key.
#[utoipa::path(get, path = "/v1/backups/recovery-key", tag = "backups", operation_id = "get_recovery_key", params(ReadQuery),
    responses((status = 200, body = RecoveryKey)))]
pub(crate) async fn get_recovery_key(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &recovery_key_to_api(&ctx, &state)?)
}

fn recovery_key_to_api(ctx: &Ctx, state: &State) -> Result<RecoveryKey, ApiError> {
    let no_key = || {
        ApiError::not_found("there is no recovery key yet")
            .hint("`optimus backup keys create` creates one and prints it once")
    };
    let created_at = state.recovery_key.as_ref().ok_or_else(no_key)?.created_at;
    let access = BackupKeys(ctx.shared.deps.secrets.clone())
        .recovery_access(state)
        .map_err(ApiError::conflict)?
        .ok_or_else(no_key)?;
    let check = Sha256::digest(access.derived.reveal())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    Ok(RecoveryKey {
        created_at,
        salt: access.salt,
        check,
    })
}

/// Set a new recovery key. It is added to the existing repositories at once, and the previous key stays valid for
/// them.
#[utoipa::path(put, path = "/v1/backups/recovery-key", tag = "backups", operation_id = "set_recovery_key", params(ChangeQuery),
    request_body = RecoveryKeyRequest, responses((status = 200, body = RecoveryKey)))]
pub(crate) async fn set_recovery_key(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let body = ctx.take_body();
    let bytes = zeroize::Zeroizing::new(
        json::body_bytes(&ctx.parts.headers, body, false)
            .await?
            .to_vec(),
    );
    let RecoveryKeyRequest { salt, derived } = serde_json::from_slice(&bytes).map_err(|_| {
        ApiError::bad_request("the request body must be {\"salt\": BASE64, \"derived\": BASE64}")
    })?;
    let secrets = ctx.shared.deps.secrets.clone();
    let fingerprint = RequestFingerprint::from_request(&ctx, &secrets.keyed_digest(&bytes))?;
    let access = DerivedRecoveryKey { salt, derived };
    let command = |state: &State| {
        BackupKeys(secrets)
            .set_recovery(state, &access)
            .map_err(ApiError::conflict)
    };
    let committed = commit(&ctx, fingerprint, &query, command).await?;
    committed.respond_with_object(&ctx, &recovery_key_to_api(&ctx, &committed.state)?)
}

/// Maximum number of repositories that one request opens.
const CHECKS_MAX: usize = 8;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct CheckQuery {
    /// The `next_offset` of the previous response.
    pub offset: Option<u32>,
}

/// Open the repositories with the recovery key alone, a few in each request. Nothing is written.
#[utoipa::path(get, path = "/v1/backups/recovery-key/check", tag = "backups", operation_id = "check_recovery_key",
    params(CheckQuery), responses((status = 200, body = RecoveryKeyCheck)))]
pub(crate) async fn check_recovery_key(ctx: Ctx) -> Result<Response, ApiError> {
    let CheckQuery { offset } = ctx.query()?;
    let offset = offset.unwrap_or(0) as usize;
    let state = ctx.read(Freshness::default()).await?;
    recovery_key_to_api(&ctx, &state)?;
    let all = used_repositories(&state);
    let mut checks = Vec::new();
    for repository in all.values().skip(offset).take(CHECKS_MAX) {
        checks.push(check_repository(&ctx, &state, repository));
    }
    let next = offset + CHECKS_MAX;
    let check = RecoveryKeyCheck {
        repositories: join_all(checks).await,
        next_offset: u32::try_from(next).ok().filter(|_| next < all.len()),
    };
    ctx.json(state.index, &check)
}

async fn check_repository(
    ctx: &Ctx,
    state: &State,
    repository: &UsedRepository<'_>,
) -> RepositoryKeyCheck {
    let (key, point) = (repository.workload, repository.point);
    let node = node_for_repository(state, point).unwrap_or(point.node);
    let to = point.to.as_ref();
    let location = RepositoryLocation { node, to };
    let error = match build_request(ctx, state, key, location, Inspection::RecoveryKey) {
        Ok(request) => inspect(ctx, node, request, INSPECTION_TIMEOUT).await.err(),
        Err(error) => Some(error),
    };
    let lacks_key = error.as_ref().and_then(InspectionError::kind) == Some(FailureKind::WrongKey);
    let node_name = point
        .repository()
        .0
        .map(|node| state.volume_node_name(node));
    let location: Vec<String> = node_name
        .into_iter()
        .chain(to.map(|to| BackupDestination::short(to)))
        .collect();
    RepositoryKeyCheck {
        project: key.project.clone(),
        environment: key.environment.clone(),
        location: location.join(":"),
        error: error.map(|error| match lacks_key && repository.is_read_only {
            true => "it is still read-only, so only the key that attached it opens it".to_owned(),
            false => error.to_string(),
        }),
        pending: lacks_key && !repository.is_read_only,
    }
}
