//! File formats and socket protocol shared by the agent and its runners.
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

pub mod record;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use record::{Reader, Writer};

pub const START_FILE: &str = "start";
pub const RUN_FILE: &str = "run";
pub const EXIT_FILE: &str = "exit";
pub const LOCK_FILE: &str = "lock";
pub const SOCKET: &str = "sock";
/// A file that the container in [`StartFile::container`] mounts. Removing it prevents the container from starting.
pub const GATE_FILE: &str = "gate";
/// Log segments are named `log.0`, `log.1` and so on. Each line is `UNIX_MS O|E TEXT`.
pub const LOG_PREFIX: &str = "log.";
/// Maximum length of a log line. Longer lines are split.
pub const LINE_MAX: usize = 16 << 10;

/// Everything that a runner needs to start and supervise one run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StartFile {
    /// Allocation ID, for users who inspect processes.
    pub alloc: String,
    pub attempt: u32,
    /// The command, looked up in the `PATH` of `env`. Empty only if `container` is set.
    pub argv: Vec<String>,
    /// Container ID. If set, the runner starts nothing and only enforces the lease, killing the container as it would a
    /// process.
    pub container: Option<String>,
    /// Commands that must succeed, in order, before the main command starts.
    pub before: Vec<Vec<String>>,
    /// Number of leading `before` commands that are retried until they succeed.
    pub waits: usize,
    /// Programs that run alongside the main command and start before it.
    pub sidecars: Vec<Vec<String>>,
    /// The complete environment.
    pub env: Vec<(String, String)>,
    pub cwd: String,
    /// User to run as. `None` keeps the runner's user.
    pub user: Option<User>,
    /// `cgroup.procs` files of the cgroups that the process joins before exec (several on v1).
    pub cgroup_procs: Vec<PathBuf>,
    /// `cgroup.procs` files of shared cgroups. The process joins them; the runner does not manage them.
    pub cgroup_enter: Vec<PathBuf>,
    /// v2: writing `1` here kills the group.
    pub cgroup_kill: Option<PathBuf>,
    /// v1: `freezer.state` of the group, used to stop a fork bomb while it is killed.
    pub cgroup_freezer: Option<PathBuf>,
    /// File with an `oom_kill N` line: v1 `memory.oom_control`, v2 `memory.events`.
    pub oom_file: Option<PathBuf>,
    /// v1 `memory.max_usage_in_bytes`, v2 `memory.peak`.
    pub peak_file: Option<PathBuf>,
    /// Memory limit in bytes, reported with an OOM kill.
    pub memory_limit: Option<u64>,
    /// Size of one log segment in bytes. `log_segments` is the number of segments kept.
    pub log_segment: u64,
    pub log_segments: u32,
    /// Age after which a segment is rotated. `None` rotates only full segments.
    pub log_age_ms: Option<u64>,
    /// Soft limit on open files. The process may raise it to the runner's hard limit. `None` inherits the runner's
    /// limit.
    pub nofile: Option<u64>,
    pub umask: u32,
    /// Bind mounts as source and target, in a mount namespace private to the process.
    pub binds: Vec<(PathBuf, PathBuf)>,
    /// Seccomp filters, as BPF instructions of 8 bytes each.
    pub seccomp: Vec<Vec<u64>>,
    /// Whether writes are restricted to the paths in `writable` and everything below them.
    pub restrict_writes: bool,
    pub writable: Vec<PathBuf>,
    /// Bit mask of the capabilities that a root user keeps. `None` keeps all.
    pub capabilities: Option<u64>,
    /// Whether the process may gain privileges through programs such as `sudo`. Its children, including containers,
    /// inherit the restriction.
    pub allow_new_privs: bool,
    /// Lease expiry in milliseconds since boot, including suspend. The whole group is killed then. `None` never
    /// expires.
    pub lease_until_ms: Option<u64>,
    /// Files that are locked for the duration of the run. The run does not start if another one holds any of them.
    pub lock_files: Vec<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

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
        /// Number of OOM kills in the group during this run. See [`oom_kills`].
        oom_kills: u64,
        peak: Option<u64>,
        limit: Option<u64>,
        ran_for_ms: u64,
    },
    /// The program was never executed.
    NotStarted { step: Step, errno: i32, detail: String },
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
        STEPS.iter().find(|(_, n)| *n == name).map(|(step, _)| *step)
    }
    /// Decodes a step sent through the pipe from the forked child to its parent.
    pub fn from_number(n: u8) -> Option<Self> {
        STEPS.get(usize::from(n)).map(|(step, _)| *step)
    }
}

