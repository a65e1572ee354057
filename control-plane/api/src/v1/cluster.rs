//! Handlers for managing the control plane's servers.

use axum::response::Response;
use optimus_api_types::v1::{
    ActionResponse, ClusterView, RotateCaRequest, StateDigest, TransferRequest, TransferResponse,
};
use optimus_common::RunId;
use optimus_common::reason::code;
use optimus_common::spec::FieldError;
use optimus_control_plane::cluster::admin::{self, AdminError};
use optimus_control_plane::recovery::volumes;
use optimus_core::ca_rotation::explain_rotation;
use optimus_core::state::{ApplyResult, Command, OVERLAP_BOUNDS, OVERLAP_DEFAULT, State};

use super::actions;
use crate::json;
use crate::problem::{ApiError, RETRY_DEFAULT};
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::NoLeader(_) => optimus_control_plane::store::ProposeError::NoLeader {
                retry_after: RETRY_DEFAULT.into(),
            }
            .into(),
            AdminError::Refused(reason) => ApiError::conflict(reason),
        }
    }
}

/// Get the cluster's servers, their roles and any warnings. Also works without a leader.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", operation_id = "get_cluster", responses((status = 200, body = ClusterView)))]
pub(crate) async fn get_cluster(ctx: Ctx) -> Result<Response, ApiError> {
    let report = ctx.shared.deps.cluster.report().await?;
    let state = ctx.store().state();
    let view = admin::view(&state, &report);
    let view = view.ok_or_else(|| match report.leader {
        // A server that has only started joining does not know the cluster yet, but other servers do.
        0 => {
            AdminError::NoLeader("this server has not received the cluster state yet".into()).into()
        }
        _ => ApiError::not_found("the cluster has not been created yet").retry(RETRY_DEFAULT),
    })?;
    ctx.json(state.index, &view)
}

/// Get the digest of this server's state, for comparing servers. This scans the whole state.
#[utoipa::path(get, path = "/v1/cluster/digest", tag = "cluster", operation_id = "get_state_digest",
    responses((status = 200, body = StateDigest)))]
pub(crate) async fn get_state_digest(ctx: Ctx) -> Result<Response, ApiError> {
    let server = ctx.store().status().server;
    let state = ctx.store().state();
    let index = state.index;
    // Use a blocking thread, because hashing a large state is slow.
    let digest = tokio::task::spawn_blocking(move || state.without_messages().digest()).await;
    let digest = digest.map_err(|_| ApiError::internal("failed to compute the state digest"))?;
    let digest = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    ctx.json(
        index,
        &StateDigest {
            server,
            index,
            digest,
        },
    )
}

/// Transfer leadership to another server. Writes pause for a few milliseconds.
#[utoipa::path(post, path = "/v1/cluster:transfer-leader", tag = "cluster", operation_id = "transfer_leader",
    request_body = Option<TransferRequest>, responses((status = 200, body = TransferResponse)))]
pub(crate) async fn transfer_leader(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let request: TransferRequest = match json::body_bytes(&ctx.parts.headers, body, true)
        .await?
        .as_slice()
    {
        [] => TransferRequest::default(),
        bytes => json::parse(bytes)?,
    };
    let leader = ctx.shared.deps.cluster.transfer(request.to).await?;
    ctx.json(ctx.store().state().index, &TransferResponse { leader })
}

