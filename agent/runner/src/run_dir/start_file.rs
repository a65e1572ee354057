//! The `start` file, in which the agent describes a run to its runner.

use std::io;
use std::path::{Path, PathBuf};

use super::START_FILE;
use crate::record::{self, Reader, Writer};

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
    /// The processes' `oom_score_adj`. The kernel kills those with higher values first.
    pub oom_score_adj: u32,
    /// Size of one log segment in bytes. `log_segments` is the number of segments kept.
    pub log_segment: u64,
    pub log_segments: u32,
    /// Age after which a segment is rotated. `None` rotates only full segments.
    pub log_age_ms: Option<u64>,
    /// Secrets that are masked, with their common encodings, before the output is written to the log.
    pub log_masks: Vec<String>,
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
        for (list, key, key_of_arg) in [
            (&self.before, "before", "before_arg"),
            (&self.sidecars, "sidecar", "sidecar_arg"),
        ] {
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
        w.put("oom_score_adj", self.oom_score_adj);
        w.put("log_segment", self.log_segment);
        w.put("log_segments", self.log_segments);
        if let Some(age) = self.log_age_ms {
            w.put("log_age", age);
        }
        for text in &self.log_masks {
            w.put("log_mask", text);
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
        let mut start = StartFile {
            log_segment: 1 << 20,
            log_segments: 4,
            umask: 0o22,
            ..StartFile::default()
        };
        let mut uid = None;
        let mut gid = None;
        let mut groups = Vec::new();
        let mut reader = Reader::new(bytes, "start 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "alloc" => start.alloc = value.into(),
                "attempt" => start.attempt = record::number(key, value)?,
                "arg" => start.argv.push(value.into()),
                "container" => start.container = Some(value.into()),
                "env" => start.env.push(record::variable(value)?),
                "before" => start.before.push(Vec::new()),
                "before_arg" => start
                    .before
                    .last_mut()
                    .ok_or_else(|| record::invalid_data("before_arg without before"))?
                    .push(value.into()),
                "waits" => start.waits = record::number(key, value)?,
                "sidecar" => start.sidecars.push(Vec::new()),
                "sidecar_arg" => {
                    start
                        .sidecars
                        .last_mut()
                        .ok_or_else(|| record::invalid_data("sidecar_arg without sidecar"))?
                        .push(value.into());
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
                "oom_score_adj" => start.oom_score_adj = record::number(key, value)?,
                "log_segment" => start.log_segment = record::number(key, value)?,
                "log_segments" => start.log_segments = record::number(key, value)?,
                "log_age" => start.log_age_ms = Some(record::number(key, value)?),
                "log_mask" => start.log_masks.push(value.into()),
                "nofile" => start.nofile = Some(record::number(key, value)?),
                "umask" => start.umask = record::number(key, value)?,
                "seccomp" => {
                    let words = value
                        .split(' ')
                        .map(|word| u64::from_str_radix(word, 16))
                        .collect::<Result<_, _>>();
                    start
                        .seccomp
                        .push(words.map_err(|_| record::invalid_data("invalid seccomp filter"))?);
                }
                "writes_only" => start.restrict_writes = true,
                "writable" => start.writable.push(value.into()),
                "capabilities" => start.capabilities = Some(record::number(key, value)?),
                "gains" => start.allow_new_privs = true,
                "lease_until" => start.lease_until_ms = Some(record::number(key, value)?),
                "alone" => start.lock_files.push(value.into()),
                "bind_from" => start.binds.push((value.into(), PathBuf::new())),
                "bind_to" => {
                    start
                        .binds
                        .last_mut()
                        .ok_or_else(|| record::invalid_data("bind_to without bind_from"))?
                        .1 = value.into()
                }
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
