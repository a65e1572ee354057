//! Simulated agents: thousands of nodes in one process, over real QUIC with real certificates.
//!
//! Each agent joins with a real token and uses the production link code. Only the host behind the link is simulated
//! ([`host::Host`]). Tests can disconnect, freeze, kill and restart hosts. Replicas follow the script in their spec
//! ([`optimus_agent::driver::script`]).
//!
//! ```text
//!   Fleet ── owns ──► SimAgent ── link (agent crate) ── QUIC over a socket that can be cut ──► servers
//!                        └── Host: desired sets in, statuses out
//!                              └── SimProxy: routing tables in, acknowledgements out
//! ```

pub mod host;
pub mod proxy;
mod socket;
pub mod unsupported;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use optimus_agent::link::{self, AgentIdentity, Link, LinkStatus};
use optimus_common::env::Env;
use optimus_common::protocol::{NodeFingerprint, ProxyFacts};
use optimus_common::{Bytes, Millicores, WorkloadKey};
use optimus_host::transport::SetupError;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use host::{Host, ReplicaCounts, ReplicaSnapshot};
use socket::CutFlag;

/// Maximum number of agents in one process.
pub const AGENTS_MAX: usize = 20_000;
/// Maximum join attempts per agent. Servers reject joins that arrive too fast.
const JOIN_TRIES: u32 = 50;
const JOIN_PAUSE: Duration = Duration::from_millis(200);
/// Interval for polling the fleet, for example for the replacements of a lost host's replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a fleet.
#[derive(Debug, Clone)]
pub struct FleetConfig {
    /// A join token with at least one use left for each agent that has not joined yet.
    pub token: String,
    pub agents: usize,
    /// Hosts are named `PREFIX-0`, `PREFIX-1` and so on.
    pub prefix: String,
    /// The directory that holds the agents' identities.
    pub dir: PathBuf,
    /// Maximum number of concurrent joins.
    pub join_concurrency: usize,
    pub cpu: Millicores,
    pub memory: Bytes,
    /// Number of zones. Hosts are labelled `zone=z0`, `zone=z1` and so on, round-robin. 0 means no label.
    pub zones: usize,
    /// Whether the hosts report a proxy, and so receive and acknowledge routing tables.
    pub proxies: bool,
}

/// One simulated node.
pub struct SimAgent {
    pub name: String,
    pub identity: AgentIdentity,
    facts: NodeFingerprint,
    host: Arc<Host>,
    cut: CutFlag,
    status: watch::Receiver<LinkStatus>,
    link: Option<(CancellationToken, JoinHandle<()>)>,
}

impl SimAgent {
    pub fn connected(&self) -> bool {
        self.link.is_some() && matches!(*self.status.borrow(), LinkStatus::Connected { .. })
    }
    pub fn host(&self) -> &Arc<Host> {
        &self.host
    }
}

/// All simulated agents of this process.
pub struct Fleet {
    pub agents: Vec<SimAgent>,
    pub shared: Arc<host::Shared>,
    env: Env,
}

/// How long it took to replace the replicas of a lost host, measured from the loss.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacementTimes {
    pub replicas: usize,
    /// Time until the first replacement was running. `last` is the time until all were.
    pub first: Duration,
    pub last: Duration,
}

/// Counters for the whole fleet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub agents: usize,
    pub connected: usize,
    pub held: usize,
    pub running: usize,
    pub ready: usize,
    pub starts: u64,
    /// Number of desired sets accepted. `set_copies` is the total number of allocations in them.
    pub sets: u64,
    pub set_copies: u64,
}

impl Fleet {
    /// Joins and starts all agents. They connect in the background; see [`Fleet::wait_connected`].
    pub async fn start(config: &FleetConfig, env: &Env) -> anyhow::Result<Self> {
        let FleetConfig {
            token,
            agents,
            prefix,
            dir,
            join_concurrency: concurrency,
            cpu,
            memory,
            zones,
            proxies,
        } = config;
        ensure!(
            *agents <= AGENTS_MAX,
            "{agents} agents are more than {AGENTS_MAX}"
        );
        let join_slots = Arc::new(Semaphore::new((*concurrency).max(1)));
        let mut joining = JoinSet::new();
        for number in 0..*agents {
            let join_slots = Arc::clone(&join_slots);
            let env = env.clone();
            let token = token.clone();
            let name = format!("{prefix}-{number}");
            let dir = dir.join(&name);
            joining.spawn(async move {
                let _permit = join_slots.acquire().await;
                (number, name.clone(), join(&token, &name, &dir, &env).await)
            });
        }
        let mut fleet = Fleet {
            agents: vec![],
            shared: Arc::default(),
            env: env.clone(),
        };
        let mut joined: Vec<_> = joining.join_all().await;
        joined.sort_by_key(|(number, ..)| *number);
        for (number, name, identity) in joined {
            let identity = identity.with_context(|| format!("{name} cannot join"))?;
            let mut facts = facts(&name, *cpu, *memory);
            if *zones > 0 {
                facts
                    .labels
                    .insert("zone".into(), format!("z{}", number % zones));
            }
            facts.proxy = proxies.then(|| ProxyFacts {
                tunnel_port: Some(7602),
                service_names: true,
                ..ProxyFacts::default()
            });
            fleet.agents.push(fleet.agent(name, identity, facts));
        }
        // Joining uses far more memory than the steady state, so return the freed memory to the system.
        // SAFETY: takes no pointers, and releases only memory that the allocator holds unused.
        unsafe { libc::malloc_trim(0) };
        for agent in &mut fleet.agents {
            agent.start_link(&fleet.env);
        }
        Ok(fleet)
    }

