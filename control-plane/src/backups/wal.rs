//! Periodically asks agents to ship the WAL of their databases. The state is updated only when shipping has failed for
//! too long and when it recovers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupEvent, BackupOperation, BackupTaskOutput, UnarchivedChanges, WalDestination};
use optimus_common::{RunId, Timestamp, WorkloadKey};
use optimus_core::backups::{WalArchiveConfig, has_wal_gap, policy, request_base_backup, volumes_of, wal_archive_config};
use optimus_core::state::{BackupStep, Command, SecretScope, State};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::keys::{BackupKeys, RepositoryLocation};
use super::wait_for_result;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Interval between requests for one workload. After a request, the agent keeps shipping new WAL for much longer than
/// this.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent requests. The rest wait for the next pass.
const MAX_CONCURRENT: usize = 64;

/// An agent's report on a WAL: the changes at risk, and the time since which the WAL has no gap. `None` if the agent
/// did not respond.
type WalReport = Option<Result<(Option<UnarchivedChanges>, Option<Timestamp>), String>>;

/// Runs until `shutdown`.
pub async fn run(store: Store, agents: Arc<dyn AgentCalls>, keys: BackupKeys, shutdown: CancellationToken) {
    let clock = store.env.clock.clone();
    let mut tasks: JoinSet<(WorkloadKey, WalReport)> = JoinSet::new();
    // The time of the last request, and whether the workload was running then.
    let mut last_request: BTreeMap<WorkloadKey, (Duration, bool)> = BTreeMap::new();
    // When shipping first failed, for failures in which the agent cannot report that time itself.
    let mut failing: BTreeMap<WorkloadKey, Timestamp> = BTreeMap::new();
    loop {
        if store.status().is_leader && !store.state().is_in_recovery_hold() {
            let (state, now) = (store.state(), clock.monotonic());
            last_request.retain(|key, _| state.backups.contains_key(key));
            for (key, row) in &state.backups {
                let Some(log) = wal_archive_config(&state, key, row) else {
                    if row.unsaved.is_some() {
                        record_unsaved(&store, key, None).await; // the workload has no WAL now
                    }
                    continue;
                };
                let runs = state.allocs_of(key).any(|alloc| !alloc.has_ended());
                // Ship a stopped workload's remaining WAL immediately, because its host may be shut down next.
                let is_due = |(at, ran): &(Duration, bool)| now.saturating_sub(*at) >= REQUEST_INTERVAL || (*ran && !runs);
                if tasks.len() < MAX_CONCURRENT && last_request.get(key).is_none_or(is_due) {
                    last_request.insert(key.clone(), (now, runs));
                    let (state, agents, keys, key, id) =
                        (state.clone(), agents.clone(), keys.clone(), key.clone(), RunId(store.env.new_id()));
                    tasks.spawn(async move {
                        let report = request_shipping(&state, &*agents, &keys, &key, log, id).await;
                        (key, report)
                    });
                }
            }
        } else {
            tasks.abort_all();
            last_request.clear();
            failing.clear();
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(ended) = tasks.join_next() => {
                let Ok((key, Some(report))) = ended else { continue };
                let (unsaved, begins) = report.unwrap_or_else(|why| {
                    (Some(UnarchivedChanges { since: *failing.entry(key.clone()).or_insert_with(|| clock.now()), why }), None)
                });
                if unsaved.is_none() {
                    failing.remove(&key);
                }
                handle_report(&store, &key, unsaved, begins).await;
            }
            () = clock.sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn request_shipping(
    state: &State,
    agents: &dyn AgentCalls,
    keys: &BackupKeys,
    key: &WorkloadKey,
    log: WalArchiveConfig,
    id: RunId,
) -> WalReport {
    let environment = SecretScope::for_workload(key);
    let place = |(to, from): (String, Timestamp)| {
        let way = keys.repository_access(state, &environment, log.node, Some(&to))?;
        Ok::<_, String>(WalDestination { to, way, from })
    };
    let request = log.destinations.into_iter().map(place).collect::<Result<_, _>>().and_then(|places| {
        let operation = BackupOperation::Log { volumes: volumes_of(state, key), places };
        keys.build_request(state, key, id, 0, RepositoryLocation { node: log.node, to: None }, operation)
    });
    let request = match request {
        Ok(request) => request,
        Err(why) => return Some(Err(why)),
    };
    match wait_for_result(agents, log.node, request).await {
        Ok(BackupEvent::Done(BackupTaskOutput::Logged { unsaved, begins })) => Some(Ok((unsaved, begins))),
        Ok(BackupEvent::Failed(failure)) => Some(Err(failure.message)),
        Err(AgentCallError::Refused(why)) => Some(Err(why)),
        _ => None,
    }
}

/// Requests a new base backup if the WAL needs one. Updates the state when the unshipped changes start or stop
/// exceeding the permitted data loss.
async fn handle_report(store: &Store, key: &WorkloadKey, unsaved: Option<UnarchivedChanges>, begins: Option<Timestamp>) {
    let (state, now) = (store.state(), store.env.clock.now());
    let Some(row) = state.backups.get(key) else { return };
    if let Some(step) = begins.and_then(|begins| request_base_backup(key, row, begins, now)) {
        propose(store, key, step).await;
    }
    let cut_off = || {
        let since = begins.filter(|begins| has_wal_gap(row, *begins))?;
        Some(UnarchivedChanges { since, why: "the log of its databases has a gap, and no backup was made since".into() })
    };
    let unsaved = unsaved.or_else(cut_off);
    let max_loss = wal_archive_config(&state, key, row).map(|log| log.rpo).unwrap_or_default();
    let unsaved = unsaved.filter(|unsaved| now.since(unsaved.since) > max_loss && policy(&state, key).is_some());
    if unsaved.is_some() != row.unsaved.is_some() {
        record_unsaved(store, key, unsaved).await;
    }
}

async fn record_unsaved(store: &Store, key: &WorkloadKey, unsaved: Option<UnarchivedChanges>) {
    if let Some(UnarchivedChanges { since, why }) = &unsaved {
        tracing::warn!(workload = %key, %since, why, "changes of a database may be lost");
    }
    propose(store, key, BackupStep::Log { unsaved }).await;
}

async fn propose(store: &Store, key: &WorkloadKey, step: BackupStep) {
    if let Err(error) = store.propose_as_leader(Command::Backup { key: key.clone(), step }).await {
        tracing::info!(workload = %key, %error, "how its log is was not committed; it is tried again"); // on the next pass
    }
}
