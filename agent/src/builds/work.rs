//! Executes one build, from its source to an artifact stored on the servers.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::build::{Cache, Failure, Order, Outcome, Word};
use optimus_common::env::Env;
use optimus_common::protocol::ArtifactOffer;
use optimus_common::{Reason, Timestamp};
use optimus_host::bundle::{PackError, PackOptions, Packed, pack};
use optimus_host::telemetry::Chain;
use optimus_runner::StartFile;
use tokio::sync::watch;

use super::room::{self, Room};
use super::{Builds, below, caches, image, reach, scripts};
use crate::driver::process;
use crate::driver::process::supervisor::{self, Supervised};
use crate::driver::{Run, StartError};
use crate::isolation::network::Network;
use crate::launcher::toolchains;
use crate::logs;
use crate::manager::make_dir;

/// A build is stopped when free space falls below this, because the node's workloads use the same disk.
const DISK_LEFT: u64 = 512 << 20;
const DISK_LOOK: Duration = Duration::from_secs(2);

/// The reason a build produced no artifact.
pub(super) enum End {
    /// The build would fail on any node.
    Failed(Failure),
    /// This node is at fault.
    Broken(String),
}

impl End {
    pub(super) fn failed(why: impl Into<String>) -> End {
        End::Failed(Failure { why: why.into(), last_lines: vec![] })
    }
}

impl From<std::io::Error> for End {
    fn from(error: std::io::Error) -> End {
        End::Broken(error.to_string())
    }
}

pub(super) async fn carry_out(builds: &Arc<Builds>, order: &Order, tell: &watch::Sender<Word>, env: &Env) -> Word {
    let log = Log { dir: builds.dir_of(order.id), env: env.clone() };
    let made = match &order.plan.dockerfile {
        Some(file) => image::build(builds, order, file, tell, &log).await,
        None => Work { builds, order, tell, log: &log }.all().await,
    };
    match made {
        Ok(outcome) => Word::Done(outcome),
        Err(End::Failed(failure)) => {
            log.remark(u32::MAX, &format!("the build failed: {}", failure.why));
            Word::Failed(failure)
        }
        Err(End::Broken(why)) => {
            log.remark(u32::MAX, &format!("this node could not build it: {why}"));
            tracing::warn!(build = %order.id, why, "a build came to nothing here");
            Word::Broken(why)
        }
    }
}

/// A build's log: the output of its steps, and the agent's messages between them.
pub(super) struct Log {
    pub dir: PathBuf,
    pub env: Env,
}

impl Log {
    /// Appends a message to the log of `attempt`, in the same place and format as a runner.
    pub fn remark(&self, attempt: u32, text: &str) {
        let dir = self.dir.join(attempt.to_string());
        let Timestamp(now) = self.env.clock.now();
        let lines: String = text.lines().map(|line| format!("{now} E {line}\n")).collect();
        let written = make_dir(&dir)
            .and_then(|()| fs::OpenOptions::new().append(true).create(true).open(dir.join("log.0")))
            .and_then(|mut file| file.write_all(lines.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(dir = %dir.display(), %error, "a remark on a build was not written");
        }
    }
}

/// Completes with a message when the build's disk is nearly full.
pub(super) async fn disk_is_full(log: &Log) -> String {
    loop {
        log.env.clock.sleep(DISK_LOOK).await;
        let Ok(disk) = rustix::fs::statvfs(&log.dir) else { continue };
        if disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_LEFT {
            return "the node's disk is nearly full".into();
        }
    }
}

struct Work<'a> {
    builds: &'a Arc<Builds>,
    order: &'a Order,
    tell: &'a watch::Sender<Word>,
    log: &'a Log,
}

/// Returns the attempt number under which a step (counted from 1) logs. The preceding number holds the agent's message
/// about it.
fn attempt(step: usize) -> u32 {
    step as u32 * 2
}

