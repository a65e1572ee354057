//! One simulated host: it accepts desired sets and runs each replica's script without starting a process.
//!
//! The host replaces the agent's manager behind the link. It has no task or timer of its own: due events are processed
//! whenever the link requests the next report. A replica costs about a hundred bytes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_agent::driver::script::Script;
use optimus_agent::link::handler::{
    AllocHandler, FactsHandler, Handlers, LogHandler, OlderGeneration,
};
use optimus_agent::logs::LogError;
use optimus_common::backoff::Backoff;
use optimus_common::env::Env;
use optimus_common::protocol::{
    ALLOCS_PER_NODE_MAX, AllocStatus, Blob, DesiredAlloc, DesiredSetFrame, LogChunk, LogRequest,
    NodeFingerprint, Phase, Report,
};
use optimus_common::reason::{Exit, Reason};
use optimus_common::{AllocId, Span, Timestamp, WorkloadKey};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};

use super::proxy::SimProxy;
use super::unsupported::Unsupported;

/// Delay before the first restart. It doubles with each restart.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Grace period after which a replica that does not exit is killed.
const GRACE: Duration = Duration::from_secs(10);
/// Maximum number of cached release scripts. The cache is cleared when it is full.
const RELEASE_CACHE_MAX: usize = 20_000;
/// Maximum number of removed allocations that a full report repeats.
const GONE_MAX: usize = ALLOCS_PER_NODE_MAX;

/// A parsed release, shared by all its replicas on all hosts.
#[derive(Debug)]
struct CachedRelease {
    key: WorkloadKey,
    script: Script,
}

/// The release cache and counters shared by all hosts in the process.
#[derive(Default)]
pub struct Shared {
    releases: Mutex<HashMap<(WorkloadKey, u64), Arc<CachedRelease>>>,
    pub starts: AtomicU64,
    pub sets: AtomicU64,
    pub set_allocs: AtomicU64,
}

impl Shared {
    fn cached_release(&self, alloc: &DesiredAlloc) -> Arc<CachedRelease> {
        let mut cache = self.releases.lock();
        let id = (alloc.key.clone(), alloc.release);
        if let Some(found) = cache.get(&id) {
            return Arc::clone(found);
        }
        if cache.len() >= RELEASE_CACHE_MAX {
            cache.clear();
        }
        let script = alloc
            .spec()
            .map_err(|e| e.to_string())
            .and_then(|spec| Script::from_spec(&spec).map_err(|e| e.to_string()));
        let script = script.unwrap_or_else(|error| {
            tracing::warn!(workload = %alloc.key, error, "this script cannot be played: its copies fail");
            Script { fail: true, ..Script::default() }
        });
        let fresh = Arc::new(CachedRelease {
            key: alloc.key.clone(),
            script,
        });
        cache.insert(id, Arc::clone(&fresh));
        fresh
    }
}

/// One simulated allocation.
struct SimAlloc {
    release: Arc<CachedRelease>,
    index: u32,
    run: bool,
    ready: bool,
    phase: Phase,
    /// The run number, starting at 0.
    attempt: u32,
    seq: u64,
    started_at: Option<Timestamp>,
    exit: Option<Box<Exit>>,
}

/// A scheduled state change of an allocation. It applies only to the run that it was scheduled for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Started,
    Ready,
    Crash,
    Restart,
    Ended,
}

#[derive(Default)]
struct Inner {
    generation: u64,
    allocs: BTreeMap<AllocId, SimAlloc>,
    due: BinaryHeap<Reverse<(Duration, AllocId, u32, Event)>>,
    changed: BTreeSet<AllocId>,
    gone: Vec<AllocId>,
    gone_unreported: Vec<AllocId>,
}

/// A simulated host. The link and any observers share it through an `Arc`.
pub struct Host {
    facts: NodeFingerprint,
    env: Env,
    shared: Arc<Shared>,
    /// The first status sequence number since this agent started.
    epoch: u64,
    inner: Mutex<Inner>,
    proxy: Arc<SimProxy>,
    wake: Notify,
    /// While true, no events are processed, as in a stopped process.
    frozen: AtomicBool,
}

