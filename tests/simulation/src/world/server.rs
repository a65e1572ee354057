//! A simulated control plane server, as a process that can start, pause and die. It runs the real Raft node, leader
//! loop and store over a simulated disk, clock and network.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_common::env::{Clock, Env, Spawn};
use optimus_control_plane::cluster::self_registration::{self, ServerRegistration};
use optimus_control_plane::gateway::leases::{self, Leases};
use optimus_control_plane::leader::driver;
use optimus_control_plane::leader::membership::MembershipTask;
use optimus_control_plane::leader::reconcile::ReconcileTask;
use optimus_control_plane::store::Store;
use optimus_control_plane::store::consensus::{CoreMachine, Observer, RaftConsensus};
use optimus_core::state::{ApplyResult, Command, LEVEL, Proposal, ServerFacts, State};
use optimus_raft::runtime::{Hooks, StoreEvent, spawn_in};
use optimus_raft::{IoMode, RaftConfig, RaftNode, Tuning};
use optimus_test_support::disk::{Crash, MemDisk};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::agents::Link;
use super::{World, part};
use crate::clock::{SimClock, SimEntropy};
use crate::disk::SimDisk;
use crate::entropy::Rng;
use crate::invariants::Event;

/// ID of the server that initialises the cluster. The others get their IDs when they join.
pub const BOOTSTRAP_SERVER: u64 = 1;
/// Maximum number of live tasks per server.
const TASKS_MAX: u64 = 2000;

/// Returns the Raft tuning of simulated servers. Timers are short, so that a run contains many elections and snapshots.
pub fn tuning() -> Tuning {
    Tuning {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(400),
        election_max: Duration::from_millis(800),
        snapshot_every: 40,
        keep_logs: 5,
        request_timeout: Duration::from_secs(2),
        io: IoMode::Inline,
        ..Tuning::default()
    }
}

/// Returns the facts that every server announces. They can be identical, because this network routes by server ID.
pub fn facts() -> ServerFacts {
    let text = || "server:1".to_owned();
    ServerFacts {
        name: text(),
        address: text(),
        api: text(),
        version: text(),
        level: LEVEL,
    }
}

/// A server, up or down. Its disk and clock outlive its process.
pub struct Server {
    pub id: u64,
    pub disk: MemDisk,
    pub clock: SimClock,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    incarnation: u64,
    hooks: Option<Arc<NodeHooks>>,
    process: Option<Process>,
    /// A fault is armed that may kill this process or prevent the next from starting.
    failure_expected: bool,
    refused: bool,
    retired: bool,
}

/// A running server process.
#[derive(Clone)]
pub struct Process {
    pub node: RaftNode<CoreMachine>,
    pub store: Store,
    pub leases: Arc<Leases<Link>>,
    pub hooks: Arc<NodeHooks>,
}

