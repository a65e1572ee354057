//! The leader task that watches each database with a standby, and proposes the decisions of [`Monitor`].
//!
//! It keeps one `exec` session per instance, on which it sends an instruction and reads a report. Every step is
//! idempotent, so a session can be dropped at any moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use optimus_common::attach::{AttachRequest, channel};
use optimus_common::protocol::{Attach, Blob, Message, StreamChunk};
use optimus_common::spec::database::command;
use optimus_common::{AllocId, WorkloadKey};
use optimus_core::standby::{self, Action, Instruction, Monitor, Report, Role};
use optimus_core::state::{Alloc, Command, DatabaseChange, Pair, PairChange, State};
use prometheus::IntGaugeVec;
use tokio::task::{AbortHandle, JoinSet};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::{AgentCalls, AttachStream, call_replica};
use crate::store::Store;

/// Interval between decisions while no reply arrives.
const TICK: Duration = Duration::from_millis(100);
/// Time after which a session without a reply is replaced. It may lead through a server that is lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for an open session to a standby, which a failover waits for.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a new session to a primary that commits alone. It repeats all steps, which is slow on a busy host.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between probes of a suspected primary's agent.
const AGENT_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two writes of a pair's health.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// A longer time between two decisions means that this server was paused.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Maximum size of a report.
const REPORT_MAX: usize = 16 << 10;

pub struct StandbyTask {
    agents: Arc<dyn AgentCalls>,
    lag: IntGaugeVec,
    jobs: JoinSet<()>,
    watched: BTreeMap<WorkloadKey, AbortHandle>,
}

impl StandbyTask {
    pub fn new(agents: Arc<dyn AgentCalls>, lag: IntGaugeVec) -> Self {
        StandbyTask {
            agents,
            lag,
            jobs: JoinSet::new(),
            watched: BTreeMap::new(),
        }
    }
}

impl LeaderTask for StandbyTask {
    const NAME: &'static str = "database standbys";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(100),
    };
    const PERIOD: Duration = Duration::from_secs(1);
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        self.watched.retain(|_, job| !job.is_finished());
        for key in state.databases.pairs.keys() {
            if state.pair(key).is_some()
                && standby::is_active(&state, key)
                && !self.watched.contains_key(key)
            {
                let watcher = Watcher {
                    store: store.clone(),
                    agents: self.agents.clone(),
                    lag: self.lag.clone(),
                    key: key.clone(),
                };
                self.watched
                    .insert(key.clone(), self.jobs.spawn(watcher.run()));
            }
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.watched.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<()>> {
        Some(&mut self.jobs)
    }
}

/// The idle sessions of one pair.
type Sessions = BTreeMap<AllocId, AttachStream>;

enum Reply {
    Instance {
        role: Role,
        alloc: AllocId,
        requested_at: Duration,
        result: Option<Box<(AttachStream, Report)>>,
    },
    Agent {
        has_responded: bool,
    },
}

#[derive(Clone, Copy)]
enum Poll {
    Due,
    InFlight,
    EndedAt(Duration),
}

struct Watcher {
    store: Store,
    lag: IntGaugeVec,
    agents: Arc<dyn AgentCalls>,
    key: WorkloadKey,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.publish_lag(None);
    }
}

impl Watcher {
    async fn run(self) {
        let mut sessions = Sessions::new();
        while self.watch_version(&mut sessions).await.is_some() {}
    }

