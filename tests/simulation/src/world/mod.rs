//! The simulated world: servers, network, hosts and clients under one virtual clock, and everything observed about
//! them. The world owns these parts, and each part holds a handle to the world to reach the others.

pub mod agents;
pub mod net;
pub mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use optimus_common::{NodeId, Timestamp};
use optimus_core::state::State;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::agents::Host;
use self::net::Net;
use self::server::Server;
use crate::clock::EPOCH_MS;
use crate::entropy::Rng;
use crate::history::Op;
use crate::invariants::{Checks, Event};
use crate::trace::Trace;

/// Longest gap between heartbeats that still counts as continuous. A server reports longer gaps to the leader.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_millis(1500);
/// The leader must know of a node whose heartbeats some server has received for this long.
const HEARTBEAT_STREAK_MIN: Duration = Duration::from_secs(8);
/// Time the server and the leader must also have been undisturbed for that rule to apply.
const UNDISTURBED_MIN: Duration = Duration::from_secs(5);

/// Stream numbers of the random generators, one range per component of a run.
pub mod part {
    pub const WORLD: u64 = 1;
    pub const NET: u64 = 2;
    pub const FAULTS: u64 = 3;
    pub const CLIENTS: u64 = 1000;
    pub const HOSTS: u64 = 2000;
    pub const SERVERS: u64 = 3000;
    pub const READERS: u64 = 4000;
    pub const ROUTER: u64 = 5000;
}

/// All state of one run.
pub struct World {
    pub seed: u64,
    pub start: Instant,
    pub trace: Trace,
    pub net: Net,
    checks: Mutex<Checks>,
    servers: Mutex<BTreeMap<u64, Arc<Server>>>,
    hosts: Mutex<Vec<Arc<Host>>>,
    faults: Mutex<BTreeMap<&'static str, u64>>,
    reached: Mutex<BTreeMap<&'static str, u64>>,
    history: Mutex<Vec<Op>>,
    /// For each server and node, the start of the unbroken run of heartbeats and the time of the latest one.
    heartbeats: Mutex<BTreeMap<(u64, NodeId), (Duration, Duration)>>,
    /// The last time each server was paused, partitioned or reconnected, or gained or lost leadership.
    disturbed: Mutex<BTreeMap<u64, Duration>>,
    healed: AtomicBool,
    done: AtomicBool,
}

impl World {
    pub fn new(seed: u64, print: bool) -> Arc<Self> {
        Arc::new_cyclic(|world: &Weak<World>| Self {
            seed,
            start: Instant::now(),
            trace: Trace::new(print),
            net: Net::new(world.clone(), Rng::new(seed, part::NET)),
            checks: Mutex::default(),
            servers: Mutex::default(),
            hosts: Mutex::default(),
            faults: Mutex::default(),
            reached: Mutex::default(),
            history: Mutex::default(),
            heartbeats: Mutex::default(),
            disturbed: Mutex::default(),
            healed: AtomicBool::new(false),
            done: AtomicBool::new(false),
        })
    }

    /// Virtual microseconds since the start.
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// The true wall time, without skew.
    pub fn wall_time(&self) -> Timestamp {
        Timestamp(EPOCH_MS as u64 + self.now() / 1000)
    }

    /// Adds a line to the trace.
    pub fn log(&self, line: impl AsRef<str>) {
        self.trace
            .line(format!("{:>9} {}", self.now(), line.as_ref()));
    }

    /// Checks an event against all invariants.
    pub fn observe(&self, event: &Event<'_>) {
        let found = self.checks.lock().observe(event);
        for violation in found {
            self.log(format!("VIOLATION {violation}"));
        }
    }

    /// Runs a closure with access to the invariants and their model.
    pub fn checks<T>(&self, inspect: impl FnOnce(&mut Checks) -> T) -> T {
        inspect(&mut self.checks.lock())
    }

    /// Runs a closure on the newest state that any server has applied, if there is one.
    pub fn newest<T>(&self, inspect: impl FnOnce(&State) -> T) -> Option<T> {
        self.checks(|c| c.model.newest().map(inspect))
    }

    /// Counts an injected fault and adds it to the trace.
    pub fn fault(&self, kind: &'static str, detail: impl AsRef<str>) {
        *self.faults.lock().entry(kind).or_default() += 1;
        self.log(format!("FAULT {kind} {}", detail.as_ref()));
    }

    /// Counts an injected fault that is too frequent to trace.
    pub fn count_fault(&self, kind: &'static str) {
        *self.faults.lock().entry(kind).or_default() += 1;
    }

