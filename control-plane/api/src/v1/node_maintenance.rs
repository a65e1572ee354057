//! Handlers for node maintenance: labels, pools, cordoning, draining and rebalancing.

use std::collections::BTreeMap;

use axum::response::Response;
use optimus_api_types::v1::{
    DrainPreview, DrainRequest, LabelRequest, Node, PoolRequest, RebalanceRequest,
    RebalanceResponse, RebalanceSettings,
};
use optimus_common::reason::code;
use optimus_common::spec::FieldError;
use optimus_common::{Name, NodeId, Span, Timestamp};
use optimus_core::drain;
use optimus_core::state::{Absence, Command, NODE_LABELS_MAX, NodeChange, State};
use optimus_insight::view;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ReadQuery, actions, patch, reads};
use crate::json;
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::lookup::find_node;

/// Maximum length of a label value, the same as for workload labels.
const LABEL_MAX: usize = 255;
const REBALANCE_INTERVAL_RANGE: (Span, Span) = (Span::secs(60), Span::secs(30 * 86_400));
const MOVES_MAX: u32 = 1000;

reads! {
    PreviewQuery {
        /// Leave daemons running.
        #[serde(default)]
        pub keep_daemons: bool,
        /// Preview a drain for a reboot.
        #[serde(default)]
        pub reboot: bool,
    }
}

pub(super) async fn read_optional_body<T: DeserializeOwned + Serialize>(
    ctx: &mut Ctx,
) -> Result<(Vec<u8>, T), ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, true).await?;
    let value = if bytes.is_empty() {
        json::parse(b"{}")?
    } else {
        json::parse(&bytes)?
    };
    Ok((bytes, value))
}

async fn commit_node_change(
    ctx: Ctx,
    bytes: &[u8],
    change: NodeChange,
) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let node = node_id_param(&ctx, &*ctx.read(Freshness::default()).await?)?;
    let fingerprint = RequestFingerprint::from_request(&ctx, bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |_| {
        Ok(Command::ChangeNode { node, change })
    })
    .await?;
    let state = &committed.state;
    let row = state
        .nodes
        .get(&node)
        .ok_or_else(|| ApiError::not_found(format!("node {node} not found")))?;
    committed.respond_with_object(&ctx, &view::node(state, row, ctx.store().env.clock.now()))
}

fn node_id_param(ctx: &Ctx, state: &State) -> Result<NodeId, ApiError> {
    Ok(find_node(state, ctx.param("node")?)?.id)
}

/// The settable fields of a node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeSettings {
    /// Labels that override those reported by the agent.
    pub labels: BTreeMap<String, String>,
    /// If unset, the pool configured on the agent applies.
    pub pool: Option<Name>,
    pub cordoned: bool,
}

/// Update a node's `labels`, `pool` and `cordoned` in one step. Setting `cordoned` to `false` also ends a drain.
#[utoipa::path(patch, path = "/v1/nodes/{node}", tag = "nodes", operation_id = "patch_node", params(ChangeQuery),
    responses((status = 200, body = Node)))]
pub(crate) async fn patch_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    patch::expand_merge_patch(&mut ctx).await?;
    let (
        bytes,
        NodeSettings {
            labels,
            pool,
            cordoned,
        },
    ) = read_optional_body(&mut ctx).await?;
    check_labels(labels.iter().map(|(key, value)| (key, Some(value))))?;
    commit_node_change(
        ctx,
        &bytes,
        NodeChange::Set {
            labels,
            pool,
            cordoned,
        },
    )
    .await
}

fn check_labels<'a>(
    labels: impl ExactSizeIterator<Item = (&'a String, Option<&'a String>)>,
) -> Result<(), ApiError> {
    let is_valid_key = |k: &str| {
        (1..=63).contains(&k.len())
            && k.chars()
                .all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c))
    };
    let is_valid_value = |v: &str| v.len() <= LABEL_MAX && !v.contains(char::is_control);
    if labels.len() > NODE_LABELS_MAX {
        return Err(ApiError::bad_request(format!(
            "at most {NODE_LABELS_MAX} labels are allowed"
        )));
    }
    for (key, value) in labels {
        if !is_valid_key(key) || !value.is_none_or(|value| is_valid_value(value)) {
            let key: String = key.chars().take(64).collect();
            let message = format!(
                "{key:?}: a label key must be 1 to 63 characters from a-z A-Z 0-9 _ . - /, and its value at most {LABEL_MAX} bytes \
                 without control characters"
            );
            let error = FieldError {
                pointer: "/labels".into(),
                message: message.clone(),
            };
            return Err(ApiError::invalid(code::BAD_REQUEST, message, vec![error]));
        }
    }
    Ok(())
}

