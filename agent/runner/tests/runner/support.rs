//! Test fixture: a runner in its own directory, and the programs it runs. Those are this test binary, with an
//! environment variable selecting the behaviour.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use optimus_runner::{
    ExitRecord, LOG_PREFIX, Request, RunOutcome, RunRecord, SOCKET, StartFile, start_time,
};
use optimus_test_support::wait_for;

/// Far longer than anything here takes, because the machine may be busy.
pub const DEADLINE: Duration = Duration::from_secs(180);
pub const VARIABLE: &str = "OPTIMUS_TEST_PROGRAM";

pub struct Run {
    /// The run directory, removed on drop.
    pub dir: PathBuf,
    _temporary: tempfile::TempDir,
    pub runner: Child,
    stdout: BufReader<ChildStdout>,
}

/// Returns a start file for one of the test programs in this binary.
pub fn program(name: &str) -> StartFile {
    let own_path = std::env::current_exe()
        .unwrap()
        .to_str()
        .unwrap()
        .to_owned();
    StartFile {
        env: vec![(VARIABLE.into(), name.into())],
        ..command(&[&own_path])
    }
}

pub fn command(argv: &[&str]) -> StartFile {
    StartFile {
        attempt: 1,
        argv: argv.iter().map(|&a| a.to_owned()).collect(),
        env: vec![("PATH".into(), "/usr/bin:/bin".into())],
        cwd: "/".into(),
        log_segment: 1 << 20,
        log_segments: 4,
        umask: 0o22,
        ..StartFile::default()
    }
}

pub fn shell(line: &str) -> StartFile {
    command(&["/bin/sh", "-c", line])
}

