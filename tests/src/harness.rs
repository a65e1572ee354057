//! Runs the real `optimus` binary with isolated directories, ports and cgroups, and cleans up afterwards.

use std::fs;
use std::io::Read;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use optimus_host::speedup::{HOST_CHECK_SECONDS_ENV, SPEEDUP_ENV, STARTUP_CHECK_SPEEDUP_ENV};
pub use optimus_test_support::cgroup::Cgroup;
use optimus_test_support::{Ports, cgroup};
pub use optimus_test_support::{WAIT_TIMEOUT, process_environment, wait_for, wait_for_within};
use serde_json::Value;

use crate::failure_logs::FailureLogs;

/// The factor by which [`Sandbox::with_short_intervals`] shortens the intervals.
const SPEEDUP: u32 = 5;
/// The factor by which test clusters shorten the startup check of deployments.
pub const STARTUP_CHECK_SPEEDUP: &str = "10";
/// Exit code of a command whose target does not exist.
const NOT_FOUND: i32 = 3;
/// How long a killed process gets to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The directory of the built binaries. It is that of the test's own build, unless `OPTIMUS_BIN` selects release binaries
/// for measurements. Those have no failpoints.
pub fn bin_dir() -> PathBuf {
    let dir = std::env::var_os("OPTIMUS_BIN")
        .map_or_else(optimus_test_support::profile_dir, |dir| {
            repo_root().join(dir)
        });
    assert!(
        dir.join("optimus").exists(),
        "{} is missing: run `scripts/build` first",
        dir.join("optimus").display()
    );
    assert!(
        dir.join("optimus-runner").exists(),
        "optimus-runner is missing: run `scripts/build` first"
    );
    dir
}

pub fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ is in the workspace")
        .to_owned()
}

