//! Handlers for the export of logs and metrics over OTLP/HTTP.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures_util::{StreamExt, stream};
use http::{HeaderName, HeaderValue};
use optimus_api_types::otlp::{OtlpExport, OtlpNodeStatus, OtlpRequest, OtlpStatus};
use optimus_api_types::v1::RemoveResponse;
use optimus_common::secret::SecretValue;
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_control_plane::egress_policy;
use optimus_core::state::{Command, Node, OtlpChange, OtlpRow, SecretVersion, State};
use tokio::time::{Instant, timeout_at};

use super::access::read_body;
use super::{ReadQuery, actions};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

const URL_MAX: usize = 1000;
const SCOPES_MAX: usize = 100;
const HEADERS_MAX: usize = 16;
/// Maximum total size of the names and values of the headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Headers that describe the request body or the connection, and that the agent therefore sets.
const RESERVED_HEADERS: [&str; 5] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "transfer-encoding",
];
/// Maximum number of nodes that are queried at a time.
const STATUS_CONCURRENCY: usize = 64;
/// Time after which nodes that have not responded are reported as unavailable.
const STATUS_DEADLINE: Duration = Duration::from_secs(6);

fn find(state: &State) -> Result<&OtlpExport, ApiError> {
    let missing = || {
        ApiError::not_found("no OTLP export is configured")
            .hint("`optimus otlp set URL` configures one")
    };
    state
        .otlp
        .as_ref()
        .map(|row| &row.export)
        .ok_or_else(missing)
}

/// Returns the `PUT` body that leaves the export unchanged.
pub(super) fn to_request(row: &OtlpRow) -> OtlpRequest {
    let OtlpExport {
        url,
        header_names: _,
        logs,
        metrics,
        delta,
        only,
        changed_at: _,
    } = row.export.clone();
    OtlpRequest {
        url,
        headers: None,
        logs,
        metrics,
        delta,
        only,
    }
}

/// Validates a base URL and returns it without a trailing slash.
fn check_url(url: &str) -> Result<String, ApiError> {
    let invalid = |reason: &str| ApiError::bad_request(format!("`url`: {reason}"));
    // Loopback is allowed, because a collector on every node is a common setup.
    let url = egress_policy::check_url(url, true).map_err(|reason| invalid(&reason))?;
    if !url.username().is_empty()
        || url.password().is_some()
        || url.query().is_some()
        || url.fragment().is_some()
    {
        return Err(
            invalid("the URL must not have credentials, a query or a fragment")
                .hint("send credentials in a header"),
        );
    }
    let text = url.as_str().trim_end_matches('/');
    if text.len() > URL_MAX {
        return Err(invalid(&format!("the URL is longer than {URL_MAX} bytes")));
    }
    match ["/v1/logs", "/v1/metrics"]
        .into_iter()
        .find(|path| text.ends_with(path))
    {
        Some(path) => Err(invalid(&format!(
            "remove {path} from the end of the URL; it is appended to each request"
        ))),
        None => Ok(text.to_owned()),
    }
}

/// Validates headers and returns them by their lowercase names. Errors quote no value and no malformed name, which may
/// hold a value by mistake.
fn check_headers(
    headers: &BTreeMap<String, SecretValue>,
) -> Result<BTreeMap<String, &str>, ApiError> {
    let invalid = |reason: String| ApiError::bad_request(format!("`headers`: {reason}"));
    let bytes: usize = headers
        .iter()
        .map(|(name, value)| name.len() + value.reveal().len())
        .sum();
    if headers.len() > HEADERS_MAX || bytes > HEADER_BYTES_MAX {
        return Err(invalid(format!(
            "at most {HEADERS_MAX} headers with {HEADER_BYTES_MAX} bytes in total are allowed"
        )));
    }
    let mut checked = BTreeMap::new();
    for (name, value) in headers {
        let name = HeaderName::try_from(name)
            .map_err(|_| invalid("a name is not a valid HTTP header name".to_owned()))?;
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(invalid(format!(
                "{name} is set by the agent and cannot be changed"
            )));
        }
        if HeaderValue::try_from(value.reveal()).is_err() {
            return Err(invalid(format!(
                "the value of {name} contains a line break or another control character"
            )));
        }
        if checked.insert(name.to_string(), value.reveal()).is_some() {
            return Err(invalid(format!("{name} is given twice")));
        }
    }
    Ok(checked)
}

/// Get the settings of the OTLP export.
#[utoipa::path(get, path = "/v1/otlp", tag = "cluster", operation_id = "get_otlp", params(ReadQuery),
    responses((status = 200, body = OtlpExport)))]