pub fn runner_command(dir: &Path) -> Command {
    // The binary belongs to the `optimus` package, so cargo does not build it for these tests.
    let runner = optimus_test_support::profile_dir().join("optimus-runner");
    assert!(
        runner.exists(),
        "{} is missing: run `scripts/build` first",
        runner.display()
    );
    let mut command = Command::new(runner);
    command
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

impl Run {
    /// Starts a runner that is expected to start the program.
    pub fn start(start: &StartFile) -> Run {
        let mut run = Run::spawn(start);
        assert_eq!(
            run.start_result(),
            "started",
            "{:?}",
            ExitRecord::read(&run.dir)
        );
        run
    }
    pub fn spawn(start: &StartFile) -> Run {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("run");
        fs::create_dir(&dir).unwrap();
        Run::spawn_in(start, temporary, dir, |_| {})
    }
    pub fn spawn_in(
        start: &StartFile,
        temporary: tempfile::TempDir,
        dir: PathBuf,
        change: impl FnOnce(&mut Command),
    ) -> Run {
        start.write(&dir).unwrap();
        let mut command = runner_command(&dir);
        change(&mut command);
        let mut runner = command.spawn().unwrap();
        let stdout = BufReader::new(runner.stdout.take().unwrap());
        Run {
            dir,
            _temporary: temporary,
            runner,
            stdout,
        }
    }
    /// Reads the runner's start result. Empty if it exits without reporting one.
    pub fn start_result(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
    pub fn record(&self) -> RunRecord {
        RunRecord::read(&self.dir).unwrap().unwrap()
    }
    pub fn pid(&self) -> u32 {
        self.record().pid
    }
    pub fn exit(&self) -> ExitRecord {
        wait_for("the exit record", || ExitRecord::read(&self.dir).unwrap())
    }
    /// Waits for the exit record and for the runner to exit.
    pub fn wait(&mut self) -> ExitRecord {
        let exit = self.exit();
        assert!(self.runner.wait().unwrap().success());
        exit
    }
    pub fn connect(&self) -> Client {
        Client::new(UnixStream::connect(self.dir.join(SOCKET)).unwrap())
    }
    /// Sends one request on a new connection and returns the reply.
    pub fn request(&self, request: Request) -> String {
        let mut client = self.connect();
        client.send(request.encode().as_bytes());
        client.line()
    }
    pub fn stop(&self, grace: Duration) {
        assert_eq!(
            self.request(Request::Stop {
                signal: libc::SIGTERM,
                grace_ms: grace.as_millis() as u64
            }),
            "ok"
        );
    }
    pub fn kill_runner(&mut self) {
        self.runner.kill().unwrap();
        self.runner.wait().unwrap();
    }
    /// Returns the log segments, sorted by number.
    pub fn segments(&self) -> Vec<(u64, Vec<u8>)> {
        let entries = fs::read_dir(&self.dir).unwrap().map(Result::unwrap);
        let mut found: Vec<(u64, Vec<u8>)> = entries
            .filter_map(|e| {
                let number = e
                    .file_name()
                    .to_str()?
                    .strip_prefix(LOG_PREFIX)?
                    .parse()
                    .ok()?;
                Some((number, fs::read(e.path()).ok()?))
            })
            .collect();
        found.sort();
        found
    }
    /// Returns the stream letter and text of every line. Asserts that each has a timestamp and is complete.
    pub fn lines(&self) -> Vec<(char, String)> {
        let mut lines = Vec::new();
        for (number, bytes) in self.segments() {
            assert!(
                bytes.ends_with(b"\n"),
                "segment {number} ends within a line"
            );
            for line in String::from_utf8_lossy(&bytes)
                .trim_end_matches('\n')
                .split('\n')
            {
                let (time, rest) = line.split_once(' ').unwrap_or_else(|| panic!("{line:?}"));
                assert!(
                    time.parse::<u64>().is_ok_and(|ms| ms > 1_600_000_000_000),
                    "{line:?}"
                );
                let (letter, text) = rest.split_once(' ').unwrap_or_else(|| panic!("{line:?}"));
                lines.push((letter.parse().unwrap(), text.to_owned()));
            }
        }
        lines
    }
    /// Waits until the log contains `text`.
    pub fn wait_for_output(&self, text: &str) {
        wait_for(text, || {
            self.segments()
                .iter()
                .any(|(_, b)| String::from_utf8_lossy(b).contains(text))
                .then_some(())
        });
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if self.runner.try_wait().unwrap().is_none() {
            // Request a kill first: without cgroups, only the runner can find the program's descendants.
            if let Ok(mut stream) = UnixStream::connect(self.dir.join(SOCKET)) {
                let _ = stream.write_all(Request::Kill.encode().as_bytes());
                let deadline = Instant::now() + Duration::from_secs(5);
                while self.runner.try_wait().unwrap().is_none() && Instant::now() < deadline {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        }
        let _ = self.runner.kill();
        let _ = self.runner.wait();
    }
}

pub struct Client(BufReader<UnixStream>);

impl Client {
    fn new(stream: UnixStream) -> Client {
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_write_timeout(Some(DEADLINE)).unwrap();
        Client(BufReader::new(stream))
    }
    pub fn send(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }
    pub fn try_send(&mut self, bytes: &[u8]) -> bool {
        self.0.get_mut().write_all(bytes).is_ok()
    }
    /// Reads the next line. Empty at end of stream.
    pub fn line(&mut self) -> String {
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(_) => {}
            Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::ConnectionReset, "{e}"),
        }
        line.trim_end().to_owned()
    }
}

pub fn is_gone(pid: u32) -> bool {
    start_time(pid).is_none_or(|(_, state)| state == 'Z' || state == 'X')
}

/// Returns all descendants of a process, excluding itself.
pub fn descendants(pid: u32) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    let mut queue = vec![pid];
    while let Some(pid) = queue.pop() {
        let text =
            fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        for child in text.split_ascii_whitespace().map(|w| w.parse().unwrap()) {
            found.insert(child);
            queue.push(child);
        }
    }
    found
}

/// A number from a `Name: NUMBER` line of a file in `/proc/PID`.
pub fn proc_number(pid: u32, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let line = text
        .lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(':'))
        .unwrap_or_else(|| panic!("no {name} in {text}"));
    line.split_ascii_whitespace()
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

pub fn signal_of(exit: &ExitRecord) -> Option<i32> {
    match &exit.end {
        RunOutcome::Exited { signal, .. } => *signal,
        RunOutcome::NotStarted { .. } => panic!("{exit:?}"),
    }
}

pub fn code_of(exit: &ExitRecord) -> Option<i32> {
    match &exit.end {
        RunOutcome::Exited { code, .. } => *code,
        RunOutcome::NotStarted { .. } => panic!("{exit:?}"),
    }
}

/// Runs before `main`, so that there is only one thread to fork and std has not changed any signal handlers.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

extern "C" fn before_main() {
    let Ok(text) = std::env::var(VARIABLE) else {
        return;
    };
    let (what, number) = text.split_once(' ').unwrap_or((&text, "0"));
    let number: u64 = number.parse().unwrap();
    match what {
        "print-state" => print_process_state(),
        "sleep" => sleep(),
        "stubborn" => {
            // SAFETY: plain signal(2).
            unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
            escape(number);
        }
        "escape" => escape(number),
        "headless" => {
            std::thread::spawn(|| {
                println!("headless");
                sleep()
            });
            loop {
                // SAFETY: ends this thread only.
                unsafe { libc::syscall(libc::SYS_exit, 0) };
            }
        }
        "orphans" => orphans(number),
        "flood" => flood(number),
        other => panic!("no program `{other}`"),
    }
    std::process::exit(0);
}

fn sleep() -> ! {
    loop {
        std::thread::sleep(Duration::from_secs(1000));
    }
}

/// Prints the state that the process was started with.
fn print_process_state() {
    for file in ["cmdline", "environ"] {
        let mut bytes = Vec::new();
        fs::File::open(format!("/proc/self/{file}"))
            .unwrap()
            .read_to_end(&mut bytes)
            .unwrap();
        println!(
            "{file} {}",
            String::from_utf8_lossy(&bytes).replace('\0', "|")
        );
    }
    // Probe with fcntl, because listing /proc/self/fd would open another descriptor.
    let open: Vec<i32> = (0..1024)
        .filter(|&fd| unsafe { libc::fcntl(fd, libc::F_GETFD) } >= 0)
        .collect();
    println!("fds {open:?}");
    println!(
        "stdin {}",
        fs::read_link("/proc/self/fd/0").unwrap().display()
    );
    for name in [
        "SigBlk",
        "SigIgn",
        "NoNewPrivs",
        "Umask",
        "Uid",
        "Gid",
        "Groups",
    ] {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|l| l.starts_with(name)).unwrap();
        println!(
            "{}",
            line.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
        );
    }
    println!(
        "oom_score_adj {}",
        fs::read_to_string("/proc/self/oom_score_adj")
            .unwrap()
            .trim()
    );
    let mut death = 0;
    // SAFETY: plain calls on our variables.
    unsafe {
        libc::prctl(libc::PR_GET_PDEATHSIG, &mut death);
        println!("death signal {death}");
        println!("leads its session {}", libc::getsid(0) == libc::getpid());
    }
    let limits = fs::read_to_string("/proc/self/limits").unwrap();
    for name in ["Max core file size", "Max open files"] {
        let line = limits.lines().find(|l| l.starts_with(name)).unwrap();
        println!(
            "{}",
            line.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
        );
    }
    println!("cwd {}", std::env::current_dir().unwrap().display());
}

