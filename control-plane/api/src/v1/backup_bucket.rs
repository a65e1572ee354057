//! Handlers for the cluster's bucket.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{ActionResponse, BucketOverview, SetBucketRequest, SetBucketResponse};
use optimus_control_plane::bucket_admin::{BucketAdmin, BucketRefusal};
use optimus_core::state::{BucketChange, Command, State};
use optimus_insight::view;

use super::{ReadQuery, actions};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Get the cluster's bucket, and how each volume is or would be covered by it.
#[utoipa::path(get, path = "/v1/backups/bucket", tag = "backups", operation_id = "get_bucket", params(ReadQuery),
    responses((status = 200, body = BucketOverview)))]
pub(crate) async fn get_bucket(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    ctx.json(state.index, &view::bucket_overview(&state, now))
}

/// Test a bucket, and back up the cluster's state, its artifacts and all data without an off-host destination to it.
/// Creates the recovery key if there is none.
#[utoipa::path(put, path = "/v1/backups/bucket", tag = "backups", operation_id = "set_bucket", params(ChangeQuery),
    request_body = SetBucketRequest, responses((status = 200, body = SetBucketResponse)))]
pub(crate) async fn set_bucket(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    // The parser's message could quote a secret.
    let request: SetBucketRequest = serde_json::from_slice(&bytes).map_err(|_| {
        ApiError::bad_request(
            "the request body must have `to`, and may have `credentials` and `recovery_key`",
        )
    })?;
    let digest = ctx.shared.deps.secrets.keyed_digest(&bytes);
    let fingerprint = RequestFingerprint::from_request(&ctx, &digest)?;
    let is_dry_run = query.dry_run;
    let (change, mut response) = call(&ctx, move |admin, state| {
        admin.prepare(state, request, is_dry_run)
    })
    .await?;
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(Command::Bucket(change))).await?;
    // The cluster has the key of the first attempt, not this one.
    response.recovery_key.take_if(|_| committed.replayed);
    committed.respond(&ctx, &response)
}

/// End a restore from the bucket: record this cluster as its owner, and start the applications.
#[utoipa::path(post, path = "/v1/backups/bucket:take-over", tag = "backups", operation_id = "take_over_bucket",
    params(ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn take_over_bucket(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    if !query.dry_run {
        call(&ctx, |admin, state| admin.take_over(state)).await?;
    }
    actions::commit_action(ctx, &bytes, Command::Bucket(BucketChange::Activate)).await
}

/// Runs a blocking operation on the bucket with the current state.
async fn call<T: Send + 'static>(
    ctx: &Ctx,
    operation: impl FnOnce(&dyn BucketAdmin, &State) -> Result<T, BucketRefusal> + Send + 'static,
) -> Result<T, ApiError> {
    let admin: Arc<dyn BucketAdmin> = (ctx.shared.deps.bucket.clone())
        .ok_or_else(|| ApiError::conflict("this server cannot use a bucket"))?;
    let state = ctx.store().read().await?;
    let result = tokio::task::spawn_blocking(move || operation(&*admin, &state)).await;
    result
        .map_err(ApiError::internal)?
        .map_err(|BucketRefusal { detail, hint }| {
            hint.into_iter()
                .fold(ApiError::conflict(detail), ApiError::hint)
        })
}