    pub fn faults(&self) -> BTreeMap<&'static str, u64> {
        self.faults.lock().clone()
    }

    /// Counts a notable condition that arose without being injected.
    pub fn mark_reached(&self, kind: &'static str) {
        *self.reached.lock().entry(kind).or_default() += 1;
    }

    /// Returns the counts of those conditions, and how often each chance-dependent invariant was exercised.
    pub fn reached(&self) -> BTreeMap<&'static str, u64> {
        let mut reached = self.reached.lock().clone();
        reached.extend(self.checks.lock().exercise_counts());
        reached
    }

    /// Returns whether the faults have been healed. No more are injected after that.
    pub fn is_healed(&self) -> bool {
        self.healed.load(Ordering::Relaxed)
    }

    pub fn set_healed(&self) {
        self.healed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the run is over. Background tasks poll this to exit.
    pub fn is_done(&self) -> bool {
        self.done.load(Ordering::Relaxed)
    }

    pub fn set_done(&self) {
        self.done.store(true, Ordering::Relaxed);
    }

    /// Creates and starts a server, unless it already exists.
    pub fn start_server(self: &Arc<Self>, id: u64) {
        if self.server(id).is_none() {
            let server = Server::new(self, id);
            self.servers.lock().insert(id, server.clone());
            server.start(self);
        }
    }

    /// Starts all admitted servers and returns their IDs. This includes a server that missed the response: a real one
    /// retries with its key and gets its ID.
    pub fn start_admitted(self: &Arc<Self>) -> BTreeSet<u64> {
        let admitted: BTreeSet<u64> = self
            .newest(|state| state.servers.keys().copied().collect())
            .unwrap_or_default();
        admitted.iter().for_each(|id| self.start_server(*id));
        admitted
    }

    /// Returns all servers that have not been retired.
    pub fn servers(&self) -> Vec<Arc<Server>> {
        self.servers
            .lock()
            .values()
            .filter(|s| !s.is_retired())
            .cloned()
            .collect()
    }

    pub fn server(&self, id: u64) -> Option<Arc<Server>> {
        self.servers.lock().get(&id).cloned()
    }

    pub fn add_host(&self, host: Arc<Host>) {
        self.hosts.lock().push(host);
    }

    pub fn hosts(&self) -> Vec<Arc<Host>> {
        self.hosts.lock().clone()
    }

    /// Records that a server received a heartbeat from a node.
    pub fn record_heartbeat(&self, server: u64, node: NodeId) {
        let now = self.start.elapsed();
        let mut heartbeat_times = self.heartbeats.lock();
        let (since, last) = heartbeat_times.entry((server, node)).or_insert((now, now));
        if now.saturating_sub(*last) > HEARTBEAT_GAP_MAX {
            *since = now;
        }
        *last = now;
    }

    /// Records that a server's contact with the others was disturbed.
    pub fn disturb(&self, server: u64) {
        self.disturbed.lock().insert(server, self.start.elapsed());
    }

    /// Returns a server whose view of the node's heartbeats must have reached the leader, if there is one.
    pub fn heartbeat_witness(&self, leader: u64, node: NodeId) -> Option<u64> {
        let now = self.start.elapsed();
        let disturbed = self.disturbed.lock().clone();
        let is_undisturbed = |server: u64| {
            disturbed
                .get(&server)
                .is_none_or(|at| now.saturating_sub(*at) > UNDISTURBED_MIN)
        };
        let is_in_touch = |server: u64| {
            is_undisturbed(server)
                && !self.net.is_cut(server, leader)
                && !self.net.is_cut(leader, server)
        };
        let heartbeat_times = self.heartbeats.lock();
        let witnesses = heartbeat_times
            .iter()
            .filter(|((_, sender), (since, last))| {
                *sender == node
                    && now.saturating_sub(*last) <= HEARTBEAT_GAP_MAX
                    && now.saturating_sub(*since) > HEARTBEAT_STREAK_MIN
            });
        witnesses
            .map(|((server, _), _)| *server)
            .find(|server| is_undisturbed(leader) && is_in_touch(*server))
    }

    /// Drops a server's heartbeat records, which are lost with its process.
    pub fn forget_heartbeats(&self, server: u64) {
        self.heartbeats.lock().retain(|(by, _), _| *by != server);
    }

    pub fn record(&self, op: Op) {
        self.history.lock().push(op);
    }

    pub fn history(&self) -> Vec<Op> {
        self.history.lock().clone()
    }
}
