//! Handlers for notification receivers, to which alerts are delivered.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::notifications::{
    Receiver, ReceiverKind, ReceiverRequest, ReceiverTestResult, ReceiverTopics,
};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;
use optimus_common::secret::SecretValue;
use optimus_control_plane::leader::notifications::send;
use optimus_control_plane::leader::webhooks::{self, WebhookSender};
use optimus_core::state::{Command, Receiver as Row, ReceiverChange, SecretVersion, State};

use super::access::read_body;
use super::{ListQuery, ReadQuery, actions};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

fn to_api(name: &Name, row: &Row) -> Receiver {
    let Row {
        sealed: _,
        host,
        settings,
        topics,
        revision: _,
        changed_at,
        progress: _,
        last_delivered_at,
        failing,
        dropped,
        owed_resolutions: _,
        rerouted_after: _,
    } = row.clone();
    let (failing_since, failure_reason) = failing.unzip();
    Receiver {
        name: name.clone(),
        host,
        settings,
        topics,
        changed_at,
        last_delivered_at,
        failing_since,
        failure_reason,
        dropped,
    }
}

fn find(state: &State, name: &Name) -> Result<Arc<Row>, ApiError> {
    let missing = || {
        ApiError::not_found(format!("notification receiver {name} not found"))
            .hint("`optimus notifications` lists the receivers")
    };
    state.receivers.get(name).cloned().ok_or_else(missing)
}

fn topics(state: &State, name: &Name, request: &ReceiverRequest) -> ReceiverTopics {
    let settings = &request.settings;
    let existing = (state.receivers.get(name)).filter(|row| row.settings.kind == settings.kind);
    let for_new = || ReceiverTopics {
        skip_previews: settings.kind != ReceiverKind::Heartbeat
            && settings.route.environments.is_empty(),
        ..ReceiverTopics::default()
    };
    (request.topics.clone())
        .or(existing.map(|row| row.topics.clone()))
        .unwrap_or_else(for_new)
}

async fn commit_change(
    ctx: &Ctx,
    body: &[u8],
    change: ReceiverChange,
) -> Result<Committed, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    // Blind the body, so that the stored request fingerprint reveals nothing about the URL.
    let fingerprint =
        RequestFingerprint::from_request(ctx, &ctx.shared.deps.secrets.keyed_digest(body))?;
    commit(ctx, fingerprint, &query, |_| Ok(Command::Receiver(change))).await
}

/// List notification receivers and their delivery status.
#[utoipa::path(get, path = "/v1/notification-receivers", tag = "events", operation_id = "list_receivers", params(ListQuery),
    responses((status = 200, body = Page<Receiver>)))]
pub(crate) async fn list_receivers(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "notification-receivers")?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.receivers.iter().filter(|(name, _)| {
        request
            .after
            .as_deref()
            .is_none_or(|after| name.as_str() > after)
    });
    ctx.page(&request.list(
        state.index,
        rows,
        |(name, _)| name.to_string(),
        |(name, row)| Some(to_api(name, row)),
    )?)
}

/// Get a notification receiver and its delivery status.
#[utoipa::path(get, path = "/v1/notification-receivers/{receiver}", tag = "events", operation_id = "get_receiver", params(ReadQuery),
    responses((status = 200, body = Receiver)))]
pub(crate) async fn get_receiver(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("receiver")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&name, &*find(&state, &name)?))
}

/// Add or update a notification receiver. A new receiver is also notified of the alerts that are already firing.
#[utoipa::path(put, path = "/v1/notification-receivers/{receiver}", tag = "events", operation_id = "set_receiver", params(ChangeQuery),
    request_body = ReceiverRequest, responses((status = 200, body = Receiver)))]
pub(crate) async fn set_receiver(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("receiver")?;
    let (bytes, request) = read_body::<ReceiverRequest>(&mut ctx).await?;
    if request.settings.include_logs {
        ctx.require(Permission::Logs, &Scope::Everything)?;
    }
    let url = send::check_request(&request, ctx.shared.deps.webhooks.allows_loopback())
        .map_err(ApiError::bad_request)?;
    let state = ctx.read(Freshness::default()).await?;
    let text = SecretValue::new(WebhookSender::encode_secrets(&url, request.secret.as_ref()))
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (sealed, data_key) = ctx
        .shared
        .deps
        .secrets
        .seal(&state, &Row::secret_key(&name), &text)
        .map_err(ApiError::internal)?;
    let sealed = Arc::new(SecretVersion {
        number: 1,
        sealed,
        created_at: ctx.store().env.clock.now(),
    });
    let change = ReceiverChange::Set {
        name: name.clone(),
        sealed,
        host: webhooks::host(&url),
        topics: topics(&state, &name, &request),
        settings: Box::new(request.settings),
        data_key,
    };
    let committed = commit_change(&ctx, &bytes, change).await?;
    committed.respond_with_object(&ctx, &to_api(&name, &*find(&committed.state, &name)?))
}

/// Remove a notification receiver.
#[utoipa::path(delete, path = "/v1/notification-receivers/{receiver}", tag = "events", operation_id = "remove_receiver",
    params(ChangeQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_receiver(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("receiver")?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_change(&ctx, &bytes, ReceiverChange::Remove { name })
        .await?
        .respond_removed(&ctx)
}

/// Send a test notification to a receiver and report whether it was accepted.
#[utoipa::path(post, path = "/v1/notification-receivers/{receiver}:test", tag = "events", operation_id = "test_receiver",
    responses((status = 200, body = ReceiverTestResult)))]
pub(crate) async fn test_receiver(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("receiver")?;
    actions::read_empty_body(&mut ctx).await?;
    let state = ctx.read(Freshness::default()).await?;
    let row = find(&state, &name)?;
    let delivery = send::Delivery::new(
        &ctx.shared.deps.webhooks,
        ctx.store(),
        state.clone(),
        name,
        row,
    );
    let reason = delivery
        .send_test()
        .await
        .err()
        .map(|error| error.to_string());
    ctx.json(
        state.index,
        &ReceiverTestResult {
            delivered: reason.is_none(),
            reason,
        },
    )
}
