//! Fixtures for the link tests: a server gateway on loopback over a store without Raft, and an agent with fake
//! workloads.

use std::collections::VecDeque;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use optimus_agent::link::handler::{
    AllocHandler, ConnectionListener, FactsHandler, Handlers, LeaseHandler, LogHandler,
    OlderGeneration,
};
use optimus_agent::link::{AgentIdentity, Link, LinkStatus};
use optimus_agent::logs::LogError;
use optimus_agent::network::ServerLink;
use optimus_common::env::{Clock, Env};
use optimus_common::join_token::Role;
use optimus_common::protocol::{
    AllocStatus, Blob, DesiredSetFrame, LogChunk, LogLine, LogRequest, NodeFingerprint, Phase,
    Report,
};
use optimus_common::{AllocId, Millicores, Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_control_plane::gateway::{Gateway, GatewayConfig};
use optimus_control_plane::identity::admin_token::AdminToken;
use optimus_control_plane::identity::join_tokens::JoinTokens;
use optimus_control_plane::identity::{Identity, ServerNames};
use optimus_control_plane::store::{Consensus, ConsensusStatus, ProposeError, Store};
use optimus_core::state::{Alloc, ApplyResult, Proposal, Release, State};
use optimus_host::clock::HostClock;
use optimus_host::env::HostEnv;
pub use optimus_test_support::until;
use optimus_tests::sim_agents::unsupported::Unsupported;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Timeout of every wait in these tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Measures elapsed time minus the time this thread waited for a CPU, because other programs may be using all of them.
pub struct Stopwatch {
    began: Instant,
    waited: Duration,
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch {
            began: Instant::now(),
            waited: Stopwatch::run_queue_time(),
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.began
            .elapsed()
            .saturating_sub(Stopwatch::run_queue_time().saturating_sub(self.waited))
    }

    /// The total time this thread has been runnable but not running.
    fn run_queue_time() -> Duration {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        Duration::from_nanos(
            text.split(' ')
                .nth(1)
                .and_then(|nanos| nanos.parse().ok())
                .unwrap_or(0),
        )
    }
}

/// The real clock with an offset on the wall-clock time.
pub struct ShiftedClock(AtomicI64);

impl Clock for ShiftedClock {
    fn now(&self) -> Timestamp {
        Timestamp(
            HostClock
                .now()
                .0
                .saturating_add_signed(self.0.load(Ordering::Relaxed)),
        )
    }
    fn monotonic(&self) -> Duration {
        HostClock.monotonic()
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        HostClock.sleep(duration)
    }
}

/// An environment whose wall clock the test can shift.
#[derive(Clone)]
pub struct TestEnv {
    pub env: Env,
    clock: Arc<ShiftedClock>,
}

impl TestEnv {
    pub fn new() -> Self {
        let clock = Arc::new(ShiftedClock(AtomicI64::new(0)));
        TestEnv {
            env: Env {
                clock: clock.clone(),
                ..HostEnv::new()
            },
            clock,
        }
    }
    /// Shifts the wall clock by a signed number of milliseconds.
    pub fn shift(&self, by: i64) {
        self.clock.0.fetch_add(by, Ordering::Relaxed);
    }
    pub fn advance(&self, by: Span) {
        self.clock.0.fetch_add(by.0 as i64, Ordering::Relaxed);
    }
}

pub const HOUR: Span = Span(3_600_000);

/// A single-server store without a log. It provides the part of consensus that the gateway needs, under the test's
/// control.
pub struct TestStore {
    state: Mutex<State>,
    applied: watch::Sender<u64>,
    leader: AtomicBool,
    /// Whether linearizable reads succeed. A partitioned leader has no quorum, but still considers itself the leader.
    pub has_quorum: AtomicBool,
    pub proposals: AtomicU64,
}

impl TestStore {
    pub fn new() -> Arc<Self> {
        let store = TestStore {
            state: Mutex::default(),
            applied: watch::Sender::new(0),
            leader: AtomicBool::new(true),
            has_quorum: AtomicBool::new(true),
            proposals: AtomicU64::new(0),
        };
        Arc::new(store)
    }
    pub fn lead(&self, is_leader: bool) {
        self.leader.store(is_leader, Ordering::Relaxed);
    }
    /// Modifies the state directly and advances the index, as a command would.
    pub fn edit(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        state.reindex();
        state.index += 1;
        self.applied.send_replace(state.index);
    }
    pub fn now(&self) -> State {
        self.state.lock().clone()
    }
    pub fn status_of(&self, alloc: AllocId) -> Option<Arc<AllocStatus>> {
        self.now().allocs.get(&alloc)?.status.clone()
    }
    pub fn is_up(&self, node: NodeId) -> bool {
        self.now().nodes.get(&node).is_some_and(|n| n.up)
    }
    /// Places an allocation on a node.
    pub fn place(&self, node: NodeId) -> AllocId {
        let id = AllocId(HostEnv::new().new_id());
        self.edit(|state| {
            let name = |n: &str| Name::new(n).unwrap();
            let key = WorkloadKey {
                project: name("shop"),
                environment: name("prod"),
                workload: name("web"),
            };
            let spec = Arc::new(super::spec());
            let release = Release {
                is_from_compose: false,
                key: key.clone(),
                number: 1,
                spec,
                source: None,
                created_at: Timestamp(1),
                force_restart: false,
                secrets: Default::default(),
                held: false,
                origin: None,
                commit: None,
                overrides: None,
            };
            state.releases.insert((key.clone(), 1), Arc::new(release));
            let alloc = Alloc {
                id,
                key,
                index: 0,
                release: 1,
                node,
                ports: vec![],
                devices: vec![],
                run: true,
                stop_reason: None,
                created_at: Timestamp(1),
                status: None,
                migrate: false,
                draining_since: None,
                unrouted_at: None,
                one_off: None,
            };
            state.allocs.insert(id, Arc::new(alloc));
        });
        id
    }
}

impl TestStore {
    /// Applies a proposal as a leader would.
    pub fn commit(&self, proposal: Proposal) -> ApplyResult {
        let mut state = self.state.lock();
        let index = state.index + 1;
        let result = state.apply(index, proposal);
        self.applied.send_replace(index);
        result
    }
}

impl TestStore {
    /// Raises the version of a new cluster, as a server does before it serves.
    pub fn finish_bootstrap(&self) {
        if self.now().cluster_version() == 1 {
            self.edit(|state| state.cluster.as_mut().unwrap().version = optimus_core::state::LEVEL);
        }
    }
}

impl Consensus for TestStore {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        self.proposals.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            tokio::task::yield_now().await;
            if !self.leader.load(Ordering::Relaxed) {
                return Err(ProposeError::NoLeader {
                    retry_after: Span::millis(10),
                });
            }
            Ok(self.commit(proposal))
        })
    }
    fn state(&self) -> Arc<State> {
        Arc::new(self.now())
    }
    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }
    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        let no_leader = ProposeError::NoLeader {
            retry_after: Span::millis(10),
        };
        let has_quorum = self.has_quorum.load(Ordering::Relaxed);
        Box::pin(std::future::ready(
            has_quorum.then_some(()).ok_or(no_leader),
        ))
    }
    fn status(&self) -> ConsensusStatus {
        ConsensusStatus {
            server: 1,
            is_leader: self.leader.load(Ordering::Relaxed),
            voters: 1,
            ..ConsensusStatus::default()
        }
    }
}