    /// Watches the pair until its version or its replicas change. Returns `None` when there is nothing to watch.
    async fn watch_version(&self, sessions: &mut Sessions) -> Option<()> {
        let clock = &self.store.env.clock;
        let key = &self.key;
        let first = self.store.state().pair(key)?.clone();
        let mut monitor = Monitor::new(&first, clock.monotonic());
        let mut replies: FuturesUnordered<BoxFuture<'_, Reply>> = FuturesUnordered::new();
        let replicas = |state: &State| {
            [Role::Primary, Role::Standby]
                .map(|role| standby::alloc_of(state, key, role).map(|alloc| alloc.id))
        };
        let first_replicas = replicas(&self.store.state());
        let mut last_pass = clock.monotonic();
        let mut polls = [Poll::Due; 2];
        let mut next_agent_probe = Duration::ZERO;
        let mut next_health = Duration::ZERO;
        loop {
            let state = self.store.state();
            let pair = state
                .pair(key)
                .filter(|_| standby::is_active(&state, key))?;
            let now = clock.monotonic();
            // Earlier observations say nothing about a new replica, or about a time in which this server was paused.
            if pair.version != first.version
                || replicas(&state) != first_replicas
                || now > last_pass + PAUSE_MAX
            {
                return Some(());
            }
            last_pass = now;
            if first_replicas[Role::Primary as usize].is_none()
                && state
                    .nodes
                    .get(&pair.primary.node)
                    .is_some_and(|node| node.up)
            {
                monitor.observe_agent(now);
            }
            let mut conditions = standby::conditions(&state, key);
            if monitor.is_stalled() {
                conditions.isolated = standby::isolated(&state, pair);
            }
            self.publish_lag(monitor.lag(now));
            let transition = monitor.decide(pair, conditions, now);
            let health = monitor.health(pair, conditions, now);
            // The health comes first, because a deployment must see an error before it sees the pair in sync.
            if health != pair.health && (now >= next_health || transition.is_some()) {
                next_health = now + HEALTH_INTERVAL;
                self.propose(pair, PairChange::Health(health)).await;
            }
            if let Some(transition) = transition {
                tracing::info!(database = %key, phase = ?pair.phase, ?transition, "changing the roles of a database");
                self.propose(pair, PairChange::Transition(transition)).await;
                if self.store.state().pair(key)?.version != first.version {
                    return Some(());
                }
            }

            sessions.retain(|id, _| state.allocs.get(id).is_some_and(|alloc| alloc.run));
            for role in [Role::Primary, Role::Standby] {
                let is_due = match polls[role as usize] {
                    Poll::Due => true,
                    Poll::InFlight => false,
                    Poll::EndedAt(at) => now >= at + monitor.poll_interval(pair, now),
                };
                if is_due
                    && let Some(alloc) = standby::alloc_of(&state, key, role)
                    && let Some(mut instruction) = standby::instruction(&state, key, role)
                {
                    instruction.probe = role == Role::Standby && monitor.wants_probe(pair, now);
                    polls[role as usize] = Poll::InFlight;
                    replies.push(Box::pin(self.poll(
                        role,
                        alloc.clone(),
                        sessions.remove(&alloc.id),
                        instruction,
                    )));
                }
            }
            if monitor.suspects_primary(now)
                && now >= next_agent_probe
                && let Some(alloc) = standby::alloc_of(&state, key, Role::Primary)
            {
                next_agent_probe = now + AGENT_PROBE_INTERVAL;
                replies.push(Box::pin(self.probe_agent(alloc.clone())));
            }

            let reply = tokio::select! {
                Some(reply) = replies.next() => reply,
                () = clock.sleep(TICK) => continue,
            };
            let now = clock.monotonic();
            match reply {
                Reply::Agent {
                    has_responded: true,
                } => monitor.observe_agent(now),
                Reply::Agent {
                    has_responded: false,
                } => {}
                Reply::Instance {
                    role,
                    alloc,
                    requested_at,
                    result,
                } => {
                    polls[role as usize] = Poll::EndedAt(now);
                    if let Some((session, report)) = result.map(|result| *result) {
                        tracing::debug!(database = %key, ?role, ?report, "received a report");
                        sessions.insert(alloc, session);
                        monitor.observe(pair, role, report, requested_at, now);
                    }
                }
            }
        }
    }

    fn publish_lag(&self, lag: Option<u64>) {
        let labels = [self.key.to_string()];
        match lag.and_then(|bytes| i64::try_from(bytes).ok()) {
            Some(bytes) => self.lag.with_label_values(&labels).set(bytes),
            None => drop(self.lag.remove_label_values(&labels)),
        }
    }

    async fn propose(&self, pair: &Pair, change: PairChange) {
        let command = Command::Database {
            key: self.key.clone(),
            change: DatabaseChange::Pair {
                version: pair.version,
                change,
            },
        };
        if let Err(error) = self.store.propose_as_leader(command).await {
            tracing::debug!(database = %self.key, %error, "failed to propose a change of a database's roles");
        }
    }

    async fn poll(
        &self,
        role: Role,
        alloc: Arc<Alloc>,
        session: Option<AttachStream>,
        instruction: Instruction,
    ) -> Reply {
        let requested_at = self.store.env.clock.monotonic();
        let timeout = match (&session, instruction.action) {
            (Some(_), Action::Follow) if instruction.probe => standby::PROBE_TIMEOUT,
            (Some(_), Action::Follow) => STANDBY_TIMEOUT,
            (None, Action::Adopt | Action::Alone) => SETUP_TIMEOUT,
            _ => REPLY_TIMEOUT,
        };
        let exchange = async {
            let mut session = match session {
                Some(session) => session,
                None => {
                    let request = Blob::encode(&AttachRequest::Exec {
                        argv: command(&["watch"]),
                        terminal: None,
                    });
                    self.agents
                        .attach(
                            alloc.node,
                            Attach {
                                alloc: alloc.id,
                                request,
                            },
                        )
                        .await
                        .ok()?
                }
            };
            let bytes = format!("{instruction}\n").into_bytes();
            session
                .to_agent
                .send(StreamChunk {
                    channel: channel::INPUT,
                    bytes,
                })
                .await
                .ok()?;
            let report = read_report(&mut session).await?;
            Some(Box::new((session, report)))
        };
        let result = self.within(timeout, exchange).await.flatten();
        Reply::Instance {
            role,
            alloc: alloc.id,
            requested_at,
            result,
        }
    }

    /// Sends a request that the agent answers without the replica.
    async fn probe_agent(&self, alloc: Arc<Alloc>) -> Reply {
        let reply = self
            .within(
                REPLY_TIMEOUT,
                call_replica(&*self.agents, &alloc, &AttachRequest::Checks, &[]),
            )
            .await;
        Reply::Agent {
            has_responded: matches!(reply, Some(Ok(_))),
        }
    }

    async fn within<T>(&self, timeout: Duration, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            reply = request => Some(reply),
            () = self.store.env.clock.sleep(timeout) => None,
        }
    }
}

async fn read_report(session: &mut AttachStream) -> Option<Report> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let Message::StreamChunk(StreamChunk { channel, bytes }) =
            session.from_agent.next().await.ok()??
        else {
            return None;
        };
        match channel {
            channel::OUTPUT if line.len() < REPORT_MAX => line.extend(bytes),
            channel::STDERR => {
                tracing::debug!(output = %String::from_utf8_lossy(&bytes), "a database's script reported an error")
            }
            _ => return None,
        }
    }
    Report::parse(&String::from_utf8_lossy(&line))
}