/// Returns an unused TCP port. It stays reserved for this process, so its listener can be restarted any number of
/// times.
pub fn free_tcp_port() -> u16 {
    next_reserved_port(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
}

/// Like [`free_tcp_port`], for UDP.
pub fn free_udp_port() -> u16 {
    next_reserved_port(|port| UdpSocket::bind(("127.0.0.1", port)).is_ok())
}

/// Returns the next free port in this process's reserved range. Ports are reused round-robin.
fn next_reserved_port(is_free: impl Fn(u16) -> bool) -> u16 {
    static OWN: LazyLock<Ports> = LazyLock::new(Ports::claim);
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let mut ports =
        (0..Ports::COUNT).map(|_| OWN.first + NEXT.fetch_add(1, Ordering::Relaxed) % Ports::COUNT);
    ports
        .find(|port| is_free(*port))
        .expect("no free port in the reserved range")
}

/// Returns the flags that keep the proxy of an agent in the host's network off ports 80 and 443.
pub fn loopback_proxy_args() -> [String; 3] {
    [
        "--tunnel-listen=127.0.0.1:0",
        "--http-listen=127.0.0.1:0",
        "--https-listen=127.0.0.1:0",
    ]
    .map(str::to_owned)
}

/// An isolated environment for one test: data, configuration and ports. Dropping it kills everything started in it.
pub struct Sandbox {
    pub dir: tempfile::TempDir,
    /// The directory of the `optimus` binary: [`bin_dir`], unless the test changes it.
    pub bin: PathBuf,
    pub api_port: u16,
    pub agent_port: u16,
    /// The first of [`Ports::COUNT`] workload ports, which no other test uses.
    pub workload_ports: u16,
    /// The failpoints that are armed in processes started from now on.
    pub failpoints: Option<String>,
    _ports: Ports,
    speedup: Option<u32>,
    shortens_startup_check: bool,
    processes: Vec<Process>,
    failure_logs: FailureLogs,
}

/// A long-running `optimus` process, such as a server or agent.
pub struct Process {
    pub child: Child,
    pub log: PathBuf,
}

impl Process {
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
    pub fn signal(&self, signal: i32) {
        send_signal(self.child.id() as i32, signal);
    }
    /// Signals the process group, as a terminal does. The process must lead one.
    pub fn press_ctrl_c(&self) {
        send_signal(-(self.child.id() as i32), libc::SIGINT);
    }
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
    /// Waits for the process to exit and returns the exit code.
    pub fn wait(&mut self) -> Option<i32> {
        wait_for("a process to end", || self.child.try_wait().ok().flatten()).code()
    }
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

/// The exit code and output of a finished command.
pub struct CliOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CliOutput {
    pub fn from_output(output: Output) -> Self {
        CliOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
    /// Fails the test unless the command exited with `code`.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(
            self.code, code,
            "exit code\n-- stdout\n{}\n-- stderr\n{}",
            self.stdout, self.stderr
        );
        self
    }
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|e| panic!("not JSON ({e}): {}\n{}", self.stdout, self.stderr))
    }
    /// Standard output followed by standard error.
    pub fn all(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl Default for Sandbox {
    fn default() -> Self {
        Self::new()
    }
}

impl Sandbox {
    pub fn new() -> Self {
        let ports = Ports::claim();
        Sandbox {
            dir: tempfile::tempdir().expect("a temporary directory"),
            bin: bin_dir(),
            api_port: free_tcp_port(),
            agent_port: free_udp_port(),
            workload_ports: ports.first,
            failpoints: None,
            _ports: ports,
            speedup: None,
            shortens_startup_check: true,
            processes: Vec::new(),
            failure_logs: FailureLogs::for_current_test(),
        }
    }

    /// Like [`new`](Self::new), but periodic work, such as alert evaluation and WAL archiving, happens more often.
    pub fn with_short_intervals() -> Self {
        let mut sandbox = Self::new();
        sandbox.speedup = Some(SPEEDUP);
        sandbox
    }

    /// Like [`new`](Self::new), but the startup check of deployments lasts as long as it does outside tests. Use
    /// it if a deployment must fail because a ready replica exits: on a busy host, that report can outlast the short check.
    pub fn with_full_startup_check() -> Self {
        let mut sandbox = Self::new();
        sandbox.shortens_startup_check = false;
        sandbox
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes files into a directory of the sandbox and returns that directory.
    pub fn project(&self, name: &str, files: &[(&str, &str)]) -> PathBuf {
        let dir = self.path(name);
        fs::create_dir_all(&dir).expect("a directory");
        for (file, text) in files {
            fs::write(dir.join(file), text).expect("a file");
        }
        dir
    }

    /// Builds the command `optimus ARGS` with this sandbox's configuration. Proxies listen on free loopback ports.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_with_bin(&self.bin, args)
    }

    /// Like [`command`](Self::command), with the binaries in `bin`.
    pub fn command_with_bin(&self, bin: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(bin.join("optimus"));
        command
            .args(args)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.path("home"))
            .env("XDG_CONFIG_HOME", self.path("config"))
            .env("XDG_DATA_HOME", self.path("data"))
            .env("NO_COLOR", "1")
            .env("OPTIMUS_FETCH_TOOLCHAINS", "false")
            // The machine's own ports, updates and sshd must not become notices.
            .env(HOST_CHECK_SECONDS_ENV, "0")
            .env(
                optimus_agent::host_security::ROOT_ENV,
                self.path("host-root"),
            )
            .envs(
                self.shortens_startup_check
                    .then_some((STARTUP_CHECK_SPEEDUP_ENV, STARTUP_CHECK_SPEEDUP)),
            )
            .envs(
                self.failpoints
                    .iter()
                    .map(|armed| (optimus_host::failpoint::FAILPOINTS_ENV, armed)),
            )
            .envs(self.speedup.map(|factor| (SPEEDUP_ENV, factor.to_string())))
            .stdin(Stdio::null());
        if matches!(args.first(), Some(&("agent" | "dev"))) {
            let is_given = |default: &String| {
                args.iter()
                    .any(|arg| default.split('=').next() == arg.split('=').next())
            };
            command.args(
                loopback_proxy_args()
                    .into_iter()
                    .filter(|default| !is_given(default)),
            );
        }
        command
    }

    /// Runs a client command to completion.
    pub fn run(&self, args: &[&str]) -> CliOutput {
        CliOutput::from_output(self.command(args).output().expect("optimus runs"))
    }

    /// Starts a long-running process and returns its index. Its output goes to `NAME-INDEX.log`.
    pub fn start(&mut self, name: &str, args: &[&str]) -> usize {
        let command = self.command(args);
        self.start_command(name, command)
    }

    /// Like [`start`](Self::start), for a prepared command.
    pub fn start_command(&mut self, name: &str, mut command: Command) -> usize {
        let log = self.path(&format!("{name}-{}.log", self.processes.len()));
        let out = fs::File::create(&log).expect("a log file");
        let err = out.try_clone().expect("a second handle");
        let child = command
            .stdout(out)
            .stderr(err)
            .spawn()
            .expect("optimus starts");
        self.processes.push(Process { child, log });
        self.processes.len() - 1
    }

    pub fn process(&mut self, index: usize) -> &mut Process {
        &mut self.processes[index]
    }

    fn ports(&self) -> String {
        format!("{}-{}", self.workload_ports, self.workload_ports + 99)
    }

    /// Starts `optimus dev` and waits until its node is up. The API responds before the node exists.
    pub fn dev(&mut self, extra_args: &[&str]) -> usize {
        let command = self.dev_command(&self.bin, extra_args);
        let index = self.start_command("dev", command);
        self.wait_up(index, 1);
        index
    }

    /// Like [`dev`](Self::dev), in a process group of its own, as a shell starts it.
    pub fn foreground_dev(&mut self) -> usize {
        let mut command = self.dev_command(&self.bin, &[]);
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let index = self.start_command("dev", command);
        self.wait_up(index, 1);
        index
    }

    /// Like [`dev`](Self::dev), as the user `nobody`. That user gets the sandbox, with a copy of the binaries.
    pub fn rootless_dev(&mut self, extra_args: &[&str]) -> usize {
        let bin = self.project("bin", &[]);
        for name in ["optimus", "optimus-runner"] {
            fs::copy(self.bin.join(name), bin.join(name)).expect("a copy");
        }
        let chown = Command::new("chown")
            .args(["-R", "nobody"])
            .arg(self.dir.path())
            .status()
            .expect("chown runs");
        assert!(chown.success());
        let dev = self.dev_command(&bin, extra_args);
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=nobody", "--regid=nogroup", "--clear-groups"])
            .arg(dev.get_program())
            .args(dev.get_args());
        command
            .env_clear()
            .envs(
                dev.get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            )
            .stdin(Stdio::null());
        let index = self.start_command("dev", command);
        self.wait_up(index, 1);
        index
    }

    fn dev_command(&self, bin: &Path, extra_args: &[&str]) -> Command {
        let api = format!("127.0.0.1:{}", self.api_port);
        let agent = format!("127.0.0.1:{}", self.agent_port);
        let data = self.path("dev").display().to_string();
        let ports = self.ports();
        let args = [
            "dev",
            "--data-dir",
            &data,
            "--api-listen",
            &api,
            "--agent-listen",
            &agent,
            "--ports",
            &ports,
        ];
        self.command_with_bin(bin, &[&args[..], extra_args].concat())
    }

    /// Starts `optimus server` without an agent.
    pub fn server(&mut self) -> usize {
        let index = self.restart_server();
        self.wait_ready(index);
        index
    }

    /// Starts the server without waiting for it, since a failpoint may kill it.
    pub fn restart_server(&mut self) -> usize {
        let api = format!("127.0.0.1:{}", self.api_port);
        let agent = format!("127.0.0.1:{}", self.agent_port);
        let data = self.path("server").display().to_string();
        self.start(
            "server",
            &[
                "server",
                "--data-dir",
                &data,
                "--api-listen",
                &api,
                "--agent-listen",
                &agent,
            ],
        )
    }

    /// Starts `optimus agent`. It joins with a new token unless it has joined before.
    pub fn agent(&mut self) -> usize {
        let ports = self.ports();
        let index = self.start_agent("agent", &ports, &[]);
        self.wait_up(index, 1);
        index
    }

    /// Restarts the joined agent without waiting for its node to be up, since the server may be down.
    pub fn restart_agent(&mut self) -> usize {
        let ports = self.ports();
        self.start_agent("agent", &ports, &[])
    }

    /// Like [`restart_agent`](Self::restart_agent), with the binaries in `bin`.
    pub fn restart_agent_with_bin(&mut self, bin: &Path) -> usize {
        let data = self.path("agent").display().to_string();
        let ports = self.ports();
        let command = self.command_with_bin(
            bin,
            &[
                "agent",
                "--data-dir",
                &data,
                "--ports",
                &ports,
                "--workload-user",
                "root",
            ],
        );
        self.start_command("agent", command)
    }

    /// Starts another agent called `name` on this machine, as the `n`th node. `ports` must be a separate range.
    pub fn another_agent(&mut self, name: &str, n: usize, ports: &str) -> usize {
        let index = self.start_agent(name, ports, &["--name", name]);
        self.wait_up(index, n);
        index
    }

    fn start_agent(&mut self, name: &str, ports: &str, extra_args: &[&str]) -> usize {
        let data = self.path(name).display().to_string();
        let mut args = vec![
            "agent",
            "--data-dir",
            &data,
            "--ports",
            ports,
            "--workload-user",
            "root",
        ];
        args.extend_from_slice(extra_args);
        let token;
        if !self.path(name).join("identity").exists() {
            token = self.join_token();
            args.extend_from_slice(&["--join", &token]);
        }
        self.start(name, &args)
    }

    /// Waits until `n` nodes are up, including the node of process `index`.
    fn wait_up(&mut self, index: usize, n: usize) {
        wait_for("the node to be up", || {
            assert!(
                self.processes[index].is_running(),
                "the process exited:\n{}",
                self.processes[index].output()
            );
            let nodes = self.run(&["nodes", "--json"]);
            let items = if nodes.code == 0 {
                nodes.json()["items"].as_array().cloned()?
            } else {
                return None;
            };
            (items.len() == n && items.iter().all(|node| node["phase"] == "up")).then_some(())
        });
    }

    pub fn join_token(&self) -> String {
        self.run(&["nodes", "join-token", "--json"])
            .expect(0)
            .json()["token"]
            .as_str()
            .expect("a token")
            .to_owned()
    }

    fn wait_ready(&mut self, index: usize) {
        wait_for("the server to be ready", || {
            assert!(
                self.processes[index].is_running(),
                "the server exited:\n{}",
                self.processes[index].output()
            );
            (self.run(&["status", "--json"]).code == 0).then_some(())
        });
    }

    /// Returns the workload's desired replicas from `ps --json`, or an empty list if the workload does not exist yet.
    pub fn replicas(&self, workload: &str) -> Vec<Value> {
        let output = self.run(&["ps", workload, "--json"]);
        if output.code == NOT_FOUND {
            return Vec::new();
        }
        output.expect(0).json()["items"]
            .as_array()
            .expect("a list")
            .clone()
    }

    /// Waits until `n` replicas of a workload are ready, and returns them.
    pub fn ready_replicas(&self, workload: &str, n: usize) -> Vec<Value> {
        wait_for(&format!("{n} ready replicas of {workload}"), || {
            let current = self.replicas(workload);
            (current.len() == n && current.iter().all(|c| c["ready"] == true)).then_some(current)
        })
    }

    /// Waits for the background work that follows the first deploy of a workload with backups: all nodes are up, the
    /// deployment has finished, and the first automatic backup exists.
    pub fn wait_until_settled(&self, workload: &str) {
        let list = |args: &[&str]| {
            let output = self.run(&[args, &["--json"]].concat());
            let page = (output.code == 0).then(|| output.json())?;
            page["items"].as_array().cloned()
        };
        wait_for("all nodes to be up", || {
            let nodes = list(&["nodes"])?;
            nodes.iter().all(|node| node["phase"] == "up").then_some(())
        });
        wait_for(&format!("the deployment of {workload}"), || {
            (list(&["deployments", workload])?.first()?["phase"] == "done").then_some(())
        });
        wait_for(&format!("the first backup of {workload}"), || {
            list(&["backup", "ls", workload])?.pop()
        });
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.failure_logs.keep(self.dir.path());
        }
        // Try a graceful stop first, so that `dev` removes its cgroups.
        for process in &mut self.processes {
            if process.is_running() {
                process.signal(libc::SIGINT);
                let end = Instant::now() + Duration::from_secs(10);
                while process.is_running() && Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
            process.kill();
        }
        kill_replicas(self.dir.path(), self.processes.iter().map(Process::output));
    }
}

