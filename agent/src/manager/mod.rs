//! The allocation manager: accepts desired sets and runs one worker per allocation.
//!
//! `accept` writes the set to the ledger and then reconciles. A worker that exits wakes the reconcile loop. Nothing
//! waits for a server: at startup, the ledger's set is processed as if it had just arrived.

pub mod reconcile;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, DesiredSetFrame, Phase, Report};
use optimus_common::reason::Reason;
use optimus_common::spec::{self, WorkloadSpec};
use optimus_common::{AllocId, WorkloadKey};
use optimus_host::failpoint;
use optimus_host::spawn::restart_on_panic;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::reconcile::{HeldState, Step};
use crate::alloc::context::AllocContext;
use crate::alloc::worker::Worker;
use crate::data_dir::{VOLUMES, alloc_dir, make_dir};
use crate::driver::{Driver, dynamic_user};
use crate::ledger::{AllocRecord, LedgerContents, Sealer};
use crate::link::handler::{AllocHandler, OlderGeneration};
use crate::logs;

/// File name of the encrypted copy of a desired allocation in its directory, from which a lost ledger can be rebuilt.
pub(crate) const ALLOC_FILE: &str = "alloc";
/// Interval of the periodic reconcile pass, so that a missed wakeup only causes a delay.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which an agent that stops its replicas checks whether they have ended.
const ENDED_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    orphans: BTreeMap<AllocId, restore::FoundRun>,
    /// Ledger records from the previous agent. Each is handed to its allocation's worker.
    records: BTreeMap<AllocId, AllocRecord>,
}

/// Runs the workloads of this node. There is one per data directory.
pub struct Manager {
    ctx: Arc<AllocContext>,
    /// Drivers by the name used in specs.
    drivers: BTreeMap<&'static str, Arc<dyn Driver>>,
    sealer: Sealer,
    inner: Mutex<Inner>,
    /// Serializes desired sets in order of arrival.
    accepting: tokio::sync::Mutex<()>,
}

