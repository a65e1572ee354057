//! Asks agents to ship the WAL of their databases: periodically, and as soon as the destinations change. The state is
//! updated only when a report changes the status of a destination.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::backup::{
    ArchivedWal, BackupEvent, BackupOperation, BackupTaskOutput, UnarchivedChanges, WalBacklog,
    WalDestination,
};
use optimus_common::{AllocId, NodeId, RunId, Timestamp, WorkloadKey};
use optimus_core::backups::{
    WalArchiveConfig, WalTarget, backup_after_gap, has_wal_gap, may_be_running, policy,
    unknown_backlog, update_wal_status, volumes_of, wal_archive_config, wal_status_of_silent_node,
    wal_targets,
};
use optimus_core::state::{BackupStep, Command, SecretScope, State};
use optimus_host::speedup::shorten;
use tokio::task::{JoinError, JoinSet};

use super::keys::{BackupKeys, RepositoryLocation};
use super::wait_for_result;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::leader::driver::{LeaderTask, NextPass, Ownership, Wake};
use crate::store::Store;

/// Interval between requests for one workload. After a request, the agent keeps shipping new WAL for much longer than
/// this.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a destination that is behind is checked again.
const RECHECK_DELAY: Backoff = Backoff::new(Duration::from_secs(1), REQUEST_INTERVAL);
/// The checks are also repeated for this long after a replica or a command has started or ended, which may leave a gap.
const SETTLING_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between passes, however often the state changes.
const PASS_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of concurrent requests. The rest wait for the next pass.
const MAX_CONCURRENT: usize = 64;

/// The result of a shipping request.
pub enum WalReport {
    Received {
        /// The node that reported.
        node: NodeId,
        /// The oldest changes at risk.
        unsaved: Option<UnarchivedChanges>,
        /// The time since which the WAL has no gap.
        wal_start: Option<Timestamp>,
        backlog: WalBacklog,
    },
    Failed(String),
    NoResponse,
}

/// The requests for one workload.
#[derive(Default)]
struct Tracker {
    next_request: Duration,
    /// The number of reports in a row with a destination that was behind.
    rechecks: u32,
    /// The destinations of the last request, and whether the workload was running then.
    targets: Vec<WalTarget>,
    was_running: bool,
    /// Whether backups were paused at the last request. A pause withdraws the destinations.
    was_paused: bool,
    /// The node of the last request.
    node: Option<NodeId>,
    /// When the agent last reported.
    reported_at: Option<Timestamp>,
    /// When shipping first failed, for failures in which the agent cannot report that time itself.
    failing_since: Option<Timestamp>,
    /// Whether that node was up at the last request.
    was_up: bool,
    /// The replicas and one-off commands at the last request: their restarts, and whether they were ready.
    replicas: Vec<(AllocId, u32, bool)>,
    /// The end of the [`SETTLING_PERIOD`].
    settles_at: Duration,
}

/// Runs one job for each WAL request in progress.
pub struct WalTask {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    jobs: JoinSet<(WorkloadKey, Vec<WalTarget>, WalReport)>,
    trackers: BTreeMap<WorkloadKey, Tracker>,
}

impl WalTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        WalTask {
            agents,
            keys,
            jobs: JoinSet::new(),
            trackers: BTreeMap::new(),
        }
    }
}