/// Kills the replicas and proxies started by agents under `root` and removes their cgroups. Both outlive their agent by
/// design, but must not outlive a test. The iterator yields the agents' logs.
pub fn kill_replicas(root: &Path, agent_logs: impl Iterator<Item = String>) {
    let end = Instant::now() + KILL_TIMEOUT;
    // A process can start another between the search and the signal, so the search is repeated.
    while Instant::now() < end {
        let mut pids = pids_with(&root.display().to_string());
        pids.extend(pids_working_in(root));
        if pids.is_empty() {
            break;
        }
        for &pid in &pids {
            send_signal(pid, libc::SIGKILL);
        }
        while !pids.iter().copied().all(has_exited) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    let _ = optimus_host::overlay::unmount_below(root); // the directory may be gone
    remove_firewall_tables(root, 4);
    for owner in agent_logs.filter_map(|output| cgroup_owner(&output)) {
        remove_cgroups(&owner);
        remove_cgroups(&format!("{owner}-containers"));
        for memory in ["/run", "/dev/shm"] {
            let _ = fs::remove_dir_all(Path::new(memory).join(format!("{owner}.files")));
        }
    }
}

/// Removes the nftables tables of the killed agents whose proxy's directory is at most `depth` levels below `dir`.
fn remove_firewall_tables(dir: &Path, depth: u32) {
    use optimus_proxy::nftables::{RULES_FILE, table_name};
    if dir.join(RULES_FILE).exists() {
        // The table of an agent in another network namespace is not found, and ends with that namespace.
        let _ = std::process::Command::new("nft")
            .args(["delete", "table", "inet", &table_name(dir)])
            .output();
    } else if depth > 0 {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_firewall_tables(&entry.path(), depth - 1);
            }
        }
    }
}