/// A server's gateway, with its store and identity.
pub struct Server {
    pub store: Arc<TestStore>,
    pub gateway: Arc<Gateway>,
    pub identity: Arc<Identity>,
    pub address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    pub async fn start(test: &TestEnv, dir: &Path) -> Self {
        Self::start_on(test, dir, TestStore::new(), "127.0.0.1:0".parse().unwrap()).await
    }

    /// Starts or restarts a server on the given address and store.
    pub async fn start_on(
        test: &TestEnv,
        dir: &Path,
        store: Arc<TestStore>,
        listen: SocketAddr,
    ) -> Self {
        let handle = Store::new(store.clone(), test.env.clone());
        let names = ServerNames {
            server: 1,
            names: vec![],
        };
        let identity = Identity::bootstrap(dir, &handle, &names).await.unwrap();
        store.finish_bootstrap();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let gateway = loop {
            let config = GatewayConfig {
                allow_hosts: vec![],
                listen,
                advertise: vec![],
                admin: AdminToken::generate(&*test.env.entropy),
            };
            match Gateway::bind(handle.clone(), identity.clone(), config) {
                Ok(gateway) => break gateway,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        let stop = CancellationToken::new();
        let address = gateway.local_addr();
        let task = tokio::spawn({
            let gateway = gateway.clone();
            let stop = stop.clone();
            async move { gateway.run(stop).await }
        });
        Server {
            store,
            gateway,
            identity,
            address,
            stop,
            task,
        }
    }

    pub async fn token(&self, uses: u32) -> String {
        self.gateway
            .create(Role::Agent, HOUR, uses)
            .await
            .unwrap()
            .token
    }

    /// Stops the server, advances the clock by `off`, and restarts it on the same address and store.
    pub async fn restart_after(self, test: &TestEnv, dir: &Path, off: Span) -> Self {
        let address = self.address;
        let store = self.stop().await;
        test.advance(off);
        Self::start_on(test, dir, store, address).await
    }

    /// Stops the server and frees its port. Returns the store for a restart.
    pub async fn stop(self) -> Arc<TestStore> {
        self.stop.cancel();
        self.task.await.unwrap();
        self.store
    }
}

/// A fake agent backend that records the desired sets it receives and reports the statuses a test gives it.
#[derive(Default)]
pub struct FakeWorkloads {
    /// The host's CPU in millicores. `cpu_reported` is the value last reported.
    pub cpu: watch::Sender<u32>,
    cpu_reported: AtomicU32,
    /// The host's boot id. `exclusive` is whether the host runs exclusive replicas.
    boot_id: String,
    exclusive: bool,
    /// The grant time and expiry of each lease.
    pub leases: Mutex<Vec<(Duration, Duration)>>,
    /// Each log request that is following holds a clone.
    pub log_followers: Arc<()>,
    /// The number of sessions so far.
    pub sessions: AtomicU64,
    pub accepted: Mutex<Vec<DesiredSetFrame>>,
    pub generation: AtomicU64,
    pub refused: AtomicU64,
    pub full_statuses: Mutex<Vec<AllocStatus>>,
    queue: Mutex<VecDeque<AllocStatus>>,
    wake: Notify,
    /// The one allocation that has logs, and its number of lines.
    pub lines: Mutex<Option<(AllocId, u32)>>,
    pub lines_sent: AtomicU64,
}

impl FakeWorkloads {
    /// Creates the backend of a host that has the given boot id and runs exclusive replicas.
    pub fn exclusive(boot_id: &str) -> Arc<Self> {
        Arc::new(FakeWorkloads {
            boot_id: boot_id.to_owned(),
            exclusive: true,
            ..FakeWorkloads::default()
        })
    }
    pub fn report(&self, status: AllocStatus) {
        self.queue.lock().push_back(status);
        self.wake.notify_one();
    }
    pub fn ids(&self) -> Vec<AllocId> {
        self.accepted
            .lock()
            .last()
            .map(|d| d.allocs.iter().map(|a| a.id).collect())
            .unwrap_or_default()
    }
    pub fn sets(&self) -> usize {
        self.accepted.lock().len()
    }
    fn batch(&self, statuses: Vec<AllocStatus>) -> Report {
        let statuses = statuses.iter().map(Blob::encode).collect();
        Report {
            generation: self.generation.load(Ordering::Relaxed),
            statuses,
            gone: vec![],
        }
    }
}

pub fn status(id: AllocId, seq: u64) -> AllocStatus {
    AllocStatus {
        id,
        seq,
        phase: Phase::Running,
        ready: true,
        ready_since: None,
        reason: None,
        restarts: 0,
        pid: Some(1),
        started_at: None,
        last_exit: None,
        unenforced: vec![],
        last_lines: vec![],
        limits: None,
        volumes: vec![],
        child_oom_kills: None,
        uncovered_volumes: vec![],
        answer: None,
        killed_after: None,
        kept_data: false,
        full_host: None,
        image: None,
    }
}

impl FakeWorkloads {
    /// Returns the handlers to pass to the link.
    pub fn handlers(self: &Arc<Self>) -> Handlers {
        Handlers {
            allocs: self.clone(),
            facts: self.clone(),
            lease: self.clone(),
            services: Arc::new(Unsupported),
            routing: Arc::new(Unsupported),
            metrics: Arc::new(Unsupported),
            logs: self.clone(),
            otlp: Arc::new(Unsupported),
            attach: Arc::new(Unsupported),
            prefetch: Arc::new(Unsupported),
            volumes: Arc::new(Unsupported),
            disk: Arc::new(Unsupported),
            host_security: Arc::new(Unsupported),
            backups: Arc::new(Unsupported),
            builds: Arc::new(Unsupported),
            connection_listeners: vec![self.clone()],
        }
    }
}

impl AllocHandler for FakeWorkloads {
    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>> {
        Box::pin(async move {
            let held = self.generation();
            if desired.generation < held {
                self.refused.fetch_add(1, Ordering::Relaxed);
                return Err(OlderGeneration {
                    offered: desired.generation,
                    held,
                });
            }
            self.generation.store(desired.generation, Ordering::Relaxed);
            self.accepted.lock().push(desired);
            Ok(())
        })
    }
    fn full_report(&self) -> Report {
        self.batch(self.full_statuses.lock().clone())
    }
    fn next_report(&self) -> BoxFuture<'_, Report> {
        Box::pin(async move {
            loop {
                let waiting: Vec<_> = self.queue.lock().drain(..).collect();
                if !waiting.is_empty() {
                    return self.batch(waiting);
                }
                self.wake.notified().await;
            }
        })
    }
}

impl FactsHandler for FakeWorkloads {
    fn facts(&self) -> NodeFingerprint {
        let cpu = *self.cpu.borrow();
        self.cpu_reported.store(cpu, Ordering::Relaxed);
        let boot_id = self.boot_id.clone();
        NodeFingerprint {
            name: "test-host".into(),
            ports: (20_000, 20_100),
            cpu: Millicores(cpu),
            boot_id,
            ..NodeFingerprint::default()
        }
    }
    fn volume_uses(&self) -> BoxFuture<'_, Vec<(String, u64)>> {
        Box::pin(std::future::ready(Vec::new()))
    }
    fn facts_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let _ = self
                .cpu
                .subscribe()
                .wait_for(|cpu| *cpu != self.cpu_reported.load(Ordering::Relaxed))
                .await;
        })
    }
}

