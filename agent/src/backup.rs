//! Backs up and restores this node's volumes and host directories.
//!
//! The engine that reads and writes repositories runs as a separate process (the `optimus` binary with a hidden
//! command) in its own cgroup. This module resolves paths and destinations for it. Requests are idempotent by ID:
//! repeating one returns its progress. Restored data never replaces existing data file by file. It is written to a
//! staging directory, verified, and then swapped in atomically.

mod after;
mod directories;
mod drill;
mod dump;
mod elsewhere;
mod fetch;
mod follow;
mod log;
mod sites;
mod staging;
mod standstill;
pub mod wal;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use optimus_common::backup::directory;
use optimus_common::backup::place::Place;
use optimus_common::backup::{
    Answer, Backup, Copying, Errand, Failure, FailureKind, Job, Line, Load, Order, Progress, Replay, Repository, Restore, Restored, Source,
    Task,
};
use optimus_common::wal::RECIPIENT;
use optimus_common::{Name, RunId, Timestamp, WorkloadKey};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::dump::Spool;
use self::sites::Ways;
use self::staging::Staging;
use self::standstill::Standstill;
use crate::alloc::worker::Context;
use crate::artifacts::ServerLink;
use crate::driver::{Run, exec};
use crate::isolation::CgroupRoot;
pub use directories::Allowed;
pub use drill::Copy;
pub use follow::Followed;

/// Timeout of a pre- or post-backup hook.
const COMMAND_MAX: Duration = Duration::from_secs(600);
/// Number of requests whose results are remembered.
const KEPT: usize = 200;
/// Maximum concurrent connections to the repositories hosted here. Another node uses three per backup run, and one per
/// database that is being written to.
const SERVING_MAX: usize = 100;

/// Runs the backup, restore and WAL operations of this node.
pub struct Backups {
    /// Holds `PROJECT/ENV/VOLUME`.
    volumes_dir: PathBuf,
    /// Holds the repositories of policies that name no destination.
    own_dir: PathBuf,
    /// Holds the repositories hosted for other nodes.
    kept_dir: PathBuf,
    data_dir: PathBuf,
    directories: Allowed,
    cgroups: Option<CgroupRoot>,
    orders: Mutex<BTreeMap<RunId, Known>>,
    link: watch::Sender<Option<ServerLink>>,
    serving: Semaphore,
    /// WAL shipping tasks, by workload and destination.
    shipped: Mutex<BTreeMap<(WorkloadKey, String), log::Shipped>>,
    followed: Mutex<BTreeMap<WorkloadKey, follow::Databases>>,
    /// Post-backup hooks that a previous agent did not get to run.
    owed: after::Owed,
}

fn failed(kind: FailureKind, message: impl Into<String>) -> Line {
    Line::Failed(Failure::new(kind, message))
}

/// Connects an operation to its requester: carries progress events and cancellation.
struct Asker {
    tell: watch::Sender<Line>,
    called_off: CancellationToken,
}

impl Asker {
    fn new() -> (Asker, watch::Receiver<Line>) {
        let (tell, told) = watch::channel(Line::Progress(Progress::default()));
        (Asker { tell, called_off: CancellationToken::new() }, told)
    }
}

/// A request that is running or has finished.
struct Known {
    told: watch::Receiver<Line>,
    called_off: CancellationToken,
}

fn cancelled() -> Failure {
    Failure::new(FailureKind::Cancelled, "cancelled")
}

/// Context of a request: the workload's runs on this node, and the requester.
struct Here<'a> {
    runs: &'a [Arc<dyn Run>],
    asker: &'a Asker,
}

async fn blocking<T: Send + 'static>(place: &Staging, work: fn(&Staging) -> io::Result<T>) -> io::Result<T> {
    let place = place.clone();
    tokio::task::spawn_blocking(move || work(&place)).await.map_err(io::Error::other).flatten()
}

impl Backups {
    pub fn new(data_dir: &Path, volumes_dir: &Path, cgroup_owner: &str, directories: Allowed) -> Arc<Self> {
        // The driver has already warned if there are no cgroups.
        let cgroups = CgroupRoot::open(cgroup_owner).ok();
        if let Some(root) = &cgroups {
            root.thaw();
        }
        drill::sweep(volumes_dir);
        staging::mend(volumes_dir, &|key, path| directories::find(&directories, data_dir, key, path));
        let own_dir = data_dir.join("backups");
        Arc::new(Backups {
            volumes_dir: volumes_dir.to_owned(),
            owed: after::owed(&own_dir),
            own_dir,
            kept_dir: data_dir.join("kept-backups"),
            data_dir: data_dir.to_owned(),
            directories,
            cgroups,
            orders: Mutex::default(),
            link: watch::Sender::new(None),
            serving: Semaphore::new(SERVING_MAX),
            shipped: Mutex::default(),
            followed: Mutex::default(),
        })
    }

