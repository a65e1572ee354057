//! Runs `optimus-test-ledger` as a child process that tests can freeze and kill, and collects its acknowledged writes.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use optimus_host::failpoint;
use parking_lot::Mutex;

use crate::harness::WAIT_TIMEOUT;
use crate::ledger::{AppliedWrite, Ledger};

/// A running writer process. Dropping it kills the process.
pub struct Writer {
    child: Child,
    acknowledged: Arc<Mutex<Vec<AppliedWrite>>>,
    reader: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts writing into `dir`. Writes are large if a failpoint needs a compaction. `syncs` is the number of syncs
    /// that really happen (`None` for all). `failpoints` uses the syntax of [`failpoint`].
    pub fn start(
        program: &Path,
        dir: &Path,
        seed: u64,
        syncs: Option<u64>,
        failpoints: &str,
    ) -> Self {
        let mut command = Command::new(program);
        command
            .arg(if failpoints.contains("compact.") {
                "large"
            } else {
                "write"
            })
            .arg(dir)
            .arg(seed.to_string());
        command
            .args(syncs.map(|n| n.to_string()))
            .env(failpoint::FAILPOINTS_ENV, failpoints)
            .env("RUST_BACKTRACE", "0");
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the writer starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let acknowledged: Arc<Mutex<Vec<AppliedWrite>>> = Arc::default();
        let list = acknowledged.clone();
        let reader = std::thread::spawn(move || {
            for line in output.lines() {
                let line = line.expect("lines of text");
                let mut numbers = line.split(' ').map(|n| n.parse().expect("numbers"));
                let mut next = || numbers.next().expect("index, client and sequence");
                let done = AppliedWrite {
                    index: next(),
                    client: next(),
                    sequence: next(),
                };
                list.lock().push(done);
            }
        });
        Self {
            child,
            acknowledged,
            reader: Some(reader),
        }
    }

    /// The number of acknowledgements read so far.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().len()
    }

    fn poll(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !condition(self) {
            if let Some(status) = self.child.try_wait().expect("a child") {
                panic!("the writer exited ({status}) while waiting for {what}");
            }
            assert!(Instant::now() < end, "timed out waiting for {what}");
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    /// Waits for `n` acknowledgements.
    pub fn wait_acknowledged(&mut self, n: usize) {
        self.poll("acknowledgements", |writer| writer.acknowledged() >= n);
    }

    /// Freezes the process.
    pub fn stop(&mut self) {
        // SAFETY: plain kill(2) on a child we have not reaped.
        unsafe { libc::kill(self.child.id() as i32, libc::SIGSTOP) };
        self.wait_stopped();
    }

    /// Waits until every thread has stopped, either at a failpoint or through [`stop`](Self::stop).
    pub fn wait_stopped(&mut self) {
        self.poll("the writer to stop", |writer| {
            let tasks = std::fs::read_dir(format!("/proc/{}/task", writer.child.id()))
                .map(|tasks| tasks.flatten().collect::<Vec<_>>());
            tasks.is_ok_and(|tasks| {
                !tasks.is_empty() && tasks.iter().all(|task| state(&task.path()) == Some('T'))
            })
        });
    }

    /// Waits for the process to exit.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return status;
            }
            assert!(
                Instant::now() < end,
                "timed out waiting for the writer to exit"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Kills the process and returns every write it acknowledged.
    pub fn kill(mut self) -> Vec<AppliedWrite> {
        self.terminate();
        std::mem::take(&mut *self.acknowledged.lock())
    }

    fn terminate(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.terminate();
    }
}

/// Reads the state letter from a procfs `stat` file. It follows the command name, which is in parentheses.
fn state(dir: &Path) -> Option<char> {
    let text = std::fs::read_to_string(dir.join("stat")).ok()?;
    text.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Recovers the ledger in `dir`, checks that it accepts writes, and returns the recovered state.
///
/// # Errors
/// Returns the program's error output if the store does not open or does not work.
pub fn read(program: &Path, dir: &Path) -> Result<Ledger, String> {
    let output = Command::new(program)
        .arg("read")
        .arg(dir)
        .env("RUST_BACKTRACE", "0")
        .stdin(Stdio::null())
        .output()
        .expect("the reader starts");
    if !output.status.success() {
        return Err(format!(
            "{}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    serde_json::from_slice(&output.stdout).map_err(|e| format!("not a ledger: {e}"))
}