impl LeaderTask for WalTask {
    const NAME: &'static str = "database logs";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::ZERO,
    };
    const PERIOD: Duration = POLL_INTERVAL;
    const OWNERSHIP: Ownership = Ownership::Checked;
    type Job = (WorkloadKey, Vec<WalTarget>, WalReport);

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        // The driver hands over one job per pass, and passes are spaced out.
        while let Some(ended) = self.jobs.try_join_next() {
            self.on_job_end(store, ended).await;
        }
        let state = store.state();
        let now = store.env.clock.monotonic();
        self.trackers
            .retain(|key, _| state.backups.contains_key(key));
        let mut next_pass = POLL_INTERVAL;
        for (key, row) in &state.backups {
            let targets = wal_targets(&state, key, row);
            let Some(log) = wal_archive_config(&state, key, row) else {
                if row.unarchived.is_some() {
                    record_unsaved(store, key, None).await; // the workload has no WAL now
                }
                if !row.wal.is_empty() {
                    let reported_at = self
                        .trackers
                        .get(key)
                        .and_then(|tracker| tracker.reported_at);
                    let backlog =
                        unknown_backlog(reported_at, "the database's volumes are not on any node");
                    if let Some(step) = update_wal_status(row, &targets, &backlog, reported_at) {
                        propose(store, key, step).await;
                    }
                }
                continue;
            };
            let is_running = may_be_running(&state, key, row);
            let tracker = self.trackers.entry(key.clone()).or_default();
            // Ship a stopped workload's remaining WAL immediately, because its host may be shut down next.
            // The status must be current before the volumes of a lost node are moved.
            let is_up = state.nodes.get(&log.node).is_some_and(|node| node.up);
            let replicas: Vec<(AllocId, u32, bool)> = (state.all_allocs_of(key))
                .filter(|alloc| is_up && !alloc.has_ended())
                .map(|alloc| {
                    let restarts = alloc.status.as_ref().map_or(0, |status| status.restarts);
                    (alloc.id, restarts, alloc.is_ready())
                })
                .collect();
            let has_new_replicas = tracker.node.is_some() && tracker.replicas != replicas;
            let is_paused = optimus_core::backups::pause(&state, key).is_some();
            let has_changed = has_new_replicas
                || (is_paused && !tracker.was_paused)
                || tracker.targets != targets
                || (tracker.was_up && !is_up)
                || tracker.node != Some(log.node)
                || (tracker.was_running && !is_running);
            if self.jobs.len() < MAX_CONCURRENT && (has_changed || now >= tracker.next_request) {
                tracker.next_request = now + shorten(REQUEST_INTERVAL);
                tracker.targets = targets.clone();
                tracker.was_running = is_running;
                tracker.was_paused = is_paused;
                tracker.was_up = is_up;
                tracker.node = Some(log.node);
                tracker.replicas = replicas;
                if has_new_replicas {
                    tracker.settles_at = now + SETTLING_PERIOD;
                }
                if has_changed {
                    tracker.rechecks = 0;
                }
                let state = state.clone();
                let agents = self.agents.clone();
                let keys = self.keys.clone();
                let key = key.clone();
                let id = RunId(store.env.new_id());
                self.jobs.spawn(async move {
                    let report = request_shipping(&state, &*agents, &keys, &key, log, id).await;
                    (key, targets, report)
                });
            }
            next_pass = next_pass.min(tracker.next_request.saturating_sub(now));
        }
        NextPass {
            pause: PASS_PAUSE,
            timeout: next_pass.saturating_sub(PASS_PAUSE),
        }
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.trackers.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        let Ok((key, targets, report)) = ended else {
            return;
        };
        // A report on other destinations has been overtaken by a newer request.
        let Some(tracker) = self
            .trackers
            .get_mut(&key)
            .filter(|tracker| tracker.targets == targets)
        else {
            return;
        };
        let now = store.env.clock.now();
        let previous_report = tracker.reported_at;
        let is_silent = matches!(report, WalReport::NoResponse);
        let backlog = match report {
            WalReport::Received {
                node,
                unsaved,
                wal_start,
                mut backlog,
            } => {
                // The primary may have changed again during the request.
                let log = archive_config(store, &key).filter(|log| log.node == node);
                if log.is_none() {
                    backlog.handed_over.clear();
                }
                let ships = log.is_some_and(|log| !log.destinations.is_empty());
                if !ships {
                    backlog.shipped_file = None;
                }
                tracker.reported_at = Some(now);
                tracker.failing_since = None;
                let gap = handle_gap(store, &key, wal_start, &backlog).await;
                backlog.unarchived = backlog.unarchived.or_else(|| gap.clone());
                check_rpo(store, &key, unsaved.or(gap)).await;
                backlog
            }
            WalReport::Failed(why) => {
                let backlog = unknown_backlog(previous_report, &why);
                check_rpo(
                    store,
                    &key,
                    Some(UnarchivedChanges {
                        since: *tracker.failing_since.get_or_insert(now),
                        why,
                    }),
                )
                .await;
                backlog
            }
            WalReport::NoResponse => WalBacklog::default(),
        };
        let awaits_handover = archive_config(store, &key)
            .is_some_and(|log| log.handover.len() > backlog.handed_over.len());
        let is_behind = backlog.unarchived.is_some() || !backlog.unshipped.is_empty();
        let is_settling = store.env.clock.monotonic() < tracker.settles_at;
        if !is_silent && !is_behind && !awaits_handover && !is_settling {
            tracker.rechecks = 0;
        } else {
            let delay = RECHECK_DELAY.delay(tracker.rechecks);
            tracker.next_request =
                store.env.clock.monotonic() + delay.min(shorten(REQUEST_INTERVAL));
            tracker.rechecks = tracker.rechecks.saturating_add(1);
        }
        let state = store.state();
        let step = if is_silent {
            wal_status_of_silent_node(&state, &key, &targets, previous_report, now)
        } else {
            state
                .backups
                .get(&key)
                .and_then(|row| update_wal_status(row, &targets, &backlog, previous_report))
        };
        if let Some(step) = step {
            propose(store, &key, step).await;
        }
    }
}

