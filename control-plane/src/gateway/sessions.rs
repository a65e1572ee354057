//! The registry of connected nodes and the times at which they were last heard.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::NodeId;
use optimus_core::state::State;
use optimus_host::transport::close;
use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use tokio::sync::Notify;

use super::leases::{NodeContact, RECENT_WINDOW};

/// The part of an agent connection that leases need. Implemented by QUIC connections and by the simulator's stub.
pub trait AgentConnection: Clone + Send + Sync + 'static {
    fn disconnect(&self, code: u32, why: &str);
    fn is_closed(&self) -> bool;
    /// The remote address, for logging.
    fn address(&self) -> SocketAddr;
}

impl AgentConnection for Connection {
    fn disconnect(&self, code: u32, why: &str) {
        self.close(VarInt::from_u32(code), why.as_bytes());
    }
    fn is_closed(&self) -> bool {
        self.close_reason().is_some()
    }
    fn address(&self) -> SocketAddr {
        self.remote_address()
    }
}

/// When a node was last heard, in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub struct LastHeard(AtomicU64);

impl LastHeard {
    pub fn touch(&self, now: Duration) {
        self.0.fetch_max(
            u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }
    pub fn at(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

/// One connected node.
#[derive(Clone)]
pub struct Session<L = Connection> {
    /// Distinguishes an ended session from its replacement.
    number: u64,
    /// Start time on the monotonic clock.
    began: Duration,
    pub connection: L,
    /// Wakes the session to check the desired set.
    pub wake: Arc<Notify>,
    pub heard: Arc<LastHeard>,
}

struct Inner<L> {
    next: u64,
    sessions: BTreeMap<NodeId, Session<L>>,
    /// Outlives sessions. Pruned to the nodes in the state.
    heard: BTreeMap<NodeId, Arc<LastHeard>>,
}

/// All agent sessions on this server.
pub struct Sessions<L = Connection>(Mutex<Inner<L>>);

impl<L> Default for Sessions<L> {
    fn default() -> Self {
        Sessions(Mutex::new(Inner {
            next: 0,
            sessions: BTreeMap::new(),
            heard: BTreeMap::new(),
        }))
    }
}

impl<L: AgentConnection> Sessions<L> {
    /// Registers an authenticated session, replacing any older one. Two hosts with one identity (a cloned disk) keep
    /// replacing each other's sessions, so replacing a live session logs a warning.
    pub fn register(&self, node: NodeId, connection: L, now: Duration) -> Session<L> {
        let mut inner = self.0.lock();
        inner.next += 1;
        let heard = inner.heard.entry(node).or_default().clone();
        let session = Session {
            number: inner.next,
            began: now,
            connection,
            wake: Arc::new(Notify::new()),
            heard,
        };
        let older = inner.sessions.insert(node, session.clone());
        drop(inner);
        if let Some(older) = older {
            let silent_for = now.saturating_sub(session.heard.at());
            let from = older.connection.address();
            let to = session.connection.address();
            if silent_for < super::LEASE && !older.connection.is_closed() {
                tracing::warn!(
                    %node, older = %from, newer = %to, silent_ms = silent_for.as_millis() as u64,
                    "node opened a second session while its first was active; keeping the newer one. If this repeats, two hosts \
                     share one node identity"
                );
            }
            older
                .connection
                .disconnect(close::REPLACED, "replaced by a newer session of this node");
        }
        session.heard.touch(now);
        session
    }

    /// Removes an ended session. Returns false if it has already been replaced.
    pub fn unregister(&self, node: NodeId, session: &Session<L>) -> bool {
        let mut inner = self.0.lock();
        let is_current = inner
            .sessions
            .get(&node)
            .is_some_and(|s| s.number == session.number);
        if is_current {
            inner.sessions.remove(&node);
        }
        is_current
    }

    pub fn get(&self, node: NodeId) -> Option<Session<L>> {
        self.0.lock().sessions.get(&node).cloned()
    }

    pub fn connected(&self) -> Vec<NodeId> {
        self.0.lock().sessions.keys().copied().collect()
    }

    /// Returns when a node's session started.
    pub fn started_at(&self, node: NodeId) -> Option<Duration> {
        self.0.lock().sessions.get(&node).map(|s| s.began)
    }

    /// Returns every node that is connected or was heard recently.
    pub fn contacts(&self, now: Duration) -> BTreeMap<NodeId, NodeContact> {
        let inner = self.0.lock();
        let hearings = inner.heard.iter().filter_map(|(&node, heard)| {
            let heard = heard.at();
            let session = inner.sessions.get(&node).map(|s| s.began);
            (session.is_some() || now.saturating_sub(heard) <= RECENT_WINDOW).then_some((
                node,
                NodeContact {
                    last_heard: heard,
                    session_start: session,
                },
            ))
        });
        hearings.collect()
    }

    /// Closes a node's session if it is older than the node's session on another server, which started at `newer`.
    pub fn close_if_older(&self, node: NodeId, newer: Duration) {
        let Some(session) = self.get(node).filter(|s| s.began < newer) else {
            return;
        };
        tracing::info!(%node, address = %session.connection.address(), "closing the session: the node has a newer session on another server");
        session.connection.disconnect(
            close::REPLACED,
            "replaced by a newer session of this node at another server",
        );
    }

    /// Closes all sessions, so that the agents move to other servers. Returns the number of sessions.
    pub fn close_all(&self) -> usize {
        let inner = self.0.lock();
        for session in inner
            .sessions
            .values()
            .filter(|s| !s.connection.is_closed())
        {
            session.connection.disconnect(
                close::GOING_AWAY,
                "this server has lost contact with the leader",
            );
        }
        inner.sessions.len()
    }

    pub fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.0.lock().heard.get(&node).map(|h| h.at())
    }

    /// Closes the sessions of nodes that were removed from the state, and forgets when they were last heard.
    pub fn prune(&self, state: &State) {
        let mut inner = self.0.lock();
        for (node, session) in inner
            .sessions
            .iter()
            .filter(|(node, _)| !state.nodes.contains_key(*node))
        {
            tracing::warn!(%node, "closing the session: the node was removed");
            session.connection.disconnect(
                close::REFUSED,
                "OPT-1202 the node was removed from the cluster",
            );
        }
        if inner.heard.len() > state.nodes.len() {
            inner.heard.retain(|node, _| state.nodes.contains_key(node));
        }
    }
}
