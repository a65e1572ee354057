//! Periodically asks agents to ship the WAL of their databases. The state is updated only when shipping has failed for
//! too long and when it recovers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{Answer, Errand, Line, LogPlace, Unsaved};
use optimus_common::{RunId, Timestamp, WorkloadKey};
use optimus_core::backups::{Log, is_cut_off, log_of, new_base, policy, volumes_of};
use optimus_core::state::{BackupStep, Command, State, VaultKey};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::keys::{Keys, Place};
use super::last_word;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Interval between requests for one workload. After a request, the agent keeps shipping new WAL for much longer than
/// this.
const EVERY: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of concurrent requests. The rest wait for the next pass.
const AT_ONCE: usize = 64;

/// An agent's report on a WAL: the changes at risk, and the time since which the WAL has no gap. `None` if the agent
/// did not respond.
type Told = Option<Result<(Option<Unsaved>, Option<Timestamp>), String>>;

/// Runs until `shutdown`.
pub async fn run(store: Store, agents: Arc<dyn AgentCalls>, keys: Keys, shutdown: CancellationToken) {
    let clock = store.env.clock.clone();
    let mut asking: JoinSet<(WorkloadKey, Told)> = JoinSet::new();
    // The time of the last request, and whether the workload was running then.
    let mut asked: BTreeMap<WorkloadKey, (Duration, bool)> = BTreeMap::new();
    // When shipping first failed, for failures in which the agent cannot report that time itself.
    let mut failing: BTreeMap<WorkloadKey, Timestamp> = BTreeMap::new();
    loop {
        if store.status().is_leader && !store.state().is_at_rest() {
            let (state, now) = (store.state(), clock.monotonic());
            asked.retain(|key, _| state.backups.contains_key(key));
            for (key, row) in &state.backups {
                let Some(log) = log_of(&state, key, row) else {
                    if row.unsaved.is_some() {
                        tell(&store, key, None).await; // the workload has no WAL now
                    }
                    continue;
                };
                let runs = state.allocs_of(key).any(|alloc| !alloc.has_ended());
                // Ship a stopped workload's remaining WAL immediately, because its host may be shut down next.
                let is_due = |(at, ran): &(Duration, bool)| now.saturating_sub(*at) >= EVERY || (*ran && !runs);
                if asking.len() < AT_ONCE && asked.get(key).is_none_or(is_due) {
                    asked.insert(key.clone(), (now, runs));
                    let (state, agents, keys, key, id) =
                        (state.clone(), agents.clone(), keys.clone(), key.clone(), RunId(store.env.new_id()));
                    asking.spawn(async move {
                        let told = ask(&state, &*agents, &keys, &key, log, id).await;
                        (key, told)
                    });
                }
            }
        } else {
            asking.abort_all();
            asked.clear();
            failing.clear();
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(ended) = asking.join_next() => {
                let Ok((key, Some(told))) = ended else { continue };
                let (unsaved, begins) = told.unwrap_or_else(|why| {
                    (Some(Unsaved { since: *failing.entry(key.clone()).or_insert_with(|| clock.now()), why }), None)
                });
                if unsaved.is_none() {
                    failing.remove(&key);
                }
                judge(&store, &key, unsaved, begins).await;
            }
            () = clock.sleep(LOOK_EVERY) => {}
        }
    }
}

async fn ask(state: &State, agents: &dyn AgentCalls, keys: &Keys, key: &WorkloadKey, log: Log, id: RunId) -> Told {
    let environment = VaultKey::of(key);
    let place = |(to, from): (String, Timestamp)| {
        let way = keys.way(state, &environment, log.node, Some(&to))?;
        Ok::<_, String>(LogPlace { to, way, from })
    };
    let order = log.places.into_iter().map(place).collect::<Result<_, _>>().and_then(|places| {
        let errand = Errand::Log { volumes: volumes_of(state, key), places };
        keys.order(state, key, id, 0, Place { node: log.node, to: None }, errand)
    });
    let order = match order {
        Ok(order) => order,
        Err(why) => return Some(Err(why)),
    };
    match last_word(agents, log.node, order).await {
        Ok(Line::Done(Answer::Logged { unsaved, begins })) => Some(Ok((unsaved, begins))),
        Ok(Line::Failed(failure)) => Some(Err(failure.message)),
        Err(AgentCallError::Refused(why)) => Some(Err(why)),
        _ => None,
    }
}

/// Requests a new base backup if the WAL needs one. Updates the state when the unshipped changes start or stop
/// exceeding the permitted data loss.
async fn judge(store: &Store, key: &WorkloadKey, unsaved: Option<Unsaved>, begins: Option<Timestamp>) {
    let (state, now) = (store.state(), store.env.clock.now());
    let Some(row) = state.backups.get(key) else { return };
    if let Some(step) = begins.and_then(|begins| new_base(key, row, begins, now)) {
        propose(store, key, step).await;
    }
    let cut_off = || {
        let since = begins.filter(|begins| is_cut_off(row, *begins))?;
        Some(Unsaved { since, why: "the log of its databases has a gap, and no backup was made since".into() })
    };
    let unsaved = unsaved.or_else(cut_off);
    let most = log_of(&state, key, row).map(|log| log.most).unwrap_or_default();
    let unsaved = unsaved.filter(|unsaved| now.since(unsaved.since) > most && policy(&state, key).is_some());
    if unsaved.is_some() != row.unsaved.is_some() {
        tell(store, key, unsaved).await;
    }
}

async fn tell(store: &Store, key: &WorkloadKey, unsaved: Option<Unsaved>) {
    if let Some(Unsaved { since, why }) = &unsaved {
        tracing::warn!(workload = %key, %since, why, "changes of a database may be lost");
    }
    propose(store, key, BackupStep::Log { unsaved }).await;
}

async fn propose(store: &Store, key: &WorkloadKey, step: BackupStep) {
    if let Err(error) = store.propose_leading(Command::Backup { key: key.clone(), step }).await {
        tracing::info!(workload = %key, %error, "how its log is was not committed; it is tried again"); // on the next pass
    }
}
