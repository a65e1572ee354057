//! Periodically asks agents to ship the WAL of their databases. The state is updated only when shipping has failed for
//! too long and when it recovers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupEvent, BackupOperation, BackupTaskOutput, UnarchivedChanges, WalDestination};
use optimus_common::{RunId, Timestamp, WorkloadKey};
use optimus_core::backups::{WalArchiveConfig, has_wal_gap, policy, request_base_backup, volumes_of, wal_archive_config};
use optimus_core::state::{BackupStep, Command, SecretScope, State};
use tokio::task::{JoinError, JoinSet};

use super::keys::{BackupKeys, RepositoryLocation};
use super::wait_for_result;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::leader::driver::{LeaderTask, NextPass, Wake};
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

/// Runs one job for each WAL request in progress.
pub struct WalTask {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    jobs: JoinSet<(WorkloadKey, WalReport)>,
    /// The time of the last request, and whether the workload was running then.
    last_request: BTreeMap<WorkloadKey, (Duration, bool)>,
    /// When shipping first failed, for failures in which the agent cannot report that time itself.
    failing: BTreeMap<WorkloadKey, Timestamp>,
}

impl WalTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        WalTask { agents, keys, jobs: JoinSet::new(), last_request: BTreeMap::new(), failing: BTreeMap::new() }
    }
}

impl LeaderTask for WalTask {
    const NAME: &'static str = "database logs";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = POLL_INTERVAL;
    type Job = (WorkloadKey, WalReport);

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let (state, now) = (store.state(), store.env.clock.monotonic());
        self.last_request.retain(|key, _| state.backups.contains_key(key));
        for (key, row) in &state.backups {
            let Some(log) = wal_archive_config(&state, key, row) else {
                if row.unsaved.is_some() {
                    record_unsaved(store, key, None).await; // the workload has no WAL now
                }
                continue;
            };
            let is_running = state.allocs_of(key).any(|alloc| !alloc.has_ended());
            // Ship a stopped workload's remaining WAL immediately, because its host may be shut down next.
            let is_due =
                |(at, was_running): &(Duration, bool)| now.saturating_sub(*at) >= REQUEST_INTERVAL || (*was_running && !is_running);
            if self.jobs.len() < MAX_CONCURRENT && self.last_request.get(key).is_none_or(is_due) {
                self.last_request.insert(key.clone(), (now, is_running));
                let (state, agents, keys, key, id) =
                    (state.clone(), self.agents.clone(), self.keys.clone(), key.clone(), RunId(store.env.new_id()));
                self.jobs.spawn(async move {
                    let report = request_shipping(&state, &*agents, &keys, &key, log, id).await;
                    (key, report)
                });
            }
        }
        NextPass::within(POLL_INTERVAL)
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.last_request.clear();
        self.failing.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        let Ok((key, Some(report))) = ended else { return };
        let (unsaved, wal_start) = report.unwrap_or_else(|why| {
            let since = *self.failing.entry(key.clone()).or_insert_with(|| store.env.clock.now());
            (Some(UnarchivedChanges { since, why }), None)
        });
        if unsaved.is_none() {
            self.failing.remove(&key);
        }
        handle_report(store, &key, unsaved, wal_start).await;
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
    let to_destination = |(to, from): (String, Timestamp)| {
        let access = keys.repository_access(state, &environment, log.node, Some(&to))?;
        Ok::<_, String>(WalDestination { to, way: access, from })
    };
    let request = log.destinations.into_iter().map(to_destination).collect::<Result<_, _>>().and_then(|wal_destinations| {
        let operation = BackupOperation::Log { volumes: volumes_of(state, key), places: wal_destinations };
        keys.build_request(state, key, id, 0, RepositoryLocation { node: log.node, to: None }, operation)
    });
    let request = match request {
        Ok(request) => request,
        Err(why) => return Some(Err(why)),
    };
    match wait_for_result(agents, log.node, request).await {
        Ok(BackupEvent::Done(BackupTaskOutput::Logged { unsaved, begins: wal_start })) => Some(Ok((unsaved, wal_start))),
        Ok(BackupEvent::Failed(failure)) => Some(Err(failure.message)),
        Err(AgentCallError::Refused(why)) => Some(Err(why)),
        _ => None,
    }
}

/// Requests a new base backup if the WAL needs one. Updates the state when the unshipped changes start or stop
/// exceeding the permitted data loss.
async fn handle_report(store: &Store, key: &WorkloadKey, unsaved: Option<UnarchivedChanges>, wal_start: Option<Timestamp>) {
    let (state, now) = (store.state(), store.env.clock.now());
    let Some(row) = state.backups.get(key) else { return };
    if let Some(step) = wal_start.and_then(|wal_start| request_base_backup(key, row, wal_start, now)) {
        propose(store, key, step).await;
    }
    let wal_gap = || {
        let since = wal_start.filter(|wal_start| has_wal_gap(row, *wal_start))?;
        Some(UnarchivedChanges { since, why: "the WAL has a gap, and no backup has been created since".into() })
    };
    let unsaved = unsaved.or_else(wal_gap);
    let max_loss = wal_archive_config(&state, key, row).map(|log| log.rpo).unwrap_or_default();
    let unsaved = unsaved.filter(|unsaved| now.since(unsaved.since) > max_loss && policy(&state, key).is_some());
    if unsaved.is_some() != row.unsaved.is_some() {
        record_unsaved(store, key, unsaved).await;
    }
}

async fn record_unsaved(store: &Store, key: &WorkloadKey, unsaved: Option<UnarchivedChanges>) {
    if let Some(UnarchivedChanges { since, why }) = &unsaved {
        tracing::warn!(workload = %key, %since, why, "WAL archiving is behind; database changes may be lost");
    }
    propose(store, key, BackupStep::Log { unsaved }).await;
}

async fn propose(store: &Store, key: &WorkloadKey, step: BackupStep) {
    if let Err(error) = store.propose_as_leader(Command::Backup { key: key.clone(), step }).await {
        tracing::info!(workload = %key, %error, "failed to commit the WAL archiving status; retrying"); // on the next pass
    }
}