impl Work<'_> {
    async fn all(&self) -> Result<Outcome, End> {
        let Work { builds, order, tell, log } = *self;
        let tree = builds.config.artifacts.tree(order.source).await.map_err(|error| End::Broken(error.to_string()))?;
        let (this, ordered) = (builds.clone(), order.clone());
        let (room, way, servers) = blocking(move || {
            this.sweep_caches();
            let (room, way) = Room::make(&this, &ordered, &tree.path()).map_err(End::Broken)?;
            Ok((Arc::new(room), way, room::addresses(&ordered.servers)))
        })
        .await?;
        for remark in &room.remarks {
            log.remark(0, remark);
        }
        let steps = async {
            let kept = self.lay_out_caches(&room).await?;
            let left = order.plan.timeout.as_duration();
            let steps = self.steps(&room, &kept);
            match tokio::time::timeout(left, steps).await {
                Ok(done) => done?,
                Err(_) => {
                    let Word::Step(step) = *tell.borrow() else { return Err(End::Broken("it lost count".into())) };
                    let why = format!("{} was not done within `build.timeout`, {}", self.named(step as usize), order.plan.timeout);
                    let last_lines = self.last_lines(attempt(step as usize));
                    return Err(End::Failed(Failure { why, last_lines }));
                }
            }
            tell.send_replace(Word::Step(order.plan.steps.len() as u32 + 1));
            self.keep_caches(&room, &kept).await
        };
        let (dir, env) = (log.dir.clone(), log.env.clone());
        let remark = move |text: String| Log { dir: dir.clone(), env: env.clone() }.remark(u32::MAX - 1, &text);
        let reaching = async {
            match way {
                Some(way) => reach::serve(way, servers, remark).await.map_err(End::from),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            done = steps => done?,
            Err(broken) = reaching => return Err(broken),
            full = disk_is_full(log) => return Err(End::Broken(full)),
        }
        self.pack(room).await
    }

    /// Describes a step, as in `step 2 of 3 (npm ci)`.
    fn named(&self, step: usize) -> String {
        let steps = self.order.plan.steps_shown();
        format!("step {step} of {} ({})", steps.len(), steps.get(step.wrapping_sub(1)).map_or("", String::as_str))
    }

    fn last_lines(&self, attempt: u32) -> Vec<String> {
        logs::last_lines(&self.log.dir, attempt).unwrap_or_default()
    }

    async fn steps(&self, room: &Arc<Room>, kept: &[Kept]) -> Result<(), End> {
        let plan = &self.order.plan;
        for (n, step) in plan.steps.iter().enumerate() {
            let number = n + 1;
            self.tell.send_replace(Word::Step(number as u32));
            let fills = step.fills.as_ref().and_then(|name| kept.iter().find(|kept| kept.cache.name == *name));
            if fills.is_some_and(|kept| kept.found) {
                self.log.remark(attempt(number) - 1, &format!("# {}: as before, nothing to do", step.run.shown()));
                continue;
            }
            self.log.remark(attempt(number) - 1, &format!("$ {}", step.run.shown()));
            self.step(room, number, step.run.argv()).await?;
            let last = !plan.steps[number..].iter().any(|later| later.fills == step.fills);
            if let Some(kept) = fills.filter(|_| last) {
                self.keep(room, kept).await?;
            }
        }
        Ok(())
    }

    async fn step(&self, room: &Arc<Room>, number: usize, argv: Vec<String>) -> Result<(), End> {
        let (room, runner, env, attempt) = (room.clone(), self.builds.config.runner.clone(), self.log.env.clone(), attempt(number));
        let run = blocking(move || launch(&room, &runner, attempt, argv, &env)).await;
        let run = run.map_err(|end| match end {
            // The message names the missing program. A failure in another start step is this node's fault.
            End::Failed(failure) => End::Failed(Failure { why: format!("{}: {}", self.named(number), failure.why), ..failure }),
            broken => broken,
        })?;
        let ended = run.wait().await;
        match ended.reason {
            Reason::Exited { exit } if exit.code == Some(0) => Ok(()),
            Reason::ExitUnknown { what } => Err(End::Broken(what)),
            reason => {
                let why = format!("{}: {reason}", self.named(number));
                Err(End::Failed(Failure { why, last_lines: self.last_lines(attempt) }))
            }
        }
    }

    async fn lay_out_caches(&self, room: &Arc<Room>) -> Result<Vec<Kept>, End> {
        let (builds, order, room) = (self.builds.clone(), self.order.clone(), room.clone());
        blocking(move || {
            let (source, tools) = (below(&room.app, order.dir.as_deref()), toolchains::versions(&order.plan));
            let lay_out = |cache: &Cache| {
                let place = builds.caches.place(&order.key, cache, &source, &tools)?;
                let at = caches::at(cache, &room.home, &source);
                if caches::is_behind_a_link(&room.dir, &at) {
                    return Err(End::failed(format!("the cache {} lies behind a link", cache.name)));
                }
                let found = builds.caches.lay_out(&place, &at, room.owner)?;
                Ok(Kept { cache: cache.clone(), place, at, found })
            };
            order.plan.caches.iter().map(lay_out).collect()
        })
        .await
    }

    async fn keep(&self, room: &Arc<Room>, kept: &Kept) -> Result<(), End> {
        let (builds, owner, place, at) = (self.builds.clone(), room.owner, kept.place.clone(), kept.at.clone());
        let name = kept.cache.name.clone();
        blocking(move || {
            // The build succeeds without its cache.
            if let Err(error) = builds.caches.keep(&place, &at, owner) {
                tracing::warn!(cache = name, %error, "a cache of a build was not kept");
            }
            Ok(())
        })
        .await
    }

    /// Saves the unkeyed caches, which each build finds as the previous one left them.
    async fn keep_caches(&self, room: &Arc<Room>, all: &[Kept]) -> Result<(), End> {
        for kept in all.iter().filter(|kept| kept.cache.key.is_empty()) {
            self.keep(room, kept).await?;
        }
        Ok(())
    }

    async fn pack(&self, room: Arc<Room>) -> Result<Outcome, End> {
        let (file, dir) = (room.dir.join(room::ARTIFACT), self.order.dir.clone());
        let (to, leave_out) = (file.clone(), self.order.plan.leave_out.clone());
        let packed = blocking(move || {
            // A process that outlived its step could modify files while they are packed.
            if let Some(group) = &room.group {
                group.kill_all();
            }
            scripts::relocate(&room.app, &room.app_seen)?;
            let below = |path: String| dir.as_ref().map_or_else(|| path.clone(), |dir| format!("{dir}/{path}"));
            let options = PackOptions::built(leave_out.into_iter().map(below).collect(), room.owner.0);
            let mut out = File::options().read(true).write(true).create(true).truncate(true).open(&to)?;
            pack(&room.app, &mut out, &options).map_err(|error| match error {
                PackError::Write(error) => End::Broken(error.to_string()),
                error => End::failed(format!("what was built cannot be packed: {}", Chain(&error))),
            })
        });
        let packed = packed.await?;
        offer(self.builds, self.order, &packed, &file).await?;
        Ok(Outcome { artifact: packed.digest, image: None })
    }
}

