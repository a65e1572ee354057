//! The leader's build loop: assigns builds to nodes and follows their progress.
//!
//! [`optimus_core::builds`] makes the decisions. The current leader repeats the request for a build in progress. The
//! agent identifies the build by its id, starts it only once and reports its progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::api::v1::BuildPhase;
use optimus_common::build::{Ask, Failure, Order, Outcome, Word};
use optimus_common::{BuildId, NodeId, Reason, Timestamp};
use optimus_core::builds;
use optimus_core::state::{Applied, Build, BuildStep, Command};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum and minimum time between passes. Every state change triggers a pass.
const LOOK_AT_LEAST_EVERY: Duration = Duration::from_secs(5);
const LOOK_AT_MOST_EVERY: Duration = Duration::from_millis(100);
/// Pause before retrying an agent that did not respond.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Runs until `shutdown`.
pub async fn run(store: Store, agents: Arc<dyn AgentCalls>, shutdown: CancellationToken) {
    let mut applied = store.applied();
    let mut asking: JoinSet<(BuildId, NodeId)> = JoinSet::new();
    let mut asked: BTreeSet<(BuildId, NodeId)> = BTreeSet::new();
    loop {
        applied.mark_unchanged();
        let mut wake_at = None;
        if store.status().is_leader {
            let decision = builds::decide(&store.state(), store.env.clock.now());
            wake_at = decision.wake_at;
            for (id, step) in decision.steps {
                if let Err(error) = store.propose_leading(Command::Build { id, step }).await {
                    tracing::warn!(build = %id, %error, "a step of a build was not committed");
                }
            }
            for (node, build) in decision.work {
                if asked.insert((build.id, node)) {
                    asking.spawn(follow(store.clone(), agents.clone(), node, build));
                }
            }
        } else if !asked.is_empty() {
            asking.abort_all(); // the agents keep building for a while, until the next leader takes over
            asked.clear();
        }
        let wait = wake_at.map_or(LOOK_AT_LEAST_EVERY, |at: Timestamp| {
            at.since(store.env.clock.now()).as_duration().clamp(LOOK_AT_MOST_EVERY, LOOK_AT_LEAST_EVERY)
        });
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(ended) = asking.join_next() => match ended {
                Ok(one) => drop(asked.remove(&one)),
                Err(error) if error.is_panic() => {
                    tracing::error!(%error, "following a build broke down");
                    asked.clear(); // the failed task is unknown, so request all again; agents ignore duplicates
                    store.env.clock.sleep(ASK_AGAIN).await;
                }
                Err(_) => {}
            },
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                store.env.clock.sleep(LOOK_AT_MOST_EVERY).await;
            }
            () = store.env.clock.sleep(wait) => {}
        }
    }
}

/// Follows a build until it ends or is no longer assigned to `node`, and commits everything the agent reports.
async fn follow(store: Store, agents: Arc<dyn AgentCalls>, node: NodeId, build: Arc<Build>) -> (BuildId, NodeId) {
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
            let _ = agents.build(node, Ask::Stop(id)).await;
        }
        () = ask(&store, &*agents, node, &build) => {}
    }
    (id, node)
}

async fn ask(store: &Store, agents: &dyn AgentCalls, node: NodeId, build: &Build) {
    loop {
        let step = match listen(store, agents, node, build).await {
            Ok(Word::Done(Outcome { artifact, image })) => BuildStep::Succeed { node, artifact, image },
            Ok(Word::Failed(Failure { why, last_lines })) => BuildStep::Fail { reason: Reason::BuildFailed { why, last_lines } },
            Ok(Word::Broken(why)) | Err(AgentCallError::Refused(why)) => BuildStep::Lose { node, why },
            Ok(Word::Step(_)) | Err(_) => {
                store.env.clock.sleep(ASK_AGAIN).await;
                continue;
            }
        };
        match store.propose_leading(Command::Build { id: build.id, step }).await {
            Ok(Applied::Refused(refusal)) => tracing::info!(build = %build.id, %refusal, "the end of a build is told again"),
            Ok(_) => return,
            Err(error) => tracing::info!(build = %build.id, %error, "the end of a build is told again"),
        }
        store.env.clock.sleep(ASK_AGAIN).await;
    }
}

/// Requests the build and commits its progress. Returns the last update received before the stream ended.
async fn listen(store: &Store, agents: &dyn AgentCalls, node: NodeId, build: &Build) -> Result<Word, AgentCallError> {
    let Build { id, key, source, dir, plan, .. } = build;
    let servers = store.state().servers.values().flat_map(|server| [server.address.clone(), server.api.clone()]).collect();
    let order = Order { id: *id, key: key.clone(), source: *source, dir: dir.clone(), plan: (**plan).clone(), servers };
    let mut words = agents.build(node, Ask::Make(Box::new(order))).await?;
    let mut last = Word::Step(0);
    while let Some(word) = words.recv().await {
        if let Word::Step(step) = word
            && step > 0
        {
            // Nothing depends on progress updates, so a failed commit is not retried.
            if let Err(error) = store.propose_leading(Command::Build { id: *id, step: BuildStep::Reach { node, step } }).await {
                tracing::debug!(build = %id, %error, "a step of a build was not noted");
            }
        }
        last = word;
    }
    Ok(last)
}
