//! Entry points of the backup worker process. It reads one job from stdin and reports progress on stdout.
//!
//! The worker exits when the job is done, or when stdin closes, which means that the requester is gone.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupTaskOutput, ContinuousTask, FailureKind, FreezeSwitch,
    Progress, UnarchivedChanges, WorkerJob, WorkerTask,
};
use optimus_common::time::Timestamp;
use serde::Serialize;

use crate::clock::SystemClock;
use crate::engine::perform;
use crate::freeze;
use crate::restic::Restic;
use crate::source::Counters;
use crate::sqlite;
use crate::storage::{append_only_server, ship, wal_files};
use crate::wal;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which redundant files are removed from a WAL archive.
const TRIM_INTERVAL: Duration = Duration::from_secs(600);
/// Allocations of at least this size get their own mapping, which returns to the kernel when freed.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: i32 = 1 << 20;
/// Amount of free heap memory that is kept for smaller allocations.
#[cfg(target_env = "gnu")]
const TRIM_THRESHOLD: i32 = 4 << 20;

/// Thaws the cgroups listed in `switches` (JSON) once stdin closes.
///
/// # Errors
/// Fails if the JSON is invalid or a cgroup cannot be thawed.
pub fn thaw(switches: &str) -> io::Result<()> {
    let switches: Vec<FreezeSwitch> = serde_json::from_str(switches)?;
    freeze::thaw_on_stdin_close(&switches)
}

/// Serves the repository in `directory` to one client over stdin and stdout.
///
/// # Errors
/// Fails if the client breaks off or sends an invalid message.
pub fn serve_repository(directory: &Path) -> io::Result<()> {
    append_only_server::serve(
        directory,
        BufReader::new(io::stdin().lock()),
        io::stdout().lock(),
    )
}

fn emit(line: &impl Serialize) {
    let mut out = io::stdout().lock();
    // If the reader is gone, stdin has closed too.
    let _ = serde_json::to_writer(&mut out, line)
        .map_err(io::Error::from)
        .and_then(|()| out.write_all(b"\n"))
        .and_then(|()| out.flush());
}

/// Follows or ships a WAL, as the first line of stdin specifies, until stdin closes.
///
/// # Errors
/// Fails if that line cannot be read.
pub fn follow() -> io::Result<()> {
    let mut line = zeroize::Zeroizing::new(String::new());
    io::stdin().lock().read_line(&mut line)?;
    let request: ContinuousTask = serde_json::from_str(&line)?;
    let clock = SystemClock::default();
    let stop = Arc::new(AtomicBool::new(false));
    set_on_stdin_close(stop.clone());
    let mut report = |unarchived: Option<&UnarchivedChanges>| emit(&unarchived);
    if let ContinuousTask::Sqlite(request) | ContinuousTask::Postgres(request) = &request {
        let log = request.wal_dir.clone();
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(TRIM_INTERVAL);
                let _ = wal_files::trim_dir(&log, Timestamp(0)); // retried next time
            }
        });
    }
    match &request {
        ContinuousTask::Sqlite(request) => {
            sqlite::follow::follow(request, &stop, &clock, &mut report)
        }
        ContinuousTask::Postgres(request) => {
            wal::follow::follow(request, &stop, &clock, &mut report)
        }
        ContinuousTask::ShipWal(request) => ship::ship(request, &stop, &clock, &mut report),
    }
    Ok(())
}

/// Sets the flag when stdin closes. No other input is expected.
fn set_on_stdin_close(stop: Arc<AtomicBool>) {
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        stop.store(true, Ordering::Relaxed);
    });
}

/// Fixes glibc's malloc thresholds. By default glibc soon serves large buffers from the heap, where they end up between
/// long-lived allocations and are never returned.
fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    // SAFETY: plain mallopt(3), called while there is only one thread. If it fails, the worker just uses more memory.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD);
    }
}

/// Runs the job on stdin. Returns true on success.
pub fn run() -> bool {
    tune_allocator();
    let mut line = zeroize::Zeroizing::new(String::new());
    let job = io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(|error| error.to_string());
    let job = job
        .and_then(|_| serde_json::from_str::<WorkerJob>(&line).map_err(|error| error.to_string()));
    let outcome = match job {
        Ok(job) => with_progress(&job),
        Err(error) => Err(BackupFailure::new(
            FailureKind::Refused,
            format!("failed to read the job: {error}"),
        )),
    };
    match outcome {
        Ok(output) => {
            emit(&BackupEvent::Done(output));
            true
        }
        Err(failure) => {
            emit(&BackupEvent::Failed(failure));
            false
        }
    }
}

fn with_progress(job: &WorkerJob) -> Result<BackupTaskOutput, BackupFailure> {
    let counters = Arc::new(Counters::default());
    set_on_stdin_close(counters.cancelled.clone());
    let (done, stop) = mpsc::channel::<()>();
    let reporter = std::thread::spawn({
        let counters = counters.clone();
        move || {
            while stop.recv_timeout(PROGRESS_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let total = counters.total_bytes.load(Ordering::Relaxed);
                emit(&BackupEvent::Progress(Progress {
                    files: counters.files.load(Ordering::Relaxed),
                    bytes: counters.bytes.load(Ordering::Relaxed),
                    total_bytes: (total > 0).then_some(total),
                }));
            }
        }
    });
    let outcome = match &job.task {
        WorkerTask::CollectWal(request) => wal::collect::collect_pending(request)
            .map(|files| BackupTaskOutput::Shipped { files })
            .map_err(|error| {
                BackupFailure::new(
                    FailureKind::Storage,
                    format!(
                        "failed to archive the WAL in {}: {error}",
                        request.wal_dir.display()
                    ),
                )
            }),
        WorkerTask::ForkWal {
            volumes,
            wal_dir,
            remote_name,
        } => wal::fork::prepare(
            volumes,
            wal_dir,
            &job.repository.storage,
            remote_name.as_deref(),
        )
        .map(|()| BackupTaskOutput::Shipped { files: 0 })
        .map_err(|error| {
            let message = format!("failed to start a new WAL timeline: {error}");
            BackupFailure::new(FailureKind::Storage, message)
        }),
        WorkerTask::Inspect {
            inspection,
            scratch,
        } => crate::restic::inspect(&job.repository, *inspection, scratch, counters)
            .map(BackupTaskOutput::Inspected),
        task => {
            let create = match task {
                WorkerTask::Backup(request) => request.may_create,
                WorkerTask::StartWal { may_create, .. } => *may_create,
                _ => false,
            };
            Restic::open_at(&job.repository, create, counters)
                .and_then(|engine| perform(&engine, task))
        }
    };
    drop(done);
    let _ = reporter.join(); // it only reports progress
    outcome
}
