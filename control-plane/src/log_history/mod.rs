//! This server's part in the log history; see `docs/development/adr/34-log-history.md`.
//!
//! ```text
//! ingest   pulls new lines from the nodes that this server is a holder of, into its store
//! upkeep   applies retention, purges and the disk budget
//! reading  joins the stores of all servers with the nodes' newest lines, for one query
//! watch    finds new errors, and counts the searches of alert rules
//! ```

mod ingest;
mod reading;
mod traffic;
mod upkeep;
mod watch;

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_api_types::v1::ErrorGroup;
use optimus_common::protocol::{LOG_PULL_ATTRIBUTE, LogBatch, LogPullRequest};
use optimus_common::{Name, NodeId, Timestamp, WorkloadKey};
use optimus_core::observation::LogFindings;
use optimus_core::state::{EnvironmentKey, Node, State};
use optimus_logs::{AGE_DEFAULT, Incarnation, ListRequest, Listing, Retention, StreamKey};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use self::reading::{Reading, Scope};
use self::upkeep::Record;
use crate::agent_calls::AgentCallError;
use crate::store::Store;

/// The number of servers that store each node's logs.
const COPIES: usize = 2;
/// Maximum number of scans that run at once. Others wait.
const SCANS_MAX: usize = 2;

/// A request to another server's store.
#[derive(Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// The response is a [`PeerListing`] in MessagePack.
    List(ListRequest),
    /// The response is the segment.
    Read(StreamKey, u64),
}

#[derive(Serialize, Deserialize)]
struct PeerListing {
    listing: Listing,
    /// For each node that is down, the time up to which the server has all of its lines.
    synced: BTreeMap<NodeId, Timestamp>,
    /// Lines before this time may have been only on servers that have been removed.
    replaced_at: Option<Timestamp>,
}

/// The connections to nodes and to other servers. The caller sets the deadlines.
pub trait LogTransport: Send + Sync {
    fn pull(
        &self,
        node: NodeId,
        request: LogPullRequest,
    ) -> BoxFuture<'_, Result<LogBatch, AgentCallError>>;
    /// Returns `None` if the server is too old to have a history.
    fn call(&self, server: u64, request: PeerRequest)
    -> BoxFuture<'_, io::Result<Option<Vec<u8>>>>;
}

pub struct LogHistory {
    cluster: Store,
    transport: Arc<dyn LogTransport>,
    dir: PathBuf,
    files: optimus_logs::Store,
    /// The operator's limit on the size of the files.
    size_max: Option<u64>,
    record: Mutex<Record>,
    /// The start of the last pull that left nothing behind on each node.
    synced: Mutex<BTreeMap<NodeId, Timestamp>>,
    scans: Arc<Semaphore>,
    findings: Mutex<(Timestamp, LogFindings)>,
    /// The workloads whose recent requests are summarized.
    congested: Mutex<Vec<optimus_common::WorkloadKey>>,
}

impl LogHistory {
    /// Opens the history in `dir`. It never fails, because a server must start without it.
    pub fn open(
        dir: &Path,
        size_max: Option<u64>,
        cluster: Store,
        transport: Arc<dyn LogTransport>,
    ) -> Arc<Self> {
        let now = cluster.env.clock.now();
        Arc::new(LogHistory {
            transport,
            dir: dir.to_owned(),
            files: optimus_logs::Store::open(dir, now),
            size_max,
            record: Mutex::new(Record::load(dir, now)),
            synced: Mutex::default(),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            findings: Mutex::default(),
            congested: Mutex::default(),
            cluster,
        })
    }

    /// Returns a history that stays empty and reaches no node or server, for tests of the API.
    pub fn detached(cluster: Store) -> Arc<Self> {
        LogHistory::open(Path::new("/nonexistent"), None, cluster, Arc::new(Detached))
    }

