//! The allocation manager: accepts desired sets, runs one worker per allocation, and serves requests about them.
//!
//! `accept` writes the set to the ledger and then reconciles. A worker that exits wakes the reconcile loop. Nothing
//! waits for a server: at startup, the ledger's set is processed as if it had just arrived.

pub mod reconcile;
pub mod reports;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::api::v1::CheckResults;
use optimus_common::attach::{AttachExit, AttachRequest, STREAM_CHUNK_MAX, channel};
use optimus_common::backup::{BackupEvent, BackupOperation, BackupRequest};
use optimus_common::build::{self, BuildUpdate};
use optimus_common::log_pattern::pattern;
use optimus_common::protocol::{
    AllocStatus, BuildLogRequest, DesiredAlloc, DesiredSetFrame, LogChunk, LogRequest, NodeFingerprint, Phase, Report, RepositoryServe,
    ServiceList, StreamChunk, VolumeDeleteRequest,
};
use optimus_common::reason::Reason;
use optimus_common::spec::{self, WorkloadSpec};
use optimus_host::failpoint;
use optimus_host::spawn::restart_on_panic;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::reconcile::{HeldState, Step};
use crate::alloc::worker::{Context, Worker, alloc_dir};
use crate::artifacts::ServerLink;
use crate::attach::{self, ATTACHED_MAX, AttachChannels};
use crate::backup::DrillTarget;
use crate::driver::{Driver, Run};
use crate::ledger::{AllocRecord, LedgerContents, Sealer};
use crate::logs::{self, retention};
use crate::metrics::collector::{Collector, QueryResult, Unavailable};
use crate::metrics::history::{Query, Subject};
use crate::metrics::rates::Reading;
use crate::volumes;
use crate::workloads::{BoxFuture, LogError, OlderGeneration, RequestHandler};

/// File name of the encrypted copy of a desired allocation in its directory, from which a lost ledger can be rebuilt.
pub(crate) const ALLOC_FILE: &str = "alloc";
/// Interval of the periodic reconcile pass, so that a missed wakeup only causes a delay.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which backup progress is resent as a keepalive.
const BACKUP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of ancestors followed from a process.
const ANCESTORS_MAX: usize = 32;

/// Handle to the worker of an allocation that this node holds.
struct AllocHandle {
    alloc: Arc<DesiredAlloc>,
    /// Sends in-place updates of the desired allocation to the worker.
    update: watch::Sender<Arc<DesiredAlloc>>,
    stop: CancellationToken,
    ended: Arc<AtomicBool>,
}

#[derive(Default)]
struct DesiredSet {
    generation: u64,
    allocs: BTreeMap<AllocId, Arc<DesiredAlloc>>,
}

#[derive(Default)]
struct Inner {
    desired: DesiredSet,
    held: BTreeMap<AllocId, AllocHandle>,
    /// Runs recovered at startup with no other record. The first desired set decides whether they are killed.
    orphans: BTreeMap<AllocId, Arc<dyn Run>>,
    /// Ledger records from the previous agent. Each is handed to its allocation's worker.
    records: BTreeMap<AllocId, AllocRecord>,
}

/// Runs the workloads of this node. There is one per data directory.
pub struct Manager {
    ctx: Arc<Context>,
    /// Drivers by the name used in specs.
    drivers: BTreeMap<&'static str, Arc<dyn Driver>>,
    sealer: Sealer,
    facts: watch::Sender<NodeFingerprint>,
    /// The facts last sent to the control plane.
    reported_facts: Mutex<Option<NodeFingerprint>>,
    inner: Mutex<Inner>,
    /// Serializes desired sets in order of arrival.
    accepting: tokio::sync::Mutex<()>,
    /// Limits concurrent attach sessions.
    attach_permits: Semaphore,
}

