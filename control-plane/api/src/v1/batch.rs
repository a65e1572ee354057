//! Runs several changes in one request, each authorized as if it had been sent alone.
//!
//! The sub-requests go through the same router with the batch's credential, so a batch grants no extra permissions.
//! They are independent of each other. For all-or-nothing changes, deploy one project file.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use http::header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, HOST, IF_MATCH, ORIGIN, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Uri};
use http_body_util::{BodyExt, Limited};
use optimus_api_types::batch::{
    BATCH_MAX, BatchChange, BatchMethod, BatchRequest, BatchResponse, BatchResult,
};
use serde_json::Value;
use tower::ServiceExt;

use super::access::read_body;
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::idempotency::{IDEMPOTENCY_KEY, parse_key};
use crate::request::trace::RequestTrace;

/// Maximum size of a sub-request's response that is included in the result.
const RESPONSE_MAX: usize = 1 << 20;
/// Maximum length of a batch's Idempotency-Key, leaving space to append the sub-request's number.
const NUMBERED_KEY_MAX: usize = 250;

/// Apply several changes in order, each with its own result.
///
/// Each change requires its own permission and counts as a separate request. With an `Idempotency-Key`, a retry applies
/// no change twice.
#[utoipa::path(post, path = "/v1/batch", tag = "workloads", operation_id = "batch", request_body = BatchRequest,
    responses((status = 200, body = BatchResponse)))]
pub(crate) async fn batch(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        _,
        BatchRequest {
            changes,
            stop_at_error,
        },
    ) = read_body(&mut ctx).await?;
    if !(1..=BATCH_MAX).contains(&changes.len()) {
        return Err(ApiError::bad_request(format!(
            "a batch must have 1 to {BATCH_MAX} changes, found {}",
            changes.len()
        )));
    }
    // Only top-level requests carry the router, which rules out nested batches.
    let router = ctx
        .parts
        .extensions
        .get::<Router>()
        .cloned()
        .ok_or_else(|| ApiError::bad_request("batches cannot be nested"))?;
    let key = ctx
        .parts
        .headers
        .get(IDEMPOTENCY_KEY)
        .map(parse_key)
        .transpose()?
        .map(str::to_owned);
    if key.as_ref().is_some_and(|key| key.len() > NUMBERED_KEY_MAX) {
        return Err(ApiError::bad_request(format!(
            "the Idempotency-Key of a batch must be at most {NUMBERED_KEY_MAX} characters"
        )));
    }
    let mut results = Vec::with_capacity(changes.len());
    for (n, change) in changes.into_iter().enumerate() {
        let result = match build_subrequest(&ctx, n, change, key.as_deref()) {
            Ok(request) => {
                collect_result(
                    router
                        .clone()
                        .oneshot(request)
                        .await
                        .unwrap_or_else(|never| match never {}),
                )
                .await
            }
            Err(error) => error_result(error, &ctx.trace.request_id),
        };
        let failed = result.status >= 400;
        results.push(result);
        if failed && stop_at_error {
            break;
        }
    }
    ctx.json(ctx.store().state().index, &BatchResponse { results })
}

/// Builds the sub-request for one change, with the same client and credential.
fn build_subrequest(
    ctx: &Ctx,
    n: usize,
    change: BatchChange,
    key: Option<&str>,
) -> Result<Request<Body>, ApiError> {
    let BatchChange {
        method,
        path,
        body,
        if_match,
    } = change;
    let path = Some(&path)
        .filter(|path| path.starts_with('/'))
        .and_then(|path| path.parse::<PathAndQuery>().ok());
    let path = path
        .ok_or_else(|| ApiError::bad_request("`path` must be an API path, such as /v1/deploy"))?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = match method {
        BatchMethod::Post => Method::POST,
        BatchMethod::Put => Method::PUT,
        BatchMethod::Patch => Method::PATCH,
        BatchMethod::Delete => Method::DELETE,
    };
    let trace = RequestTrace::for_subrequest(&ctx.trace, n, path.path());
    *request.uri_mut() = Uri::from(path);
    let headers = request.headers_mut();
    for name in [AUTHORIZATION, COOKIE, HOST, ORIGIN, USER_AGENT] {
        for value in ctx.parts.headers.get_all(&name) {
            headers.append(name.clone(), value.clone());
        }
    }
    let text = |text: String| {
        HeaderValue::try_from(text)
            .map_err(|_| ApiError::bad_request("`if_match` is not a valid ETag"))
    };
    if let Some(tag) = if_match {
        headers.insert(IF_MATCH, text(tag)?);
    }
    if let Some(key) = key {
        headers.insert(IDEMPOTENCY_KEY, text(format!("{key}/{n}"))?);
    }
    if let Some(body) = body {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *request.body_mut() = Body::from(body.to_string());
    }
    trace.check_address_rate(&ctx.shared)?;
    request.extensions_mut().insert(Arc::new(trace));
    Ok(request)
}

fn error_result(error: ApiError, request_id: &str) -> BatchResult {
    BatchResult {
        status: error.status.as_u16(),
        body: serde_json::to_value(error.problem(request_id)).ok(),
    }
}

async fn collect_result(response: Response) -> BatchResult {
    let status = response.status().as_u16();
    let collected = Limited::new(response.into_body(), RESPONSE_MAX)
        .collect()
        .await;
    // For a response that is not JSON (an export), only the status is reported.
    let body = collected
        .ok()
        .and_then(|buffered| serde_json::from_slice::<Value>(&buffered.to_bytes()).ok());
    BatchResult { status, body }
}
