//! Queries about backup destinations that agents answer, and the warnings that a deploy derives from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupOperation, BackupRequest, BackupTaskOutput, FailureKind,
    Inspection, InspectionResult,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Name, NodeId, RunId, WorkloadKey};
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_control_plane::leader::backups::{BackupKeys, RepositoryLocation, wait_for_result};
use optimus_core::backups::{self, BackupPause, attach_command};
use optimus_core::state::{SecretScope, State};

use crate::request::context::Ctx;

/// Maximum wait for an agent. It is shorter than the timeout of a request.
pub(super) const INSPECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time by which a destination can delay a deploy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of destinations that a deploy checks, and of nodes on which it looks for a directory.
const PROBES_MAX: usize = 4;

#[derive(Debug, thiserror::Error)]
pub(super) enum InspectionError {
    #[error(transparent)]
    Failed(#[from] BackupFailure),
    #[error(transparent)]
    Agent(#[from] AgentCallError),
    #[error("the node's agent is too old for this; upgrade it")]
    OldAgent,
    #[error("the destination did not respond in time")]
    TimedOut,
}

impl InspectionError {
    pub fn kind(&self) -> Option<FailureKind> {
        match self {
            InspectionError::Failed(failure) => Some(failure.kind),
            _ => None,
        }
    }
}

/// Builds the request for a query about the repository of a workload's environment.
pub(super) fn build_request(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    location: RepositoryLocation<'_>,
    inspection: Inspection,
) -> Result<BackupRequest, InspectionError> {
    let id = RunId(ctx.store().env.new_id());
    let task = BackupOperation::Inspect(inspection);
    BackupKeys(ctx.shared.deps.secrets.clone())
        .build_request(state, key, id, 0, location, task)
        .map_err(|why| BackupFailure::new(FailureKind::Refused, why).into())
}

/// Sends a query. The agent continues after a timeout, and the same request then returns its result.
pub(super) async fn inspect(
    ctx: &Ctx,
    node: NodeId,
    request: BackupRequest,
    timeout: Duration,
) -> Result<InspectionResult, InspectionError> {
    let result = wait_for_result(&*ctx.shared.deps.agents, node, request);
    match tokio::time::timeout(timeout, result).await {
        Ok(Ok(BackupEvent::Done(BackupTaskOutput::Inspected(result)))) => Ok(result),
        Ok(Ok(BackupEvent::Failed(failure))) => Err(failure.into()),
        Ok(Ok(_) | Err(AgentCallError::Refused(_))) => Err(InspectionError::OldAgent),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(InspectionError::TimedOut),
    }
}

pub(super) fn up_nodes(state: &State) -> impl Iterator<Item = NodeId> {
    let up = state.nodes.values().filter(|node| node.up);
    up.map(|node| node.id)
}

/// Returns warnings for the deployed workloads of one environment whose earlier data may be in a destination.
pub(super) async fn deploy_warnings(
    ctx: &Ctx,
    state: &State,
    deployed: Vec<&WorkloadKey>,
) -> Vec<(Name, String)> {
    let mut warnings = Vec::new();
    let mut users = BTreeMap::<&String, Vec<&WorkloadKey>>::new();
    for key in deployed {
        if let Some(pause @ BackupPause::AwaitingRestore { .. }) = backups::pause(state, key) {
            let next_step = pause.next_step(key);
            let warning = format!("does not restore the attached backups; {next_step}");
            warnings.push((key.workload.clone(), warning));
        }
        let removed = backups::new_database::removed_data_warning(state, key);
        warnings.extend(removed.map(|warning| (key.workload.clone(), warning)));
        let Some((_, policy)) = backups::policy(state, key) else {
            continue;
        };
        for to in policy.destinations() {
            users.entry(to).or_default().push(key);
        }
    }
    users.retain(|to, keys| !is_known(state, keys[0], to));
    let mut probes = Vec::new();
    for (to, keys) in users.iter().take(PROBES_MAX) {
        probes.push(probe(ctx, state, keys[0], to));
    }
    for (keys, warning) in users.values().zip(join_all(probes).await) {
        let names: BTreeSet<Name> = keys.iter().map(|key| key.workload.clone()).collect();
        for name in names {
            warnings.extend(warning.clone().map(|warning| (name, warning)));
        }
    }
    warnings
}

/// Returns whether the workload's environment has backups in the destination, or has attached it.
fn is_known(state: &State, key: &WorkloadKey, to: &str) -> bool {
    let environment = SecretScope::for_workload(key);
    let attached = backups::attached_repositories(state, &environment);
    let mut rows = state
        .workloads_in(&key.project, &key.environment)
        .filter_map(|workload| state.backups.get(&workload.key));
    attached
        .iter()
        .any(|attached| BackupDestination::is_same_repository(&attached.to, to))
        || rows.any(|row| row.points.iter().any(|point| point.is_in(to)))
}

/// Returns a warning if another cluster's repository is in the destination, or if a bucket cannot be checked.
async fn probe(ctx: &Ctx, state: &State, key: &WorkloadKey, to: &str) -> Option<String> {
    let is_bucket = matches!(BackupDestination::parse(to), Ok(BackupDestination::S3(_)));
    let nodes: Vec<NodeId> = match backups::repository_host(state, Some(to)) {
        Some(host) => host.into_iter().collect(),
        None if is_bucket => up_nodes(state).take(1).collect(),
        None => up_nodes(state).take(PROBES_MAX).collect(),
    };
    let destination = to.to_owned();
    let mut queries = Vec::new();
    for node in nodes {
        let to = Some(&destination);
        let location = RepositoryLocation { node, to };
        let request = build_request(ctx, state, key, location, Inspection::Password);
        queries.push(async move { inspect(ctx, node, request?, PROBE_TIMEOUT).await });
    }
    let results = join_all(queries).await;
    let errors: Vec<InspectionError> = results.into_iter().filter_map(Result::err).collect();
    let (name, command) = (BackupDestination::short(to), attach_command(to));
    if errors
        .iter()
        .any(|error| error.kind() == Some(FailureKind::WrongKey))
    {
        return Some(format!(
            "does not use the backups of another cluster in {name}, and cannot back up there; to restore them, run `{command}`"
        ));
    }
    let error = errors
        .first()
        .filter(|error| is_bucket && error.kind() != Some(FailureKind::NoRepository))?;
    Some(format!(
        "could not check {name} for backups of another cluster ({error}); if it has any, run `{command}`"
    ))
}