/// Rotate the cluster's CA, with an overlap during which both CAs are trusted. `GET /v1/cluster` shows the progress.
#[utoipa::path(post, path = "/v1/cluster:rotate-ca", tag = "cluster", operation_id = "rotate_ca", params(ChangeQuery),
    request_body = Option<RotateCaRequest>, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn rotate_ca(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let request: RotateCaRequest = if bytes.is_empty() {
        RotateCaRequest::default()
    } else {
        json::parse(&bytes)?
    };
    let RotateCaRequest {
        force,
        abort,
        overlap,
    } = request;
    if u8::from(force) + u8::from(abort) + u8::from(overlap.is_some()) > 1 {
        return Err(ApiError::bad_request(
            "`force`, `abort` and `overlap` are mutually exclusive",
        ));
    }
    if let Some(overlap) =
        overlap.filter(|span| *span < OVERLAP_BOUNDS.0 || *span > OVERLAP_BOUNDS.1)
    {
        let error = FieldError {
            pointer: "/overlap".into(),
            message: format!(
                "must be between {} and {}",
                OVERLAP_BOUNDS.0, OVERLAP_BOUNDS.1
            ),
        };
        return Err(ApiError::invalid(
            code::BAD_REQUEST,
            format!("overlap {overlap} is out of range"),
            vec![error],
        ));
    }
    let joins = ctx.shared.deps.joins.clone();
    // Runs on the latest state and is skipped for a retry, so that a new CA is generated only once.
    let command = move |state: &State| {
        let in_progress = state
            .cluster
            .as_ref()
            .and_then(|c| c.authorities.rotation.as_ref());
        match (in_progress, explain_rotation(state)) {
            (Some(_), _) if force => Ok(Command::ForceRotation),
            (Some(rotation), _) if abort => Ok(Command::AbortRotation {
                number: rotation.number,
            }),
            (_, Some(progress)) => Err(ApiError::conflict(format!(
                "a CA rotation is already in progress: {progress}"
            ))),
            _ if force || abort => Err(ApiError::conflict("no CA rotation is in progress")),
            _ => joins
                .next_ca(overlap.unwrap_or(OVERLAP_DEFAULT))
                .map_err(|e| ApiError::conflict(e.to_string())),
        }
    };
    actions::commit_action_with(ctx, &bytes, command).await
}

/// Resume a restored cluster. `GET /v1/cluster` shows which replicas this will stop.
#[utoipa::path(post, path = "/v1/cluster:resume", tag = "cluster", operation_id = "resume_cluster", params(ChangeQuery),
    responses((status = 200, body = ActionResponse)))]
pub(crate) async fn resume_cluster(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    if !query.dry_run {
        Box::pin(adopt_relocated_volumes(&ctx)).await?;
    }
    actions::commit_action(ctx, &bytes, Command::ResumeCluster).await
}

/// Assigns volumes to the nodes that have their newest data, while the recovery hold still keeps replicas from starting.
async fn adopt_relocated_volumes(ctx: &Ctx) -> Result<(), ApiError> {
    let store = ctx.store();
    let restored = store.read().await?;
    for found in volumes::relocated(&restored) {
        let state = store.read().await?;
        let id = RunId(store.env.new_id());
        let commands = volumes::adoption(&state, &found, id, store.env.clock.now());
        for command in commands {
            if let ApplyResult::Refused(refusal) = store.propose(command).await? {
                let node = state.volume_node_name(found.node);
                let detail = format!(
                    "cannot keep volume {} on {node}, which has its newest data: {refusal}",
                    found.key
                );
                return Err(ApiError::conflict(detail).hint("restore the cluster to another point"));
            }
        }
    }
    Ok(())
}

/// Rotate the root key, which encrypts the CA's key. Every server must be online to receive it.
#[utoipa::path(post, path = "/v1/cluster:rotate-root-key", tag = "cluster", operation_id = "rotate_root_key", params(ChangeQuery),
    responses((status = 200, body = ActionResponse)))]
pub(crate) async fn rotate_root_key(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    // A retry gets the stored result, so do not generate another key for it.
    let state = ctx.read(Freshness::default()).await?;
    let is_retry = RequestFingerprint::from_request(&ctx, &bytes)?.has_stored_result(&state);
    let rewrap = if is_retry {
        None
    } else {
        Some(ctx.shared.deps.cluster.next_root_key().await?)
    };
    let expired = || {
        ApiError::internal(
            "the stored response for this Idempotency-Key expired during the request",
        )
    };
    actions::commit_action_with(ctx, &bytes, move |_| {
        rewrap.map(Command::Rewrap).ok_or_else(expired)
    })
    .await
}

/// Remove a server from the cluster. It first loses its vote, then its membership. A dead server is removed the same
/// way.
#[utoipa::path(delete, path = "/v1/cluster/servers/{server}", tag = "cluster", operation_id = "remove_server",
    params(("server" = u64, Path, description = "Raft id."), ChangeQuery), responses((status = 200, body = ActionResponse)))]
pub(crate) async fn remove_server(mut ctx: Ctx) -> Result<Response, ApiError> {
    let id: u64 = ctx
        .param("server")?
        .parse()
        .map_err(|_| ApiError::bad_request("the server ID must be a number"))?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    actions::commit_action(ctx, &bytes, Command::RemoveServer { id }).await
}