/// Whether all threads of a process have ended, which closes its files. Its parent may reap it much later.
fn has_exited(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    threads <= 1 && !alive(pid)
}

/// Returns the processes whose working directory is below `root`. This finds the Valkey of a killed `optimus dev`.
fn pids_working_in(root: &Path) -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter(move |entry| {
            fs::read_link(entry.path().join("cwd")).is_ok_and(|dir| dir.starts_with(root))
        })
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Derives the name of an agent's cgroup directory from its startup log line.
fn cgroup_owner(output: &str) -> Option<String> {
    let startup_line = output
        .lines()
        .find(|line| line.starts_with("Optimus agent "))?;
    let node: optimus_common::NodeId =
        startup_line.rsplit(", node ").next()?.trim().parse().ok()?;
    Some(format!("optimus-{}", node.short()))
}

/// Kills the processes of a replica's cgroup. Valkey and Redis overwrite their command line and environment with a
/// process title, so [`pids_with`] does not find them.
fn kill_members(group: &Path) {
    let members = || fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    // A process in another PID namespace is listed as 0.
    for pid in members()
        .lines()
        .flat_map(str::parse::<i32>)
        .filter(|pid| *pid > 0)
    {
        // SAFETY: plain kill(2).
        unsafe { libc::kill(pid, libc::SIGKILL) };
    }
    let end = Instant::now() + KILL_TIMEOUT;
    while !members().is_empty() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Removes an agent's directory, with its cgroups and their processes, from every cgroup hierarchy.
fn remove_cgroups(owner: &str) {
    for tree in cgroup::dirs_named(owner) {
        for group in fs::read_dir(&tree).into_iter().flatten().flatten() {
            kill_members(&group.path());
            let _ = fs::remove_dir(group.path());
        }
        let _ = fs::remove_dir(&tree);
    }
}

/// Returns the processes whose command line or environment contains `text`.
pub fn pids_with(text: &str) -> Vec<i32> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir("/proc") else {
        return found;
    };
    for entry in entries.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|n| n.parse::<i32>().ok())
        else {
            continue;
        };
        if pid == std::process::id() as i32 {
            continue;
        }
        for file in ["cmdline", "environ"] {
            let mut bytes = Vec::new();
            let read =
                fs::File::open(entry.path().join(file)).and_then(|mut f| f.read_to_end(&mut bytes));
            if read.is_ok() && String::from_utf8_lossy(&bytes).contains(text) {
                found.push(pid);
                break;
            }
        }
    }
    found
}