impl Manager {
    /// Recovers the state from the ledger and the run directories, and starts reconciling.
    pub async fn start(
        ctx: Arc<AllocContext>,
        drivers: BTreeMap<&'static str, Arc<dyn Driver>>,
        sealer: Sealer,
        contents: LedgerContents,
    ) -> Arc<Self> {
        let LedgerContents {
            generation,
            epoch: _,
            desired,
            records,
            rebuilt,
        } = contents;
        let allocs = desired
            .into_iter()
            .map(|(id, alloc)| (id, Arc::new(alloc)))
            .collect();
        let inner = Inner {
            desired: DesiredSet { generation, allocs },
            records,
            ..Inner::default()
        };
        ctx.reports.set_generation(generation);
        let manager = Arc::new(Manager {
            ctx,
            drivers,
            sealer,
            inner: Mutex::new(inner),
            accepting: tokio::sync::Mutex::default(),
        });
        manager.restore(rebuilt).await;
        let keep = {
            let inner = manager.lock();
            inner
                .desired
                .allocs
                .keys()
                .chain(inner.held.keys())
                .chain(inner.orphans.keys())
                .copied()
                .collect::<BTreeSet<_>>()
        };
        // Sweep before starting anything, so that a new run is not mistaken for a leak.
        for driver in manager.drivers.values() {
            driver.sweep(keep.clone()).await;
        }
        let files = Arc::clone(&manager.ctx.files);
        if let Err(error) = tokio::task::spawn_blocking(move || files.root().sweep(&keep)).await {
            tracing::error!(%error, "failed to clean up the config files of removed replicas");
        }
        manager.reconcile();
        let looping = Arc::clone(&manager);
        manager.ctx.runtime.spawn("reconcile", async move {
            let ctx = &looping.ctx;
            restart_on_panic(
                "reconcile",
                &*ctx.runtime.env.clock,
                &ctx.runtime.detach,
                || looping.reconcile_loop(),
            )
            .await;
        });
        manager
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    async fn reconcile_loop(&self) {
        loop {
            tokio::select! {
                () = self.ctx.worker_ended.notified() => {}
                () = self.ctx.runtime.env.clock.sleep(RECONCILE_INTERVAL) => {}
                () = self.ctx.runtime.detach.cancelled() => return,
                () = self.ctx.runtime.leave.cancelled() => return,
            }
            self.reconcile();
        }
    }

    /// Runs one reconcile pass over the full desired and held state. Fast, because workers do everything that takes
    /// time.
    fn reconcile(&self) {
        if self.ctx.runtime.detach.is_cancelled() || self.ctx.runtime.leave.is_cancelled() {
            return; // the agent is shutting down; start nothing new
        }
        let mut inner = self.lock();
        let desired = inner
            .desired
            .allocs
            .iter()
            .map(|(&id, a)| (id, a.run))
            .collect();
        let held = inner.held.iter().map(|(&id, h)| {
            (
                id,
                HeldState {
                    stopping: h.stop.is_cancelled(),
                    ended: h.ended.load(Ordering::Acquire),
                },
            )
        });
        let held = held.collect();
        let mut forgotten = false;
        let mut workloads = BTreeSet::new();
        for step in reconcile::diff(&desired, &held) {
            match step {
                Step::Adopt { alloc, run } => {
                    let Some(alloc) = inner.desired.allocs.get(&alloc).cloned() else {
                        continue;
                    };
                    self.spawn_worker(&mut inner, alloc, run);
                }
                Step::Stop(id) => {
                    if let Some(handle) = inner.held.get(&id) {
                        tracing::info!(alloc = %id, workload = %handle.alloc.key, "stopping the allocation");
                        failpoint::hit("agent.stopping");
                        handle.stop.cancel();
                    }
                }
                Step::Forget(id) => {
                    if let Some(handle) = inner.held.remove(&id) {
                        let dir = alloc_dir(&self.ctx.allocs_dir, id);
                        workloads.insert(handle.alloc.key.clone());
                        let key = handle.alloc.key.to_string();
                        let recorded = fs::write(dir.join(logs::ended::WORKLOAD_FILE), key)
                            .and_then(|()| logs::pull::record_origin(&dir, &handle.alloc));
                        if let Err(error) = recorded {
                            tracing::debug!(alloc = %id, %error, "failed to record the workload of the logs");
                        }
                    }
                    self.ctx.ledger.record(id, None);
                    if let Err(error) =
                        fs::remove_file(alloc_dir(&self.ctx.allocs_dir, id).join(ALLOC_FILE))
                    {
                        tracing::debug!(alloc = %id, %error, "failed to remove the allocation file");
                    }
                    self.ctx.reports.forget(id);
                    self.ctx.checks.forget(id);
                    forgotten = true;
                }
            }
        }
        let keep: BTreeSet<AllocId> = inner.held.keys().copied().collect();
        let is_known = |id| keep.contains(&id) || inner.orphans.contains_key(&id);
        self.ctx.networks.retain_ports(is_known);
        // The workload of an orphan is unknown, so any uid may be its own.
        if forgotten && inner.orphans.is_empty() {
            workloads.extend(inner.held.values().map(|handle| handle.alloc.key.clone()));
            self.release_unused_users(workloads);
        }
        drop(inner);
        if forgotten {
            let allocs_max = self.ctx.retention.ended_replicas;
            let dir = self.ctx.allocs_dir.clone();
            self.ctx.runtime.spawn("retention", async move {
                let swept = tokio::task::spawn_blocking(move || {
                    logs::ended::sweep(&dir, &keep, allocs_max)
                })
                .await;
                if let Ok(Err(error)) = swept {
                    tracing::warn!(%error, "failed to delete the logs of ended allocations");
                }
            });
        }
    }

    fn release_unused_users(&self, active: BTreeSet<WorkloadKey>) {
        let dir = self.ctx.allocs_dir.with_file_name(dynamic_user::USERS);
        let volumes_dir = self.ctx.allocs_dir.with_file_name(VOLUMES);
        let keep = Duration::from_millis(self.ctx.retention.users.0);
        let sweep = move || {
            dynamic_user::sweep(
                &dir,
                &volumes_dir,
                &active,
                keep,
                std::time::SystemTime::now(),
            )
        };
        self.ctx.runtime.spawn("user-retention", async move {
            if let Ok(Err(error)) = tokio::task::spawn_blocking(sweep).await {
                tracing::warn!(%error, "failed to release unused user IDs");
            }
        });
    }

    /// Starts the worker for an allocation.
    fn spawn_worker(&self, inner: &mut Inner, alloc: Arc<DesiredAlloc>, run: bool) {
        let stop = CancellationToken::new();
        let ended = Arc::new(AtomicBool::new(false));
        if !run {
            stop.cancel();
        }
        let (update, updates) = watch::channel(Arc::clone(&alloc));
        let handle = AllocHandle {
            alloc: Arc::clone(&alloc),
            update,
            stop: stop.clone(),
            ended: Arc::clone(&ended),
        };
        inner.held.insert(alloc.id, handle);
        inner.orphans.remove(&alloc.id); // the worker recovers the run itself
        let record = inner.records.remove(&alloc.id);
        let refusal = match alloc.spec() {
            Ok(spec) => match self.driver_for(&spec) {
                Some(driver) => {
                    self.write_alloc_file(&alloc, false);
                    let ctx = Arc::clone(&self.ctx);
                    let driver = Arc::clone(driver);
                    let checkpoint = Arc::new(Mutex::new(record));
                    return self.ctx.runtime.spawn("alloc", async move {
                        let work = || {
                            let ctx = Arc::clone(&ctx);
                            let driver = Arc::clone(&driver);
                            let alloc = Arc::clone(&alloc);
                            let checkpoint = Arc::clone(&checkpoint);
                            Worker::new(
                                ctx,
                                driver,
                                alloc,
                                spec.clone(),
                                stop.clone(),
                                updates.clone(),
                                checkpoint,
                            )
                            .run()
                        };
                        restart_on_panic(
                            "alloc",
                            &*ctx.runtime.env.clock,
                            &ctx.runtime.detach,
                            work,
                        )
                        .await;
                        ended.store(!ctx.runtime.detach.is_cancelled(), Ordering::Release);
                        ctx.worker_ended.notify_one();
                    });
                }
                None => Reason::StartFailed {
                    step: "find a driver".into(),
                    error: format!("this node has no {} driver", driver_name(&spec.driver)),
                },
            },
            Err(error) => Reason::StartFailed {
                step: "read the spec".into(),
                error: error.to_string(),
            },
        };
        tracing::error!(alloc = %alloc.id, workload = %alloc.key, reason = %refusal, "cannot run the allocation");
        ended.store(true, Ordering::Release);
        let phase = if run { Phase::Failed } else { Phase::Stopped };
        let mut status = AllocStatus::unknown(alloc.id);
        status.phase = phase;
        status.reason = Some(refusal);
        self.ctx.reports.publish(&mut status);
    }

    /// Writes the encrypted copy from which a lost ledger is rebuilt. Not synced, since it is only a fallback.
    fn write_alloc_file(&self, alloc: &DesiredAlloc, overwrite: bool) {
        let dir = alloc_dir(&self.ctx.allocs_dir, alloc.id);
        let path = dir.join(ALLOC_FILE);
        if !overwrite && path.exists() {
            return;
        }
        let bytes = self
            .sealer
            .seal(crate::ledger::KIND_DESIRED, alloc.id, alloc);
        let written = make_dir(&dir).and_then(|()| fs::write(&path, bytes));
        if let Err(error) = written {
            tracing::warn!(alloc = %alloc.id, path = %path.display(), %error, "failed to write the allocation file");
        }
    }

    /// Kills recovered runs that are not in the desired set.
    fn kill_orphans(&self, orphans: BTreeMap<AllocId, restore::FoundRun>) {
        for (id, restore::FoundRun { driver, run }) in orphans {
            tracing::warn!(alloc = %id, pid = run.pid(), "killing a run that is not in the desired set");
            let detach = self.ctx.runtime.detach.clone();
            self.ctx.runtime.spawn("orphan", async move {
                if let Err(error) = run.kill().await {
                    tracing::error!(alloc = %id, error = %crate::ledger::error_chain(&error), "failed to kill an orphaned run");
                } else if detach.run_until_cancelled(run.wait()).await.is_some() {
                    driver.clean_up(id, run.attempt()).await;
                }
            });
        }
    }

    async fn apply_desired_set(&self, set: DesiredSetFrame) -> Result<(), OlderGeneration> {
        let _one_at_a_time = self.accepting.lock().await;
        let DesiredSetFrame { generation, allocs } = set;
        let (put, remove, allocs) = {
            let inner = self.lock();
            let current = inner.desired.generation;
            if generation < current {
                return Err(OlderGeneration {
                    offered: generation,
                    held: current,
                });
            }
            let mut next = BTreeMap::new();
            let mut put = Vec::new();
            for alloc in allocs {
                let previous = inner.desired.allocs.get(&alloc.id);
                if previous.is_none_or(|b| **b != alloc) {
                    if previous.is_some_and(|b| b.ports != alloc.ports) {
                        tracing::error!(alloc = %alloc.id, workload = %alloc.key, "the ports changed for the same allocation ID; the replica keeps running with its original ports");
                    }
                    put.push(alloc.clone());
                }
                next.insert(alloc.id, Arc::new(alloc));
            }
            let remove: Vec<AllocId> = inner
                .desired
                .allocs
                .keys()
                .filter(|id| !next.contains_key(id))
                .copied()
                .collect();
            (put, remove, next)
        };
        // A write failure has been logged, and the workloads run regardless.
        self.ctx.ledger.write_desired(generation, put, remove).await;
        failpoint::hit("agent.accepted");
        let orphans =
            {
                let mut inner = self.lock();
                let mut orphans = std::mem::take(&mut inner.orphans);
                orphans.retain(|id, _| !allocs.contains_key(id));
                for (id, wanted) in &allocs {
                    if let Some(current) = inner.held.get_mut(id).filter(|h| {
                        h.alloc.spec != wanted.spec || h.alloc.release != wanted.release
                    }) {
                        current.alloc = Arc::clone(wanted);
                        current.update.send_replace(Arc::clone(wanted));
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

    /// Returns the longest `stop.grace` of the allocations that this node holds.
    pub fn longest_stop_grace(&self) -> Duration {
        let inner = self.lock();
        inner
            .held
            .values()
            .filter_map(|handle| handle.alloc.spec().ok())
            .map(|spec| spec.stop.grace.as_duration())
            .max()
            .unwrap_or_default()
    }

    /// Waits until every worker has ended. Call it only after `leave`, when the reconcile loop no longer runs.
    pub async fn workers_ended(&self) {
        while !self.all_workers_ended() {
            tokio::select! {
                () = self.ctx.worker_ended.notified() => {}
                // The reconcile loop may consume a notification before it exits.
                () = self.ctx.runtime.env.clock.sleep(ENDED_POLL_INTERVAL) => {}
            }
        }
    }

    fn all_workers_ended(&self) -> bool {
        self.lock()
            .held
            .values()
            .all(|handle| handle.ended.load(Ordering::Acquire))
    }

    /// Returns the driver that runs a spec, if this node has it.
    pub fn driver_for(&self, spec: &WorkloadSpec) -> Option<&Arc<dyn Driver>> {
        self.drivers.get(driver_name(&spec.driver))
    }

    pub fn drivers(&self) -> Vec<Arc<dyn Driver>> {
        self.drivers.values().cloned().collect()
    }

    /// Whether this node holds an allocation, running or not.
    pub fn holds(&self, alloc: AllocId) -> bool {
        self.lock().held.contains_key(&alloc)
    }

    /// Returns the allocations of a workload that this node holds, in ID order.
    pub fn allocs_of(&self, workload: &WorkloadKey) -> Vec<Arc<DesiredAlloc>> {
        self.lock()
            .held
            .values()
            .filter(|handle| handle.alloc.key == *workload)
            .map(|handle| Arc::clone(&handle.alloc))
            .collect()
    }

    /// Returns the allocations that this node holds, running or not.
    pub fn held_allocs(&self) -> Vec<Arc<DesiredAlloc>> {
        self.lock()
            .held
            .values()
            .map(|handle| Arc::clone(&handle.alloc))
            .collect()
    }

    /// Returns the allocation that a process belongs to. Blocks briefly.
    pub fn owner_of(&self, pid: u32) -> Option<Arc<DesiredAlloc>> {
        let held = self.held_allocs();
        // Without cgroups, only ancestry identifies the owner.
        let ancestor_pids = ancestors(pid);
        held.into_iter().find(|alloc| {
            let run = self.ctx.run_registry.get(alloc.id);
            run.is_some_and(|run| ancestor_pids.contains(&run.pid()) || run.pids().contains(&pid))
        })
    }
}

impl AllocHandler for Manager {
    fn generation(&self) -> u64 {
        self.lock().desired.generation
    }
    fn volumes_in_use(&self) -> Option<Vec<String>> {
        let allocs: Vec<Arc<DesiredAlloc>> = self.lock().desired.allocs.values().cloned().collect();
        crate::storage::volumes::last_use::in_use(allocs.iter().map(|alloc| &**alloc))
    }
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>> {
        Box::pin(self.apply_desired_set(desired))
    }
    fn full_report(&self) -> Report {
        self.ctx.reports.full()
    }
    fn next_report(&self) -> BoxFuture<'_, Report> {
        Box::pin(self.ctx.reports.next())
    }
}

/// Returns a process and its ancestors, nearest first.
fn ancestors(pid: u32) -> Vec<u32> {
    let parent = |pid: &u32| {
        let stat = procfs::process::Process::new(i32::try_from(*pid).ok()?)
            .and_then(|process| process.stat())
            .ok()?;
        u32::try_from(stat.ppid).ok().filter(|parent| *parent > 1)
    };
    std::iter::successors(Some(pid), parent)
        .take(ANCESTORS_MAX)
        .collect()
}

fn driver_name(driver: &spec::Driver) -> &'static str {
    match driver {
        spec::Driver::Process => "process",
        spec::Driver::Container { .. } => "container",
    }
}

#[cfg(test)]
mod tests;