/// Set node labels, overriding those of its agent. A null value removes a label.
#[utoipa::path(post, path = "/v1/nodes/{node}:label", tag = "nodes", operation_id = "label_node", params(ChangeQuery),
    request_body = LabelRequest, responses((status = 200, body = Node)))]
pub(crate) async fn label_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, LabelRequest { labels }) = read_optional_body(&mut ctx).await?;
    check_labels(labels.iter().map(|(key, value)| (key, value.as_ref())))?;
    commit_node_change(ctx, &bytes, NodeChange::Labels(labels)).await
}

/// Assign a node to a pool.
#[utoipa::path(post, path = "/v1/nodes/{node}:pool", tag = "nodes", operation_id = "set_node_pool", params(ChangeQuery),
    request_body = Option<PoolRequest>, responses((status = 200, body = Node)))]
pub(crate) async fn set_node_pool(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, PoolRequest { pool }) = read_optional_body(&mut ctx).await?;
    commit_node_change(ctx, &bytes, NodeChange::Pool(pool)).await
}

/// Cordon a node: no new replicas are placed on it, and existing ones keep running.
#[utoipa::path(post, path = "/v1/nodes/{node}:cordon", tag = "nodes", operation_id = "cordon_node", params(ChangeQuery),
    responses((status = 200, body = Node)))]
pub(crate) async fn cordon_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_node_change(ctx, &bytes, NodeChange::Cordon).await
}

/// Uncordon a node so that it accepts replicas again. This also ends a drain.
#[utoipa::path(post, path = "/v1/nodes/{node}:uncordon", tag = "nodes", operation_id = "uncordon_node", params(ChangeQuery),
    responses((status = 200, body = Node)))]
pub(crate) async fn uncordon_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_node_change(ctx, &bytes, NodeChange::Uncordon).await
}

/// Drain a node: its replicas are replaced on other nodes, as many at a time as each workload allows to be unavailable.
#[utoipa::path(post, path = "/v1/nodes/{node}:drain", tag = "nodes", operation_id = "drain_node", params(ChangeQuery),
    request_body = Option<DrainRequest>, responses((status = 200, body = Node)))]
pub(crate) async fn drain_node(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, request) = read_optional_body::<DrainRequest>(&mut ctx).await?;
    if request.reboot && request.move_volumes {
        return Err(ApiError::bad_request(
            "`reboot` leaves volumes on the node, so it cannot be combined with `move_volumes`",
        ));
    }
    if request.away.is_some_and(|away| away > Absence::MAX) {
        let message = format!("`away` must be at most {}", Absence::MAX);
        return Err(ApiError::bad_request(message));
    }
    let state = ctx.read(Freshness::default()).await?;
    // Draining a lost node must not resolve its alert, or delay its failovers.
    let is_planned = find_node(&state, ctx.param("node")?)?.up;
    let change = drain_change(&request, is_planned, ctx.store().env.clock.now());
    commit_node_change(ctx, &bytes, change).await
}

/// Converts a request. If `is_planned`, the drain announces an absence even if the request names none.
fn drain_change(request: &DrainRequest, is_planned: bool, now: Timestamp) -> NodeChange {
    let DrainRequest {
        deadline,
        force,
        keep_daemons,
        move_volumes,
        reboot,
        away,
    } = *request;
    let deadline = if force {
        Some(now)
    } else {
        deadline.map(|after| now + after)
    };
    let away = away.or((is_planned || reboot).then_some(Absence::DEFAULT));
    match (away, move_volumes) {
        (Some(away), _) => NodeChange::DrainForMaintenance {
            deadline,
            keep_daemons: keep_daemons || reboot,
            move_volumes,
            reboot,
            away,
        },
        (None, true) => NodeChange::DrainWithVolumes {
            deadline,
            keep_daemons,
        },
        (None, false) => NodeChange::Drain {
            deadline,
            keep_daemons,
        },
    }
}

/// Cancel a drain. Remaining replicas stay on the node, which stays cordoned only if it was cordoned before.
#[utoipa::path(post, path = "/v1/nodes/{node}:cancel-drain", tag = "nodes", operation_id = "cancel_drain", params(ChangeQuery),
    responses((status = 200, body = Node)))]