    fn agent(&self, name: String, identity: AgentIdentity, facts: NodeFingerprint) -> SimAgent {
        let host = Arc::new(Host::new(
            facts.clone(),
            self.env.clone(),
            Arc::clone(&self.shared),
        ));
        let (_, status) = watch::channel(LinkStatus::Connecting);
        SimAgent {
            name,
            identity,
            facts,
            host,
            cut: CutFlag::default(),
            status,
            link: None,
        }
    }

    /// Waits until at least `count` agents are connected.
    pub async fn wait_connected(&self, count: usize, timeout: Duration) -> anyhow::Result<()> {
        self.wait(timeout, |totals| totals.connected >= count).await
    }

    /// Waits until the fleet's totals satisfy `wanted`.
    pub async fn wait(
        &self,
        timeout: Duration,
        wanted: impl Fn(&Totals) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + timeout;
        loop {
            let totals = self.totals();
            if wanted(&totals) {
                return Ok(());
            }
            ensure!(Instant::now() < end, "not within {timeout:?}: {totals:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn totals(&self) -> Totals {
        let mut totals = Totals {
            agents: self.agents.len(),
            starts: self.shared.starts.load(Ordering::Relaxed),
            sets: self.shared.sets.load(Ordering::Relaxed),
            set_copies: self.shared.set_allocs.load(Ordering::Relaxed),
            ..Totals::default()
        };
        for agent in &self.agents {
            let ReplicaCounts {
                allocs: held,
                running,
                ready,
            } = agent.host.count();
            totals.connected += usize::from(agent.connected());
            totals.held += held;
            totals.running += running;
            totals.ready += ready;
        }
        totals
    }

    /// Finds a host's index by name or number.
    pub fn find(&self, name: &str) -> anyhow::Result<usize> {
        let by_name = self.agents.iter().position(|a| a.name == name);
        let found = by_name.or_else(|| name.parse().ok().filter(|n| *n < self.agents.len()));
        found.with_context(|| format!("no host {name}"))
    }

    /// Drops all of a host's packets in both directions. Its replicas keep running.
    pub fn disconnect(&self, agent: usize) {
        self.agents[agent].cut.store(true, Ordering::Relaxed);
    }

    /// Undoes [`Fleet::disconnect`].
    pub fn reconnect(&self, agent: usize) {
        self.agents[agent].cut.store(false, Ordering::Relaxed);
    }

    /// Disconnects a host and pauses all activity on it.
    pub fn freeze(&self, agent: usize) {
        self.disconnect(agent);
        self.agents[agent].host.freeze(true);
    }

    pub fn thaw(&self, agent: usize) {
        self.agents[agent].host.freeze(false);
        self.reconnect(agent);
    }

    /// Simulates power loss: the session ends without a goodbye, and all replicas are lost.
    pub fn kill(&mut self, agent: usize) {
        self.disconnect(agent);
        let agent = &mut self.agents[agent];
        if let Some((_, task)) = agent.link.take() {
            task.abort();
        }
        agent.host = Arc::new(Host::new(
            agent.facts.clone(),
            self.env.clone(),
            Arc::clone(&self.shared),
        ));
    }

    /// Restarts a host with no state except its identity.
    pub fn restart(&mut self, agent: usize) {
        self.kill(agent); // a no-op if it is already dead
        let agent = &mut self.agents[agent];
        agent.cut = CutFlag::default();
        agent.host = Arc::new(Host::new(
            agent.facts.clone(),
            self.env.clone(),
            Arc::clone(&self.shared),
        ));
        agent.start_link(&self.env);
    }

    /// Kills a host and waits until each of its running replicas runs on another host.
    pub async fn kill_and_wait_replaced(
        &mut self,
        agent: usize,
        timeout: Duration,
    ) -> anyhow::Result<ReplacementTimes> {
        let missing = self.kill_and_list_slots(agent);
        let since = Instant::now();
        self.wait_replaced(agent, missing, since, timeout).await
    }

    /// Kills a host and returns the slots of its running replicas.
    pub fn kill_and_list_slots(&mut self, agent: usize) -> BTreeSet<(WorkloadKey, u32)> {
        let snapshots = self.agents[agent].host.replicas();
        self.kill(agent);
        snapshots
            .into_iter()
            .filter(|c| c.running)
            .map(|c| (c.key, c.index))
            .collect()
    }

    /// Waits until each slot has a running replica on a host other than `lost`. Call this right after the kill.
    pub async fn wait_replaced(
        &self,
        lost: usize,
        mut missing: BTreeSet<(WorkloadKey, u32)>,
        since: Instant,
        timeout: Duration,
    ) -> anyhow::Result<ReplacementTimes> {
        let total = missing.len();
        if total == 0 {
            bail!("{} held no running copy", self.agents[lost].name);
        }
        let mut first = None;
        loop {
            for (_, agent) in self.agents.iter().enumerate().filter(|(n, _)| *n != lost) {
                for ReplicaSnapshot {
                    key,
                    index,
                    running,
                    ..
                } in agent.host.replicas()
                {
                    if running && missing.remove(&(key, index)) {
                        first.get_or_insert_with(|| since.elapsed());
                    }
                }
            }
            if missing.is_empty() {
                return Ok(ReplacementTimes {
                    replicas: total,
                    first: first.unwrap_or_default(),
                    last: since.elapsed(),
                });
            }
            ensure!(
                since.elapsed() < timeout,
                "{} of {total} copies are not replaced within {timeout:?}",
                missing.len()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every host's proxy has a route for `host`, and returns the arrival times, earliest first.
    pub async fn wait_route(&self, host: &str, timeout: Duration) -> anyhow::Result<Vec<Instant>> {
        let end = Instant::now() + timeout;
        loop {
            let mut arrivals: Vec<Instant> = self
                .agents
                .iter()
                .filter_map(|agent| agent.host.proxy().route_arrival(host))
                .collect();
            if arrivals.len() == self.agents.len() {
                arrivals.sort_unstable();
                return Ok(arrivals);
            }
            ensure!(
                Instant::now() < end,
                "only {} of {} proxies route {host} after {timeout:?}",
                arrivals.len(),
                self.agents.len()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends all sessions gracefully.
    pub async fn stop(&mut self) {
        let mut ending = JoinSet::new();
        for agent in &mut self.agents {
            if let Some((shutdown, task)) = agent.link.take() {
                shutdown.cancel();
                ending.spawn(task);
            }
        }
        ending.join_all().await;
    }
}

impl SimAgent {
    fn start_link(&mut self, env: &Env) {
        let cut = Arc::clone(&self.cut);
        let address = std::net::SocketAddr::from(([0, 0, 0, 0], 0));
        let endpoints = Box::new(move || {
            socket::endpoint(&cut).map_err(|source| SetupError::Bind { address, source })
        });
        let link = Link::new(self.identity.clone(), self.host.handlers(), env.clone())
            .with_endpoints(endpoints);
        self.status = link.status();
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(link.run(shutdown.clone()));
        self.link = Some((shutdown, task));
    }
}

impl Drop for SimAgent {
    fn drop(&mut self) {
        if let Some((_, task)) = self.link.take() {
            task.abort();
        }
    }
}

async fn join(token: &str, name: &str, dir: &Path, env: &Env) -> anyhow::Result<AgentIdentity> {
    std::fs::create_dir_all(dir)?;
    let mut tries = 0;
    loop {
        match link::join_or_open(Some(token), name, dir, env).await {
            Ok(identity) => return Ok(identity),
            Err(error) => {
                tries += 1;
                if tries >= JOIN_TRIES || !matches!(error, link::JoinError::Unreachable { .. }) {
                    return Err(error.into());
                }
                env.clock
                    .sleep(JOIN_PAUSE.mul_f64(0.5 + env.random_fraction()))
                    .await;
            }
        }
    }
}

fn facts(name: &str, cpu: Millicores, memory: Bytes) -> NodeFingerprint {
    NodeFingerprint {
        name: name.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cpu,
        memory,
        arch: "x86_64".into(),
        kernel: "simulated".into(),
        cgroup: "v2".into(),
        drivers: vec!["process".into()],
        ports: (20_000, 29_999),
        address: "127.0.0.1".into(),
        boot_id: format!("boot-of-{name}"),
        ..NodeFingerprint::default()
    }
}

/// Raises the soft limit on open files to the hard limit. Each agent needs a socket.
pub fn raise_file_limit() -> std::io::Result<u64> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: plain getrlimit(2) and setrlimit(2) on a local value.
    let result = unsafe {
        match libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) {
            0 => {
                limit.rlim_cur = limit.rlim_max;
                libc::setrlimit(libc::RLIMIT_NOFILE, &limit)
            }
            failed => failed,
        }
    };
    if result == 0 {
        Ok(limit.rlim_cur)
    } else {
        Err(std::io::Error::last_os_error())
    }
}
