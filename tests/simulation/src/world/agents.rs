//! Simulated hosts. They run the agent's real logic (the allocation state machine and the diff of desired against held
//! allocations) over processes that are only timers.
//!
//! An agent connects to any server, and switches to another when that one rejects it or does not respond. Node liveness
//! is tracked by the real lease code (`gateway/leases`). The gateway's session handling around it is reimplemented here
//! without QUIC.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use optimus_agent::alloc::machine::{
    Action, Event as Happened, Machine, Now, Policy, State as CopyState,
};
use optimus_agent::alloc::status::describe;
use optimus_agent::manager::reconcile::{HeldState, Step, diff};
use optimus_common::env::Clock;
use optimus_common::protocol::{AllocStatus, Blob, DesiredAlloc, NodeFingerprint, Phase};
use optimus_common::reason::Exit;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{Resources, WorkloadSpec};
use optimus_common::{AllocId, Bytes, Millicores, NodeId, Reason, Span};
use optimus_control_plane::gateway::sessions::{AgentConnection, Session};
use optimus_control_plane::gateway::{HEARTBEAT, LEASE};
use optimus_core::reconciler::{desired_allocs, encode_desired};
use optimus_core::state::{ApplyResult, Command, SecretKey, SecretVersion};
use optimus_raft::runtime::spawn_in;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::World;
use super::server::{Process, Server};
use crate::clock::SimClock;
use crate::entropy::Rng;
use crate::invariants::Event;

/// Response timeout for the first call to a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Response timeout on an established connection. QUIC retransmits lost packets, so the connection is dropped only
/// after several timeouts in a row.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
const UNANSWERED_MAX: u32 = 2;

/// Runs a request on a server's process over the simulated network. `None` means that no response arrived; the request
/// may still have taken effect.
pub async fn call_server<T, F>(
    world: &Arc<World>,
    server: &Arc<Server>,
    time_limit: Duration,
    request: impl FnOnce(Process) -> F,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let work = async {
        let (lost, delay) = world.net.sample_delivery();
        sleep(delay).await;
        if lost {
            std::future::pending::<()>().await;
        }
        let process = server.process()?;
        let hooks = process.hooks.clone();
        let (done, response) = tokio::sync::oneshot::channel();
        let pending_request = request(process);
        spawn_in(hooks, async move {
            let _ = done.send(pending_request.await);
        });
        let response = response.await.ok()?;
        let (lost, delay) = world.net.sample_delivery();
        sleep(delay).await;
        if lost {
            std::future::pending().await
        } else {
            Some(response)
        }
    };
    timeout(time_limit, work).await.ok().flatten()
}

/// The connection between an agent and a server, open until either side closes it.
#[derive(Clone, Default)]
pub struct Link(Arc<AtomicBool>);

impl AgentConnection for Link {
    fn disconnect(&self, _: u32, _: &str) {
        self.0.store(true, Ordering::Relaxed);
    }
    fn is_closed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
    fn address(&self) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 2], 1))
    }
}

/// Mirrors how `gateway/session.rs` handles a message from an agent. On first contact, the node is marked up and gets a
/// session. `None` means that the agent is rejected.
async fn accept_agent(process: &Process, host: &Arc<Host>, link: &Link) -> Option<()> {
    let Process {
        store,
        leases,
        hooks,
        ..
    } = process;
    let clock = &store.env.clock;
    leases.serving_since(clock.monotonic(), &store.status())?;
    if link.is_closed() {
        return None;
    }
    if let Some(session) = leases
        .sessions
        .get(host.node)
        .filter(|session| Arc::ptr_eq(&session.connection.0, &link.0))
    {
        session.heard.touch(clock.monotonic());
        return Some(());
    }
    let is_up = store.state().nodes.get(&host.node)?.up;
    if !is_up {
        store.propose(host.node_up_command()).await.ok()?;
        if link.is_closed() {
            return None; // the agent gave up waiting
        }
    }
    let now = clock.monotonic();
    let session = leases.sessions.register(host.node, link.clone(), now);
    leases.session_opened(host.node, now);
    spawn_in(
        hooks.clone(),
        run_session(process.clone(), host.clone(), session),
    );
    Some(())
}