pub(crate) async fn cancel_drain(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    commit_node_change(ctx, &bytes, NodeChange::CancelDrain).await
}

/// Preview a drain: where each replica would move, and which would have to wait and why.
#[utoipa::path(get, path = "/v1/nodes/{node}:preview-drain", tag = "nodes", operation_id = "preview_drain", params(PreviewQuery),
    responses((status = 200, body = DrainPreview)))]
pub(crate) async fn preview_drain(ctx: Ctx) -> Result<Response, ApiError> {
    let query: PreviewQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let node = node_id_param(&ctx, &state)?;
    let now = ctx.store().env.clock.now();
    let observation = ctx.shared.deps.telemetry.latest(now);
    let seen = observation.as_deref();
    let preview = run_blocking(|| {
        view::drain_preview(&state, seen, node, query.keep_daemons, query.reboot, now)
    });
    ctx.json(state.index, &preview)
}

/// Get the rebalancing settings and the moves that rebalancing would make now.
#[utoipa::path(get, path = "/v1/rebalance", tag = "nodes", operation_id = "get_rebalance", params(ReadQuery),
    responses((status = 200, body = RebalanceResponse)))]
pub(crate) async fn get_rebalance(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &rebalance_preview(&ctx, &state))
}

fn rebalance_preview(ctx: &Ctx, state: &State) -> RebalanceResponse {
    let settings = view::rebalance_settings(state);
    let moves = run_blocking(|| {
        drain::rebalance(state, ctx.store().env.clock.now(), settings.moves as usize)
    });
    RebalanceResponse {
        index: state.index,
        moves: view::rebalance_moves(state, &moves),
        changed: false,
        settings,
    }
}

/// Set how many replicas rebalancing may move per interval, and whether it runs automatically.
#[utoipa::path(put, path = "/v1/rebalance", tag = "nodes", operation_id = "set_rebalance", params(ChangeQuery),
    request_body = RebalanceSettings, responses((status = 200, body = RebalanceResponse)))]
pub(crate) async fn set_rebalance(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (
        bytes,
        RebalanceSettings {
            automatic,
            moves,
            every,
        },
    ) = read_optional_body(&mut ctx).await?;
    if !(1..=MOVES_MAX).contains(&moves)
        || every < REBALANCE_INTERVAL_RANGE.0
        || every > REBALANCE_INTERVAL_RANGE.1
    {
        let message = format!(
            "`moves` must be between 1 and {MOVES_MAX}, and `every` between {} and {}",
            REBALANCE_INTERVAL_RANGE.0, REBALANCE_INTERVAL_RANGE.1
        );
        return Err(ApiError::bad_request(message));
    }
    let query: ChangeQuery = ctx.query()?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let command = Command::SetRebalance {
        automatic,
        moves,
        every,
    };
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(command)).await?;
    committed.respond_with_object(
        &ctx,
        &RebalanceResponse {
            changed: committed.has_changed(),
            ..rebalance_preview(&ctx, &committed.state)
        },
    )
}

/// Move replicas to balance the nodes, within the move budget. With `dry_run`, only list the moves.
#[utoipa::path(post, path = "/v1/rebalance", tag = "nodes", operation_id = "rebalance", params(ChangeQuery),
    request_body = Option<RebalanceRequest>, responses((status = 200, body = RebalanceResponse)))]
pub(crate) async fn rebalance(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, RebalanceRequest { dry_run }) = read_optional_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    if dry_run || query.dry_run {
        let state = ctx.read(Freshness::default()).await?;
        return ctx.json(state.index, &rebalance_preview(&ctx, &state));
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let now = ctx.store().env.clock.now();
    let mut planned = Vec::new();
    let committed = commit(&ctx, fingerprint, &query, |state| {
        planned = run_blocking(|| {
            drain::rebalance(state, now, view::rebalance_settings(state).moves as usize)
        });
        Ok(Command::Rebalance {
            moves: planned.iter().map(|m| m.alloc).collect(),
        })
    })
    .await?;
    let state = &committed.state;
    // Moves beyond the budget were not flagged for migration.
    planned.retain(|m| state.allocs.get(&m.alloc).is_some_and(|a| a.migrate));
    let response = RebalanceResponse {
        index: state.index,
        moves: view::rebalance_moves(state, &planned),
        changed: committed.has_changed(),
        settings: view::rebalance_settings(state),
    };
    committed.respond(&ctx, &response)
}