impl Server {
    pub fn new(world: &World, id: u64) -> Arc<Self> {
        let mut rng = Rng::new(world.seed, part::SERVERS + id * 10_000); // each incarnation uses one of the following numbers
        let clock = SimClock::new(
            world.start,
            rng.range(0..400) as i64 - 200,
            rng.range(0..20_000) as i64 - 10_000,
        );
        Arc::new(Self {
            id,
            disk: MemDisk::new(),
            clock,
            inner: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the process, if it is running.
    pub fn process(&self) -> Option<Process> {
        self.lock().process.clone()
    }

    /// Returns whether a process exists, including one that is still starting.
    pub fn is_up(&self) -> bool {
        self.lock().hooks.is_some()
    }

    pub fn hooks(&self) -> Option<Arc<NodeHooks>> {
        self.lock().hooks.clone()
    }

    /// Permanently shuts down a server that has left the cluster.
    pub fn retire(&self, world: &Arc<World>, why: &str) {
        let hooks = {
            let mut inner = self.lock();
            inner.retired = true;
            inner.hooks.clone()
        };
        if let Some(hooks) = hooks {
            hooks.kill(world, Crash::KeepAll, why);
        }
    }

    pub fn is_retired(&self) -> bool {
        self.lock().retired
    }

    /// Returns whether the server refused to start because its disk is corrupt.
    pub fn has_refused_to_start(&self) -> bool {
        self.lock().refused
    }

    /// Allows the server to exit or fail to start, until its next crash.
    pub fn expect_failure(&self) {
        self.lock().failure_expected = true;
    }

    /// Starts a process and returns immediately.
    pub fn start(self: &Arc<Self>, world: &Arc<World>) {
        let hooks = {
            let mut inner = self.lock();
            if inner.hooks.is_some() || inner.retired {
                return;
            }
            inner.incarnation += 1;
            let rng = Rng::new(
                world.seed,
                part::SERVERS + self.id * 10_000 + inner.incarnation,
            );
            let hooks = NodeHooks::new(world, self, inner.incarnation, rng);
            inner.hooks = Some(hooks.clone());
            hooks
        };
        world.log(format!("s{} starts", self.id));
        world.observe(&Event::Started { server: self.id });
        let server = self.clone();
        let world = world.clone();
        let (result_tx, started) = oneshot::channel();
        let inside = (self.clone(), world.clone(), hooks.clone());
        spawn_in(hooks.clone(), async move {
            let (server, world, hooks) = inside;
            let _ = result_tx.send(server.boot(&world, hooks).await);
        });
        tokio::spawn(async move {
            // An error means that the process crashed during startup. It may also have sent a result just before it
            // died.
            let Ok(result) = started.await else { return };
            if hooks.dead.load(Ordering::Relaxed) {
                return;
            }
            if let Err(reason) = result {
                let expected = server.lock().failure_expected;
                world.log(format!("s{} refuses to start: {reason}", server.id));
                world.observe(&Event::Refused {
                    server: server.id,
                    reason: &reason,
                    expected,
                });
                let damaged = world.checks(|c| c.model.server(server.id).damaged);
                server.lock().refused = damaged;
                hooks.kill(&world, Crash::KeepAll, "refused to start");
            }
        });
    }

    /// Starts the server's components in the same order as the control plane's `server.rs`, without the sockets.
    async fn boot(
        self: &Arc<Self>,
        world: &Arc<World>,
        hooks: Arc<NodeHooks>,
    ) -> Result<(), String> {
        let env = Env {
            clock: Arc::new(self.clock.clone()),
            entropy: Arc::new(SimEntropy::new(hooks.rng_for_env())),
            spawn: Arc::new(ServerSpawner(hooks.clone())),
        };
        let seen: Arc<dyn Observer> = Arc::new(ApplyObserver {
            world: Arc::downgrade(world),
            server: self.id,
            state: Mutex::default(),
        });
        let (machine, finish) = RaftConsensus::machine_with_observer(Some(seen));
        let config = RaftConfig {
            node_id: self.id,
            disk: hooks.disk(self),
            machine,
            tuning: tuning(),
            network: world.net.transport(self.id),
        };
        let node = RaftNode::start(config)
            .await
            .map_err(|e| format!("{:#}", anyhow::Error::new(e)))?;
        if self.id == BOOTSTRAP_SERVER && hooks.incarnation == 1 {
            node.initialize_single(&facts().address)
                .await
                .map_err(|e| e.to_string())?;
        }
        let own = ServerRegistration {
            server: self.id,
            facts: facts(),
            key_fingerprint: [0; 32],
            sole_voter: node.is_sole_voter().await,
        };
        let store = Store::new(Arc::new(finish(node.clone())), env);
        world.net.connect(node.clone(), hooks.clone());
        let leases: Arc<Leases<Link>> =
            Leases::new(store.clone(), Arc::default(), CancellationToken::new());
        leases.set_peers(Arc::new(node.clone()));
        node.set_handler(leases.handler());
        self.lock().process = Some(Process {
            node: node.clone(),
            store: store.clone(),
            leases: leases.clone(),
            hooks: hooks.clone(),
        });
        world.log(format!("s{} is up", self.id));
        // These tokens are never cancelled: a simulated server stops only by dying.
        spawn_in(
            hooks.clone(),
            driver::run(
                store.clone(),
                ReconcileTask::new(store.clone(), None),
                CancellationToken::new(),
            ),
        );
        spawn_in(
            hooks.clone(),
            driver::run(
                store.clone(),
                MembershipTask::new(node.clone()),
                CancellationToken::new(),
            ),
        );
        let server = self.clone();
        let seen = world.clone();
        spawn_in(hooks.clone(), async move {
            if self_registration::run(store, own, CancellationToken::new())
                .await
                .is_some()
            {
                server.retire(&seen, "has left");
            }
        });
        spawn_in(hooks.clone(), leases::expiry_loop(leases.clone()));
        spawn_in(hooks.clone(), leases::report_loop(leases));
        spawn_in(hooks.clone(), watch_leadership(world.clone(), node.clone()));
        let world = world.clone();
        let hooks = hooks.clone();
        let fatal = node.clone();
        spawn_in(hooks.clone(), async move {
            let reason = fatal.fatal().await;
            world.log(format!("s{} must stop: {reason}", fatal.id()));
            world.fatal(fatal.id(), &reason);
            // After a failed flush, the kernel may have dropped any of the dirty pages.
            let seed = world.now();
            hooks.kill(&world, Crash::Scattered { seed }, "exits");
        });
        Ok(())
    }
}

impl World {
    /// Handles a fatal error of a server. This is a violation unless a disk fault was injected.
    fn fatal(&self, server: u64, reason: &str) {
        let excused = self
            .server(server)
            .is_some_and(|s| s.lock().failure_expected);
        let damaged = self.checks(|c| c.model.server(server).damaged);
        if !excused && !damaged {
            self.log(format!("VIOLATION s{server} failed: {reason}"));
            self.checks(|c| {
                c.add(format!(
                    "fatal: server {server} failed without a fault of its disk: {reason}"
                ))
            });
        }
    }
}

async fn watch_leadership(world: Arc<World>, node: RaftNode<CoreMachine>) {
    let mut leadership = node.is_leader();
    loop {
        let is_leading = *leadership.borrow_and_update();
        world.disturb(node.id());
        if is_leading {
            let term = node.status().term;
            world.log(format!("s{} leads term {term}", node.id()));
            world.observe(&Event::BecameLeader {
                server: node.id(),
                term,
            });
        } else {
            world.observe(&Event::SteppedDown { server: node.id() });
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Spawns a server's tasks so that they die with it.
struct ServerSpawner(Arc<NodeHooks>);

impl Spawn for ServerSpawner {
    fn spawn(&self, _name: &'static str, task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>) {
        spawn_in(self.0.clone(), task);
    }
}

/// Returns the name of an enum variant without formatting its contents, which may be long.
fn variant_name(value: &impl fmt::Debug) -> String {
    struct Name(String);
    impl fmt::Write for Name {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let end = text.find([' ', '{', '(']);
            self.0.push_str(&text[..end.unwrap_or(text.len())]);
            if end.is_some() {
                Err(fmt::Error)
            } else {
                Ok(())
            }
        }
    }
    let mut name = Name(String::new());
    let _ = fmt::write(&mut name, format_args!("{value:?}")); // stops with an error at the end of the name
    name.0
}

/// Passes everything that a server applies to the invariants.
struct ApplyObserver {
    world: Weak<World>,
    server: u64,
    /// The state before the next proposal, with its log index and the number of proposals applied at that index.
    state: Mutex<(State, u64, usize)>,
}

impl Observer for ApplyObserver {
    fn applied(&self, index: u64, proposal: &Proposal, result: &ApplyResult, after: &State) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        let mut previous = self.state.lock();
        let n = if previous.1 == index { previous.2 } else { 0 };
        let command = match &proposal.command {
            Command::Audited { command, .. } => &**command,
            command => command,
        };
        world.log(format!(
            "s{} applies {index}.{n} {}: {}",
            self.server,
            variant_name(command),
            variant_name(result)
        ));
        world.observe(&Event::Applied {
            server: self.server,
            index,
            n,
            proposal,
            before: &previous.0,
            after,
        });
        if let Command::NodeDown { node } = command
            && previous.0.nodes.get(node).is_some_and(|node| node.up)
            && world.checks(|c| c.model.server(self.server).is_leader)
        {
            world.observe(&Event::NodeDown {
                node: *node,
                heard_by: world.heartbeat_witness(self.server, *node),
            });
        }
        *previous = (after.clone(), index, n + 1);
    }

    fn restored(&self, state: &State) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        world.log(format!("s{} restores {}", self.server, state.index));
        world.observe(&Event::Restored {
            server: self.server,
            state,
        });
        *self.state.lock() = (state.clone(), 0, 0);
    }
}

/// The simulator's control over one incarnation of a server.
pub struct NodeHooks {
    world: Weak<World>,
    server: Weak<Server>,
    id: u64,
    pub incarnation: u64,
    dead: Arc<AtomicBool>,
    state: Mutex<HookState>,
}

struct HookState {
    rng: Rng,
    tasks: Vec<AbortHandle>,
    paused: bool,
    waiting: Vec<Waker>,
    /// Number of task steps until the power fails, and which unsynced writes then survive.
    crash_after: Option<(u64, Crash)>,
    /// The unsynced writes that survive when the disk's armed power failure strikes.
    on_power_loss: Crash,
}

impl fmt::Debug for NodeHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeHooks({}, life {})", self.id, self.incarnation)
    }
}

impl NodeHooks {
    fn new(
        world: &Arc<World>,
        server: &Arc<Server>,
        incarnation_number: u64,
        rng: Rng,
    ) -> Arc<Self> {
        let state = HookState {
            rng,
            tasks: Vec::new(),
            paused: false,
            waiting: Vec::new(),
            crash_after: None,
            on_power_loss: Crash::LoseAll,
        };
        Arc::new(Self {
            world: Arc::downgrade(world),
            server: Arc::downgrade(server),
            id: server.id,
            incarnation: incarnation_number,
            dead: Arc::new(AtomicBool::new(false)),
            state: Mutex::new(state),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HookState> {
        self.state.lock()
    }

    fn rng_for_env(&self) -> Rng {
        let seed = self.lock().rng.u64();
        Rng::new(seed, self.id)
    }

    fn disk(self: &Arc<Self>, server: &Server) -> Arc<dyn Disk> {
        let hooks = self.clone();
        let on_power_loss = Arc::new(move || {
            if let Some(world) = hooks.world.upgrade() {
                let crash = hooks.lock().on_power_loss;
                hooks.kill(&world, crash, "loses power in the middle of a write");
            }
        });
        Arc::new(SimDisk::new(
            server.disk.clone(),
            self.dead.clone(),
            on_power_loss,
        ))
    }

    /// Kills this incarnation. None of its tasks takes another step, and `crash` decides which unsynced writes survive.
    pub fn kill(self: &Arc<Self>, world: &Arc<World>, crash: Crash, why: &str) {
        if self.dead.swap(true, Ordering::Relaxed) {
            return;
        }
        let Some(server) = self.server.upgrade() else {
            return;
        };
        let pending = server.disk.pending();
        server.disk.crash(crash);
        let (tasks, waiting) = {
            let mut state = self.lock();
            (
                std::mem::take(&mut state.tasks),
                std::mem::take(&mut state.waiting),
            )
        };
        for task in tasks {
            task.abort();
        }
        waiting.into_iter().for_each(Waker::wake);
        world.net.disconnect(self.id);
        world.forget_heartbeats(self.id);
        {
            let mut inner = server.lock();
            inner.hooks = None;
            inner.process = None;
            inner.failure_expected = false;
        }
        world.log(format!(
            "s{} {why} ({pending} writes unsynced, {crash:?})",
            self.id
        ));
        world.observe(&Event::Ended { server: self.id });
    }

    /// Arms a power failure after `steps` more task steps.
    pub fn crash_after(&self, steps: u64, crash: Crash) {
        self.lock().crash_after = Some((steps, crash));
    }

    /// Sets which writes survive when [`MemDisk::power_off_after`] strikes.
    pub fn on_power_loss(&self, crash: Crash) {
        self.lock().on_power_loss = crash;
    }

    /// Pauses or resumes all tasks.
    pub fn pause(&self, paused: bool) {
        if let Some(world) = self.world.upgrade() {
            world.disturb(self.id);
        }
        let waiting = {
            let mut state = self.lock();
            state.paused = paused;
            if paused {
                Vec::new()
            } else {
                std::mem::take(&mut state.waiting)
            }
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Hooks for NodeHooks {
    fn random(&self) -> u64 {
        self.lock().rng.u64()
    }

    fn spawned(&self, task: AbortHandle) {
        if self.dead.load(Ordering::Relaxed) {
            task.abort();
            return;
        }
        let size = {
            let mut state = self.lock();
            state.tasks.push(task);
            if !state.tasks.len().is_multiple_of(64) {
                return;
            }
            state.tasks.retain(|t| !t.is_finished());
            state.tasks.len() as u64
        };
        if let Some(world) = self.world.upgrade() {
            world.observe(&Event::Size {
                what: "tasks",
                server: self.id,
                size,
                bound: TASKS_MAX,
            });
        }
    }

    fn may_run(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.dead.load(Ordering::Relaxed) {
            return Poll::Pending; // aborted; the runtime is about to drop it
        }
        let due_crash = {
            let mut state = self.lock();
            if state.paused {
                state.waiting.push(cx.waker().clone());
                return Poll::Pending;
            }
            match &mut state.crash_after {
                Some((0, crash)) => Some(*crash),
                Some((remaining, _)) => {
                    *remaining -= 1;
                    None
                }
                None => None,
            }
        };
        let Some(crash) = due_crash else {
            return Poll::Ready(());
        };
        if let (Some(world), Some(server)) = (self.world.upgrade(), self.server.upgrade())
            && let Some(hooks) = server.hooks().filter(|h| h.incarnation == self.incarnation)
        {
            hooks.kill(&world, crash, "loses power between two steps");
        }
        Poll::Pending
    }

    fn disk_delay(&self) -> Duration {
        let Some(world) = self.world.upgrade() else {
            return Duration::ZERO;
        };
        let mut state = self.lock();
        let slow = !world.is_healed() && state.rng.chance(2.0);
        Duration::from_micros(if slow {
            state.rng.range(20_000..200_000)
        } else {
            state.rng.range(200..3_000)
        })
    }

    fn on_store_event(&self, event: StoreEvent) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        if self.dead.load(Ordering::Relaxed) {
            return;
        }
        world.log(format!("s{} {}", self.id, describe_store_event(&event)));
        world.observe(&Event::Stored {
            server: self.id,
            what: &event,
        });
    }
}

fn describe_store_event(event: &StoreEvent) -> String {
    match event {
        StoreEvent::Opened {
            vote,
            purged,
            entries,
            committed,
            snapshot,
        } => format!(
            "opened: vote {vote:?}, purged {:?}, entries {:?}..{:?}, committed {:?}, snapshot {:?}",
            purged.as_ref().map(|p| p.index),
            entries.first().map(|e| e.index),
            entries.last().map(|e| (e.index, e.leader)),
            committed.as_ref().map(|c| c.index),
            snapshot.as_ref().map(|s| s.index)
        ),
        StoreEvent::Vote(term, candidate, granted) => {
            format!("vote T{term}-N{candidate} {granted}")
        }
        StoreEvent::Appended(entries) => format!(
            "appended {:?}",
            entries
                .iter()
                .map(|e| (e.index, e.leader))
                .collect::<Vec<_>>()
        ),
        StoreEvent::Truncating(from) => format!("truncates from {from}"),
        StoreEvent::Purging(upto) => format!("purges to {}", upto.index),
        StoreEvent::Committed(upto) => format!("committed {}", upto.index),
        StoreEvent::Snapshot { last, installed } => format!(
            "snapshot {} {}",
            last.index,
            if *installed { "installed" } else { "built" }
        ),
    }
}

/// Returns the server's monotonic time.
pub fn monotonic(server: &Server) -> Duration {
    server.clock.monotonic()
}