/// A request on the runner's socket, one per line. The runner replies with one line: `ok`, `error TEXT` or, for
/// `status`, a [`Status`]. After the process has exited and the exit record is written, it sends `exit` and closes the
/// socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// `stop SIGNAL GRACE_MS`: signals the process group, and kills the whole group after the grace period. A later
    /// stop can only shorten the deadline.
    Stop { signal: i32, grace_ms: u64 },
    /// `signal SIGNAL`: signals the main process.
    Signal { signal: i32 },
    /// `kill`: kills the whole group immediately.
    Kill,
    /// `lease UNTIL_MS`: sets the expiry of a run that was started with a lease.
    Lease { until_ms: u64 },
    /// `status`
    Status,
    /// `exec`: runs another program alongside the main process. Four descriptors accompany the line: an [`ExecSpec`],
    /// and the program's stdin, stdout and stderr. The reply is `ok PID`, followed by an [`ExecExit`] when the program
    /// exits. If the connection closes first, the program's whole session is killed. Each connection can run one
    /// program.
    Exec,
    /// `exec-signal SIGNAL`: signals the process group of this connection's program.
    ExecSignal { signal: i32 },
}

/// Maximum size of an encoded [`ExecSpec`].
pub const EXEC_MAX: u64 = 256 << 10;

/// A program to run alongside the main process, with the same user, environment, limits, mounts and working directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSpec {
    pub argv: Vec<String>,
    /// Variables added to the main process's environment.
    pub env: Vec<(String, String)>,
    /// Whether stdio is a terminal, which becomes the session's controlling terminal.
    pub terminal: bool,
}

impl ExecSpec {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new("exec 1");
        for arg in &self.argv {
            w.put("arg", arg);
        }
        for (key, value) in &self.env {
            w.put("env", format_args!("{key}={value}"));
        }
        w.put("terminal", u8::from(self.terminal));
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut spec = ExecSpec::default();
        let mut reader = Reader::new(bytes, "exec 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "arg" => spec.argv.push(value.into()),
                "env" => spec.env.push(variable(value)?),
                "terminal" => spec.terminal = value == "1",
                _ => {}
            }
        }
        if spec.argv.is_empty() { Err(record::invalid_data("no command")) } else { Ok(spec) }
    }
}

fn variable(pair: &str) -> io::Result<(String, String)> {
    pair.split_once('=').map(|(k, v)| (k.into(), v.into())).ok_or_else(|| record::invalid_data("env without ="))
}

/// Exit status of an `exec` program: `ended code N` or `ended signal N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecExit {
    Code(i32),
    Signal(i32),
}

impl ExecExit {
    pub fn encode(self) -> String {
        match self {
            ExecExit::Code(code) => format!("ended code {code}\n"),
            ExecExit::Signal(signal) => format!("ended signal {signal}\n"),
        }
    }
    pub fn decode(line: &str) -> Option<Self> {
        match line.trim_end().strip_prefix("ended ")?.split_once(' ')? {
            ("code", n) => n.parse().ok().map(ExecExit::Code),
            ("signal", n) => n.parse().ok().map(ExecExit::Signal),
            _ => None,
        }
    }
}

/// Reply to `status`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Status {
    pub pid: u32,
    pub attempt: u32,
    pub dropped_lines: u64,
}

