//! Runs one test: `optimus-test-wrapper PROGRAM ARGUMENT...`.
//!
//! The wrapper adopts the test's orphans, so it can kill every process that the test leaves behind and count the CPU time of all
//! of them. Under nextest, it appends the times to the file that [`TIMES_ENV`] names.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use procfs::process::{Process, Stat, all_processes};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

const TIMES_ENV: &str = "OPTIMUS_TEST_TIMES";
/// A frozen process does not die. This is shorter than nextest's grace period after a timeout.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_INTERVAL: Duration = Duration::from_millis(10);

fn main() -> io::Result<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    let program = arguments
        .next()
        .ok_or_else(|| io::Error::other("usage: optimus-test-wrapper PROGRAM ARGUMENT..."))?;
    set_child_subreaper(Some(getpid()))?;
    survive_termination();
    let began = Instant::now();
    let test = Pid::from_child(&Command::new(program).args(arguments).spawn()?);
    let status = reap_until_exit(test)?;
    let elapsed = began.elapsed().as_secs_f64();
    let killed = kill_orphans()?;

    if let Some(path) = env::var_os(TIMES_ENV)
        && let Ok(suite) = env::var("NEXTEST_BINARY_ID")
        && let Ok(test) = env::var("NEXTEST_TEST_NAME")
    {
        let own = Process::myself()
            .and_then(|process| process.stat())
            .map_err(io::Error::other)?;
        let cpu = (own.cutime + own.cstime) as f64 / procfs::ticks_per_second() as f64;
        let result = if status.success() { "passed" } else { "failed" };
        let line = format!("{suite} {test} {elapsed:.2} {cpu:.2} {killed} {result}\n");
        // One write, because other tests append to the same file.
        let mut file = OpenOptions::new().create(true).append(true).open(path)?;
        file.write_all(line.as_bytes())?;
    }
    let code = status.code().unwrap_or_else(|| {
        eprintln!("the test ended with {status}");
        128 + status.signal().unwrap_or_default()
    });
    Ok(ExitCode::from(code as u8))
}

/// After a timeout or Ctrl-C, nextest signals the process group. The wrapper must outlive the test to clean up.
fn survive_termination() {
    // The test would inherit `SIG_IGN`, but it does not inherit a handler.
    extern "C" fn ignore(_: libc::c_int) {}
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: The handler does nothing, so it is async-signal-safe.
        unsafe { libc::signal(signal, ignore as *const () as libc::sighandler_t) };
    }
}

/// Reaps orphans as init would, because tests wait for processes to disappear.
fn reap_until_exit(test: Pid) -> io::Result<ExitStatus> {
    loop {
        if let Some((pid, status)) = rustix::io::retry_on_intr(|| wait(WaitOptions::empty()))?
            && pid == test
        {
            return Ok(ExitStatus::from_raw(status.as_raw()));
        }
    }
}

/// Kills all remaining descendants, and returns their number. Each killed process passes its own children on to the wrapper.
fn kill_orphans() -> io::Result<usize> {
    let began = Instant::now();
    let mut killed = Vec::new();
    while has_running_children() {
        if began.elapsed() > KILL_TIMEOUT {
            eprintln!("some processes of the test survived SIGKILL");
            break;
        }
        for child in children()? {
            if let Some(pid) = Pid::from_raw(child.pid)
                && !killed.contains(&pid)
            {
                eprintln!("killing leftover process {} ({})", child.pid, child.comm);
                kill_process(pid, Signal::KILL)?;
                killed.push(pid);
            }
        }
        thread::sleep(KILL_INTERVAL);
    }
    Ok(killed.len())
}

/// Reaps the children that have exited, and returns whether any remain.
fn has_running_children() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// The ids stay valid until the wrapper reaps these processes, so a signal cannot reach an unrelated one.
fn children() -> io::Result<Vec<Stat>> {
    let processes = all_processes().map_err(io::Error::other)?;
    Ok(processes
        .filter_map(|process| process.ok()?.stat().ok())
        .filter(|stat| stat.ppid == getpid().as_raw_pid())
        .collect())
}
