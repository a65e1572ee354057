//! The `run` file, which the runner writes once the process has started.

use std::io;
use std::path::Path;

use super::RUN_FILE;
use crate::record::{self, Reader, Writer};

/// Identifies a started process. All fields are needed to find it again, because PIDs are reused.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunRecord {
    pub attempt: u32,
    pub pid: u32,
    /// Start time of the process in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start_time: u64,
    pub runner_pid: u32,
    pub runner_start_time: u64,
    pub boot_id: String,
    pub started_at_ms: u64,
}

impl RunRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new("run 1");
        w.put("attempt", self.attempt);
        w.put("pid", self.pid);
        w.put("start_time", self.start_time);
        w.put("runner_pid", self.runner_pid);
        w.put("runner_start_time", self.runner_start_time);
        w.put("boot_id", &self.boot_id);
        w.put("started_at", self.started_at_ms);
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut run = RunRecord::default();
        let mut reader = Reader::new(bytes, "run 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "attempt" => run.attempt = record::number(key, value)?,
                "pid" => run.pid = record::number(key, value)?,
                "start_time" => run.start_time = record::number(key, value)?,
                "runner_pid" => run.runner_pid = record::number(key, value)?,
                "runner_start_time" => run.runner_start_time = record::number(key, value)?,
                "boot_id" => run.boot_id = value.into(),
                "started_at" => run.started_at_ms = record::number(key, value)?,
                _ => {}
            }
        }
        Ok(run)
    }

    /// Reads the `run` file of a run directory. Returns `None` if it does not exist yet.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        record::read(&dir.join(RUN_FILE))?
            .map(|bytes| Self::decode(&bytes))
            .transpose()
    }
}