impl Request {
    pub fn encode(&self) -> String {
        match self {
            Request::Stop { signal, grace_ms } => format!("stop {signal} {grace_ms}\n"),
            Request::Signal { signal } => format!("signal {signal}\n"),
            Request::Kill => "kill\n".into(),
            Request::Lease { until_ms } => format!("lease {until_ms}\n"),
            Request::Status => "status\n".into(),
            Request::Exec => "exec\n".into(),
            Request::ExecSignal { signal } => format!("exec-signal {signal}\n"),
        }
    }
    pub fn decode(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let signal = |word: Option<&str>| word.and_then(|w| w.parse().ok()).filter(|s| (1..=64).contains(s));
        let request = match words.next()? {
            "stop" => Request::Stop { signal: signal(words.next())?, grace_ms: words.next()?.parse().ok()? },
            "signal" => Request::Signal { signal: signal(words.next())? },
            "kill" => Request::Kill,
            "lease" => Request::Lease { until_ms: words.next()?.parse().ok()? },
            "status" => Request::Status,
            "exec" => Request::Exec,
            "exec-signal" => Request::ExecSignal { signal: signal(words.next())? },
            _ => return None,
        };
        words.next().is_none().then_some(request)
    }
}

impl Status {
    pub fn encode(&self) -> String {
        format!("status pid={} attempt={} dropped={}\n", self.pid, self.attempt, self.dropped_lines)
    }
    pub fn decode(line: &str) -> Option<Self> {
        let mut status = Status::default();
        for pair in line.trim_end().strip_prefix("status ")?.split(' ') {
            match pair.split_once('=')? {
                ("pid", v) => status.pid = v.parse().ok()?,
                ("attempt", v) => status.attempt = v.parse().ok()?,
                ("dropped", v) => status.dropped_lines = v.parse().ok()?,
                _ => {}
            }
        }
        Some(status)
    }
}