/// A snapshot of one replica's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSnapshot {
    pub id: AllocId,
    pub key: WorkloadKey,
    pub index: u32,
    pub running: bool,
    pub ready: bool,
    pub started_at: Option<Timestamp>,
}

/// The replica counts of a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaCounts {
    pub allocs: usize,
    pub running: usize,
    pub ready: usize,
}

impl Host {
    pub fn new(facts: NodeFingerprint, env: Env, shared: Arc<Shared>) -> Self {
        let epoch = env.clock.now().0 << 12;
        Host {
            facts,
            env,
            shared,
            epoch,
            inner: Mutex::default(),
            proxy: Arc::default(),
            wake: Notify::new(),
            frozen: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the proxy. It receives tables only if the facts include one.
    pub fn proxy(&self) -> &SimProxy {
        &self.proxy
    }

    pub fn freeze(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub fn count(&self) -> ReplicaCounts {
        let inner = self.lock();
        let running = inner
            .allocs
            .values()
            .filter(|c| c.run && c.phase == Phase::Running);
        ReplicaCounts {
            allocs: inner.allocs.len(),
            running: running.clone().count(),
            ready: running.filter(|c| c.ready).count(),
        }
    }

    pub fn replicas(&self) -> Vec<ReplicaSnapshot> {
        let snapshot = |(id, c): (&AllocId, &SimAlloc)| ReplicaSnapshot {
            id: *id,
            key: c.release.key.clone(),
            index: c.index,
            running: c.run && c.phase == Phase::Running,
            ready: c.ready,
            started_at: c.started_at,
        };
        self.lock().allocs.iter().map(snapshot).collect()
    }

    /// Makes a running replica crash. Returns false if it is not running.
    pub fn crash(&self, alloc: AllocId) -> bool {
        let mut inner = self.lock();
        let Some(attempt) = inner
            .allocs
            .get(&alloc)
            .filter(|c| c.phase == Phase::Running)
            .map(|c| c.attempt)
        else {
            return false;
        };
        inner.due.push(Reverse((
            self.env.clock.monotonic(),
            alloc,
            attempt,
            Event::Crash,
        )));
        drop(inner);
        self.wake.notify_one();
        true
    }

    /// Processes all due events and returns the time of the next one.
    fn run_due_events(&self, inner: &mut Inner) -> Option<Duration> {
        let now = self.env.clock.monotonic();
        while let Some(&Reverse((at, id, attempt, event))) = inner.due.peek() {
            if at > now {
                return Some(at);
            }
            inner.due.pop();
            if inner.allocs.get(&id).is_some_and(|c| c.attempt == attempt) {
                self.handle_event(inner, id, event, at);
            }
        }
        None
    }

    fn handle_event(&self, inner: &mut Inner, id: AllocId, event: Event, at: Duration) {
        let Some(replica) = inner.allocs.get_mut(&id) else {
            return;
        };
        let script = &replica.release.script;
        let mut schedule = |after: Duration, attempt: u32, event: Event| {
            inner.due.push(Reverse((at + after, id, attempt, event)))
        };
        match (event, replica.phase, replica.run) {
            (Event::Started, Phase::Starting, true) => {
                replica.phase = Phase::Running;
                replica.started_at = Some(self.env.clock.now());
                self.shared.starts.fetch_add(1, Ordering::Relaxed);
                match script.ready {
                    Some(Duration::ZERO) => replica.ready = true,
                    Some(after) => schedule(after, replica.attempt, Event::Ready),
                    None => {}
                }
                if let Some(after) = script.crash_after(replica.attempt) {
                    schedule(after, replica.attempt, Event::Crash);
                }
            }
            (Event::Ready, Phase::Running, true) => replica.ready = true,
            (Event::Crash, Phase::Running, true) => {
                let ran_for = script.crash_after(replica.attempt).unwrap_or_default();
                let exit = Exit {
                    code: Some(script.code),
                    signal: None,
                    oom: None,
                    at: self.env.clock.now(),
                    ran_for: Span::from(ran_for),
                };
                replica.phase = Phase::Backoff;
                replica.ready = false;
                replica.exit = Some(Box::new(exit));
                let pause = BACKOFF.delay(replica.attempt);
                replica.attempt += 1;
                schedule(pause, replica.attempt, Event::Restart);
            }
            (Event::Restart, Phase::Backoff, true) => {
                replica.phase = Phase::Starting;
                schedule(script.start, replica.attempt, Event::Started);
            }
            (Event::Ended, Phase::Stopping, false) => replica.phase = Phase::Stopped,
            _ => return, // the event is obsolete
        }
        replica.seq += 1;
        inner.changed.insert(id);
    }

    /// Reconciles the host's allocations with the desired set.
    fn apply_desired(&self, inner: &mut Inner, wanted: Vec<DesiredAlloc>) {
        let now = self.env.clock.monotonic();
        let ids: BTreeSet<AllocId> = wanted.iter().map(|a| a.id).collect();
        let dropped: Vec<AllocId> = inner
            .allocs
            .keys()
            .filter(|id| !ids.contains(id))
            .copied()
            .collect();
        for id in dropped {
            inner.allocs.remove(&id);
            inner.changed.remove(&id);
            inner.gone.push(id);
            inner.gone_unreported.push(id);
        }
        for gone in [&mut inner.gone, &mut inner.gone_unreported] {
            let surplus = gone.len().saturating_sub(GONE_MAX);
            gone.drain(..surplus);
        }
        for alloc in wanted {
            let replica = inner.allocs.entry(alloc.id).or_insert_with(|| {
                let cached = self.shared.cached_release(&alloc);
                let phase = Phase::Pending;
                let seq = self.epoch;
                SimAlloc {
                    release: cached,
                    index: alloc.index,
                    run: alloc.run,
                    ready: false,
                    phase,
                    attempt: 0,
                    seq,
                    started_at: None,
                    exit: None,
                }
            });
            let is_new = replica.phase == Phase::Pending;
            if !is_new && replica.run == alloc.run {
                continue;
            }
            replica.run = alloc.run;
            replica.seq += 1;
            inner.changed.insert(alloc.id);
            let script = &replica.release.script;
            match (is_new, alloc.run) {
                (true, false) => replica.phase = Phase::Stopped, // never started on this host
                (true, true) if script.fail => replica.phase = Phase::Failed,
                (true, true) => {
                    replica.phase = Phase::Starting;
                    inner
                        .due
                        .push(Reverse((now + script.start, alloc.id, 0, Event::Started)));
                }
                (false, _) if replica.phase.is_terminal() => {}
                (false, true) => {} // a stopped allocation is never asked to run again
                (false, false) => {
                    replica.phase = Phase::Stopping;
                    replica.ready = false;
                    inner.due.push(Reverse((
                        now + script.stop.unwrap_or(GRACE),
                        alloc.id,
                        replica.attempt,
                        Event::Ended,
                    )));
                }
            }
        }
        self.run_due_events(inner);
    }

    fn status(&self, id: AllocId, replica: &SimAlloc) -> Blob {
        let reason = match replica.phase {
            Phase::Failed => Some(Reason::StartFailed {
                step: "play the script".into(),
                error: "it says so".into(),
            }),
            Phase::Backoff => replica.exit.as_ref().map(|exit| Reason::Exited {
                exit: (**exit).clone(),
            }),
            Phase::Running if !replica.ready => {
                let last = "the script says not yet".into();
                Some(Reason::NotReady {
                    probe: "script".into(),
                    last,
                    listening: vec![],
                    port: None,
                })
            }
            _ => None,
        };
        let mut status = AllocStatus::unknown(id);
        status.seq = replica.seq;
        status.phase = replica.phase;
        status.ready = replica.ready;
        status.ready_since = if replica.ready {
            replica.started_at
        } else {
            None
        };
        status.reason = reason;
        status.restarts = replica.attempt;
        status.started_at = replica.started_at;
        status.last_exit = replica.exit.as_deref().cloned();
        Blob::encode(&status)
    }

    fn changes(&self, inner: &mut Inner) -> Option<Report> {
        if inner.changed.is_empty() && inner.gone_unreported.is_empty() {
            return None;
        }
        let changed = std::mem::take(&mut inner.changed);
        let statuses = changed
            .into_iter()
            .filter_map(|id| {
                inner
                    .allocs
                    .get(&id)
                    .map(|replica| self.status(id, replica))
            })
            .collect();
        Some(Report {
            generation: inner.generation,
            statuses,
            gone: std::mem::take(&mut inner.gone_unreported),
        })
    }
}

impl Host {
    /// Returns the handlers to pass to the link.
    pub fn handlers(self: &Arc<Self>) -> Handlers {
        Handlers {
            allocs: self.clone(),
            facts: self.clone(),
            lease: Arc::new(Unsupported),
            services: Arc::new(Unsupported),
            routing: self.proxy.clone(),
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
            connection_listeners: vec![],
        }
    }
}

impl AllocHandler for Host {
    fn generation(&self) -> u64 {
        self.lock().generation
    }
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>> {
        let mut inner = self.lock();
        let DesiredSetFrame { generation, allocs } = desired;
        let result = if generation < inner.generation {
            Err(OlderGeneration {
                offered: generation,
                held: inner.generation,
            })
        } else {
            inner.generation = generation;
            self.shared.sets.fetch_add(1, Ordering::Relaxed);
            self.shared
                .set_allocs
                .fetch_add(allocs.len() as u64, Ordering::Relaxed);
            self.apply_desired(&mut inner, allocs);
            Ok(())
        };
        drop(inner);
        self.wake.notify_one();
        Box::pin(std::future::ready(result))
    }
    fn full_report(&self) -> Report {
        let mut inner = self.lock();
        self.run_due_events(&mut inner);
        inner.changed.clear();
        inner.gone_unreported.clear();
        let statuses = inner
            .allocs
            .iter()
            .map(|(id, replica)| self.status(*id, replica))
            .collect();
        Report {
            generation: inner.generation,
            statuses,
            gone: inner.gone.clone(),
        }
    }
    fn next_report(&self) -> BoxFuture<'_, Report> {
        Box::pin(async move {
            loop {
                let woken = self.wake.notified();
                if self.frozen.load(Ordering::Relaxed) {
                    woken.await;
                    continue;
                }
                let next = {
                    let mut inner = self.lock();
                    let next = self.run_due_events(&mut inner);
                    if let Some(report) = self.changes(&mut inner) {
                        return report;
                    }
                    next
                };
                match next {
                    None => woken.await,
                    Some(at) => {
                        let wait = at.saturating_sub(self.env.clock.monotonic());
                        tokio::select! {
                            () = woken => {}
                            () = self.env.clock.sleep(wait) => {}
                        }
                    }
                }
            }
        })
    }
}

impl FactsHandler for Host {
    fn facts(&self) -> NodeFingerprint {
        self.facts.clone()
    }
    fn volume_uses(&self) -> BoxFuture<'_, Vec<(String, u64)>> {
        Box::pin(std::future::ready(Vec::new()))
    }
    fn facts_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

impl LogHandler for Host {
    fn pull(
        &self,
        _pull: optimus_agent::logs::pull::Pull,
    ) -> BoxFuture<'_, Result<optimus_common::protocol::LogBatch, LogError>> {
        Box::pin(std::future::ready(Ok(Default::default())))
    }

    fn logs(
        &self,
        request: LogRequest,
        _out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(std::future::ready(Err(LogError::NoSuchAlloc(
            request.alloc,
        ))))
    }
}