    pub fn run(self: Arc<Self>, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let loops =
                async { tokio::join!(ingest::run(&self), upkeep::run(&self), watch::run(&self)) };
            stop.run_until_cancelled(loops).await;
        })
    }

    /// Answers another server. Blocks.
    ///
    /// # Errors
    /// Fails if a segment cannot be read.
    pub fn answer(&self, request: &PeerRequest) -> io::Result<Vec<u8>> {
        match request {
            PeerRequest::List(request) => {
                Ok(optimus_common::codec::to_msgpack(&self.list(request)))
            }
            PeerRequest::Read(key, number) => self.files.read(key, *number),
        }
    }

    fn list(&self, request: &ListRequest) -> PeerListing {
        let state = self.cluster.state();
        let mut synced = self.synced.lock().clone();
        synced.retain(|id, _| state.nodes.get(id).is_some_and(|node| !node.up));
        let replaced_at = self.record.lock().replaced_at();
        PeerListing {
            listing: self.files.list(request),
            synced,
            replaced_at,
        }
    }

    /// Returns the running release with those before it that it only restarted, if the history has what preceded them.
    fn running_releases(&self, state: &State, key: &WorkloadKey) -> Option<RangeInclusive<u64>> {
        let running = state.release(key, state.workload(key)?.release)?;
        let earlier = (1..running.number)
            .rev()
            .map_while(|number| state.release(key, number));
        let first = earlier
            .take_while(|release| release.is_equivalent_to(running))
            .last()
            .unwrap_or(running);
        let retention = retention(state, &stream_key(state, key, false)?)?;
        let kept_from = self.now() - retention.age?;
        let purged_until = retention.purges.iter().map(|purge| purge.to);
        let history_from = purged_until.fold(self.record.lock().began_at.max(kept_from), Ord::max);
        (first.number > 1 && first.created_at > history_from)
            .then_some(first.number..=running.number)
    }

    /// Returns whether an error first appeared in the running release.
    pub fn is_new(&self, state: &State, project: &Name, group: &ErrorGroup) -> bool {
        let key = WorkloadKey {
            project: project.clone(),
            environment: group.environment.clone(),
            workload: group.workload.clone(),
        };
        let releases = self.running_releases(state, &key);
        releases.is_some_and(|releases| releases.contains(&group.first_release))
    }

    fn now(&self) -> Timestamp {
        self.cluster.env.clock.now()
    }

    /// Runs disk work on a blocking thread, and passes on its panic.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&LogHistory) -> T + Send + 'static,
    ) -> T {
        let history = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&history)).await;
        match done.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => std::future::pending().await, // the runtime is shutting down
        }
    }

    /// Like [`LogHistory::blocking`], within the limit on scans. The permit lasts as long as the work.
    async fn scan<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = Arc::clone(&self.scans).acquire_owned().await;
        self.blocking(move |_| {
            let _permit = permit;
            work()
        })
        .await
    }
}

struct Detached;

impl LogTransport for Detached {
    fn pull(
        &self,
        _: NodeId,
        _: LogPullRequest,
    ) -> BoxFuture<'_, Result<LogBatch, AgentCallError>> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }

    fn call(&self, _: u64, _: PeerRequest) -> BoxFuture<'_, io::Result<Option<Vec<u8>>>> {
        Box::pin(async { Ok(None) })
    }
}

fn can_pull_from(node: &Node) -> bool {
    node.facts.attributes.contains_key(LOG_PULL_ATTRIBUTE)
}

fn incarnation(state: &State, key: &EnvironmentKey) -> Option<Incarnation> {
    Some(Incarnation {
        project: key.project.clone(),
        environment: key.environment.clone(),
        created_at: state.environments.get(key)?.created_at,
    })
}

/// Returns the stream that a workload's lines go to now, if its environment exists.
fn stream_key(state: &State, workload: &WorkloadKey, is_access: bool) -> Option<StreamKey> {
    let environment = state
        .environments
        .get(&EnvironmentKey::for_workload(workload))?;
    Some(StreamKey {
        workload: workload.clone(),
        created_at: environment.created_at,
        is_access,
    })
}

/// Returns `None` if the stream's environment has been removed.
fn retention(state: &State, stream: &StreamKey) -> Option<Retention> {
    let key = &stream.workload;
    let environment = state.environments.get(&EnvironmentKey::for_workload(key))?;
    let release = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    let purges = environment
        .log_purges
        .iter()
        .filter(|purge| purge.applies_to(&key.workload));
    (environment.created_at == stream.created_at).then(|| Retention {
        age: release.map(|release| release.spec.logs.age.unwrap_or(AGE_DEFAULT)),
        purges: purges.cloned().collect(),
        workload_since: state
            .workload(key)
            .map_or(Timestamp(0), |row| row.created_at),
    })
}