impl StartFile {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new("start 1");
        w.put("alloc", &self.alloc);
        w.put("attempt", self.attempt);
        for arg in &self.argv {
            w.put("arg", arg);
        }
        if let Some(container) = &self.container {
            w.put("container", container);
        }
        for (list, key, key_of_arg) in [(&self.before, "before", "before_arg"), (&self.sidecars, "sidecar", "sidecar_arg")] {
            for command in list {
                w.put(key, command.len());
                for arg in command {
                    w.put(key_of_arg, arg);
                }
            }
        }
        w.put("waits", self.waits);
        for (key, value) in &self.env {
            w.put("env", format_args!("{key}={value}"));
        }
        w.put("cwd", &self.cwd);
        if let Some(user) = &self.user {
            w.put("uid", user.uid);
            w.put("gid", user.gid);
            for group in &user.groups {
                w.put("group", group);
            }
        }
        for path in &self.cgroup_procs {
            w.put("cgroup_procs", path.display());
        }
        for path in &self.cgroup_enter {
            w.put("cgroup_enter", path.display());
        }
        for (key, path) in [
            ("cgroup_kill", &self.cgroup_kill),
            ("cgroup_freezer", &self.cgroup_freezer),
            ("oom_file", &self.oom_file),
            ("peak_file", &self.peak_file),
        ] {
            if let Some(path) = path {
                w.put(key, path.display());
            }
        }
        if let Some(limit) = self.memory_limit {
            w.put("memory_limit", limit);
        }
        w.put("log_segment", self.log_segment);
        w.put("log_segments", self.log_segments);
        if let Some(age) = self.log_age_ms {
            w.put("log_age", age);
        }
        if let Some(nofile) = self.nofile {
            w.put("nofile", nofile);
        }
        w.put("umask", self.umask);
        for (from, to) in &self.binds {
            w.put("bind_from", from.display());
            w.put("bind_to", to.display());
        }
        for filter in &self.seccomp {
            let text: Vec<String> = filter.iter().map(|word| format!("{word:x}")).collect();
            w.put("seccomp", text.join(" "));
        }
        if self.restrict_writes {
            w.put("writes_only", 1);
        }
        for path in &self.writable {
            w.put("writable", path.display());
        }
        if let Some(capabilities) = self.capabilities {
            w.put("capabilities", capabilities);
        }
        if self.allow_new_privs {
            w.put("gains", 1);
        }
        if let Some(until) = self.lease_until_ms {
            w.put("lease_until", until);
        }
        for path in &self.lock_files {
            w.put("alone", path.display());
        }
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut start = StartFile { log_segment: 1 << 20, log_segments: 4, umask: 0o22, ..StartFile::default() };
        let (mut uid, mut gid, mut groups) = (None, None, Vec::new());
        let mut reader = Reader::new(bytes, "start 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "alloc" => start.alloc = value.into(),
                "attempt" => start.attempt = record::number(key, value)?,
                "arg" => start.argv.push(value.into()),
                "container" => start.container = Some(value.into()),
                "env" => start.env.push(variable(value)?),
                "before" => start.before.push(Vec::new()),
                "before_arg" => {
                    start.before.last_mut().ok_or_else(|| record::invalid_data("before_arg without before"))?.push(value.into())
                }
                "waits" => start.waits = record::number(key, value)?,
                "sidecar" => start.sidecars.push(Vec::new()),
                "sidecar_arg" => {
                    start.sidecars.last_mut().ok_or_else(|| record::invalid_data("sidecar_arg without sidecar"))?.push(value.into());
                }
                "cwd" => start.cwd = value.into(),
                "uid" => uid = Some(record::number(key, value)?),
                "gid" => gid = Some(record::number(key, value)?),
                "group" => groups.push(record::number(key, value)?),
                "cgroup_procs" => start.cgroup_procs.push(value.into()),
                "cgroup_enter" => start.cgroup_enter.push(value.into()),
                "cgroup_kill" => start.cgroup_kill = Some(value.into()),
                "cgroup_freezer" => start.cgroup_freezer = Some(value.into()),
                "oom_file" => start.oom_file = Some(value.into()),
                "peak_file" => start.peak_file = Some(value.into()),
                "memory_limit" => start.memory_limit = Some(record::number(key, value)?),
                "log_segment" => start.log_segment = record::number(key, value)?,
                "log_segments" => start.log_segments = record::number(key, value)?,
                "log_age" => start.log_age_ms = Some(record::number(key, value)?),
                "nofile" => start.nofile = Some(record::number(key, value)?),
                "umask" => start.umask = record::number(key, value)?,
                "seccomp" => {
                    let words = value.split(' ').map(|word| u64::from_str_radix(word, 16)).collect::<Result<_, _>>();
                    start.seccomp.push(words.map_err(|_| record::invalid_data("not a filter"))?);
                }
                "writes_only" => start.restrict_writes = true,
                "writable" => start.writable.push(value.into()),
                "capabilities" => start.capabilities = Some(record::number(key, value)?),
                "gains" => start.allow_new_privs = true,
                "lease_until" => start.lease_until_ms = Some(record::number(key, value)?),
                "alone" => start.lock_files.push(value.into()),
                "bind_from" => start.binds.push((value.into(), PathBuf::new())),
                "bind_to" => start.binds.last_mut().ok_or_else(|| record::invalid_data("bind_to without bind_from"))?.1 = value.into(),
                _ => {}
            }
        }
        if let (Some(uid), Some(gid)) = (uid, gid) {
            start.user = Some(User { uid, gid, groups });
        }
        if start.argv.is_empty() && start.container.is_none() {
            return Err(record::invalid_data("no command"));
        }
        Ok(start)
    }

    /// Writes `start` into a run directory.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        record::write_unsynced(dir, START_FILE, &self.encode())
    }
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
        record::read(&dir.join(RUN_FILE))?.map(|bytes| Self::decode(&bytes)).transpose()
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
            RunOutcome::Exited { code, signal, oom_kills, peak, limit, ran_for_ms } => {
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
            RunOutcome::NotStarted { step, errno, detail } => {
                w.put("failed_step", step.name());
                w.put("errno", errno);
                w.put("detail", detail);
            }
        }
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let (mut attempt, mut ended_at_ms, mut dropped_lines, mut lease_over) = (0, 0, 0, false);
        let (mut code, mut signal, mut oom_kills, mut peak, mut limit, mut ran_for_ms) = (None, None, 0, None, None, 0);
        let (mut failed, mut errno, mut detail) = (None, 0, String::new());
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
                "failed_step" => failed = Some(Step::from_name(value).ok_or_else(|| record::invalid_data("unknown step"))?),
                "errno" => errno = record::number(key, value)?,
                "detail" => detail = value.into(),
                _ => {}
            }
        }
        let end = match failed {
            Some(step) => RunOutcome::NotStarted { step, errno, detail },
            None => RunOutcome::Exited { code, signal, oom_kills, peak, limit, ran_for_ms },
        };
        Ok(ExitRecord { attempt, ended_at_ms, end, dropped_lines, lease_over })
    }

    /// Reads the `exit` file of a run directory. Returns `None` if it does not exist yet.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        record::read(&dir.join(EXIT_FILE))?.map(|bytes| Self::decode(&bytes)).transpose()
    }
}

