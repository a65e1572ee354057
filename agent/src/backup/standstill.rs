//! Selects the allocations to freeze for a backup's final pass: those running at that moment, which may differ from
//! those hours earlier.
//!
//! The worker queries the set just before it freezes them. A replica that starts at that very moment is detected
//! afterwards. Once the worker has exited, for whatever reason, all replicas are thawed, because its thaw helper may
//! have been killed with it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use optimus_common::backup::{Freeze, FreezeSwitch, Line, Made};
use optimus_common::env::Clock;
use optimus_common::{RunId, Span, WorkloadKey};

use super::dump::Spool;
use super::follow::lock;
use crate::attach::Live;
use crate::driver::Run;
use crate::files::disk::Place;
use crate::isolation::group_of;

/// Interval between checks for the worker's query.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Name of the query file, which has a directory of its own.
const QUESTION: &str = "who";

/// The runs that the worker was last told to freeze.
struct Told {
    pids: Vec<u32>,
    switches: Vec<FreezeSwitch>,
}

/// Answers the worker's query for the cgroups to freeze, and thaws them on drop.
pub(super) struct Standstill<'a> {
    key: &'a WorkloadKey,
    live: &'a Live,
    at_most: Span,
    spool: Spool,
    told: Mutex<Told>,
}

/// Creates the directory for the query file, in memory if possible. Remote backups are needed most when the disk is
/// full.
pub(super) fn room(place: &Place, own_dir: &Path, run: RunId) -> io::Result<Spool> {
    let name = format!("stop-{run}");
    place.room(&name).map(Spool).or_else(|_| Spool::new(own_dir.join(format!(".{name}"))))
}

fn pids(runs: &[Arc<dyn Run>]) -> Vec<u32> {
    runs.iter().map(|run| run.pid()).collect()
}

/// Returns the freeze switches of these processes' cgroups. The error is human-readable.
fn switches_of(pids: &[u32]) -> Result<Vec<FreezeSwitch>, String> {
    let mut switches = Vec::new();
    for &pid in pids {
        let group = group_of(pid).filter(|group| !group.pids().contains(&std::process::id()));
        let switch = group
            .and_then(|group| group.freeze_switch())
            .ok_or("this node cannot stop the workload for a moment; with backup.consistency = \"live\" files are read as they change")?;
        if !switches.contains(&switch) {
            switches.push(switch);
        }
    }
    Ok(switches)
}

/// Writes the reply atomically, so that the worker sees either its empty query or the whole reply.
fn tell(question: &Path, switches: &Result<Vec<FreezeSwitch>, String>) -> io::Result<()> {
    let new = question.with_extension("new");
    fs::write(&new, serde_json::to_vec(switches)?)?;
    fs::rename(new, question)
}

impl<'a> Standstill<'a> {
    /// Collects the workload's current runs. The error is human-readable.
    pub fn new(spool: Spool, key: &'a WorkloadKey, live: &'a Live, at_most: Span) -> Result<Self, String> {
        let pids = pids(&live.of(key));
        let told = Told { switches: switches_of(&pids)?, pids };
        Ok(Standstill { key, live, at_most, spool, told: Mutex::new(told) })
    }

    fn question(&self) -> PathBuf {
        self.spool.0.join(QUESTION)
    }

    /// Returns the initial freeze settings for the worker.
    pub fn order(&self) -> Freeze {
        Freeze { switches: lock(&self.told).switches.clone(), at_most: self.at_most, now: Some(self.question()) }
    }

    /// Answers the worker's queries. Never returns.
    pub async fn answer(&self, clock: &dyn Clock) -> Line {
        let question = self.question();
        loop {
            clock.sleep(LOOK_EVERY).await;
            if !fs::metadata(&question).is_ok_and(|asked| asked.len() == 0) {
                continue;
            }
            let pids = pids(&self.live.of(self.key));
            if pids.iter().any(|pid| !Path::new("/proc").join(pid.to_string()).exists()) {
                continue; // it has just exited, and its other processes may still write
            }
            let switches = switches_of(&pids);
            *lock(&self.told) = Told { pids, switches: switches.clone().unwrap_or_default() };
            if let Err(error) = tell(&question, &switches) {
                tracing::warn!(workload = %self.key, %error, "a backup is not told which copies are to stand still");
            }
        }
    }

    /// Whether a replica ran during the final pass without being frozen.
    pub fn has_missed_one(&self, made: &Made) -> bool {
        let (told, until) = (lock(&self.told), made.at + made.frozen.unwrap_or(made.took));
        self.live.of(self.key).iter().any(|run| run.started_at() <= until && !told.pids.contains(&run.pid()))
    }
}

impl Drop for Standstill<'_> {
    fn drop(&mut self) {
        for switch in &lock(&self.told).switches {
            let _ = fs::write(&switch.file, &switch.thawed); // the cgroup may be gone
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::driver::mock::Mock;
    use crate::driver::{Driver as _, StartRequest};
    use crate::testing::{desired, spec, test_env};

    #[test]
    fn who_stands_still_can_be_asked_and_told_when_the_disk_is_full() {
        let (dir, place) = (tempfile::tempdir().unwrap(), Place::find("optimus-test-standstill"));
        let full = dir.path().join("full");
        fs::write(&full, "").unwrap(); // a file, so nothing can be created in it
        let spool = room(&place, &full, RunId(uuid::Uuid::from_u128(1))).unwrap();
        let question = spool.0.join(QUESTION);
        fs::write(&question, "").unwrap();
        tell(&question, &Ok(vec![])).unwrap();
        let at = spool.0.clone();
        drop(spool);
        assert!(!at.exists());
        place.sweep(&Default::default());
    }

    #[tokio::test]
    async fn a_copy_that_starts_just_when_all_are_to_stand_still_is_noticed() {
        let (dir, env, live, spec) = (tempfile::tempdir().unwrap(), test_env(), Live::default(), spec(&["a"]));
        let alloc = Arc::new(desired(1, &spec));
        let spool = Spool::new(dir.path().join("stop")).unwrap();
        let standstill = Standstill::new(spool, &alloc.key, &live, Span::secs(10)).unwrap();
        let question = standstill.order().now.unwrap();
        fs::write(&question, "").unwrap();
        let answered = async {
            while fs::read(&question).unwrap().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = answered => {}
            _ = standstill.answer(&*env.clock) => panic!("it never ends"),
        }
        assert_eq!(fs::read_to_string(&question).unwrap(), r#"{"Ok":[]}"#, "nobody runs");

        let (spec, given_up) = (Arc::new(spec), CancellationToken::new());
        let request = StartRequest { alloc: Arc::clone(&alloc), spec, attempt: 1, files: None, lease: None, given_up };
        let run = Mock::new(env).start(request).await.unwrap();
        let started = run.started_at();
        live.put(alloc.id, &alloc.key, run);
        let missed = |at| standstill.has_missed_one(&Made { at, frozen: Some(Span::secs(1)), ..Made::default() });
        assert!(missed(started) && !missed(started - Span::secs(5)), "in the second case it came later");
    }
}