/// Starts orphaned grandchildren in their own sessions, and one ordinary child.
fn escape(children: u64) -> ! {
    for _ in 0..children {
        // SAFETY: the process has one thread at each fork.
        unsafe {
            if libc::fork() == 0 {
                libc::setsid();
                if libc::fork() == 0 {
                    libc::setsid();
                    sleep();
                }
                libc::_exit(0);
            }
        }
    }
    // SAFETY: one thread.
    if unsafe { libc::fork() } == 0 {
        sleep();
    }
    println!("escaped");
    sleep()
}

/// Leaves `count` exited orphans for the subreaper.
fn orphans(count: u64) -> ! {
    for _ in 0..count {
        // SAFETY: the process has one thread at each fork. The intermediate child is waited for.
        unsafe {
            let middle = libc::fork();
            if middle == 0 {
                if libc::fork() == 0 {
                    libc::_exit(0);
                }
                libc::_exit(0);
            }
            libc::waitpid(middle, std::ptr::null_mut(), 0);
        }
    }
    println!("all orphaned");
    sleep()
}

/// Writes `mib` MiB of numbered 64-byte lines as fast as they are read.
fn flood(mib: u64) {
    let mut out = std::io::stdout().lock();
    let lines = (mib << 20) / 64;
    let mut block = Vec::with_capacity(64 << 10);
    for n in 0..lines {
        let _ = writeln!(block, "{n:063}");
        if block.len() == 64 << 10 || n == lines - 1 {
            out.write_all(&block).unwrap();
            block.clear();
        }
    }
}

/// Leaks descriptors across exec, as a careless parent would.
pub fn leak_descriptors(command: &mut Command, low: i32, high: i32) {
    // SAFETY: dup2 runs only in the child. The descriptors are meant to survive the exec.
    unsafe {
        command.pre_exec(move || {
            for fd in low..=high {
                libc::dup2(2, fd);
            }
            Ok(())
        });
    }
}