    /// Sets or clears the connection to the servers.
    pub fn connected(&self, link: Option<ServerLink>) {
        self.link.send_replace(link);
    }

    /// Starts a request, or finds it by its ID, and returns its events. `runs` are the workload's runs on this node.
    /// `drill_target` is one of its allocations, which may have ended.
    pub fn begin(self: &Arc<Self>, order: Order, runs: Vec<Arc<dyn Run>>, copy: Option<Copy>, ctx: &Arc<Context>) -> watch::Receiver<Line> {
        let mut orders = self.orders.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = orders.get(&order.id) {
            if order.called_off {
                known.called_off.cancel();
            }
            return known.told.clone();
        }
        // A cancelled restore still runs: a previous agent may have completed it, or left part of it behind.
        if order.called_off && !matches!(order.task, Errand::Restore { .. }) {
            return watch::channel(Line::Failed(cancelled())).1;
        }
        while orders.len() >= KEPT {
            // IDs are roughly ordered by creation time.
            let over = orders.iter().find(|(_, known)| !matches!(*known.told.borrow(), Line::Progress(_))).map(|(id, _)| *id);
            let Some(over) = over else { break };
            orders.remove(&over);
        }
        let (asker, told) = Asker::new();
        if order.called_off {
            asker.called_off.cancel();
        }
        orders.insert(order.id, Known { told: told.clone(), called_off: asker.called_off.clone() });
        drop(orders);
        let (this, detach, leave, shared) = (self.clone(), ctx.detach.clone(), ctx.leave.clone(), Arc::clone(ctx));
        ctx.spawn("backup", async move {
            let last = tokio::select! {
                last = this.work(&order, runs, copy, &shared, &asker) => last,
                // The worker exits when its stdin closes. The requester retries with the next agent.
                () = detach.cancelled() => return,
                () = leave.cancelled() => return,
            };
            asker.tell.send_replace(last);
        });
        told
    }

    async fn work(&self, order: &Order, runs: Vec<Arc<dyn Run>>, copy: Option<Copy>, ctx: &Context, asker: &Asker) -> Line {
        let mut ways = Ways::new();
        let repository = match self.repository(order, &mut ways) {
            Ok(repository) => repository,
            Err(why) => return failed(FailureKind::Storage, why),
        };
        let here = Here { runs: &runs, asker };
        let task = match &order.task {
            Errand::Backup { .. } => return self.back_up(order, repository, here, ctx).await,
            Errand::Restore { snapshot, load: Some(load), .. } => return self.load(order, snapshot, load, repository, here).await,
            Errand::Restore { .. } => return self.restore(order, repository, asker).await,
            Errand::Undo { restore, directories } => return self.undo(order, *restore, directories).await,
            Errand::Drill(drill) => return self.drill(order, drill, repository, copy, ctx, asker).await,
            Errand::Fetch { .. } | Errand::Log { .. } => return failed(FailureKind::Refused, "that is done at once, or not at all"),
            Errand::List { snapshot, path } => Task::List { snapshot: snapshot.clone(), path: path.clone() },
            Errand::Check { part } => Task::Check { part: *part },
            Errand::Forget { snapshots, hold, oldest, last } => {
                let log = oldest.map(|oldest| (order.workload.workload.to_string(), oldest));
                Task::Forget { snapshots: snapshots.clone(), hold: *hold, log, last: *last }
            }
            Errand::Usage => Task::Usage,
            Errand::Copy { snapshots, to, way, first } => match self.repository_at(order, Some(to), way.as_ref(), *first, &mut ways) {
                Ok(to) => {
                    let workload = order.workload.to_string();
                    Task::Copy(Copying { snapshots: snapshots.clone(), to, may_create: *first, workload })
                }
                Err(why) => return failed(FailureKind::Storage, why),
            },
        };
        self.ask(Job { repository, task }, asker).await
    }

    /// Returns the directory that holds an environment's volumes.
    fn volumes(&self, key: &WorkloadKey, environment: Option<&Name>) -> PathBuf {
        self.volumes_dir.join(key.project.as_str()).join(environment.unwrap_or(&key.environment).as_str())
    }

