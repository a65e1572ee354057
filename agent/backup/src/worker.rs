//! Entry points of the backup worker process. It reads one job from stdin and reports progress on stdout.
//!
//! The worker exits when the job is done, or when stdin closes, which means that the requester is gone.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use optimus_common::backup::{Answer, Failure, FailureKind, Following, FreezeSwitch, Job, Line, Progress, Task, Unsaved, WORKER};
use optimus_common::time::Timestamp;
use serde::Serialize;

use crate::clock::Real;
use crate::engine::perform;
use crate::freeze;
use crate::restic::Restic;
use crate::source::Counters;
use crate::sqlite;
use crate::storage::{keeper, logs, ship};
use crate::wal;

/// Flag that makes the [`WORKER`] command call [`thaw`] instead of [`run`].
pub const THAW: &str = "--thaw";
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// Interval at which redundant files are removed from a WAL archive.
const CLEAR_EVERY: Duration = Duration::from_secs(600);
/// Allocations of at least this size get their own mapping, which returns to the kernel when freed.
#[cfg(target_env = "gnu")]
const MAPPED_FROM: i32 = 1 << 20;
/// Amount of free heap memory that is kept for smaller allocations.
#[cfg(target_env = "gnu")]
const FREE_MAX: i32 = 4 << 20;

/// Returns the command that runs this binary as the thaw helper.
pub(crate) fn thaw_helper() -> Command {
    let mut helper = Command::new("/proc/self/exe");
    helper.args([WORKER, THAW]);
    helper
}

/// Thaws the cgroups listed in `switches` (JSON) once stdin closes.
///
/// # Errors
/// Fails if the JSON is invalid or a cgroup cannot be thawed.
pub fn thaw(switches: &str) -> io::Result<()> {
    let switches: Vec<FreezeSwitch> = serde_json::from_str(switches)?;
    freeze::thaw_at_end(&switches)
}

/// Serves the repository in `directory` to one client over stdin and stdout.
///
/// # Errors
/// Fails if the client breaks off or sends an invalid message.
pub fn keep(directory: &Path) -> io::Result<()> {
    keeper::serve(directory, BufReader::new(io::stdin().lock()), io::stdout().lock())
}

fn say(line: &impl Serialize) {
    let mut out = io::stdout().lock();
    // If the reader is gone, stdin has closed too.
    let _ = serde_json::to_writer(&mut out, line).map_err(io::Error::from).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush());
}

/// Follows or ships a WAL, as the first line of stdin specifies, until stdin closes.
///
/// # Errors
/// Fails if that line cannot be read.
pub fn follow() -> io::Result<()> {
    let mut line = zeroize::Zeroizing::new(String::new());
    io::stdin().lock().read_line(&mut line)?;
    let order: Following = serde_json::from_str(&line)?;
    let (clock, over) = (Real::default(), Arc::new(AtomicBool::new(false)));
    set_at_end(over.clone());
    let mut tell = |unsaved: Option<&Unsaved>| say(&unsaved);
    if let Following::Sqlite(order) | Following::Postgres(order) = &order {
        let log = order.log.clone();
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(CLEAR_EVERY);
                let _ = logs::clear(&log, Timestamp(0)); // retried next time
            }
        });
    }
    match &order {
        Following::Sqlite(order) => sqlite::follow::follow(order, &over, &clock, &mut tell),
        Following::Postgres(order) => wal::follow::follow(order, &over, &clock, &mut tell),
        Following::Log(order) => ship::ship(order, &over, &clock, &mut tell),
    }
    Ok(())
}

/// Sets the flag when stdin closes. No other input is expected.
fn set_at_end(over: Arc<AtomicBool>) {
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        over.store(true, Ordering::Relaxed);
    });
}

/// Fixes glibc's malloc thresholds. By default glibc soon serves large buffers from the heap, where they end up between
/// long-lived allocations and are never returned.
fn give_memory_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: plain mallopt(3), called while there is only one thread. If it fails, the worker just uses more memory.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_FROM);
        libc::mallopt(libc::M_TRIM_THRESHOLD, FREE_MAX);
    }
}

/// Runs the job on stdin. Returns true on success.
pub fn run() -> bool {
    give_memory_back();
    let mut line = zeroize::Zeroizing::new(String::new());
    let job = io::stdin().lock().read_line(&mut line).map_err(|error| error.to_string());
    let job = job.and_then(|_| serde_json::from_str::<Job>(&line).map_err(|error| error.to_string()));
    let outcome = match job {
        Ok(job) => with_progress(&job),
        Err(error) => Err(Failure::new(FailureKind::Refused, format!("the job cannot be read: {error}"))),
    };
    match outcome {
        Ok(answer) => {
            say(&Line::Done(answer));
            true
        }
        Err(failure) => {
            say(&Line::Failed(failure));
            false
        }
    }
}

fn with_progress(job: &Job) -> Result<Answer, Failure> {
    let counters = Arc::new(Counters::default());
    set_at_end(counters.cancelled.clone());
    let (done, over) = mpsc::channel::<()>();
    let telling = std::thread::spawn({
        let counters = counters.clone();
        move || {
            while over.recv_timeout(PROGRESS_EVERY) == Err(mpsc::RecvTimeoutError::Timeout) {
                let total = counters.total_bytes.load(Ordering::Relaxed);
                say(&Line::Progress(Progress {
                    files: counters.files.load(Ordering::Relaxed),
                    bytes: counters.bytes.load(Ordering::Relaxed),
                    total_bytes: (total > 0).then_some(total),
                }));
            }
        }
    });
    let outcome = match &job.task {
        Task::Take(order) => wal::take::take(order)
            .map(|files| Answer::Shipped { files })
            .map_err(|error| Failure::new(FailureKind::Storage, format!("its log cannot be kept in {}: {error}", order.log.display()))),
        task => {
            // Only a backup may create a repository.
            let create = matches!(task, Task::Backup(order) if order.may_create);
            Restic::at(&job.repository, create, counters).and_then(|engine| perform(&engine, task))
        }
    };
    drop(done);
    let _ = telling.join(); // it only reports progress
    outcome
}
