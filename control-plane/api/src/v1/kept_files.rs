//! Lists and downloads the files that nodes keep of a workload's ended replicas.
//!
//! Only the nodes know these files, and the workload may have been removed, so all nodes are queried.

use std::cmp::Reverse;
use std::time::Duration;

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::{KeptFiles, KeptFilesList, KeptFilesOnNode};
use optimus_common::attach::AttachRequest;
use optimus_common::protocol::{Attach, Blob};
use optimus_common::spec::KEPT_FILES_ATTRIBUTE;
use optimus_common::{AllocId, NodeId, WorkloadKey};
use optimus_control_plane::agent_calls::call_node;
use optimus_core::state::State;

use super::actions::read_empty_body;
use super::attach::{self, FilesQuery, validate_path};
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};

/// Maximum number of nodes that are queried. Those with a record of the workload come first.
const NODES_MAX: usize = 128;
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The answers of the nodes.
struct Found {
    /// Newest first.
    entries: Vec<(NodeId, KeptFiles)>,
    unchecked_nodes: usize,
}

/// List the files that a workload's ended replicas have written outside their volumes.
///
/// A node keeps them for a week, in at most a tenth of its disk.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/kept-files", tag = "inside",
    operation_id = "list_kept_files", responses((status = 200, body = KeptFilesList)))]
pub(crate) async fn list_kept_files(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.read(Freshness::default()).await?;
    let found = query_nodes(&ctx, &state, &ctx.workload_key()?).await;
    let on_node = |(node, kept)| KeptFilesOnNode {
        node: state.volume_node_name(node),
        kept,
    };
    let list = KeptFilesList {
        items: found.entries.into_iter().map(on_node).collect(),
        unchecked_nodes: u32::try_from(found.unchecked_nodes).unwrap_or(u32::MAX),
    };
    ctx.json(state.index, &list)
}

/// Download a kept file or directory as a tar archive. Opens a WebSocket like `:exec`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/kept-files/{id}:download", tag = "inside",
    operation_id = "download_kept_files", params(FilesQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn download_kept_files(mut ctx: Ctx) -> Result<Response, ApiError> {
    let FilesQuery { path } = validate_path(ctx.query()?)?;
    read_empty_body(&mut ctx).await?;
    let key = ctx.workload_key()?;
    let id = ctx.param("id")?.to_owned();
    let state = ctx.store().read().await?;
    let found = query_nodes(&ctx, &state, &key).await;
    let Some((node, _)) = found.entries.iter().find(|(_, kept)| kept.id == id) else {
        let detail = format!("no reachable node keeps files of {key} with the ID `{id}`");
        return Err(
            ApiError::not_found(detail).hint(format!("list them with `optimus cp --kept {key}`"))
        );
    };
    let upgrade = attach::upgrade(&mut ctx).await?;
    let permit = ctx.begin_wait()?;
    let request = without_replica(&AttachRequest::DownloadKept { key, id, path });
    let stream = ctx.shared.deps.agents.attach(*node, request).await?;
    Ok(attach::serve_session(&ctx, upgrade, stream, permit))
}

async fn query_nodes(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Found {
    let nodes = state.nodes.values();
    let mut nodes = Vec::from_iter(
        nodes.filter(|node| node.facts.attributes.contains_key(KEPT_FILES_ATTRIBUTE)),
    );
    let mut found = Found {
        entries: vec![],
        unchecked_nodes: nodes.len(),
    };
    nodes.retain(|node| node.up);
    nodes.sort_by_cached_key(|node| state.allocs_of(key).all(|alloc| alloc.node != node.id));
    let nodes = Vec::from_iter(nodes.iter().take(NODES_MAX).map(|node| node.id));
    let answers = join_all(nodes.iter().map(|node| query_node(ctx, *node, key))).await;
    for (node, entries) in nodes.into_iter().zip(answers) {
        let Some(entries) = entries else { continue };
        found.unchecked_nodes -= 1;
        (found.entries).extend(entries.into_iter().map(|kept| (node, kept)));
    }
    found
        .entries
        .sort_by_key(|(_, kept)| Reverse(kept.ended_at));
    found
}

async fn query_node(ctx: &Ctx, node: NodeId, key: &WorkloadKey) -> Option<Vec<KeptFiles>> {
    let request = without_replica(&AttachRequest::ListKept { key: key.clone() });
    let call = call_node(&*ctx.shared.deps.agents, node, request, &[]);
    let (_, bytes) = tokio::time::timeout(NODE_TIMEOUT, call).await.ok()?.ok()?;
    serde_json::from_slice(&bytes).ok()
}

fn without_replica(request: &AttachRequest) -> Attach {
    Attach {
        alloc: AllocId(uuid::Uuid::nil()),
        request: Blob::encode(request),
    }
}
