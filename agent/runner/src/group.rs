//! The set of all processes of a run: kills them and reads their memory statistics.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::StartFile;
use crate::sys;

/// Kill rounds before giving up, each followed by a wait of [`KILL_ROUND_DELAY`]. A process in uninterruptible sleep
/// may outlast them.
const MAX_KILL_ROUNDS: u32 = 400;
const KILL_ROUND_DELAY: Duration = Duration::from_millis(5);

/// Number of polls of a v1 freezer, with `FREEZE_PAUSE` between them. A process in uninterruptible sleep never freezes.
const FREEZE_POLLS: u32 = 50;
const FREEZE_PAUSE: Duration = Duration::from_micros(200);
/// Maximum number of cgroup directories scanned per run.
const TREE_MAX: usize = 4096;

pub struct RunGroup {
    kill: Option<PathBuf>,
    freezer: Option<PathBuf>,
    /// The cgroup's directories: several on v1, none without cgroups.
    dirs: Vec<PathBuf>,
    /// Container ID, used instead of the paths above. It finds the processes wherever the engine has put them.
    container: Option<String>,
    oom: Option<PathBuf>,
    peak: Option<PathBuf>,
}

impl RunGroup {
    pub fn new(start: &StartFile) -> Self {
        RunGroup {
            kill: start.cgroup_kill.clone(),
            freezer: start.cgroup_freezer.clone(),
            dirs: start
                .cgroup_procs
                .iter()
                .filter_map(|p| Some(p.parent()?.to_owned()))
                .collect(),
            container: start.container.clone(),
            oom: start.oom_file.clone(),
            peak: start.peak_file.clone(),
        }
    }

    /// Kills the main process and everything it started, detached or not, and waits until they are gone. The caller
    /// reaps them, because it needs the main process's status.
    pub fn kill_all(&self) {
        // Require two empty rounds: a process whose parent dies during one scan is found by the next.
        let mut empty = 0;
        for _ in 0..MAX_KILL_ROUNDS {
            if self.kill_round() == 0 {
                empty += 1;
                if empty == 2 {
                    return;
                }
                // The kernel's lists of children can skip entries while siblings exit.
                sys::pause(FREEZE_PAUSE);
            } else {
                empty = 0;
                sys::pause(KILL_ROUND_DELAY);
            }
        }
    }

    /// Kills the remaining processes of a session. Scans twice, because they may be forking.
    pub fn kill_session(&self, session: u32) {
        for _ in 0..2 {
            for pid in self
                .pids()
                .into_iter()
                .filter(|&pid| pid == session || sys::session(pid) == Some(session))
            {
                sys::kill(pid as i32, libc::SIGKILL);
            }
        }
    }

    /// Returns the live members of the process group that `leader` has started.
    pub fn process_group(&self, leader: u32) -> Vec<u32> {
        let mut found = self.pids();
        found.retain(|&pid| sys::process_group(pid) == Some(leader) && is_alive(pid));
        found
    }

    /// Kills all known processes once and returns their number.
    fn kill_round(&self) -> usize {
        // v2's `cgroup.kill` cannot be outrun by forks, but misses a process whose main thread has exited, so those are
        // killed by PID. On v1, frozen processes cannot fork, and the signal takes effect when they thaw.
        if let Some(kill) = &self.kill {
            let _ = fs::write(kill, "1");
        }
        self.freeze();
        let pids = self.pids();
        for &pid in &pids {
            sys::kill(pid as i32, libc::SIGKILL);
        }
        if let Some(freezer) = &self.freezer {
            let _ = fs::write(freezer, "THAWED");
        }
        pids.len()
    }

    fn freeze(&self) {
        let Some(freezer) = &self.freezer else { return };
        if fs::write(freezer, "FROZEN").is_err() {
            return;
        }
        for _ in 0..FREEZE_POLLS {
            if fs::read_to_string(freezer).is_ok_and(|s| s.trim() == "FROZEN") {
                return;
            }
            sys::pause(FREEZE_PAUSE);
        }
    }

    /// Returns the processes left to kill: the members of the cgroup and its children, and the runner's descendants (as
    /// subreaper it inherits every orphan of the run). Both are needed, because a descendant may have been moved out of
    /// the cgroup and another process into it.
    fn pids(&self) -> Vec<u32> {
        let mut found = self.members();
        found.extend(descendants());
        if let Some(container) = &self.container {
            found.extend(container_pids(container));
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    fn members(&self) -> Vec<u32> {
        let mut dirs = self.dirs.clone();
        let mut found = Vec::new();
        let mut next = 0;
        while next < dirs.len() {
            let dir = dirs[next].clone();
            next += 1;
            let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            found.extend(
                text.lines()
                    .filter_map(|l| l.parse::<u32>().ok())
                    .filter(|&pid| pid != 0 && pid != std::process::id()),
            );
            if dirs.len() < TREE_MAX {
                let children = fs::read_dir(&dir).into_iter().flatten().flatten();
                dirs.extend(
                    children
                        .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
                        .map(|e| e.path()),
                );
            }
        }
        found
    }

    /// Returns the total number of OOM kills in the cgroup.
    pub fn oom_kills(&self) -> u64 {
        let text = self
            .oom
            .as_ref()
            .and_then(|p| fs::read_to_string(p).ok())
            .unwrap_or_default();
        crate::oom_kills(&text)
    }

    /// Returns the cgroup's peak memory use in bytes.
    pub fn peak(&self) -> Option<u64> {
        fs::read_to_string(self.peak.as_ref()?)
            .ok()?
            .trim()
            .parse()
            .ok()
    }
}

/// Returns a container's live processes. Forks cannot escape: when its init process dies, the kernel kills its whole
/// PID namespace.
fn container_pids(container: &str) -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|&pid| crate::is_in_container(pid, container) && is_alive(pid))
        .collect()
}

/// Returns the runner's live descendants.
fn descendants() -> Vec<u32> {
    let mut found = Vec::new();
    let mut queue = vec![std::process::id()];
    while let Some(pid) = queue.pop() {
        // Each thread has its own list of children.
        for thread in fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let text = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            for child in text
                .split_ascii_whitespace()
                .filter_map(|w| w.parse::<u32>().ok())
            {
                if is_alive(child) {
                    found.push(child);
                }
                queue.push(child);
            }
        }
    }
    found
}

/// A process whose main thread has exited looks like a zombie, but is alive while it has another thread.
pub fn is_alive(pid: u32) -> bool {
    match crate::start_time(pid) {
        None => false,
        Some((_, 'Z' | 'X')) => {
            fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1)
        }
        Some(_) => true,
    }
}
