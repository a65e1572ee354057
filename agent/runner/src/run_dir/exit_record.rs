//! The `exit` file, which the runner writes once the run has ended.

use std::io;
use std::path::Path;

use super::EXIT_FILE;
use crate::record::{self, Reader, Writer};

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitRecord {
    pub attempt: u32,
    pub ended_at_ms: u64,
    pub end: RunOutcome,
    /// Log lines dropped because the disk was full.
    pub dropped_lines: u64,
    /// Whether the run was killed because its lease expired.
    pub lease_over: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunOutcome {
    /// The process exited.
    Exited {
        code: Option<i32>,
        signal: Option<i32>,
        /// Number of OOM kills in the group during this run. See [`crate::oom_kills`].
        oom_kills: u64,
        /// Peak memory use in bytes.
        peak: Option<u64>,
        /// Memory limit in bytes.
        limit: Option<u64>,
        ran_for_ms: u64,
    },
    /// The program was never executed.
    NotStarted {
        step: Step,
        errno: i32,
        detail: String,
    },
}

/// The startup step that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Prepare,
    Cgroup,
    Limits,
    User,
    Directory,
    Exec,
    Mount,
    Sandbox,
}

const STEPS: [(Step, &str); 8] = [
    (Step::Prepare, "prepare"),
    (Step::Cgroup, "cgroup"),
    (Step::Limits, "limits"),
    (Step::User, "user"),
    (Step::Directory, "directory"),
    (Step::Exec, "exec"),
    (Step::Mount, "mount"),
    (Step::Sandbox, "sandbox"),
];

impl Step {
    pub fn name(self) -> &'static str {
        STEPS[self as usize].1
    }
    fn from_name(name: &str) -> Option<Self> {
        STEPS
            .iter()
            .find(|(_, n)| *n == name)
            .map(|(step, _)| *step)
    }
    /// Decodes a step sent through the pipe from the forked child to its parent.
    pub fn from_number(n: u8) -> Option<Self> {
        STEPS.get(usize::from(n)).map(|(step, _)| *step)
    }
}

impl ExitRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new("exit 1");
        w.put("attempt", self.attempt);
        w.put("ended_at", self.ended_at_ms);
        w.put("dropped", self.dropped_lines);
        if self.lease_over {
            w.put("lease_over", 1);
        }
        match &self.end {
            RunOutcome::Exited {
                code,
                signal,
                oom_kills,
                peak,
                limit,
                ran_for_ms,
            } => {
                for (key, value) in [("code", code), ("signal", signal)] {
                    if let Some(value) = value {
                        w.put(key, value);
                    }
                }
                w.put("oom_kills", oom_kills);
                for (key, value) in [("peak", peak), ("limit", limit)] {
                    if let Some(value) = value {
                        w.put(key, value);
                    }
                }
                w.put("ran_for", ran_for_ms);
            }
            RunOutcome::NotStarted {
                step,
                errno,
                detail,
            } => {
                w.put("failed_step", step.name());
                w.put("errno", errno);
                w.put("detail", detail);
            }
        }
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut attempt = 0;
        let mut ended_at_ms = 0;
        let mut dropped_lines = 0;
        let mut lease_over = false;
        let mut code = None;
        let mut signal = None;
        let mut oom_kills = 0;
        let mut peak = None;
        let mut limit = None;
        let mut ran_for_ms = 0;
        let mut failed = None;
        let mut errno = 0;
        let mut detail = String::new();
        let mut reader = Reader::new(bytes, "exit 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "attempt" => attempt = record::number(key, value)?,
                "ended_at" => ended_at_ms = record::number(key, value)?,
                "dropped" => dropped_lines = record::number(key, value)?,
                "lease_over" => lease_over = true,
                "code" => code = Some(record::number(key, value)?),
                "signal" => signal = Some(record::number(key, value)?),
                "oom_kills" => oom_kills = record::number(key, value)?,
                "peak" => peak = Some(record::number(key, value)?),
                "limit" => limit = Some(record::number(key, value)?),
                "ran_for" => ran_for_ms = record::number(key, value)?,
                "failed_step" => {
                    failed = Some(
                        Step::from_name(value)
                            .ok_or_else(|| record::invalid_data("unknown step"))?,
                    )
                }
                "errno" => errno = record::number(key, value)?,
                "detail" => detail = value.into(),
                _ => {}
            }
        }
        let end = match failed {
            Some(step) => RunOutcome::NotStarted {
                step,
                errno,
                detail,
            },
            None => RunOutcome::Exited {
                code,
                signal,
                oom_kills,
                peak,
                limit,
                ran_for_ms,
            },
        };
        Ok(ExitRecord {
            attempt,
            ended_at_ms,
            end,
            dropped_lines,
            lease_over,
        })
    }

    /// Reads the `exit` file of a run directory. Returns `None` if it does not exist yet.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        record::read(&dir.join(EXIT_FILE))?
            .map(|bytes| Self::decode(&bytes))
            .transpose()
    }
}