/// Mirrors the heartbeat loop of `gateway/session.rs`, until the session ends.
async fn run_session(process: Process, host: Arc<Host>, session: Session<Link>) {
    let Process { store, leases, .. } = &process;
    let clock = &store.env.clock;
    loop {
        clock.sleep(HEARTBEAT).await;
        let now = clock.monotonic();
        let is_silent = now.saturating_sub(session.heard.at()) > LEASE;
        if is_silent
            || session.connection.is_closed()
            || leases.serving_since(now, &store.status()).is_none()
        {
            break;
        }
        let is_up = store
            .state()
            .nodes
            .get(&host.node)
            .is_some_and(|node| node.up);
        if !is_up {
            // The node was declared down just as it reconnected.
            let _ = timeout(HEARTBEAT, store.propose(host.node_up_command())).await;
        }
    }
    session.connection.disconnect(0, "");
    leases.sessions.unregister(host.node, &session);
    leases.session_closed();
}

/// One simulated machine with an agent.
pub struct Host {
    pub node: NodeId,
    pub name: String,
    clock: SimClock,
    inner: Mutex<Inner>,
}

struct Inner {
    rng: Rng,
    allocs: BTreeMap<AllocId, SimAlloc>,
    /// Generation of the current desired set.
    generation: u64,
    specs: SpecCache,
    gone: Vec<AllocId>,
    cut_off: bool,
    connected: Option<ServerConnection>,
}

/// Cache of the specs in the desired set, both encoded and decoded.
#[derive(Default)]
struct SpecCache(BTreeMap<AllocId, (Blob, WorkloadSpec)>);

impl SpecCache {
    /// Returns the spec of an allocation. Specs are resent constantly, so one is decoded only when it changes.
    fn read(&mut self, alloc: &DesiredAlloc) -> Option<&WorkloadSpec> {
        if self
            .0
            .get(&alloc.id)
            .is_none_or(|(sent, _)| *sent != alloc.spec)
        {
            self.0.remove(&alloc.id);
            self.0
                .insert(alloc.id, (alloc.spec.clone(), alloc.spec().ok()?));
        }
        self.0.get(&alloc.id).map(|(_, spec)| spec)
    }
}

/// An agent's current server connection.
#[derive(Clone)]
struct ServerConnection {
    server: u64,
    link: Link,
    /// Consecutive requests without a response.
    unanswered: u32,
}

/// An allocation on a simulated host.
struct SimAlloc {
    machine: Machine,
    policy: Policy,
    ports: Vec<u16>,
    stopping: bool,
    attempt: u32,
    /// The attempt whose process is running.
    running_attempt: Option<u32>,
    due: Vec<(Duration, Happened)>,
    /// The applied limits and the desired limits.
    limits: (Resources, Resources),
    status: AllocStatus,
    /// Newest status sequence number that the control plane has acknowledged.
    acked_seq: u64,
}

impl Host {
    pub fn new(world: &World, number: u64, rng: Rng) -> Arc<Self> {
        let clock = SimClock::new(
            world.start,
            number as i64 * 130 - 300,
            number as i64 * 2000 - 5000,
        );
        let sim_allocs = BTreeMap::new();
        let specs = SpecCache::default();
        let inner = Inner {
            rng,
            allocs: sim_allocs,
            generation: 0,
            specs,
            gone: Vec::new(),
            cut_off: false,
            connected: None,
        };
        let node = NodeId(uuid::Uuid::from_u128(0x100 + u128::from(number)));
        Arc::new(Self {
            node,
            name: format!("host-{number}"),
            clock,
            inner: Mutex::new(inner),
        })
    }

