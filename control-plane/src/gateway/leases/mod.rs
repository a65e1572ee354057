//! Node leases. Every server tracks the nodes it hears from, and the leader declares nodes down.
//!
//! ```text
//! every server   sessions -> Reporter -> PeerRpc::Leases -> the leader     every 500 ms, and when the set changes
//! the leader     reports + its own sessions -> LeaseTable -> find_expired -> Command::NodeDown
//! ```
//! The leader's response also confirms that a server is still part of the cluster. After [`LEADER_CONTACT_TIMEOUT`]
//! without one, the server closes its sessions, so that its agents move to a server where their leases are renewed.

mod reporter;
mod table;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use imbl::ordmap::DiffItem;
use optimus_common::NodeId;
use optimus_core::state::{Applied, Command, State};
use quinn::Connection;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub use self::reporter::Hearing;
use self::reporter::Reporter;
use self::table::Table;
use self::wire::{Content, LeaseAnswer, LeaseReport};
use super::LEASE;
use super::sessions::{Line, Sessions};
use crate::raft::{Machine, PeerError, PeerHandler, PeerRpc, RaftNode};
use crate::store::{ConsensusStatus, Store};

/// Interval between lease expiry checks. It adds to the time between losing a node and replacing its replicas.
const CHECK: Duration = Duration::from_millis(250);
/// A check that runs this late means that this process was suspended, so the nodes only appear silent.
const SUSPENDED: Duration = Duration::from_secs(2);
/// Maximum number of nodes declared down per round. The rest follow in the next round.
const DOWN_PER_ROUND: usize = 256;

/// The regular report interval, the delay after a change, and the delay after a failed report.
const REPORT_EVERY: Duration = Duration::from_millis(500);
const REPORT_SOON: Duration = Duration::from_millis(50);
const REPORT_RETRY: Duration = Duration::from_millis(100);
/// Timeout for the leader's response.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// A node heard within this time gets no individual entry in a report. Longer than the heartbeat interval.
const FRESH: Duration = Duration::from_millis(1500);
/// Disconnected nodes are reported to a new leader for this long after they were last heard.
pub const RECENT: Duration = Duration::from_secs(10);
/// A server whose last report is older than this has missed two reports.
const SILENT_SERVER: Duration = Duration::from_millis(1500);
/// Lease extension for the nodes of a server that went silent. A server cut off from the leader keeps its agents for
/// [`LEADER_CONTACT_TIMEOUT`], and they then need time to reconnect elsewhere.
const MOVE: Duration = Duration::from_millis(500);
/// A server disconnects its agents after this long without a response from a leader. It is longer than an election, and
/// short enough for agents to reconnect elsewhere within their lease.
pub const STALE: Duration = Duration::from_secs(3);

/// Transport for sending lease reports to the leader.
pub trait LeaseReports: Send + Sync + 'static {
    /// Sends a request to the leader with timeout `ttl`. Fails if this server is the leader or no leader is known.
    fn ask_leader(&self, body: Bytes, ttl: Duration) -> BoxFuture<'_, Result<Bytes, PeerError>>;
}

impl<M: Machine> LeaseReports for RaftNode<M> {
    fn ask_leader(&self, body: Bytes, ttl: Duration) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(RaftNode::ask_leader(self, PeerRpc::Leases, body, ttl))
    }
}

/// Tracks whether this server may accept sessions.
#[derive(Debug, Default)]
struct Standing {
    /// Time of the last contact with a leader.
    contact: Option<Duration>,
    /// Start of the current uninterrupted period of accepting sessions.
    serving_since: Option<Duration>,
}

/// One server's lease tracking. It only needs to close agent connections, so the simulator can substitute its own type
/// for `L`.
pub struct Leases<L = Connection> {
    store: Store,
    pub sessions: Arc<Sessions<L>>,
    stop: CancellationToken,
    peers: OnceLock<Arc<dyn LeaseReports>>,
    standing: Mutex<Standing>,
    /// Set while this server is the leader.
    table: Mutex<Option<Table>>,
    /// Notified when the set of sessions changes.
    changed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|e| e.into_inner())
}