impl Manager {
    /// Recovers the state from the ledger and the run directories, and starts reconciling.
    pub async fn start(
        ctx: Arc<Context>,
        drivers: BTreeMap<&'static str, Arc<dyn Driver>>,
        sealer: Sealer,
        facts: NodeFingerprint,
        held: LedgerContents,
    ) -> Arc<Self> {
        let LedgerContents { generation, epoch: _, desired, records, rebuilt } = held;
        let allocs = desired.into_iter().map(|(id, alloc)| (id, Arc::new(alloc))).collect();
        let inner = Inner { desired: DesiredSet { generation, allocs }, records, ..Inner::default() };
        ctx.reports.set_generation(generation);
        ctx.files.set_node(&facts);
        let manager = Arc::new(Manager {
            ctx,
            drivers,
            sealer,
            facts: watch::Sender::new(facts),
            reported_facts: Mutex::default(),
            inner: Mutex::new(inner),
            accepting: tokio::sync::Mutex::default(),
            attach_permits: Semaphore::new(ATTACHED_MAX),
        });
        manager.restore(rebuilt).await;
        let keep = {
            let inner = manager.lock();
            inner.desired.allocs.keys().chain(inner.held.keys()).chain(inner.orphans.keys()).copied().collect::<BTreeSet<_>>()
        };
        // Sweep before starting anything, so that a new run is not mistaken for a leak.
        for driver in manager.drivers.values() {
            driver.sweep(keep.clone()).await;
        }
        let files = Arc::clone(&manager.ctx.files);
        if let Err(error) = tokio::task::spawn_blocking(move || files.root().sweep(&keep)).await {
            tracing::error!(%error, "failed to look for files of copies that are gone");
        }
        manager.reconcile();
        let looping = Arc::clone(&manager);
        manager.ctx.spawn("reconcile", async move {
            let ctx = &looping.ctx;
            restart_on_panic("reconcile", &*ctx.env.clock, &ctx.detach, || looping.reconcile_loop()).await;
        });
        manager
    }