    /// Resolves host directories to real paths, keyed by their names in the backup. The error is human-readable.
    fn directories(&self, order: &Order, named: &[String]) -> Result<BTreeMap<String, PathBuf>, String> {
        let find = |path: &String| {
            let at = directories::find(&self.directories, &self.data_dir, &order.workload, path)?;
            Ok((directory::name_of(path), at))
        };
        named.iter().map(find).collect()
    }

    async fn back_up(&self, order: &Order, repository: Repository, Here { runs, asker }: Here<'_>, ctx: &Context) -> Line {
        let Errand::Backup { volumes: names, directories, pre, post, freeze, continuous, dump, tolerate, exclude } = &order.task else {
            return failed(FailureKind::Refused, "that is no backup");
        };
        let wal = match continuous.then(|| self.wal_dir(&order.workload, order.log_to.as_deref())).transpose() {
            Ok(wal) => wal,
            Err(why) => return failed(FailureKind::Storage, why),
        };
        let stand_still = |at_most| {
            let room = standstill::room(ctx.files.place(), &self.own_dir, order.id).map_err(|error| error.to_string())?;
            Standstill::new(room, &order.workload, &ctx.live, at_most)
        };
        let standstill = match freeze.map(stand_still).transpose() {
            Ok(standstill) => standstill,
            Err(why) => return failed(FailureKind::Refused, why),
        };
        let volumes = self.volumes(&order.workload, None);
        let mut sources: Vec<_> = names.iter().map(|name| Source { name: name.to_string(), path: volumes.join(name.as_str()) }).collect();
        match self.directories(order, directories) {
            Ok(found) => sources.extend(found.into_iter().map(|(name, path)| Source { name, path })),
            Err(why) => return failed(FailureKind::Refused, why),
        }
        let (id, workload) = (order.id.to_string(), order.workload.to_string());
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let before = async {
            self.owe(&order.workload, post).await;
            inside(runs, pre).await.map_err(|why| format!("the command before the backup {why}"))?;
            if dump.is_empty() {
                return Ok(None);
            }
            let spool = Spool::new(self.own_dir.join(format!(".dump-{}", order.id))).map_err(|error| error.to_string())?;
            dump::dump(runs, dump, &spool.0.join(dump::FILE)).await.map_err(|why| format!("the command that dumps {why}"))?;
            Ok::<_, String>(Some(spool))
        };
        let before = tokio::select! {
            before = before => before.map_err(|why| Failure::new(FailureKind::Refused, why)),
            () = asker.called_off.cancelled() => Err(cancelled()),
        };
        let mut outcome = match before {
            Ok(spool) => {
                sources.extend(spool.iter().map(|spool| Source { name: dump::FILE.to_owned(), path: spool.0.clone() }));
                let (may_create, tolerate, exclude) = (order.first, tolerate.clone(), exclude.clone());
                let freeze = standstill.as_ref().map(Standstill::order);
                let backup = Backup { id, workload, host, sources, may_create, freeze, wal, tolerate, exclude };
                let answering = async {
                    match &standstill {
                        Some(standstill) => standstill.answer(&*ctx.env.clock).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    last = self.ask(Job { repository, task: Task::Backup(backup) }, asker) => last,
                    never = answering => never,
                }
            }
            Err(failure) => Line::Failed(failure),
        };
        let has_missed_one = match (&standstill, &outcome) {
            (Some(standstill), Line::Done(Answer::Backup(made))) => standstill.has_missed_one(made),
            _ => false,
        };
        if has_missed_one {
            // The next backup removes the snapshot, as for any failed run.
            outcome = failed(FailureKind::Incomplete, "a copy of it started just when all were to stand still, and wrote meanwhile");
        }
        drop(standstill);
        if *continuous
            && matches!(outcome, Line::Done(Answer::Backup(_)))
            && let Err(error) = self.note_log(&order.workload, order.log_to.as_deref())
        {
            tracing::warn!(workload = %order.workload, %error, "a disk with the log of its databases that is not mounted goes unnoticed");
        }
        // Look up the runs again, because the earlier ones may have ended.
        if let Err(why) = inside(&ctx.live.of(&order.workload), post).await {
            tracing::warn!(workload = %order.workload, why, "the command after a backup failed");
            if let Line::Done(Answer::Backup(made)) = &mut outcome {
                made.note += &format!("; but the command after it {why}");
            }
        }
        if !post.is_empty() {
            self.paid(&order.workload);
        }
        outcome
    }

    /// Restores volumes and host directories, either in place or alongside the existing ones.
    async fn restore(&self, order: &Order, repository: Repository, asker: &Asker) -> Line {
        let Errand::Restore { snapshot, paths, volumes, directories, in_place, dry_run, until, load: _, into } = &order.task else {
            return failed(FailureKind::Refused, "that is no restore");
        };
        let mut place = Staging::new(self.volumes(&order.workload, into.as_ref()), order, *in_place);
        if let Some(done) = place.done() {
            if *in_place && until.is_some() {
                self.note_restore(order); // the previous agent may have died before this
            }
            return Line::Done(Answer::Restored(Restored { place: done, ..Restored::default() }));
        }
        if *in_place && !*dry_run {
            let disk = if self.volumes_dir.is_dir() { &self.volumes_dir } else { &self.data_dir };
            let found = self.directories(order, directories).and_then(|found| {
                found.values().try_for_each(|at| directories::may_change_places(at, disk))?;
                Ok(found)
            });
            match found {
                Ok(found) => place = place.with(found),
                Err(why) => return failed(FailureKind::Refused, why),
            }
        }
        let _settled = if *in_place && !*dry_run { self.settled(&order.workload).await } else { None };
        // Do this first: a previous agent may have died in the middle of a swap.
        if let Err(error) = blocking(&place, Staging::clear).await {
            return failed(FailureKind::Storage, format!("cannot make room for the restored data: {error}"));
        }
        // WAL that is not archived yet exists only on this disk, and is about to be moved aside.
        let left = if until.is_some() && !*dry_run { self.take_rest(order, volumes).await.err() } else { None };
        let (replay, _log) = match self.replay(order, *until, *in_place) {
            Ok(replay) => replay,
            Err(why) => return failed(FailureKind::Storage, why),
        };
        let (snapshot, paths, target) = (snapshot.clone(), paths.clone(), place.dir());
        let restore = Restore { snapshot, paths, target, dry_run: *dry_run, replay, durable: true };
        let pending = if until.is_some() && *dry_run { self.pending(order, volumes).await } else { None };
        let mut restored = self.ask(Job { repository, task: Task::Restore(restore) }, asker).await;
        if let Line::Done(Answer::Restored(Restored { reached: Some(reached), .. })) = &mut restored {
            // Unarchived WAL matters only if the archive ends before the target time.
            reached.pending = pending.filter(|since| reached.next.is_none() && until.is_some_and(|until| *since < until));
        }
        match restored {
            Line::Done(Answer::Restored(mut restored)) if !*dry_run => match blocking(&place, Staging::put).await {
                Ok(place) => {
                    restored.place = place;
                    if let Some(why) = left {
                        restored.place += &format!("; what its database had not handed over yet is not in it: {why}");
                    }
                    if *in_place && until.is_some() {
                        self.note_restore(order);
                    }
                    Line::Done(Answer::Restored(restored))
                }
                Err(error) => {
                    let _ = blocking(&place, Staging::clear).await; // best effort, as below
                    failed(FailureKind::Storage, format!("the restored data cannot take its place: {error}"))
                }
            },
            other if *dry_run => other,
            other => {
                let _ = blocking(&place, Staging::clear).await; // the data is useless; the next attempt also clears it
                other
            }
        }
    }

    /// Marks the restore in the WAL archive: the database's later writes belong to a new timeline.
    fn note_restore(&self, order: &Order) {
        let noted = self.wal_dir(&order.workload, order.log_to.as_deref()).map(|wal| wal::note_restore(&wal, order.number));
        if let Ok(Err(error)) = noted {
            tracing::warn!(workload = %order.workload, %error, "a later restore may choose the wrong history");
        }
    }

    /// Undoes an in-place restore by swapping the previous data back.
    async fn undo(&self, order: &Order, restore: RunId, directories: &[String]) -> Line {
        let _settled = self.settled(&order.workload).await;
        let directories = match self.directories(order, directories) {
            Ok(directories) => directories,
            Err(why) => return failed(FailureKind::Refused, why),
        };
        let place = Staging::new(self.volumes(&order.workload, None), order, true).with(directories).of(restore);
        match blocking(&place, Staging::undo).await {
            Ok(place) => {
                let noted = self.wal_dir(&order.workload, order.log_to.as_deref()).map(|wal| wal::note_undone(&wal, order.number));
                if let Ok(Err(error)) = noted {
                    tracing::warn!(workload = %order.workload, %error, "a later restore may choose the wrong history");
                }
                Line::Done(Answer::Restored(Restored { place, ..Restored::default() }))
            }
            Err(error) => failed(FailureKind::Storage, format!("what was there before cannot be put back: {error}")),
        }
    }

    /// Restores a dump by piping it into the load command in a replica. A dump of the current data is saved first.
    async fn load(&self, order: &Order, snapshot: &str, load: &Load, repository: Repository, Here { runs, asker }: Here<'_>) -> Line {
        let refused = |why: String| failed(FailureKind::Refused, why);
        let WorkloadKey { project, environment, workload } = &order.workload;
        let kept = self.own_dir.join(project.as_str()).join(environment.as_str()).join("before").join(workload.as_str());
        let kept = dump::Kept::new(kept, order.id);
        let spool = match Spool::new(self.own_dir.join(format!(".load-{}", order.id))) {
            Ok(spool) => spool,
            Err(error) => return failed(FailureKind::Storage, format!("cannot make room for the restored data: {error}")),
        };
        let (target, now) = (spool.0.join("restored"), spool.0.join("now"));
        let snapshot = snapshot.to_owned();
        let restore = Restore { snapshot, paths: vec![], target: target.clone(), dry_run: false, replay: None, durable: false };
        let last = self.ask(Job { repository, task: Task::Restore(restore) }, asker).await;
        let last = if asker.called_off.is_cancelled() { Line::Failed(cancelled()) } else { last };
        let mut restored = match last {
            Line::Done(Answer::Restored(restored)) => restored,
            Line::Failed(failure) if kept.is_there() => return Line::Failed(kept.put_back(runs, &load.load, failure).await),
            other => return other,
        };
        // Do not dump again if a previous agent died during the load: the current data is then a mix of old and
        // restored.
        if !kept.is_there() {
            if let Err(why) = dump::dump(runs, &load.dump, &now).await {
                return refused(format!("nothing was changed, as what is there now cannot be kept: the command that dumps {why}"));
            }
            if let Err(error) = kept.keep(&now) {
                return failed(FailureKind::Storage, format!("nothing was changed, as what is there now cannot be kept: {error}"));
            }
        }
        let kept = kept.path();
        if let Err(why) = dump::load(runs, &load.load, &target.join(dump::FILE).join(dump::FILE)).await {
            return refused(format!("the command that takes the backup {why}; what was there before is in {}", kept.display()));
        }
        restored.place = format!("taken by its command; what was there before is in {} until the next restore", kept.display());
        Line::Done(Answer::Restored(restored))
    }

    /// Plans the WAL replay for a point-in-time restore. If this node does not have the archive, it is downloaded from
    /// the backup's destination into the returned temporary directory.
    fn replay(&self, order: &Order, until: Option<Timestamp>, goes_on: bool) -> Result<(Option<Replay>, Option<Spool>), String> {
        let Some(until) = until else { return Ok((None, None)) };
        let log = self.wal_dir(&order.workload, order.log_to.as_deref())?;
        let is_beside = Place::is_local(order.to.as_deref()) && self.wal_dir(&order.workload, order.to.as_deref())? == log;
        let far = (!is_beside).then(|| order.workload.workload.to_string());
        if goes_on || is_beside || log.join(RECIPIENT).exists() {
            return Ok((Some(Replay { wal: log, until, far, goes_on }), None));
        }
        let (wal, spool) = self.scratch_log(order)?;
        Ok((Some(Replay { wal, until, far, goes_on }), Some(spool)))
    }

    /// Creates a temporary directory for WAL downloaded from a backup's destination.
    fn scratch_log(&self, order: &Order) -> Result<(PathBuf, Spool), String> {
        let spool = Spool::new(self.own_dir.join(format!(".log-{}", order.id)))
            .map_err(|error| format!("cannot make room for its log: {error}"))?;
        Ok((spool.0.clone(), spool))
    }
}

/// Runs a hook command in one of the replicas.
async fn inside(runs: &[Arc<dyn Run>], argv: &[String]) -> Result<(), String> {
    if argv.is_empty() {
        return Ok(());
    }
    let run = runs.first().ok_or("needs a copy that runs, and there is none")?;
    let ran = exec(&**run, argv.to_vec(), COMMAND_MAX).await.map_err(|why| format!("could not run: {why}"))?;
    if ran.code == 0 {
        return Ok(());
    }
    let output = String::from_utf8_lossy(&ran.output);
    Err(format!("ended with {}: {}", ran.code, output.lines().last().unwrap_or_default().chars().take(200).collect::<String>()))
}
