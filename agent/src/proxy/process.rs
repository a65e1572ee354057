//! Starts, watches and stops the `optimus proxy` process.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use optimus_host::files::create_private_dir;
use optimus_proxy::control::{Client, Status};
use rustix::process::{Pid, PidfdFlags, Signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;

const LOG_FILE: &str = "proxy.log";
const OLD_LOG_FILE: &str = "proxy.log.1";
/// Size at which the proxy's log is rotated.
const LOG_BYTES_MAX: u64 = 2 << 20;
/// Maximum time for a new proxy to respond, including the handover from the old one.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets the calling process outlive the agent that started it. The proxy calls this first.
pub fn detach_from_agent() {
    let _ = rustix::process::setsid(); // fails only if this process already leads a process group
    let _ = rustix::thread::set_name(c"optimus-proxy"); // the name would be `exe`
    optimus_runner::leave_service();
}

/// A proxy process, which need not be a child of this agent.
pub struct ProxyProcess(AsyncFd<OwnedFd>);

impl ProxyProcess {
    pub fn open(pid: u32) -> io::Result<Self> {
        let pid = i32::try_from(pid)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::InvalidInput)?;
        let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        // SAFETY: the `OwnedFd` is moved in, so the descriptor stays open and nothing else closes it.
        unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }
            .map(ProxyProcess)
            .map_err(io::Error::from)
    }

    pub async fn exited(&self) {
        drop(self.0.readable().await);
    }

    pub async fn kill(&self) {
        let _ = rustix::process::pidfd_send_signal(self.0.get_ref(), Signal::KILL); // it may have exited
        let _ = tokio::time::timeout(EXIT_TIMEOUT, self.exited()).await;
    }
}

/// Starts a proxy from the agent's own executable, and waits until it serves the control socket. It takes over from a
/// running proxy automatically.
pub async fn spawn(dir: &Path, client: &Client) -> io::Result<Status> {
    create_private_dir(dir)?;
    let log_path = dir.join(LOG_FILE);
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&log_path)?;
    // This path still works after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("optimus")
        .args(["proxy", "--dir"])
        .arg(dir)
        .env_clear()
        .envs(crate::systemd::supervisor_env())
        .current_dir("/");
    // Tokio reaps the child after its handle is dropped.
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()?;
    let pid = child.id();
    let serving = async {
        loop {
            match client.status().await {
                Ok(status) if Some(status.pid) == pid => return status,
                _ => tokio::time::sleep(START_POLL_INTERVAL).await,
            }
        }
    };
    let cause = tokio::select! {
        status = serving => return Ok(status),
        exit = child.wait() => format!("it exited ({})", exit?),
        () = tokio::time::sleep(START_TIMEOUT) => format!("it did not respond within {}s", START_TIMEOUT.as_secs()),
    };
    let _ = child.start_kill(); // it may have exited
    Err(io::Error::other(format!(
        "{cause}; see {}",
        log_path.display()
    )))
}

/// Makes the proxy exit, and waits until its ports are free.
pub async fn shut_down(client: &Client) -> io::Result<()> {
    let process = ProxyProcess::open(client.status().await?.pid)?;
    if client.shutdown().await.is_err()
        || tokio::time::timeout(EXIT_TIMEOUT, process.exited())
            .await
            .is_err()
    {
        process.kill().await;
    }
    Ok(())
}

/// Stops the proxy in `dir` that an agent left running, if there is one.
pub async fn shut_down_unsupervised(dir: &Path) -> io::Result<()> {
    match shut_down(&Client::new(dir.to_owned())).await {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            Ok(())
        }
        stopped => stopped,
    }
}

/// Rotates the proxy's log if it is too large. The proxy keeps the file open, so it is copied and truncated. Blocking.
pub fn rotate_log(dir: &Path) -> io::Result<()> {
    let path = dir.join(LOG_FILE);
    if fs::metadata(&path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        let _ = fs::copy(&path, dir.join(OLD_LOG_FILE)); // on a full disk, truncating matters more
        OpenOptions::new().write(true).open(&path)?.set_len(0)?;
    }
    Ok(())
}
