//! The runner ([`main`]), and the file formats and socket protocol that it shares with the agent.
//!
//! Each run of an allocation has a **run directory**. The agent writes [`StartFile`] (`start`) there and starts
//! `optimus-runner DIR`. The runner starts the process and writes [`RunRecord`] (`run`). Once the process has exited
//! and its group is dead, the runner writes [`ExitRecord`] (`exit`) and exits. Output goes to `log.N` in the same
//! directory. While it lives, the runner holds a lock on `lock` and listens on `sock` for [`Request`]s.
//!
//! All files have one format: `KIND VERSION`, then `key NUL value NUL` pairs. No stored value can contain a NUL.
//! Readers ignore unknown keys, so an agent and its runners may be several releases apart.
//!
//! The crate uses only std and libc, because a runner must stay small.

mod child;
mod group;
mod lease_watchdog;
mod locks;
mod mask;
mod output;
mod process_info;
mod program;
mod protocol;
pub mod record;
mod report;
mod run_dir;
mod sandbox;
mod serve;
mod shell;
mod sidecars;
mod sys;
mod systemd;

pub use locks::acquire_locks;
pub use mask::{Masker, SECRET_LENGTH_MIN, spellings};
pub use process_info::{boot_id, is_in_container, oom_kills, start_time};
pub use program::main;
pub use protocol::{EXEC_MAX, ExecExit, ExecSpec, Request, Status};
pub use run_dir::{
    EXIT_FILE, ExitRecord, GATE_FILE, LINE_MAX, LOCK_FILE, LOG_PREFIX, MaskFile, RUN_FILE,
    RunOutcome, RunRecord, SOCKET, START_FILE, StartFile, Step, User,
};
pub use shell::{SIDECAR_SCRIPT_NAME, signal_recipients};
pub use systemd::{SUPERVISORS_CGROUP, WORKLOADS_UNIT_ENV, leave_service};
