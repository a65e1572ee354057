//! Handlers for webhooks, which deliver cluster events to other programs.

use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{Event, Page, RemoveResponse};
use optimus_api_types::webhooks::{
    DEFAULT_WEBHOOK_FILTER, Webhook, WebhookRequest, WebhookTestResult,
};
use optimus_common::Name;
use optimus_common::secret::SecretValue;
use optimus_control_plane::egress_policy;
use optimus_control_plane::filter::Filter;
use optimus_control_plane::leader::webhooks::{self, WebhookSender};
use optimus_core::state::{Command, SecretVersion, State, Webhook as Row, WebhookChange};

use super::access::read_body;
use super::{ListQuery, ReadQuery, actions};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, Committed, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Event fields that a webhook filter may use.
const FILTER_FIELDS: [&str; 7] = ["index", "n", "at", "kind", "subject", "message", "reason"];

fn to_api(name: &Name, row: &Row) -> Webhook {
    let Row {
        sealed: _,
        host,
        format,
        filter,
        include_logs,
        revision: _,
        changed_at,
        cursor: _,
        last_delivered_at,
        failing,
        dropped,
    } = row;
    let (failing_since, failing_why) = failing.clone().unzip();
    Webhook {
        name: name.clone(),
        host: host.clone(),
        form: *format,
        filter: filter.clone(),
        include_logs: *include_logs,
        changed_at: *changed_at,
        last_notified_at: *last_delivered_at,
        failing_since,
        failure_reason: failing_why,
        dropped: dropped.clone(),
    }
}

fn find(state: &State, name: &Name) -> Result<Arc<Row>, ApiError> {
    let missing = || {
        ApiError::not_found(format!("webhook {name} not found"))
            .hint("`optimus webhooks` lists the webhooks")
    };
    state.webhooks.get(name).cloned().ok_or_else(missing)
}

async fn commit_change(
    ctx: &Ctx,
    body: &[u8],
    change: WebhookChange,
) -> Result<Committed, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    // Blind the body, so that the stored request fingerprint reveals nothing about the URL.
    let fingerprint =
        RequestFingerprint::from_request(ctx, &ctx.shared.deps.secrets.keyed_digest(body))?;
    commit(ctx, fingerprint, &query, |_| Ok(Command::Webhook(change))).await
}

/// List webhooks and their delivery status.
#[utoipa::path(get, path = "/v1/webhooks", tag = "events", operation_id = "list_webhooks", params(ListQuery),
    responses((status = 200, body = Page<Webhook>)))]
pub(crate) async fn list_webhooks(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "webhooks")?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state.webhooks.iter().filter(|(name, _)| {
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

/// Get a webhook and its delivery status.
#[utoipa::path(get, path = "/v1/webhooks/{webhook}", tag = "events", operation_id = "get_webhook", params(ReadQuery),
    responses((status = 200, body = Webhook)))]
pub(crate) async fn get_webhook(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("webhook")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&name, &*find(&state, &name)?))
}

/// Add or update a webhook. Future events that match its filter are delivered by `POST`.
#[utoipa::path(put, path = "/v1/webhooks/{webhook}", tag = "events", operation_id = "set_webhook", params(ChangeQuery),
    request_body = WebhookRequest, responses((status = 200, body = Webhook)))]
pub(crate) async fn set_webhook(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("webhook")?;
    let (
        bytes,
        WebhookRequest {
            url,
            form,
            filter,
            secret,
            include_logs,
        },
    ) = read_body::<WebhookRequest>(&mut ctx).await?;
    if include_logs {
        ctx.require(Permission::Logs, &Scope::Everything)?;
    }
    let sender = &ctx.shared.deps.webhooks;
    let url = egress_policy::check_url(url.reveal(), sender.allows_loopback())
        .map_err(|reason| ApiError::bad_request(format!("`url`: {reason}")))?;
    let filter = filter.unwrap_or_else(|| DEFAULT_WEBHOOK_FILTER.to_owned());
    let parsed = Filter::parse(&filter)
        .map_err(|reason| ApiError::bad_request(format!("`filter`: {reason}")))?;
    let unknown = parsed.fields().into_iter().find(|path| {
        !path
            .first()
            .is_some_and(|first| FILTER_FIELDS.contains(&first.as_str()))
    });
    if let Some(path) = unknown {
        let error = ApiError::bad_request(format!(
            "`filter`: unknown event field `{}`",
            path.join(".")
        ));
        return Err(error.hint(format!("valid fields: {}", FILTER_FIELDS.join(", "))));
    }
    let state = ctx.read(Freshness::default()).await?;
    let text = SecretValue::new(WebhookSender::encode_secrets(&url, secret.as_ref()))
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (sealed, vault) = ctx
        .shared
        .deps
        .secrets
        .seal(&state, &Row::secret_key(&name), &text)
        .map_err(ApiError::internal)?;
    let now = ctx.store().env.clock.now();
    let hook = Row {
        sealed: Arc::new(SecretVersion {
            number: 1,
            sealed,
            created_at: now,
        }),
        host: webhooks::host(&url),
        format: form,
        filter,
        include_logs,
        revision: 0,
        changed_at: now,
        cursor: (0, 0),
        last_delivered_at: None,
        failing: None,
        dropped: None,
    };
    let committed = commit_change(
        &ctx,
        &bytes,
        WebhookChange::Set {
            name: name.clone(),
            hook,
            data_key: Some(vault),
        },
    )
    .await?;
    committed.respond_with_object(&ctx, &to_api(&name, &*find(&committed.state, &name)?))
}

/// Remove a webhook.
#[utoipa::path(delete, path = "/v1/webhooks/{webhook}", tag = "events", operation_id = "remove_webhook", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_webhook(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("webhook")?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_change(&ctx, &bytes, WebhookChange::Remove { name })
        .await?
        .respond_removed(&ctx)
}

/// Send a test event to a webhook and report whether it was accepted.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}:test", tag = "events", operation_id = "test_webhook",
    responses((status = 200, body = WebhookTestResult)))]
pub(crate) async fn test_webhook(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("webhook")?;
    actions::read_empty_body(&mut ctx).await?;
    let state = ctx.read(Freshness::default()).await?;
    let hook = find(&state, &name)?;
    let at = ctx.store().env.clock.now();
    let event = Event {
        index: state.index,
        n: 0,
        at,
        kind: "test".into(),
        subject: format!("webhook/{name}"),
        message: "this is a test event; no action is needed".into(),
        count: None,
        reason: None,
    };
    let why = ctx
        .shared
        .deps
        .webhooks
        .send(&state, (&name, &*hook), vec![event], false, at)
        .await
        .err()
        .map(|error| error.to_string());
    ctx.json(
        state.index,
        &WebhookTestResult {
            delivered: why.is_none(),
            reason: why,
        },
    )
}