/// Sends `GET path` to a loopback port over plain HTTP/1.0. Returns the status and body.
pub fn http_get(port: u16, path: &str) -> std::io::Result<(u16, String)> {
    use std::io::Write;
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    // One write: a server that closes before it has read the whole request resets the connection.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let status = text
        .split_whitespace()
        .nth(1)
        .and_then(|s| s.parse().ok())
        .unwrap_or(0);
    let body = text
        .split_once("\r\n\r\n")
        .map_or(String::new(), |(_, body)| body.to_owned());
    Ok((status, body))
}

/// Returns the first port of a replica.
pub fn port_of(replica: &Value) -> u16 {
    let ports = replica["ports"].as_object().expect("ports");
    ports
        .values()
        .next()
        .and_then(Value::as_u64)
        .expect("a port") as u16
}

pub fn pid_of(replica: &Value) -> i32 {
    replica["pid"].as_i64().expect("a pid") as i32
}

/// Sends a signal to a process, if it exists.
pub fn send_signal(pid: i32, signal: i32) {
    // SAFETY: plain kill(2).
    unsafe { libc::kill(pid, signal) };
}

/// Returns the pid of the process's current parent.
pub fn parent_of(pid: i32) -> i32 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok())
        .expect("the stat file must contain the parent pid")
}

/// Whether a process is running. A zombie counts as dead.
pub fn alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|s| {
        !s.rsplit(')')
            .next()
            .unwrap_or("")
            .trim_start()
            .starts_with('Z')
    })
}
