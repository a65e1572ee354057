//! The simulated network between servers, and between servers and their agents and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_control_plane::store::consensus::CoreMachine;
use optimus_raft::runtime::spawn_in;
use optimus_raft::{Peer, PeerError, PeerRpc, PeerTransport, RaftNode};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::World;
use super::server::NodeHooks;
use crate::entropy::Rng;

/// Idle time after which a peer connection and all its calls fail. Mirrors the real `PEER_IDLE_TIMEOUT`.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of in-flight messages.
const IN_FLIGHT_MAX: usize = 4096;

/// All network links and their faults.
pub struct Net {
    world: Weak<World>,
    inner: Mutex<Inner>,
}

struct Inner {
    rng: Rng,
    /// Links that are cut, as (from, to).
    cut: BTreeSet<(u64, u64)>,
    reachable: BTreeMap<u64, (RaftNode<CoreMachine>, Arc<NodeHooks>)>,
    in_flight: usize,
    /// Percentages of messages that are dropped, duplicated and delayed.
    drop: f64,
    duplicate: f64,
    slow: f64,
}

impl Net {
    pub fn new(world: Weak<World>, mut rng: Rng) -> Self {
        // Some runs have a good network, some a bad one.
        let fault_percent = *rng.pick(&[0.2, 1.0, 3.0]).unwrap_or(&1.0);
        let inner = Inner {
            rng,
            cut: BTreeSet::new(),
            reachable: BTreeMap::new(),
            in_flight: 0,
            drop: fault_percent,
            duplicate: fault_percent,
            slow: 1.0 + fault_percent,
        };
        Self {
            world,
            inner: Mutex::new(inner),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the peer transport of a server.
    pub fn transport(&self, from: u64) -> Arc<dyn PeerTransport> {
        Arc::new(SimTransport {
            from,
            world: self.world.clone(),
        })
    }

    pub fn connect(&self, node: RaftNode<CoreMachine>, hooks: Arc<NodeHooks>) {
        self.lock().reachable.insert(node.id(), (node, hooks));
    }

    pub fn disconnect(&self, server: u64) {
        self.lock().reachable.remove(&server);
    }

    pub fn cut(&self, from: u64, to: u64) {
        self.lock().cut.insert((from, to));
        self.disturb([(from, to)]);
    }

    pub fn restore_links(&self) {
        let cut = std::mem::take(&mut self.lock().cut);
        self.disturb(cut);
    }

    fn disturb(&self, links: impl IntoIterator<Item = (u64, u64)>) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        links
            .into_iter()
            .flat_map(|(from, to)| [from, to])
            .for_each(|server| world.disturb(server));
    }

    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        self.lock().cut.contains(&(from, to))
    }

    pub fn in_flight(&self) -> usize {
        self.lock().in_flight
    }

    /// Restores all links and stops dropping, duplicating and delaying messages.
    pub fn heal(&self) {
        self.restore_links();
        let mut inner = self.lock();
        inner.drop = 0.0;
        inner.duplicate = 0.0;
        inner.slow = 0.0;
    }

    /// Draws whether the next message is lost, and its latency.
    pub fn sample_delivery(&self) -> (bool, Duration) {
        let mut inner = self.lock();
        let drop = inner.drop;
        let slow = inner.slow;
        let lost = inner.rng.chance(drop);
        let micros = if inner.rng.chance(slow) {
            inner.rng.range(10_000..120_000)
        } else {
            inner.rng.range(100..3_000)
        };
        (lost, Duration::from_micros(micros))
    }

    fn should_duplicate(&self) -> bool {
        let mut inner = self.lock();
        let percent = inner.duplicate;
        inner.rng.chance(percent)
    }

    /// Delivers one request and its response. Dropping `reply` simulates a lost message.
    async fn deliver(
        &self,
        from: u64,
        to: u64,
        kind: PeerRpc,
        body: Bytes,
        reply: oneshot::Sender<Result<Bytes, PeerError>>,
    ) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        let (lost, delay) = self.sample_delivery();
        let duplicated = self.should_duplicate();
        sleep(delay).await;
        if lost || self.is_cut(from, to) {
            world.count_fault(if lost { "message lost" } else { "message cut" });
            return;
        }
        let Some((node, hooks)) = self.lock().reachable.get(&to).cloned() else {
            let _ = reply.send(Err(PeerError::Unreachable(format!("server {to} is down"))));
            return;
        };
        world.log(format!("net {from}>{to} {kind:?} {}", body.len()));
        let (done, result) = oneshot::channel();
        let handler = node.clone();
        let request = body.clone();
        spawn_in(hooks.clone(), async move {
            let _ = done.send(handler.handle_peer_rpc(from, kind, request).await);
        });
        if duplicated {
            world.count_fault("message doubled");
            let late = self.sample_delivery().1;
            tokio::spawn(async move {
                sleep(late).await;
                spawn_in(hooks, async move {
                    let _ = node.handle_peer_rpc(from, kind, body).await;
                });
            });
        }
        let Ok(result) = result.await else { return };
        let (lost, delay) = self.sample_delivery();
        sleep(delay).await;
        if lost || self.is_cut(to, from) {
            world.count_fault("answer lost");
            return;
        }
        let _ = reply.send(result);
    }
}

struct SimTransport {
    from: u64,
    world: Weak<World>,
}

impl fmt::Debug for SimTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Wire({})", self.from)
    }
}

impl PeerTransport for SimTransport {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let from = self.from;
        let world = self.world.clone();
        Box::pin(async move {
            let world = world
                .upgrade()
                .ok_or_else(|| PeerError::Unreachable("the world is gone".to_owned()))?;
            let (reply_tx, reply_rx) = oneshot::channel();
            {
                let mut inner = world.net.lock();
                if inner.in_flight >= IN_FLIGHT_MAX {
                    drop(inner);
                    world.checks(|c| c.add(format!("bounded (I11): more than {IN_FLIGHT_MAX} messages between servers under way")));
                    return Err(PeerError::Unreachable(
                        "too many messages under way".to_owned(),
                    ));
                }
                inner.in_flight += 1;
            }
            let delivery_world = world.clone();
            // A sent message is delivered even if its sender has died since.
            tokio::spawn(async move {
                delivery_world
                    .net
                    .deliver(from, to.id, kind, body, reply_tx)
                    .await;
                delivery_world.net.lock().in_flight -= 1;
            });
            match tokio::time::timeout(ttl, reply_rx).await {
                Ok(Ok(result)) => result,
                // The message was lost or its receiver died. QUIC retransmits, and eventually times out a silent peer.
                Ok(Err(_)) => {
                    sleep(ttl.min(PEER_IDLE_TIMEOUT)).await;
                    Err(PeerError::Timeout)
                }
                Err(_) => Err(PeerError::Timeout),
            }
        })
    }
}