/// Returns a process's start time in clock ticks since boot and its state letter, or `None` if it does not exist.
pub fn start_time(pid: u32) -> Option<(u64, char)> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The name in parentheses may contain anything, so the fields start after the last `)`.
    let at = stat.iter().rposition(|&b| b == b')')?;
    let rest = std::str::from_utf8(&stat[at + 1..]).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((fields.nth(18)?.parse().ok()?, state))
}

/// Whether a process is in a container, judging by the cgroup that the engine created, wherever it is in the hierarchy.
pub fn is_in_container(pid: u32, container: &str) -> bool {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    has_container_cgroup(&groups, container)
}

/// Whether a cgroup is named after the container. Podman's `conmon` cgroup is excluded, so that the monitor survives to
/// report the exit status.
fn has_container_cgroup(groups: &str, container: &str) -> bool {
    // A partial ID could match any cgroup name.
    let is_id = container.len() == 64 && container.bytes().all(|b| b.is_ascii_hexdigit());
    let watcher = format!("conmon-{container}");
    is_id && groups.lines().any(|line| line.contains(container) && !line.contains(&watcher))
}

/// Parses the number of OOM kills from v1 `memory.oom_control` or v2 `memory.events`.
///
/// When v2 kills a whole group, it counts the first victim twice. One is subtracted for each group kill, but a nonzero
/// count never becomes zero.
pub fn oom_kills(text: &str) -> u64 {
    let field = |name: &str| text.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.trim().parse::<u64>().ok()).unwrap_or(0);
    let (kills, groups) = (field("oom_kill"), field("oom_group_kill"));
    kills.saturating_sub(groups).max(kills.min(1))
}

/// Locks files until the returned handles are dropped.
///
/// # Errors
/// Names the file that is already locked or cannot be opened. The caller decides when to retry.
pub fn acquire_locks(files: &[PathBuf]) -> io::Result<Vec<File>> {
    let lock = |path: &PathBuf| {
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path);
        let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = file.map_err(with_path)?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(error)) => Err(with_path(error)),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(io::ErrorKind::WouldBlock, format!("another run has {}", path.display()))),
        }
    };
    files.iter().map(lock).collect()
}