fn archive_config(store: &Store, key: &WorkloadKey) -> Option<WalArchiveConfig> {
    let state = store.state();
    wal_archive_config(&state, key, state.backups.get(key)?)
}

/// Asks the database's node for the newest WAL file that it has shipped to `to`. The destination alone cannot show that
/// its newest files are lost.
pub(super) async fn newest_shipped_file(
    store: &Store,
    agents: &dyn AgentCalls,
    keys: &BackupKeys,
    key: &WorkloadKey,
    to: &str,
) -> Option<ArchivedWal> {
    let log = archive_config(store, key)
        .filter(|log| log.destinations.iter().any(|(other, _)| other == to))?;
    let id = RunId(store.env.new_id());
    match request_shipping(&store.state(), agents, keys, key, log, id).await {
        WalReport::Received { backlog, .. } if !backlog.unshipped.contains_key(to) => {
            backlog.newest_file
        }
        _ => None,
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
        Ok::<_, String>(WalDestination { to, access, from })
    };
    let resolve = |list: &[(String, Timestamp)]| {
        let resolved = list.iter().cloned().map(to_destination);
        resolved.collect::<Result<Vec<_>, _>>()
    };
    let request = resolve(&log.destinations).and_then(|destinations| {
        let handover = resolve(&log.handover)?;
        // A new primary takes the WAL key from the repository of its future backups.
        let to = policy(state, key)
            .and_then(|(_, policy)| policy.to.as_ref())
            .filter(|_| !handover.is_empty());
        let operation = BackupOperation::ShipWal {
            volumes: volumes_of(state, key),
            destinations,
            handover,
        };
        let location = RepositoryLocation { node: log.node, to };
        keys.build_request(state, key, id, 0, location, operation)
    });
    let request = match request {
        Ok(request) => request,
        Err(why) => return WalReport::Failed(why),
    };
    match wait_for_result(agents, log.node, request).await {
        Ok(BackupEvent::Done(BackupTaskOutput::WalStatus {
            unarchived: unsaved,
            continuous_since: wal_start,
            backlog,
        })) => {
            // An older agent does not report which destination is behind, so all count as behind.
            let backlog = backlog.unwrap_or_else(|| WalBacklog {
                unarchived: unsaved.clone(),
                ..WalBacklog::default()
            });
            WalReport::Received {
                node: log.node,
                unsaved,
                wal_start,
                backlog,
            }
        }
        Ok(BackupEvent::Failed(failure)) => WalReport::Failed(failure.message),
        Err(AgentCallError::Refused(why)) => WalReport::Failed(why),
        _ => WalReport::NoResponse,
    }
}

/// Requests a new base backup if the WAL has a gap. Returns the changes that are at risk until it is made.
async fn handle_gap(
    store: &Store,
    key: &WorkloadKey,
    wal_start: Option<Timestamp>,
    backlog: &WalBacklog,
) -> Option<UnarchivedChanges> {
    let state = store.state();
    let row = state.backups.get(key)?;
    let now = store.env.clock.now();
    if let Some(step) = backup_after_gap(key, row, wal_start, backlog, now) {
        propose(store, key, step).await;
    }
    let wal_start = wal_start?;
    has_wal_gap(row, wal_start).then(|| UnarchivedChanges {
        since: wal_start,
        why: "the WAL has a gap, and no backup has been created since".into(),
    })
}

/// Updates the state when the changes at risk start or stop exceeding the permitted data loss.
async fn check_rpo(store: &Store, key: &WorkloadKey, unsaved: Option<UnarchivedChanges>) {
    let state = store.state();
    let now = store.env.clock.now();
    let Some(row) = state.backups.get(key) else {
        return;
    };
    let max_loss = wal_archive_config(&state, key, row)
        .map(|log| log.rpo)
        .unwrap_or_default();
    let unsaved = unsaved
        .filter(|unsaved| now.since(unsaved.since) > max_loss && policy(&state, key).is_some());
    if unsaved.is_some() != row.unarchived.is_some() {
        record_unsaved(store, key, unsaved).await;
    }
}

async fn record_unsaved(store: &Store, key: &WorkloadKey, unarchived: Option<UnarchivedChanges>) {
    if let Some(UnarchivedChanges { since, why }) = &unarchived {
        tracing::warn!(workload = %key, %since, why, "WAL archiving is behind; database changes may be lost");
    }
    propose(store, key, BackupStep::SetUnarchived { unarchived }).await;
}

async fn propose(store: &Store, key: &WorkloadKey, step: BackupStep) {
    if let Err(error) = store
        .propose_as_leader(Command::Backup {
            key: key.clone(),
            step,
        })
        .await
    {
        tracing::info!(workload = %key, %error, "failed to commit the WAL archiving status; retrying"); // on the next pass
    }
}