    /// Updates the node's facts.
    pub fn set_facts(&self, facts: NodeFingerprint) {
        self.ctx.files.set_node(&facts);
        self.facts.send_if_modified(|now| {
            let changed = *now != facts;
            *now = facts;
            changed
        });
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn reconcile_loop(&self) {
        loop {
            tokio::select! {
                () = self.ctx.worker_ended.notified() => {}
                () = self.ctx.env.clock.sleep(RECONCILE_INTERVAL) => {}
                () = self.ctx.detach.cancelled() => return,
                () = self.ctx.leave.cancelled() => return,
            }
            self.reconcile();
        }
    }

    /// Runs one reconcile pass over the full desired and held state. Fast, because workers do everything that takes
    /// time.
    fn reconcile(&self) {
        if self.ctx.detach.is_cancelled() || self.ctx.leave.is_cancelled() {
            return; // the agent is shutting down; start nothing new
        }
        let mut inner = self.lock();
        let desired = inner.desired.allocs.iter().map(|(&id, a)| (id, a.run)).collect();
        let held =
            inner.held.iter().map(|(&id, h)| (id, HeldState { stopping: h.stop.is_cancelled(), ended: h.ended.load(Ordering::Acquire) }));
        let held = held.collect();
        let mut forgotten = false;
        for step in reconcile::diff(&desired, &held) {
            match step {
                Step::Adopt { alloc, run } => {
                    let Some(alloc) = inner.desired.allocs.get(&alloc).cloned() else { continue };
                    self.spawn_worker(&mut inner, alloc, run);
                }
                Step::Stop(id) => {
                    if let Some(handle) = inner.held.get(&id) {
                        tracing::info!(alloc = %id, workload = %handle.alloc.key, "stopping it");
                        failpoint::hit("agent.stopping");
                        handle.stop.cancel();
                    }
                }
                Step::Forget(id) => {
                    inner.held.remove(&id);
                    self.ctx.ledger.record(id, None);
                    if let Err(error) = fs::remove_file(alloc_dir(&self.ctx.allocs_dir, id).join(ALLOC_FILE)) {
                        tracing::debug!(alloc = %id, %error, "it had no file of its own");
                    }
                    self.ctx.reports.forget(id);
                    self.ctx.checks.forget(id);
                    forgotten = true;
                }
            }
        }
        let keep: BTreeSet<AllocId> = inner.held.keys().copied().collect();
        drop(inner);
        if forgotten {
            let dir = self.ctx.allocs_dir.clone();
            self.ctx.spawn("retention", async move {
                let swept = tokio::task::spawn_blocking(move || retention::sweep_ended(&dir, &keep)).await;
                if let Ok(Err(error)) = swept {
                    tracing::warn!(%error, "failed to delete the output of ended allocations");
                }
            });
        }
    }

    /// Starts the worker for an allocation.
    fn spawn_worker(&self, inner: &mut Inner, alloc: Arc<DesiredAlloc>, run: bool) {
        let (stop, ended) = (CancellationToken::new(), Arc::new(AtomicBool::new(false)));
        if !run {
            stop.cancel();
        }
        let (update, updates) = watch::channel(Arc::clone(&alloc));
        let handle = AllocHandle { alloc: Arc::clone(&alloc), update, stop: stop.clone(), ended: Arc::clone(&ended) };
        inner.held.insert(alloc.id, handle);
        inner.orphans.remove(&alloc.id); // the worker recovers the run itself
        let record = inner.records.remove(&alloc.id);
        let refusal = match alloc.spec() {
            Ok(spec) => match self.drivers.get(driver_name(&spec.driver)) {
                Some(driver) => {
                    self.write_alloc_file(&alloc, false);
                    let (ctx, driver, checkpoint) = (Arc::clone(&self.ctx), Arc::clone(driver), Arc::new(Mutex::new(record)));
                    return self.ctx.spawn("alloc", async move {
                        let work = || {
                            let (ctx, driver, alloc, checkpoint) =
                                (Arc::clone(&ctx), Arc::clone(&driver), Arc::clone(&alloc), Arc::clone(&checkpoint));
                            Worker::new(ctx, driver, alloc, spec.clone(), stop.clone(), updates.clone(), checkpoint).run()
                        };
                        restart_on_panic("alloc", &*ctx.env.clock, &ctx.detach, work).await;
                        ended.store(!ctx.detach.is_cancelled(), Ordering::Release);
                        ctx.worker_ended.notify_one();
                    });
                }
                None => Reason::StartFailed {
                    step: "find a driver".into(),
                    error: format!("this node has no {} driver", driver_name(&spec.driver)),
                },
            },
            Err(error) => Reason::StartFailed { step: "read the spec".into(), error: error.to_string() },
        };
        tracing::error!(alloc = %alloc.id, workload = %alloc.key, reason = %refusal, "cannot hold it");
        ended.store(true, Ordering::Release);
        let phase = if run { Phase::Failed } else { Phase::Stopped };
        let mut status = AllocStatus::unknown(alloc.id);
        (status.phase, status.reason) = (phase, Some(refusal));
        self.ctx.reports.publish(&mut status);
    }

    /// Writes the encrypted copy from which a lost ledger is rebuilt. Not synced, since it is only a fallback.
    fn write_alloc_file(&self, alloc: &DesiredAlloc, overwrite: bool) {
        let dir = alloc_dir(&self.ctx.allocs_dir, alloc.id);
        let path = dir.join(ALLOC_FILE);
        if !overwrite && path.exists() {
            return;
        }
        let bytes = self.sealer.seal(crate::ledger::KIND_DESIRED, alloc.id, alloc);
        let written = make_dir(&dir).and_then(|()| fs::write(&path, bytes));
        if let Err(error) = written {
            tracing::warn!(alloc = %alloc.id, path = %path.display(), %error, "failed to keep a copy of it");
        }
    }

    /// Kills recovered runs that are not in the desired set.
    fn kill_orphans(&self, orphans: BTreeMap<AllocId, Arc<dyn Run>>) {
        for (id, run) in orphans {
            tracing::warn!(alloc = %id, pid = run.pid(), "killing a run that no set names");
            self.ctx.spawn("orphan", async move {
                if let Err(error) = run.kill().await {
                    tracing::error!(alloc = %id, error = %crate::ledger::error_chain(&error), "failed to kill it");
                }
            });
        }
    }

    async fn apply_desired_set(&self, set: DesiredSetFrame) -> Result<(), OlderGeneration> {
        let _one_at_a_time = self.accepting.lock().await;
        let DesiredSetFrame { generation, allocs } = set;
        let (put, remove, allocs) = {
            let inner = self.lock();
            let held = inner.desired.generation;
            if generation < held {
                return Err(OlderGeneration { offered: generation, held });
            }
            let mut next = BTreeMap::new();
            let mut put = Vec::new();
            for alloc in allocs {
                let before = inner.desired.allocs.get(&alloc.id);
                if before.is_none_or(|b| **b != alloc) {
                    if before.is_some_and(|b| b.ports != alloc.ports) {
                        tracing::error!(alloc = %alloc.id, workload = %alloc.key, "its ports changed under the same id: what runs is kept as it was started");
                    }
                    put.push(alloc.clone());
                }
                next.insert(alloc.id, Arc::new(alloc));
            }
            let remove: Vec<AllocId> = inner.desired.allocs.keys().filter(|id| !next.contains_key(id)).copied().collect();
            (put, remove, next)
        };
        // A write failure has been logged, and the workloads run regardless.
        self.ctx.ledger.write_desired(generation, put, remove).await;
        failpoint::hit("agent.accepted");
        let orphans = {
            let mut inner = self.lock();
            let mut orphans = std::mem::take(&mut inner.orphans);
            orphans.retain(|id, _| !allocs.contains_key(id));
            for (id, wanted) in &allocs {
                if let Some(held) = inner.held.get_mut(id).filter(|h| h.alloc.spec != wanted.spec || h.alloc.release != wanted.release) {
                    held.alloc = Arc::clone(wanted);
                    held.update.send_replace(Arc::clone(wanted));
                    self.write_alloc_file(wanted, true);
                }
            }
            inner.desired = DesiredSet { generation, allocs };
            orphans
        };
        self.ctx.reports.set_generation(generation);
        self.kill_orphans(orphans);
        self.reconcile();
        Ok(())
    }

    /// Returns the allocation that a process belongs to. Blocks briefly.
    pub fn owner_of(&self, pid: u32) -> Option<Arc<DesiredAlloc>> {
        let held: Vec<_> = self.lock().held.values().map(|handle| Arc::clone(&handle.alloc)).collect();
        // Without cgroups, only ancestry identifies the owner.
        let above = ancestors(pid);
        held.into_iter().find(|alloc| {
            let run = self.ctx.run_registry.get(alloc.id);
            run.is_some_and(|run| above.contains(&run.pid()) || run.pids().contains(&pid))
        })
    }

    async fn handle_backup(&self, order: BackupRequest, out: mpsc::Sender<BackupEvent>) {
        let Some(backups) = &self.ctx.backups else { return };
        if let BackupOperation::Fetch { snapshot, path } = &order.task {
            return backups.fetch(&order, snapshot, path, out).await;
        }
        if let BackupOperation::Log { volumes, places } = &order.task {
            return backups.maintain_wal(&order, volumes, places, &self.ctx, out).await;
        }
        let of_workload: Vec<Arc<DesiredAlloc>> =
            self.lock().held.values().filter(|handle| handle.alloc.key == order.workload).map(|handle| Arc::clone(&handle.alloc)).collect();
        // An allocation that is still being recovered or started would not be frozen and would write during the backup.
        // The requester retries.
        let is_starting = |alloc: &Arc<DesiredAlloc>| {
            let status = self.ctx.reports.status(alloc.id);
            alloc.run && status.is_none_or(|status| status.phase == Phase::Starting)
        };
        if matches!(order.task, BackupOperation::Backup { .. }) && of_workload.iter().any(is_starting) {
            return;
        }
        let runs = of_workload.iter().filter_map(|alloc| self.ctx.run_registry.get(alloc.id)).collect();
        let copy = of_workload.last().and_then(|alloc| {
            let driver = self.drivers.get(driver_name(&alloc.spec().ok()?.driver))?;
            Some(DrillTarget { alloc: Arc::clone(alloc), driver: Arc::clone(driver) })
        });
        let mut latest = backups.begin(order, runs, copy, &self.ctx);
        loop {
            let line = latest.borrow_and_update().clone();
            let over = !matches!(line, BackupEvent::Progress(_));
            if out.send(line).await.is_err() || over {
                return;
            }
            // A hook command in the workload may run long without any progress, so repeat the last update.
            tokio::select! {
                changed = latest.changed() => if changed.is_err() {
                    return;
                },
                () = self.ctx.env.clock.sleep(BACKUP_KEEPALIVE_INTERVAL) => {}
            }
        }
    }

    async fn handle_build(&self, request: build::BuildRequest, out: mpsc::Sender<BuildUpdate>) {
        let Some(builds) = &self.ctx.builds else { return };
        let Some(mut latest) = builds.handle_request(request, &self.ctx) else { return };
        loop {
            let update = latest.borrow_and_update().clone();
            let over = !matches!(update, BuildUpdate::Step(_));
            if out.send(update).await.is_err() || over {
                return;
            }
            tokio::select! {
                changed = latest.changed() => if changed.is_err() { return },
                () = out.closed() => return,
            }
        }
    }

    async fn read_logs(&self, request: LogRequest, out: mpsc::Sender<LogChunk>) -> Result<(), LogError> {
        let LogRequest { alloc, since, tail, follow, grep } = request;
        let grep = grep.map(|text| pattern(&text).map_err(|why| LogError::Pattern { text, why })).transpose()?;
        let dir = alloc_dir(&self.ctx.allocs_dir, alloc);
        if !self.lock().held.contains_key(&alloc) && !dir.is_dir() {
            return Err(LogError::NoSuchAlloc(alloc));
        }
        let clock = Arc::clone(&self.ctx.env.clock);
        tokio::select! {
            read = logs::stream(dir, since, tail, grep, follow, &*clock, out) => read.map_err(LogError::Read),
            () = self.ctx.detach.cancelled() => Ok(()),
        }
    }
}

impl RequestHandler for Manager {
    fn set_connection(&self, link: Option<ServerLink>) {
        if let Some(backups) = &self.ctx.backups {
            backups.set_link(link.clone());
        }
        if let Some(artifacts) = &self.ctx.artifacts {
            artifacts.set_link(link);
        }
    }
    fn facts(&self) -> NodeFingerprint {
        let facts = self.facts.borrow().clone();
        *self.reported_facts.lock().unwrap_or_else(PoisonError::into_inner) = Some(facts.clone());
        facts
    }
    fn facts_changed(&self) -> BoxFuture<'_, ()> {
        let mut facts = self.facts.subscribe();
        let latest = || self.reported_facts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Box::pin(async move {
            // Cannot fail: `self` owns the sender.
            let _ = facts.wait_for(|now| latest().is_none_or(|latest| latest != *now)).await;
        })
    }
    fn generation(&self) -> u64 {
        self.lock().desired.generation
    }
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>> {
        Box::pin(self.apply_desired_set(desired))
    }
    fn prefetch(&self, spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(driver) = self.drivers.get(driver_name(&spec.driver)) else { return Ok(()) };
            driver.fetch(Arc::new(spec)).await.map_err(|error| error.reason.to_string())
        })
    }
    fn erase_volume(&self, volume: VolumeDeleteRequest) -> BoxFuture<'_, Result<(), String>> {
        let volumes_dir = self.ctx.allocs_dir.with_file_name(volumes::DIR);
        Box::pin(async move {
            let erased = tokio::task::spawn_blocking(move || volumes::erase(&volumes_dir, &volume)).await;
            erased.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        })
    }
    fn full_report(&self) -> Report {
        self.ctx.reports.full()
    }
    fn next_report(&self) -> BoxFuture<'_, Report> {
        Box::pin(self.ctx.reports.next())
    }
    fn wants_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.ctx.leases.wait_for_demand())
    }
    fn on_lease_granted(&self, until: Duration) {
        self.ctx.leases.renew(until);
    }
    fn readings(&self) -> Vec<(Subject, Reading)> {
        self.ctx.metrics.as_ref().map(Collector::latest).unwrap_or_default()
    }
    fn history(&self, query: Query) -> BoxFuture<'_, Result<QueryResult, Unavailable>> {
        Box::pin(async move { self.ctx.metrics.as_ref().ok_or(Unavailable)?.query(query).await })
    }
    fn attach(&self, alloc: AllocId, request: AttachRequest, channels: AttachChannels) -> BoxFuture<'_, AttachExit> {
        Box::pin(async move {
            if request == AttachRequest::Checks {
                let results = CheckResults { items: self.ctx.checks.for_alloc(alloc) };
                let bytes = serde_json::to_vec(&results).unwrap_or_default();
                for piece in bytes.chunks(STREAM_CHUNK_MAX) {
                    let _ = channels.to_client.send(StreamChunk { channel: channel::OUTPUT, bytes: piece.to_vec() }).await; // the requester may be gone
                }
                return AttachExit::Code(0);
            }
            let Ok(_permit) = self.attach_permits.try_acquire() else {
                return AttachExit::Error(format!(
                    "{ATTACHED_MAX} are inside the copies of this node already; try again when one has left"
                ));
            };
            match self.ctx.run_registry.get(alloc) {
                Some(run) => attach::serve(run, request, channels).await,
                None => AttachExit::Error("the copy is not running".to_owned()),
            }
        })
    }
    fn backup(&self, order: BackupRequest, out: mpsc::Sender<BackupEvent>) -> BoxFuture<'_, ()> {
        Box::pin(self.handle_backup(order, out))
    }
    fn serve_repository(&self, at: RepositoryServe, reader: FrameReader, writer: FrameWriter) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(backups) = &self.ctx.backups {
                backups.serve_repository(at, reader, writer).await;
            }
        })
    }
    fn update_services(&self, services: ServiceList) {
        self.ctx.files.update_services(&services.services);
        let files = Arc::clone(&self.ctx.files);
        self.ctx.spawn("services", async move {
            let _ = tokio::task::spawn_blocking(move || files.persist_services()).await; // errors are logged by `persist_services`
        });
    }
    fn build(&self, request: build::BuildRequest, out: mpsc::Sender<BuildUpdate>) -> BoxFuture<'_, ()> {
        Box::pin(self.handle_build(request, out))
    }
    fn build_log(&self, request: BuildLogRequest, out: mpsc::Sender<LogChunk>) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            match &self.ctx.builds {
                Some(builds) => builds.logs(request, &self.ctx, out).await,
                None => Err(LogError::NoSuchBuild(request.build)),
            }
        })
    }
    fn logs(&self, request: LogRequest, out: mpsc::Sender<LogChunk>) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.read_logs(request, out))
    }
}

/// Returns a process and its ancestors, nearest first.
fn ancestors(pid: u32) -> Vec<u32> {
    let parent = |pid: &u32| {
        let stat = procfs::process::Process::new(i32::try_from(*pid).ok()?).and_then(|process| process.stat()).ok()?;
        u32::try_from(stat.ppid).ok().filter(|parent| *parent > 1)
    };
    std::iter::successors(Some(pid), parent).take(ANCESTORS_MAX).collect()
}

fn driver_name(driver: &spec::Driver) -> &'static str {
    match driver {
        spec::Driver::Process => "process",
        spec::Driver::Container { .. } => "container",
    }
}

/// Creates a directory that workload users can traverse but not list.
pub(crate) fn make_dir(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    match fs::DirBuilder::new().mode(0o711).create(path) {
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

#[cfg(test)]
#[path = "manager_tests.rs"]
mod tests;