impl LeaseHandler for FakeWorkloads {
    fn wants_lease(&self) -> BoxFuture<'_, ()> {
        if self.exclusive {
            Box::pin(std::future::ready(()))
        } else {
            Box::pin(std::future::pending())
        }
    }
    fn on_lease_granted(&self, until: Duration) {
        self.leases.lock().push((HostClock.monotonic(), until));
    }
}

impl LogHandler for FakeWorkloads {
    fn pull(
        &self,
        _pull: optimus_agent::logs::pull::Pull,
    ) -> BoxFuture<'_, Result<optimus_common::protocol::LogBatch, LogError>> {
        Box::pin(std::future::ready(Ok(Default::default())))
    }

    fn logs(
        &self,
        request: LogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            let _follower = request.follow.then(|| Arc::clone(&self.log_followers));
            let available = *self.lines.lock();
            let Some((_, count)) = available.filter(|(id, _)| *id == request.alloc) else {
                return Err(LogError::NoSuchAlloc(request.alloc));
            };
            for n in 0..count {
                let line = LogLine {
                    at: Timestamp(u64::from(n)),
                    stderr: false,
                    text: format!("line {n} {}", "x".repeat(1000)),
                };
                if out.send(LogChunk { lines: vec![line] }).await.is_err() {
                    return Ok(());
                }
                self.lines_sent.fetch_add(1, Ordering::Relaxed);
            }
            if request.follow {
                out.closed().await;
            }
            Ok(())
        })
    }
}