    pub fn facts(&self) -> NodeFingerprint {
        NodeFingerprint {
            name: self.name.clone(),
            cpu: Millicores(4000),
            memory: Bytes(2 << 30),
            drivers: vec!["process".into()],
            ports: (20_000, 20_011), // a small range, so that ports are reused quickly
            address: "127.0.0.1".into(),
            ..NodeFingerprint::default()
        }
    }

    fn node_up_command(&self) -> Command {
        Command::NodeUp {
            node: self.node,
            facts: self.facts(),
        }
    }

    /// Disconnects the agent from all servers, or reconnects it.
    pub fn cut_off(&self, cut: bool) {
        self.inner.lock().cut_off = cut;
    }

    /// Returns the allocations whose process is running.
    pub fn running(&self) -> Vec<AllocId> {
        self.inner
            .lock()
            .allocs
            .iter()
            .filter(|(_, c)| c.running_attempt.is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    fn time(&self) -> Now {
        Now {
            wall: self.clock.now(),
            mono: self.clock.monotonic(),
        }
    }

    /// Simulates an instant power cycle: all processes die, and the agent restarts its allocations.
    pub fn power_cycle(&self, world: &World) {
        let now = self.time();
        let mut inner = self.inner.lock();
        if let Some(connected) = inner.connected.take() {
            connected.link.disconnect(0, "");
        }
        let Inner {
            allocs: sim_allocs,
            rng,
            ..
        } = &mut *inner;
        for (id, sim_alloc) in sim_allocs.iter_mut() {
            if sim_alloc.running_attempt.take().is_some() {
                world.observe(&Event::Process {
                    node: self.node,
                    alloc: *id,
                    ports: &sim_alloc.ports,
                    runs: false,
                });
            }
            sim_alloc.due.clear();
            if sim_alloc.machine.is_final() {
                continue;
            }
            sim_alloc.machine =
                Machine::new(sim_alloc.policy.clone(), sim_alloc.machine.restart_streak());
            let event = if sim_alloc.stopping {
                Happened::StopRequested
            } else {
                Happened::Launch {
                    attempt: sim_alloc.attempt + 1,
                }
            };
            sim_alloc.handle_event(event, now, rng, world.is_healed());
        }
    }

    /// Delivers the events that are due to every allocation.
    fn tick(&self, world: &World) {
        let now = self.time();
        let mut inner = self.inner.lock();
        let Inner {
            allocs: sim_allocs,
            rng,
            ..
        } = &mut *inner;
        let healed = world.is_healed();
        // Deliver exits first, so that a process has released its port when another starts at the same instant.
        for exits_only in [true, false] {
            for (id, sim_alloc) in sim_allocs.iter_mut() {
                let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut sim_alloc.due)
                    .into_iter()
                    .partition(|(at, e)| {
                        *at <= now.mono && matches!(e, Happened::Ended { .. }) == exits_only
                    });
                sim_alloc.due = later;
                for (_, event) in due {
                    match &event {
                        Happened::Ended { attempt, .. }
                            if sim_alloc.running_attempt != Some(*attempt) =>
                        {
                            continue;
                        }
                        Happened::Ended { .. } => {
                            sim_alloc.running_attempt = None;
                            world.observe(&Event::Process {
                                node: self.node,
                                alloc: *id,
                                ports: &sim_alloc.ports,
                                runs: false,
                            });
                        }
                        Happened::Started { attempt }
                            if sim_alloc.machine.live_attempt() == Some(*attempt)
                                && sim_alloc.running_attempt.is_none() =>
                        {
                            sim_alloc.running_attempt = Some(*attempt);
                            if sim_alloc.policy.run_once {
                                let code = i32::from(!healed && rng.chance(15.0));
                                let exit = Exit {
                                    code: Some(code),
                                    signal: None,
                                    oom: None,
                                    at: now.wall,
                                    ran_for: Span(10),
                                };
                                let ended = Happened::Ended {
                                    attempt: *attempt,
                                    reason: Reason::Exited { exit },
                                    jitter: 0.5,
                                };
                                sim_alloc.due.push((
                                    now.mono + Duration::from_millis(rng.range(10..1500)),
                                    ended,
                                ));
                            }
                            world.observe(&Event::Process {
                                node: self.node,
                                alloc: *id,
                                ports: &sim_alloc.ports,
                                runs: true,
                            });
                        }
                        Happened::Started { .. } => continue,
                        _ => {}
                    }
                    sim_alloc.handle_event(event, now, rng, healed);
                }
                // The kernel may reject new limits now and accept them later.
                if !exits_only
                    && sim_alloc.limits.0 != sim_alloc.limits.1
                    && (healed || rng.chance(20.0))
                {
                    sim_alloc.limits.0 = sim_alloc.limits.1;
                    sim_alloc.update_status(now);
                }
                if !exits_only
                    && sim_alloc
                        .machine
                        .deadline()
                        .is_some_and(|at| at <= now.mono)
                {
                    sim_alloc.handle_event(Happened::Tick, now, rng, healed);
                }
            }
        }
    }

    /// Applies a desired set, unless it is older than the current one.
    fn apply_desired_set(&self, world: &World, generation: u64, allocs: &[DesiredAlloc]) {
        let now = self.time();
        let mut inner = self.inner.lock();
        let Inner {
            allocs: sim_allocs,
            rng,
            generation: current_generation,
            specs,
            gone,
            ..
        } = &mut *inner;
        if generation < *current_generation {
            world.mark_reached("older desired set refused");
            return;
        }
        *current_generation = generation;
        let healed = world.is_healed();
        let wanted: BTreeMap<AllocId, bool> = allocs.iter().map(|a| (a.id, a.run)).collect();
        let states = sim_allocs
            .iter()
            .map(|(id, c)| {
                (
                    *id,
                    HeldState {
                        stopping: c.stopping,
                        ended: c.machine.is_final(),
                    },
                )
            })
            .collect();
        specs.0.retain(|id, _| wanted.contains_key(id));
        for alloc in allocs {
            let Some(spec) = specs.read(alloc) else {
                continue;
            };
            for (name, value) in &spec.secret_values {
                world.observe(&Event::Secret {
                    node: self.node,
                    generation,
                    name,
                    value: value.reveal(),
                });
            }
            if let Some(sim_alloc) = sim_allocs.get_mut(&alloc.id) {
                sim_alloc.limits.1 = spec.resources;
            }
        }
        for step in diff(&wanted, &states) {
            match step {
                Step::Adopt { alloc, run } => {
                    let Some(desired) = allocs.iter().find(|a| a.id == alloc) else {
                        continue;
                    };
                    let Some(spec) = specs.read(desired) else {
                        continue;
                    };
                    let policy = Policy::from_spec(spec);
                    let mut sim_alloc = SimAlloc {
                        machine: Machine::new(policy.clone(), 0),
                        policy,
                        ports: desired.ports.iter().map(|(_, port)| *port).collect(),
                        stopping: !run,
                        attempt: 0,
                        running_attempt: None,
                        due: Vec::new(),
                        limits: (spec.resources, spec.resources),
                        status: AllocStatus::unknown(alloc),
                        acked_seq: 0,
                    };
                    sim_alloc.handle_event(
                        if run {
                            Happened::Launch { attempt: 1 }
                        } else {
                            Happened::StopRequested
                        },
                        now,
                        rng,
                        healed,
                    );
                    sim_allocs.insert(alloc, sim_alloc);
                }
                Step::Stop(alloc) => {
                    world.observe(&Event::Stopped {
                        node: self.node,
                        alloc,
                        generation,
                    });
                    if let Some(sim_alloc) = sim_allocs.get_mut(&alloc) {
                        sim_alloc.stopping = true;
                        sim_alloc.handle_event(Happened::StopRequested, now, rng, healed);
                    }
                }
                Step::Forget(alloc) => {
                    sim_allocs.remove(&alloc);
                    gone.push(alloc);
                }
            }
        }
    }

    fn pending_reports(&self) -> (Vec<AllocStatus>, Vec<AllocId>) {
        let inner = self.inner.lock();
        (
            inner
                .allocs
                .values()
                .filter(|c| c.status.seq > c.acked_seq)
                .map(|c| c.status.clone())
                .collect(),
            inner.gone.clone(),
        )
    }

    fn acknowledge(&self, statuses: &[AllocStatus], gone: &[AllocId]) {
        let mut inner = self.inner.lock();
        for status in statuses {
            if let Some(sim_alloc) = inner.allocs.get_mut(&status.id) {
                sim_alloc.acked_seq = sim_alloc.acked_seq.max(status.seq);
            }
        }
        inner.gone.retain(|id| !gone.contains(id));
    }

    /// The agent's main loop.
    pub async fn run(self: Arc<Self>, world: Arc<World>) {
        while !world.is_done() {
            let (pause, cut_off) = {
                let mut inner = self.inner.lock();
                (
                    Duration::from_millis(inner.rng.range(80..250)),
                    inner.cut_off,
                )
            };
            sleep(pause).await;
            self.tick(&world);
            if !cut_off {
                self.sync_with_server(&world).await;
            }
        }
    }

    /// Fetches the desired set from the connected server and reports status changes to it.
    async fn sync_with_server(self: &Arc<Self>, world: &Arc<World>) {
        let servers = world.servers();
        let existing = self.inner.lock().connected.clone();
        let time_limit = if existing.is_some() {
            RESPONSE_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        };
        let new_connection = || {
            let server = self.inner.lock().rng.pick(&servers)?.id;
            Some(ServerConnection {
                server,
                link: Link::default(),
                unanswered: UNANSWERED_MAX,
            })
        };
        let Some(ServerConnection {
            server: id,
            link,
            unanswered,
        }) = existing.or_else(new_connection)
        else {
            return;
        };
        let Some(server) = world.server(id) else {
            return;
        };
        let host = self.clone();
        let server_link = link.clone();
        let server_world = world.clone();
        let response = call_server(world, &server, time_limit, move |process| async move {
            accept_agent(&process, &host, &server_link).await?;
            server_world.record_heartbeat(id, host.node);
            let state = process.store.state();
            // Simulated servers have no root key, so "sealed" values are plain text.
            let open = |_: &SecretKey, version: &SecretVersion| {
                SecretValue::new(String::from_utf8_lossy(&version.sealed).into_owned()).ok()
            };
            Some((
                state.index,
                encode_desired(&state, desired_allocs(&state, host.node), &open)?,
            ))
        });
        let (connected, desired_set) = match response.await {
            Some(Some(desired_set)) => (
                Some(ServerConnection {
                    server: id,
                    link,
                    unanswered: 0,
                }),
                Some(desired_set),
            ),
            None if unanswered < UNANSWERED_MAX => (
                Some(ServerConnection {
                    server: id,
                    link,
                    unanswered: unanswered + 1,
                }),
                None,
            ),
            _ => {
                link.disconnect(0, "");
                (None, None)
            }
        };
        self.inner.lock().connected = connected;
        let Some((generation, allocs)) = desired_set else {
            return;
        };
        self.apply_desired_set(world, generation, &allocs);
        self.report(world, &server).await;
    }

    /// Reports status changes. The timeout is short, because heartbeats must continue; an unacknowledged report is sent
    /// again.
    async fn report(self: &Arc<Self>, world: &Arc<World>, server: &Arc<Server>) {
        let confused = !world.is_healed() && self.inner.lock().rng.chance(0.5);
        let (statuses, gone) = self.pending_reports();
        if statuses.is_empty() && gone.is_empty() && !confused {
            return;
        }
        let node = self.node;
        let report = statuses.clone();
        let ended = gone.clone();
        let accepted = call_server(world, server, HEARTBEAT, move |process| async move {
            let store = &process.store;
            let state = process.store.state();
            // A cloned or confused machine reports on allocations that are not its own.
            if let Some(other) = state
                .allocs
                .values()
                .find(|a| a.node != node && !a.has_ended())
                .filter(|_| confused)
            {
                let seq = other.status.as_ref().map_or(1, |s| s.seq + 1);
                let foreign = AllocStatus {
                    seq,
                    phase: Phase::Failed,
                    ..AllocStatus::unknown(other.id)
                };
                let _ = store
                    .propose(Command::Report {
                        node,
                        statuses: vec![foreign],
                        gone: vec![other.id],
                    })
                    .await;
            }
            let done = store
                .propose(Command::Report {
                    node,
                    statuses: report,
                    gone: ended,
                })
                .await;
            matches!(done, Ok(applied) if !matches!(applied, ApplyResult::Refused(_)))
        });
        if accepted.await == Some(true) {
            self.acknowledge(&statuses, &gone);
        }
    }
}

impl SimAlloc {
    /// Feeds an event to the real state machine and simulates the actions it returns.
    fn handle_event(&mut self, event: Happened, now: Now, rng: &mut Rng, healed: bool) {
        // The state machine rejects events from a run it has abandoned. The agent's worker drops them too.
        let Ok(actions) = self.machine.handle(event, now) else {
            return;
        };
        for action in actions {
            let jitter = 0.5;
            let exit = |code| Exit {
                code: Some(code),
                signal: None,
                oom: None,
                at: now.wall,
                ran_for: Span(10),
            };
            let after = |ms| now.mono + Duration::from_millis(ms);
            match action {
                Action::Start { attempt } => {
                    self.attempt = attempt;
                    let up = after(rng.range(20..400));
                    if !healed && rng.chance(4.0) {
                        let reason = Reason::StartFailed {
                            step: "start the process".into(),
                            error: "simulated".into(),
                        };
                        self.due.push((
                            up,
                            Happened::StartFailed {
                                attempt,
                                reason,
                                elsewhere: rng.chance(50.0),
                                jitter,
                            },
                        ));
                    } else {
                        self.due.push((up, Happened::Started { attempt }));
                        if !healed && rng.chance(8.0) {
                            let end = up + Duration::from_millis(rng.range(10..8000));
                            self.due.push((
                                end,
                                Happened::Ended {
                                    attempt,
                                    reason: Reason::Exited { exit: exit(1) },
                                    jitter,
                                },
                            ));
                        }
                    }
                }
                Action::Stop { attempt } => {
                    let took = after(rng.range(5..600));
                    self.due.push((
                        took,
                        Happened::Ended {
                            attempt,
                            reason: Reason::Exited { exit: exit(0) },
                            jitter,
                        },
                    ));
                }
                Action::Kill { attempt } => {
                    self.due.push((
                        after(5),
                        Happened::Ended {
                            attempt,
                            reason: Reason::Exited { exit: exit(0) },
                            jitter,
                        },
                    ));
                }
            }
        }
        self.update_status(now);
    }

    /// Updates the status that is reported to the control plane, if it has changed.
    fn update_status(&mut self, now: Now) {
        let (phase, reason) = describe(self.machine.state(), None);
        let ready = matches!(self.machine.state(), CopyState::Running { .. });
        let restarts = self.attempt.saturating_sub(1);
        let limits = Some(self.limits.0);
        let previous = (
            self.status.phase,
            self.status.ready,
            self.status.restarts,
            self.status.limits,
        );
        if previous != (phase, ready, restarts, limits) || self.status.seq == 0 {
            self.status.seq += 1;
            self.status.limits = limits;
            self.status.started_at = if phase == Phase::Running {
                self.status.started_at.or(Some(now.wall))
            } else {
                None
            };
            self.status.phase = phase;
            self.status.ready = ready;
            self.status.reason = reason;
            self.status.restarts = restarts;
        }
    }
}
