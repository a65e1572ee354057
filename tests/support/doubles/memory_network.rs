//! An in-process network between servers.

#![allow(
    dead_code,
    reason = "each crate that includes this file uses a part of it"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_raft::{Machine, Peer, PeerError, PeerRpc, PeerTransport, RaftNode};
use parking_lot::{Mutex, MutexGuard};

type Handler =
    Arc<dyn Fn(u64, PeerRpc, Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> + Send + Sync>;

#[derive(Default)]
struct NetworkState {
    nodes: BTreeMap<u64, Handler>,
    cut: BTreeSet<(u64, u64)>,
    frozen: BTreeSet<u64>,
}

/// Connects all servers in one process. Cheap to clone.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<NetworkState>>);

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryNetwork({:?})", self.lock().nodes.keys())
    }
}

impl MemoryNetwork {
    /// Creates an empty network.
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock()
    }

    /// The transport of server `id`.
    pub fn transport(&self, id: u64) -> Arc<dyn PeerTransport> {
        Arc::new(MemoryTransport {
            from: id,
            network: self.clone(),
        })
    }

    /// Makes `node` reachable by the others.
    pub fn connect<M: Machine>(&self, node: &RaftNode<M>) {
        let id = node.id();
        let node = node.clone();
        let handler: Handler = Arc::new(move |from, kind, body| {
            let node = node.clone();
            Box::pin(async move { node.handle_peer_rpc(from, kind, body).await })
        });
        self.lock().nodes.insert(id, handler);
    }

    /// Makes server `id` unreachable.
    pub fn disconnect(&self, id: u64) {
        self.lock().nodes.remove(&id);
    }

    /// Cuts the link from `a` to `b`, in this direction only.
    pub fn cut(&self, a: u64, b: u64) {
        self.lock().cut.insert((a, b));
    }

    /// Makes server `id` accept requests without ever responding, like a stopped process. Its own requests are lost.
    pub fn freeze(&self, id: u64) {
        self.lock().frozen.insert(id);
    }

    /// Restores all links and unfreezes all servers. Requests accepted while frozen stay unanswered.
    pub fn heal(&self) {
        let mut state = self.lock();
        state.cut.clear();
        state.frozen.clear();
    }
}

#[derive(Debug)]
struct MemoryTransport {
    from: u64,
    network: MemoryNetwork,
}

impl PeerTransport for MemoryTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: Bytes,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let from = self.from;
        let network = self.network.clone();
        Box::pin(async move {
            let is_cut = |a, b| network.lock().cut.contains(&(a, b));
            let not_sent = |why: String| Err(PeerError::NotSent(why));
            if is_cut(from, to.id) {
                return not_sent(format!("the link from {from} to {} is cut", to.id));
            }
            let Some(handler) = network.lock().nodes.get(&to.id).cloned() else {
                return not_sent(format!("server {} is down", to.id));
            };
            if [from, to.id]
                .iter()
                .any(|id| network.lock().frozen.contains(id))
            {
                return std::future::pending().await;
            }
            let response = handler(from, kind, body).await?;
            // The reverse link may be cut even though the request arrived.
            if is_cut(to.id, from) {
                return Err(PeerError::Unreachable(format!(
                    "the link from {} to {from} is cut",
                    to.id
                )));
            }
            Ok(response)
        })
    }
}