impl ConnectionListener for FakeWorkloads {
    fn set_connection(&self, link: Option<ServerLink>) {
        self.sessions
            .fetch_add(link.is_some().into(), Ordering::Relaxed);
    }
}

/// A running agent link.
pub struct Agent {
    pub workloads: Arc<FakeWorkloads>,
    pub status: watch::Receiver<LinkStatus>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Agent {
    pub fn start(identity: AgentIdentity, workloads: Arc<FakeWorkloads>, env: &Env) -> Self {
        let link = Link::new(identity, workloads.handlers(), env.clone());
        let status = link.status();
        let stop = CancellationToken::new();
        let task = tokio::spawn(link.run(stop.clone()));
        Agent {
            workloads,
            status,
            stop,
            task,
        }
    }
    pub async fn connected(&self) {
        until("the agent is connected", || {
            matches!(*self.status.borrow(), LinkStatus::Connected { .. })
        })
        .await;
    }
    /// Waits until the server rejects the agent, and returns the reason.
    pub async fn refused(&self) -> String {
        until("the agent is refused", || {
            matches!(*self.status.borrow(), LinkStatus::Refused { .. })
        })
        .await;
        match &*self.status.borrow() {
            LinkStatus::Refused { message, .. } => message.clone(),
            other => panic!("{other:?}"),
        }
    }
    pub async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}
