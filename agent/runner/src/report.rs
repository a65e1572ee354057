//! Reports the start and the end of a run to the agent.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use crate::record::{self, ReservedFile};
use crate::{
    EXIT_FILE, ExitRecord, RUN_FILE, RunOutcome, RunRecord, boot_id, output, start_time, sys,
};

/// Writes the run record, by which an agent finds the process again.
pub fn write_run(attempt: u32, child: u32) -> io::Result<()> {
    let own_pid = std::process::id();
    let run = RunRecord {
        attempt,
        pid: child,
        start_time: start_time(child).map_or(0, |(ticks, _)| ticks),
        runner_pid: own_pid,
        runner_start_time: start_time(own_pid).map_or(0, |(ticks, _)| ticks),
        boot_id: boot_id(),
        started_at_ms: sys::unix_ms(),
    };
    // Not synced: after a power failure there is no process to find.
    fs::write(".run.new", run.encode())?;
    fs::rename(".run.new", RUN_FILE)
}

/// The exit record's file. Its space is reserved at startup, so that a full disk cannot lose the record.
pub struct ExitFile {
    reserved: ReservedFile,
    attempt: u32,
}

impl ExitFile {
    pub fn reserve(attempt: u32) -> io::Result<ExitFile> {
        Ok(ExitFile {
            reserved: ReservedFile::reserve(EXIT_FILE)?,
            attempt,
        })
    }

    pub fn write(
        self,
        outcome: RunOutcome,
        dropped_lines: u64,
        lease_over: bool,
    ) -> io::Result<()> {
        let bytes = ExitRecord {
            attempt: self.attempt,
            ended_at_ms: sys::unix_ms(),
            end: outcome,
            dropped_lines,
            lease_over,
        }
        .encode();
        if bytes.len() <= ReservedFile::BYTES && self.reserved.write(&bytes).is_ok() {
            return Ok(());
        }
        drop(self.reserved);
        let run_dir = Path::new(".");
        let mut tries = 0;
        loop {
            match record::write_atomic(run_dir, EXIT_FILE, &bytes) {
                Ok(()) => return Ok(()),
                Err(error) if tries >= 5 || error.kind() == io::ErrorKind::NotFound => {
                    return Err(error);
                }
                Err(_) => {
                    // The exit record matters more than the oldest logs.
                    output::drop_oldest_segment(run_dir);
                    tries += 1;
                    sys::pause(Duration::from_millis(50));
                }
            }
        }
    }
}

/// Reports the start result to the agent, which waits on the runner's original stdout.
pub fn notify_starter(starter: OwnedFd, message: &str) {
    // A failure only means that the agent has died.
    let _ = File::from(starter).write_all(message.as_bytes());
}
