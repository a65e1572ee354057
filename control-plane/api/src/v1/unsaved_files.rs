//! Queries a workload's replicas for the files that they would lose. Nothing is stored.

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::{ReplicaFiles, UnsavedFiles};
use optimus_common::attach::AttachRequest;
use optimus_common::protocol::Phase;
use optimus_common::spec::{APP_VOLUMES_ATTRIBUTE, Driver, Kind};
use optimus_core::state::{Alloc, State};

use super::workloads::find_workload;
use crate::problem::ApiError;
use crate::request::admission::search_files;
use crate::request::context::{Ctx, Freshness};

/// Maximum number of replicas that are queried.
const REPLICAS_MAX: usize = 4;

/// List the files that a workload's processes have written into their working directories, outside any volume.
///
/// A replica that restarts or is replaced starts without these files. Up to four replicas are searched.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/unsaved-files", tag = "workloads",
    operation_id = "get_unsaved_files", responses((status = 200, body = UnsavedFiles)))]
pub(crate) async fn get_unsaved_files(ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let state = ctx.read(Freshness::default()).await?;
    find_workload(&state, &key)?;
    let mut scans = Vec::new();
    for alloc in state.allocs_of(&key) {
        if scans.len() < REPLICAS_MAX
            && let Some(request) = scan_request(&state, alloc)
        {
            scans.push(scan(&ctx, alloc, request));
        }
    }
    let replicas = join_all(scans).await.into_iter().flatten().collect();
    ctx.json(state.index, &UnsavedFiles { replicas })
}

/// Returns the request for a long-running process that runs from an artifact, if its agent can answer.
fn scan_request(state: &State, alloc: &Alloc) -> Option<AttachRequest> {
    let spec = state.spec_of(alloc)?;
    let node = state.nodes.get(&alloc.node)?;
    let is_replica = spec.kind != Kind::Job && !alloc.is_release_step();
    let has_own_directory = spec.driver == Driver::Process && spec.artifact.is_some();
    let can_answer = node.up && node.facts.attributes.contains_key(APP_VOLUMES_ATTRIBUTE);
    (is_replica && has_own_directory && can_answer && alloc.phase() == Phase::Running).then(|| {
        AttachRequest::UnsavedFiles {
            dir: spec.dir.clone().unwrap_or_default(),
            data_since: None,
            skipped: vec![],
        }
    })
}

async fn scan(ctx: &Ctx, alloc: &Alloc, request: AttachRequest) -> Option<ReplicaFiles> {
    let paths = search_files(ctx, alloc, &request).await?;
    (!paths.is_empty()).then(|| ReplicaFiles {
        replica: alloc.name(),
        paths,
    })
}