/// Identifies this boot of the host.
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|s| s.trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip_and_truncation_does_not_panic() {
        let start = StartFile {
            alloc: "a".into(),
            attempt: 3,
            argv: vec!["sh".into(), "-c".into(), "echo \"a\nb\" = \u{e9}".into(), String::new()],
            container: Some("c".into()),
            before: vec![vec!["a".into(), "b c".into()], vec!["d".into()]],
            waits: 1,
            sidecars: vec![vec!["e".into(), "f g".into()]],
            env: vec![("A".into(), "x=y\n".into())],
            cwd: "/tmp".into(),
            user: Some(User { uid: 1, gid: 2, groups: vec![3, 4] }),
            cgroup_procs: vec!["/a/cgroup.procs".into(), "/b/cgroup.procs".into()],
            cgroup_kill: None,
            cgroup_freezer: Some("/f".into()),
            oom_file: Some("/o".into()),
            peak_file: None,
            memory_limit: Some(7),
            log_segment: 1,
            log_segments: 2,
            nofile: Some(9),
            umask: 0o27,
            binds: vec![("/srv/volumes/a b".into(), "/data".into()), ("/x".into(), "/y".into())],
            seccomp: vec![vec![1, u64::MAX], vec![0]],
            restrict_writes: true,
            writable: vec!["/w".into()],
            capabilities: Some(1 << 40),
            allow_new_privs: true,
            cgroup_enter: vec!["/reserved/cgroup.procs".into()],
            log_age_ms: Some(8),
            lease_until_ms: Some(10),
            lock_files: vec!["/srv/volumes/data.lock".into(), "/l".into()],
        };
        let bytes = start.encode();
        assert_eq!(StartFile::decode(&bytes).unwrap(), start);
        for cut in 0..bytes.len() {
            let _ = StartFile::decode(&bytes[..cut]); // no panic
        }
        let run =
            RunRecord { attempt: 1, pid: 2, start_time: 3, runner_pid: 4, runner_start_time: 5, boot_id: "b".into(), started_at_ms: 6 };
        assert_eq!(RunRecord::decode(&run.encode()).unwrap(), run);
        for end in [
            RunOutcome::Exited { code: Some(3), signal: None, oom_kills: 0, peak: Some(1), limit: None, ran_for_ms: 9 },
            RunOutcome::Exited { code: None, signal: Some(9), oom_kills: 2, peak: None, limit: Some(5), ran_for_ms: 0 },
            RunOutcome::NotStarted { step: Step::Exec, errno: 2, detail: "no-such".into() },
        ] {
            let exit = ExitRecord { attempt: 1, ended_at_ms: 2, end, dropped_lines: 3, lease_over: true };
            assert_eq!(ExitRecord::decode(&exit.encode()).unwrap(), exit);
        }
    }

    #[test]
    fn requests_are_read_strictly() {
        let some = [Request::Stop { signal: 15, grace_ms: 10_000 }, Request::Signal { signal: 1 }, Request::Kill, Request::Status];
        for request in some.into_iter().chain([Request::Exec, Request::ExecSignal { signal: 2 }]) {
            assert_eq!(Request::decode(request.encode().trim_end()), Some(request));
        }
        for bad in ["", "stop", "stop 15", "stop 0 1", "stop 99 1", "stop 15 -1", "kill now", "dance"] {
            assert_eq!(Request::decode(bad), None, "{bad}");
        }
        let status = Status { pid: 1, attempt: 2, dropped_lines: 3 };
        assert_eq!(Status::decode(&status.encode()), Some(status));
        for end in [ExecExit::Code(3), ExecExit::Signal(9)] {
            assert_eq!(ExecExit::decode(&end.encode()), Some(end));
        }
        let spec = ExecSpec { argv: vec!["sh".into(), "-i".into()], env: vec![("TERM".into(), "a=b".into())], terminal: true };
        assert_eq!(ExecSpec::decode(&spec.encode()).unwrap(), spec);
        assert!(ExecSpec::decode(&ExecSpec::default().encode()).is_err());
    }

    #[test]
    fn group_oom_kill_is_counted_once() {
        assert_eq!(oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"), 3);
        assert_eq!(oom_kills("low 0\nmax 9\noom 1\noom_kill 2\noom_group_kill 1\n"), 1);
        assert_eq!(oom_kills("oom_kill 1\noom_group_kill 1\n"), 1, "the first was gone before the others were counted");
        assert_eq!(oom_kills("oom_kill 0\noom_group_kill 0\n"), 0);
        assert_eq!(oom_kills("oom_kill many\n"), 0);
    }

    #[test]
    fn container_is_recognized_by_cgroup_for_every_engine() {
        let id = "0123456789abcdef".repeat(4);
        for group in [
            format!("5:memory:/optimus-containers/a.1/{id}\n1:name=systemd:/\n"),
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("0::/machine.slice/libpod-{id}.scope/container\n"),
        ] {
            assert!(has_container_cgroup(&group, &id), "{group}");
            assert!(
                !has_container_cgroup(&group, &"f".repeat(64))
                    && !has_container_cgroup(&group, "")
                    && !has_container_cgroup(&group, &id[..12]),
                "{group}"
            );
        }
        assert!(!has_container_cgroup(&format!("0::/machine.slice/libpod-conmon-{id}.scope\n"), &id));
        assert!(!is_in_container(std::process::id(), ""));
    }

    #[test]
    fn own_start_time_is_known() {
        assert!(start_time(std::process::id()).is_some_and(|(ticks, state)| ticks > 0 && state == 'R' || state == 'S'));
        assert_eq!(start_time(0), None);
    }
}
