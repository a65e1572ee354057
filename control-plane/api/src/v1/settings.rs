//! The shared steps of handlers that replace or remove a settings object, such as a quota, a pool or a volume.

use axum::response::Response;
use optimus_core::state::{self, Command};

use super::actions;
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Commits a removal.
pub(super) async fn commit_removal(mut ctx: Ctx, command: Command) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    commit(&ctx, fingerprint, &query, |_| Ok(command))
        .await?
        .respond_removed(&ctx)
}

/// Commits a change and responds with the resulting object.
pub(super) async fn commit_update<T: serde::Serialize>(
    ctx: Ctx,
    bytes: &[u8],
    command: Command,
    render: impl FnOnce(&state::State) -> Option<T>,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(command)).await?;
    // Another request may have removed the object in the meantime.
    let object = render(&committed.state)
        .ok_or_else(|| ApiError::conflict("the object was removed by a concurrent request"))?;
    committed.respond_with_object(&ctx, &object)
}

pub(super) async fn read_body<T: serde::de::DeserializeOwned + serde::Serialize>(
    ctx: &mut Ctx,
) -> Result<(Vec<u8>, T), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let value = json::parse(&bytes)?;
    Ok((bytes, value))
}
