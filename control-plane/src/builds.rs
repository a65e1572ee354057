//! The leader's build loop: assigns builds to nodes and follows their progress.
//!
//! [`optimus_core::builds`] makes the decisions. The current leader repeats the request for a build in progress. The
//! agent identifies the build by its id, starts it only once and reports its progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::api::v1::BuildPhase;
use optimus_common::build::{BuildFailure, BuildJob, BuildProduct, BuildRequest, BuildUpdate};
use optimus_common::{BuildId, NodeId, Reason, Timestamp};
use optimus_core::builds;
use optimus_core::state::{ApplyResult, Build, BuildStep, Command};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum and minimum time between passes. Every state change triggers a pass.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before retrying an agent that did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until `shutdown`.
pub async fn run(store: Store, agents: Arc<dyn AgentCalls>, shutdown: CancellationToken) {
    let mut applied = store.applied();
    let mut tasks: JoinSet<(BuildId, NodeId)> = JoinSet::new();
    let mut requested: BTreeSet<(BuildId, NodeId)> = BTreeSet::new();
    loop {
        applied.mark_unchanged();
        let mut wake_at = None;
        if store.status().is_leader {
            let decision = builds::decide(&store.state(), store.env.clock.now());
            wake_at = decision.wake_at;
            for (id, step) in decision.steps {
                if let Err(error) = store.propose_as_leader(Command::Build { id, step }).await {
                    tracing::warn!(build = %id, %error, "a step of a build was not committed");
                }
            }
            for (node, build) in decision.work {
                if requested.insert((build.id, node)) {
                    tasks.spawn(drive_build(store.clone(), agents.clone(), node, build));
                }
            }
        } else if !requested.is_empty() {
            tasks.abort_all(); // the agents keep building for a while, until the next leader takes over
            requested.clear();
        }
        let wait = wake_at.map_or(MAX_POLL_INTERVAL, |at: Timestamp| {
            at.since(store.env.clock.now()).as_duration().clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
        });
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(ended) = tasks.join_next() => match ended {
                Ok(one) => drop(requested.remove(&one)),
                Err(error) if error.is_panic() => {
                    tracing::error!(%error, "following a build broke down");
                    requested.clear(); // the failed task is unknown, so request all again; agents ignore duplicates
                    store.env.clock.sleep(RETRY_INTERVAL).await;
                }
                Err(_) => {}
            },
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                store.env.clock.sleep(MIN_POLL_INTERVAL).await;
            }
            () = store.env.clock.sleep(wait) => {}
        }
    }
}

/// Follows a build until it ends or is no longer assigned to `node`, and commits everything the agent reports.
async fn drive_build(store: Store, agents: Arc<dyn AgentCalls>, node: NodeId, build: Arc<Build>) -> (BuildId, NodeId) {
    let id = build.id;
    let mut applied = store.applied();
    let gone = async {
        let is_there = |row: &Arc<Build>| row.node == Some(node) && row.phase == BuildPhase::Working;
        while store.state().builds.get(&id).is_some_and(is_there) {
            if applied.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        () = gone => {
            // An agent that misses this message stops automatically once no server requests the build.
            let _ = agents.build(node, BuildRequest::Stop(id)).await;
        }
        () = request_until_done(&store, &*agents, node, &build) => {}
    }
    (id, node)
}

async fn request_until_done(store: &Store, agents: &dyn AgentCalls, node: NodeId, build: &Build) {
    loop {
        let step = match stream_updates(store, agents, node, build).await {
            Ok(BuildUpdate::Done(BuildProduct { artifact, image })) => BuildStep::Succeed { node, artifact, image },
            Ok(BuildUpdate::Failed(BuildFailure { why, last_lines })) => {
                BuildStep::Fail { reason: Reason::BuildFailed { why, last_lines } }
            }
            Ok(BuildUpdate::Broken(why)) | Err(AgentCallError::Refused(why)) => BuildStep::Lose { node, why },
            Ok(BuildUpdate::Step(_)) | Err(_) => {
                store.env.clock.sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        match store.propose_as_leader(Command::Build { id: build.id, step }).await {
            Ok(ApplyResult::Refused(refusal)) => tracing::info!(build = %build.id, %refusal, "the end of a build is told again"),
            Ok(_) => return,
            Err(error) => tracing::info!(build = %build.id, %error, "the end of a build is told again"),
        }
        store.env.clock.sleep(RETRY_INTERVAL).await;
    }
}

/// Requests the build and commits its progress. Returns the last update received before the stream ended.
async fn stream_updates(store: &Store, agents: &dyn AgentCalls, node: NodeId, build: &Build) -> Result<BuildUpdate, AgentCallError> {
    let Build { id, key, source, dir, plan, .. } = build;
    let servers = store.state().servers.values().flat_map(|server| [server.address.clone(), server.api.clone()]).collect();
    let order = BuildJob { id: *id, key: key.clone(), source: *source, dir: dir.clone(), plan: (**plan).clone(), servers };
    let mut updates = agents.build(node, BuildRequest::Make(Box::new(order))).await?;
    let mut last = BuildUpdate::Step(0);
    while let Some(update) = updates.recv().await {
        if let BuildUpdate::Step(step) = update
            && step > 0
        {
            // Nothing depends on progress updates, so a failed commit is not retried.
            if let Err(error) = store.propose_as_leader(Command::Build { id: *id, step: BuildStep::Reach { node, step } }).await {
                tracing::debug!(build = %id, %error, "a step of a build was not noted");
            }
        }
        last = update;
    }
    Ok(last)
}