pub(crate) async fn get_otlp(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, find(&state)?)
}

/// Export logs and metrics to an OTLP/HTTP receiver, or change the settings of the export.
#[utoipa::path(put, path = "/v1/otlp", tag = "cluster", operation_id = "set_otlp", params(ChangeQuery),
    request_body = OtlpRequest, responses((status = 200, body = OtlpExport)))]
pub(crate) async fn set_otlp(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let (
        bytes,
        OtlpRequest {
            url,
            headers,
            logs,
            metrics,
            delta,
            only,
        },
    ) = read_body::<OtlpRequest>(&mut ctx).await?;
    let url = check_url(&url)?;
    let headers = headers.as_ref().map(check_headers).transpose()?;
    if !logs && !metrics {
        return Err(ApiError::bad_request("`logs` and `metrics` are both false")
            .hint("`optimus otlp rm` stops the export"));
    }
    if only.len() > SCOPES_MAX {
        return Err(ApiError::bad_request(format!(
            "`only`: at most {SCOPES_MAX} projects and environments are allowed"
        )));
    }
    let secrets = &ctx.shared.deps.secrets;
    let now = ctx.store().env.clock.now();
    // Blind the body, so that the stored request fingerprint reveals nothing about the headers.
    let fingerprint = RequestFingerprint::from_request(&ctx, &secrets.keyed_digest(&bytes))?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let (header_names, headers, data_key) = match (headers, &state.otlp) {
            (Some(headers), _) if !headers.is_empty() => {
                let text =
                    SecretValue::new(serde_json::to_string(&headers).map_err(ApiError::internal)?)
                        .map_err(ApiError::internal)?;
                let (sealed, data_key) = secrets
                    .seal(state, &OtlpRow::secret_key(), &text)
                    .map_err(ApiError::internal)?;
                (
                    headers.into_keys().collect(),
                    Some(Arc::new(SecretVersion {
                        number: 1,
                        sealed,
                        created_at: now,
                    })),
                    Some(data_key),
                )
            }
            // Stored credentials never follow to another URL, where they could be read.
            (None, Some(row)) if row.export.url == url => {
                (row.export.header_names.clone(), row.headers.clone(), None)
            }
            _ => (vec![], None, None),
        };
        let export = OtlpExport {
            url,
            header_names,
            logs,
            metrics,
            delta,
            only,
            changed_at: now,
        };
        Ok(Command::Otlp(OtlpChange::Set {
            export,
            headers,
            data_key,
        }))
    })
    .await?;
    committed.respond_with_object(&ctx, find(&committed.state)?)
}

/// Stop the OTLP export. Logs that have not been sent yet will not be sent.
#[utoipa::path(delete, path = "/v1/otlp", tag = "cluster", operation_id = "remove_otlp", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_otlp(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    commit(&ctx, fingerprint, &query, |state| {
        find(state).map(|_| Command::Otlp(OtlpChange::Remove))
    })
    .await?
    .respond_removed(&ctx)
}

/// Query every node for the progress of its OTLP export.
#[utoipa::path(get, path = "/v1/otlp/status", tag = "cluster", operation_id = "get_otlp_status", params(ReadQuery),
    responses((status = 200, body = OtlpStatus)))]
pub(crate) async fn get_otlp_status(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let deadline = Instant::now() + STATUS_DEADLINE;
    let queries: Vec<_> = state
        .nodes
        .values()
        .filter(|_| state.otlp.is_some())
        .map(|node| node_status(&ctx, node, deadline))
        .collect();
    let mut nodes: Vec<OtlpNodeStatus> = stream::iter(queries)
        .buffer_unordered(STATUS_CONCURRENCY)
        .collect()
        .await;
    nodes.sort_by(|a, b| (&a.name, a.node).cmp(&(&b.name, b.node)));
    ctx.json(state.index, &OtlpStatus { nodes })
}

async fn node_status(ctx: &Ctx, node: &Node, deadline: Instant) -> OtlpNodeStatus {
    let progress = if node.up {
        match timeout_at(deadline, ctx.shared.deps.agents.otlp_progress(node.id))
            .await
            .unwrap_or(Err(AgentCallError::TimedOut))
        {
            Err(AgentCallError::Refused(_)) => {
                Err("the agent does not support OTLP export; upgrade it".to_owned())
            }
            other => other.map_err(|error| error.to_string()),
        }
    } else {
        Err("the node is down".to_owned())
    };
    let unavailable = progress.as_ref().err().cloned();
    OtlpNodeStatus {
        node: node.id,
        name: node.facts.name.clone(),
        progress: progress.ok(),
        unavailable,
    }
}