/// Uploads the artifact to the servers and deletes the file.
pub(super) async fn offer(builds: &Builds, order: &Order, packed: &Packed, file: &Path) -> Result<(), End> {
    let offer = ArtifactOffer { build: order.id, digest: packed.digest, size: packed.size };
    let offered = builds.config.artifacts.offer(&offer, file).await;
    if let Err(error) = fs::remove_file(file) {
        tracing::warn!(file = %file.display(), %error, "failed to delete a packed artifact");
    }
    offered.map_err(End::Broken)
}

/// One of the plan's caches: its storage path and its path in the build.
struct Kept {
    cache: Cache,
    place: PathBuf,
    at: PathBuf,
    found: bool,
}

/// Starts a step. Blocking.
fn launch(room: &Room, runner: &Path, attempt: u32, argv: Vec<String>, env: &Env) -> Result<Arc<dyn Run>, End> {
    let run_dir = room.dir.join(attempt.to_string());
    make_dir(&run_dir)?;
    let start = room.start(attempt, argv);
    let supervised = start_in(room.network.as_deref(), runner, &run_dir, &start).map_err(|reason| match reason {
        Reason::StartFailed { .. } => End::Broken(reason.to_string()),
        reason => End::failed(reason.to_string()),
    })?;
    Ok(process::watch(env.clone(), room.group.clone(), run_dir, attempt, supervised)?)
}

/// Starts a program in a network namespace. Blocking.
pub(super) fn start_in(network: Option<&Network>, runner: &Path, run_dir: &Path, start: &StartFile) -> Result<Supervised, Reason> {
    let launched = std::thread::scope(|scope| {
        // Use a short-lived thread, so that only it and its children enter the namespace.
        let launch = || {
            network.map_or(Ok(()), Network::enter).map_err(|error| StartError::step("enter its network", error))?;
            supervisor::launch(runner, run_dir, start)
        };
        scope.spawn(launch).join().unwrap_or_else(|_| Err(StartError::step("start it", "a thread of the agent broke down")))
    });
    launched.map_err(|error| error.reason)
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, End> + Send + 'static) -> Result<T, End> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down with the agent, so there is nobody to report to.
        Err(cut_off) if cut_off.is_cancelled() => std::future::pending().await,
        Err(panicked) => Err(End::Broken(panicked.to_string())),
    }
}