/// Whether this server is the leader and a quorum has recently confirmed it.
fn leads(status: &ConsensusStatus) -> bool {
    status.is_leader && status.leader_age.is_none_or(|age| age <= STALE)
}

impl<L: Line> Leases<L> {
    /// Creates the tracker. The caller runs [`expiry_loop`] and [`report_loop`], which end on `stop`.
    pub fn new(store: Store, sessions: Arc<Sessions<L>>, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Leases {
            store,
            sessions,
            stop,
            peers: OnceLock::new(),
            standing: Mutex::default(),
            table: Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn set_peers(&self, peers: Arc<dyn LeaseReports>) {
        let _ = self.peers.set(peers); // a second call is a bug; the first value stays in use
    }

    fn contact(&self, at: Duration) {
        let mut standing = lock(&self.standing);
        standing.contact = standing.contact.max(Some(at));
    }

    /// Returns since when this server has been accepting sessions, or `None` if it must not accept them.
    pub fn serving_since(&self, now: Duration, status: &ConsensusStatus) -> Option<Duration> {
        let mut standing = lock(&self.standing);
        // Without a transport to the leader, it is enough to know that there is one.
        if leads(status) || (self.peers.get().is_none() && status.leader.is_some() && !status.is_leader) {
            standing.contact = standing.contact.max(Some(now));
        }
        if standing.contact.is_some_and(|at| now.saturating_sub(at) <= STALE) {
            standing.serving_since = standing.serving_since.or(Some(now));
        } else {
            standing.serving_since = None;
        }
        standing.serving_since
    }

    /// Resets the tracking after this process was suspended, because nothing is known about the time in between.
    fn woke_up(&self, now: Duration) {
        let mut standing = lock(&self.standing);
        standing.serving_since = standing.serving_since.and(Some(now));
        *lock(&self.table) = None;
    }

    /// Returns the other server that reports a session with `node`. Only the leader knows this.
    pub fn holder(&self, node: NodeId) -> Option<u64> {
        lock(&self.table).as_ref()?.holder(node)
    }

    /// Records that a session started on this server.
    pub fn entered(&self, node: NodeId, began: Duration) {
        if let Some(table) = &mut *lock(&self.table) {
            table.session_began(None, node, began);
        }
        self.changed.notify_one();
    }

    /// Records that a session ended on this server.
    pub fn left(&self) {
        self.changed.notify_one();
    }

    /// Returns the handler for other servers' reports.
    pub fn handler(self: &Arc<Self>) -> Arc<dyn PeerHandler> {
        // A weak reference avoids a cycle: the store owns the handler's owner.
        Arc::new(Handler(Arc::downgrade(self)))
    }
}

fn others(status: &ConsensusStatus) -> BTreeSet<u64> {
    status.members.keys().copied().filter(|id| *id != status.server).collect()
}

/// Closes sessions when this server loses contact with the leader. On the leader, declares nodes with expired leases
/// down.
pub async fn watch<L: Line>(leases: Arc<Leases<L>>) {
    let clock = leases.store.env.clock.clone();
    let mut last = clock.monotonic();
    let mut before: Arc<State> = Arc::default();
    let mut look_at = Duration::ZERO;
    loop {
        tokio::select! {
            () = leases.stop.cancelled() => return,
            () = clock.sleep(CHECK) => {}
        }
        let now = clock.monotonic();
        if now.saturating_sub(last) > CHECK + SUSPENDED {
            tracing::warn!(for_ms = (now - last).as_millis() as u64, "this server did not run for a while; nodes get time to come back");
            leases.woke_up(now);
        }
        last = now;
        let status = leases.store.status();
        let serving = leases.serving_since(now, &status);
        if serving.is_none() {
            let closed = leases.sessions.close_all();
            if closed > 0 {
                tracing::warn!(
                    sessions = closed,
                    "no leader heard for {} s: the agents of this server are sent to others",
                    STALE.as_secs()
                );
            }
        }
        let state = leases.store.state();
        // Runs on every server, so that a revoked node is disconnected within one check.
        leases.sessions.prune(&state);
        let (Some(serving_since), true) = (serving, leads(&status)) else {
            *lock(&leases.table) = None;
            before = Arc::default();
            continue;
        };
        let down = {
            let mut held = lock(&leases.table);
            let fresh = held.is_none();
            let table = held.get_or_insert_with(|| Table::new(now, serving_since));
            // Nodes that were already up when this leadership began get no new lease; their heartbeats decide.
            if !fresh && before.index > 0 {
                came_up(&before, &state).for_each(|node| table.came_up(node, now));
            }
            if fresh || now >= look_at || before.index == 0 {
                let others = others(&status);
                table.prune(now, &others, |node| state.nodes.contains_key(&node));
                let up = state.nodes.values().filter(|n| n.up).map(|n| n.id);
                let verdict = table.judge(now, up, &others, &|node| leases.sessions.last_heard(node));
                // Deadlines only move later, except while servers are still sending their first reports.
                look_at = verdict.look_at.min(now + 2 * CHECK);
                verdict.down
            } else {
                Vec::new()
            }
        };
        before = state;
        if down.len() > DOWN_PER_ROUND {
            look_at = now;
        }
        let store = &leases.store;
        let proposals = down.into_iter().take(DOWN_PER_ROUND).map(|node| async move {
            match store.propose(Command::NodeDown { node }).await {
                Ok(Applied::Refused(refusal)) => tracing::warn!(%node, %refusal, "node not declared down"),
                Ok(_) => tracing::warn!(%node, lease = ?LEASE, "node not heard for longer than its lease: declared down"),
                Err(error) => tracing::warn!(%node, %error, "failed to declare a node down; trying again"),
            }
        });
        tokio::select! {
            () = leases.stop.cancelled() => return,
            _ = join_all(proposals) => {}
        }
    }
}

/// Returns the nodes that went from down to up. The cost is proportional to the difference between the states.
fn came_up<'a>(before: &'a State, now: &'a State) -> impl Iterator<Item = NodeId> + 'a {
    before.nodes.diff(&now.nodes).filter_map(|change| match change {
        DiffItem::Add(_, node) if node.up => Some(node.id),
        DiffItem::Update { old: (_, old), new: (_, new) } if new.up && !old.up => Some(new.id),
        _ => None,
    })
}

/// Reports this server's sessions and their heartbeats to the leader.
pub async fn report<L: Line>(leases: Arc<Leases<L>>) {
    let env = &leases.store.env;
    let clock = &env.clock;
    let mut random = [0u8; 8];
    env.entropy.fill(&mut random);
    let mut reporter = Reporter::new(leases.store.status().server, u64::from_le_bytes(random));
    let mut wait = Duration::ZERO;
    loop {
        tokio::select! {
            () = leases.stop.cancelled() => return,
            () = clock.sleep(wait) => {}
            // Debounce, so that a burst of changes goes into one report.
            () = leases.changed.notified() => clock.sleep(REPORT_SOON).await,
        }
        let status = leases.store.status();
        let Some(peers) = leases.peers.get() else {
            wait = REPORT_EVERY;
            continue;
        };
        if status.is_leader || status.leader.is_none() {
            reporter.start_over();
            wait = REPORT_RETRY;
            continue;
        }
        let now = clock.monotonic();
        // A server that is not serving reports `now`: its heartbeats do not count, but the leader still learns that it
        // is alive.
        let serving_since = leases.serving_since(now, &status).unwrap_or(now);
        let report = reporter.report(now, serving_since, &leases.sessions.hearings(now));
        let asked = peers.ask_leader(report.encode().into(), ANSWER_WITHIN);
        let answer = tokio::select! {
            () = leases.stop.cancelled() => return,
            answer = asked => answer,
            // The new leader is waiting for this report, and the old one may never respond.
            () = leader_changed(&leases.store, status.leader) => Err(PeerError::Timeout),
        };
        wait = match answer.map(|bytes| LeaseAnswer::decode(&bytes)) {
            Ok(Ok(answer)) => {
                let again = reporter.answered(&answer);
                if !matches!(answer, LeaseAnswer::NotLeading) {
                    leases.contact(now);
                }
                if let LeaseAnswer::Taken { replaced, .. } = &answer {
                    let now = clock.monotonic();
                    for &(node, age) in replaced {
                        leases.sessions.replace(node, now.saturating_sub(Duration::from_millis(age.into())));
                    }
                }
                match answer {
                    LeaseAnswer::NotLeading => REPORT_RETRY,
                    _ if again => Duration::from_millis(1), // pause, so that a bug cannot cause a busy loop
                    _ => REPORT_EVERY,
                }
            }
            Ok(Err(error)) => {
                reporter.start_over();
                tracing::warn!(%error, "the leader's answer to a lease report cannot be read");
                REPORT_EVERY
            }
            Err(error) => {
                reporter.lost();
                tracing::debug!(%error, "lease report not taken; trying again");
                REPORT_RETRY
            }
        };
    }
}

async fn leader_changed(store: &Store, leader: Option<u64>) {
    while store.status().leader == leader {
        store.env.clock.sleep(REPORT_RETRY).await;
    }
}

/// Handles lease reports from other servers.
struct Handler<L>(Weak<Leases<L>>);

impl<L: Line> PeerHandler for Handler<L> {
    fn handle(&self, from: u64, kind: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let answer = match self.0.upgrade() {
            Some(leases) => take(&leases, from, kind, &body),
            None => Err(PeerError::Stopped("the gateway has ended".to_owned())),
        };
        Box::pin(std::future::ready(answer.map(|answer| answer.encode().into())))
    }
}

fn take<L: Line>(leases: &Leases<L>, from: u64, kind: PeerRpc, body: &[u8]) -> Result<LeaseAnswer, PeerError> {
    if kind != PeerRpc::Leases {
        return Err(PeerError::Refused(format!("a request of kind {kind:?} is not about leases")));
    }
    let report = LeaseReport::decode(body).map_err(|e| PeerError::Refused(format!("a lease report cannot be read: {e}")))?;
    if report.server != from {
        return Err(PeerError::Refused(format!("server {from} sent a lease report in the name of server {}", report.server)));
    }
    let status = leases.store.status();
    if !leads(&status) {
        return Ok(LeaseAnswer::NotLeading);
    }
    if !status.members.contains_key(&from) {
        return Err(PeerError::Refused(format!("server {from} is not a member of this cluster")));
    }
    let now = leases.store.env.clock.monotonic();
    let Some(serving_since) = leases.serving_since(now, &status) else { return Ok(LeaseAnswer::NotLeading) };
    let joined: Vec<NodeId> = match &report.content {
        Content::Full { nodes: joined, .. } | Content::Changes { joined, .. } => joined.iter().map(|(node, _)| *node).collect(),
    };
    let mut held = lock(&leases.table);
    let table = held.get_or_insert_with(|| Table::new(now, serving_since));
    let answer = table.take(now, report);
    if matches!(answer, LeaseAnswer::Taken { .. }) {
        for node in joined {
            let Some(own) = leases.sessions.began(node) else { continue };
            // Close the local session if it is the older one. Otherwise the next response tells the other server to
            // close its session.
            if let Some(younger) = table.session_began(None, node, own) {
                leases.sessions.replace(node, younger);
            }
        }
    }
    Ok(answer)
}
