//! The leader's backup loop: starts queued runs and sends them to agents.
//!
//! [`optimus_core::backups`] makes the decisions. The current leader repeats the request for a run in progress. The
//! agent identifies the run by its id, starts it only once and reports its progress.

mod keys;
pub mod logs;
mod orders;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{Answer, Line, Order};
use optimus_common::{DeploymentId, NodeId, RunId, Timestamp, WorkloadKey};
use optimus_core::backups::{self, START_WITHIN};
use optimus_core::state::{Applied, BackupOutcome, BackupRun, BackupStep, Command, VaultKey};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::keys::{Keys, Place};
pub use self::orders::order_of;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum and minimum time between passes. Every state change triggers a pass.
const LOOK_AT_LEAST_EVERY: Duration = Duration::from_secs(5);
const LOOK_AT_MOST_EVERY: Duration = Duration::from_millis(200);
/// Pause before retrying an agent that did not respond.
const ASK_AGAIN: Duration = Duration::from_secs(3);
/// Longest silence allowed from a working agent, which reports every second.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Runs until `shutdown`.
pub async fn run(store: Store, agents: Arc<dyn AgentCalls>, keys: Keys, shutdown: CancellationToken) {
    let mut applied = store.applied();
    let mut asking: JoinSet<Asked> = JoinSet::new();
    let mut asked: BTreeSet<Asked> = BTreeSet::new();
    loop {
        applied.mark_unchanged();
        let mut wake_at = None;
        if store.status().is_leader && !store.state().is_at_rest() {
            let decision = backups::decide(&store.state(), store.env.clock.now(), &mut || DeploymentId(store.env.new_id()));
            wake_at = decision.wake_at;
            if let Err(error) = act(&store, &keys, decision.steps).await {
                tracing::warn!(error, "a step of a backup was not committed");
            }
            for (key, run) in decision.work {
                if asked.insert((run.id, run.called_off)) {
                    asking.spawn(follow(store.clone(), agents.clone(), keys.clone(), key, run));
                }
            }
        } else if !asked.is_empty() {
            asking.abort_all(); // the agents keep working
            asked.clear();
        }
        let wait = wake_at.map_or(LOOK_AT_LEAST_EVERY, |at: Timestamp| {
            at.since(store.env.clock.now()).as_duration().clamp(LOOK_AT_MOST_EVERY, LOOK_AT_LEAST_EVERY)
        });
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(ended) = asking.join_next() => match ended {
                Ok(ended) => drop(asked.remove(&ended)),
                Err(error) if error.is_panic() => {
                    tracing::error!(%error, "following a backup broke down");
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

/// Commits the steps. Creates the environment's backup key first if a new run needs it.
async fn act(store: &Store, keys: &Keys, steps: Vec<(WorkloadKey, BackupStep)>) -> Result<(), String> {
    for (key, step) in steps {
        let state = store.state();
        let environment = VaultKey::of(&key);
        if matches!(step, BackupStep::Enter { .. }) && !state.backup_keys.contains_key(&environment) {
            let command = keys.first(&state, environment, &*store.env.entropy)?;
            store.propose_leading(command).await.map_err(|error| error.to_string())?;
        }
        store.propose_leading(Command::Backup { key, step }).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// A run's id, and whether the request to its agent is a cancellation.
type Asked = (RunId, bool);

/// Requests the run from its agent until it ends, then commits the outcome.
async fn follow(store: Store, agents: Arc<dyn AgentCalls>, keys: Keys, key: WorkloadKey, run: Arc<BackupRun>) -> Asked {
    let clock = store.env.clock.clone();
    let mut heard = clock.monotonic();
    let outcome = loop {
        let asked = clock.monotonic();
        match ask(&store, &*agents, &keys, &key, &run).await {
            Ok(outcome) => break outcome,
            Err(AgentCallError::Refused(why)) => break Err(why),
            Err(error) if clock.monotonic().saturating_sub(heard) >= START_WITHIN.as_duration() => break Err(error.to_string()),
            Err(error) => {
                tracing::info!(workload = %key, run = run.number, %error, "the agent of a backup is asked again");
                if clock.monotonic().saturating_sub(asked) > 2 * SILENCE_MAX {
                    heard = clock.monotonic(); // the agent was reporting until recently
                }
                clock.sleep(ASK_AGAIN).await;
            }
        }
    };
    if let Err(why) = &outcome
        && !run.called_off
    {
        tracing::warn!(workload = %key, run = run.number, why, "a run of backups failed");
    }
    let start = run.stopped.then(|| DeploymentId(store.env.new_id()));
    let end = Command::Backup { key: key.clone(), step: BackupStep::End { number: run.number, outcome, start } };
    loop {
        match store.propose_leading(end.clone()).await {
            Ok(Applied::Refused(refusal)) => {
                tracing::error!(workload = %key, %refusal, "the end of a backup was refused");
                break;
            }
            Ok(_) => break,
            Err(_) if !store.status().is_leader => break, // the next leader gets the result from the agent
            Err(_) => store.env.clock.sleep(ASK_AGAIN).await,
        }
    }
    (run.id, run.called_off)
}

type Outcome = Result<BackupOutcome, String>;

async fn ask(store: &Store, agents: &dyn AgentCalls, keys: &Keys, key: &WorkloadKey, run: &BackupRun) -> Result<Outcome, AgentCallError> {
    let state = store.state();
    let Some(node) = run.node else { return Ok(Err("it has no node".into())) };
    let order = match order_of(&state, keys, key, run, node) {
        Ok(order) => order,
        Err(why) => return Ok(Err(why)),
    };
    let to = order.to.clone();
    let last = last_word(agents, node, order).await?;
    if let Some(why) = &run.undo {
        let and = match last {
            Line::Done(Answer::Restored(done)) => done.place,
            Line::Failed(failure) => failure.message,
            _ => return Err(AgentCallError::TimedOut),
        };
        return Ok(Err(format!("the workload did not start on what was restored ({why}); {and}")));
    }
    match last {
        Line::Done(_) if backups::was_disturbed(&state, &store.state(), key, run) => {
            Ok(Err("somebody has started the workload, which had to rest for the backup".into()))
        }
        Line::Done(answer) => Ok(Ok(orders::outcome(&state, key, run, answer, node, to))),
        Line::Failed(failure) => Ok(Err(failure.message)),
        Line::Progress(_) | Line::Piece(_) => Err(AgentCallError::TimedOut),
    }
}

/// Sends a backup request and waits for its final event.
pub async fn last_word(agents: &dyn AgentCalls, node: NodeId, order: Order) -> Result<Line, AgentCallError> {
    let mut lines = agents.backup(node, order).await?;
    loop {
        match tokio::time::timeout(SILENCE_MAX, lines.recv()).await {
            Ok(Some(Line::Progress(_) | Line::Piece(_))) => {}
            Ok(Some(last)) => return Ok(last),
            Ok(None) => return Err(AgentCallError::NotConnected),
            Err(_) => return Err(AgentCallError::TimedOut),
        }
    }
}
