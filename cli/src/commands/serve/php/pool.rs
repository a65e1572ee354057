//! Starts and stops the pool of PHP workers.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{fs, io};

use optimus_host::php::{FastCgiServer, PRINT_PROGRAM};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use super::BODY_MAX;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for the work that scripts do after their response, once the server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of requests after which a worker is replaced, which bounds memory leaks.
const REQUESTS_PER_WORKER: u32 = 500;
/// Maximum length of the socket's directory, because a socket's path is limited to about 100 bytes.
const SOCKET_DIR_MAX: usize = 70;
/// The settings that do not depend on the node's `php.ini`. A `.user.ini` can change most of them.
const SETTINGS: [&str; 5] = [
    "display_errors=0",
    "log_errors=1",
    // Errors then reach standard error once, with their line breaks.
    "fastcgi.logging=0",
    "expose_php=0",
    "variables_order=EGPCS",
];

#[derive(Debug, thiserror::Error)]
pub(in super::super) enum StartError {
    #[error("cannot run php: {0}")]
    NoPhp(io::Error),
    #[error("{php} has no PHP-FPM; install the package {php}-fpm")]
    NoServer { php: String },
    #[error("PHP lacks the extension {0}; install its package")]
    MissingExtension(String),
    #[error("PHP stopped while starting ({0})")]
    Exited(ExitStatus),
    #[error("PHP did not start within {} seconds", START_TIMEOUT.as_secs())]
    TimedOut,
    #[error("cannot start PHP: {0}")]
    Io(#[from] io::Error),
}

/// The running workers and their manager. Dropping the pool kills them.
pub(in super::super) struct Pool {
    manager: Child,
    group: Pid,
    stop_signal: Signal,
    dir: TempDir,
}

impl Pool {
    /// Starts the FastCGI server of the `php` in `PATH`, and waits until it accepts connections.
    pub async fn start(workers: u16, extensions: &[String]) -> Result<Pool, StartError> {
        let server = find_server().await?;
        check_extensions(extensions).await?;
        let parent =
            Some(std::env::temp_dir()).filter(|dir| dir.as_os_str().len() <= SOCKET_DIR_MAX);
        // Whoever can connect to the socket can run code.
        let dir = tempfile::Builder::new()
            .prefix("php-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(parent.unwrap_or_else(|| "/tmp".into()))?;
        let mut command = command(&server, dir.path(), workers)?;
        // In a group of its own, PHP gets no signal from a terminal before the last response is sent.
        let manager = command.stdin(Stdio::null()).process_group(0).spawn()?;
        let group = manager.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let mut pool = Pool {
            manager,
            group: group.expect("a new child has an ID"),
            stop_signal: match server {
                FastCgiServer::Fpm(_) => Signal::QUIT,
                FastCgiServer::Cgi(_) => Signal::TERM,
            },
            dir,
        };
        let socket = pool.socket();
        let listening = async {
            while UnixStream::connect(&socket).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            status = pool.exited() => return Err(StartError::Exited(status?)),
            result = tokio::time::timeout(START_TIMEOUT, listening) => result.map_err(|_| StartError::TimedOut)?,
        }
        Ok(pool)
    }

    pub fn socket(&self) -> PathBuf {
        socket_in(self.dir.path())
    }

    pub async fn exited(&mut self) -> io::Result<ExitStatus> {
        self.manager.wait().await
    }

    pub async fn stop(mut self) {
        let _ = kill_process(self.group, self.stop_signal);
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.exited()).await;
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let _ = kill_process_group(self.group, Signal::KILL);
    }
}

fn socket_in(dir: &Path) -> PathBuf {
    dir.join("socket")
}

async fn php_output(arguments: &[&str]) -> Result<String, StartError> {
    let output = Command::new("php").args(arguments).output().await;
    let output = output.map_err(StartError::NoPhp)?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(StartError::Exited(output.status)),
    }
}

async fn check_extensions(required: &[String]) -> Result<(), StartError> {
    if required.is_empty() {
        return Ok(());
    }
    let loaded = php_output(&["-m"]).await?.replace(' ', "-");
    let is_loaded = |name: &str| loaded.lines().any(|line| line.eq_ignore_ascii_case(name));
    match required.iter().find(|name| !is_loaded(name)) {
        Some(name) => Err(StartError::MissingExtension(name.clone())),
        None => Ok(()),
    }
}

async fn find_server() -> Result<FastCgiServer, StartError> {
    let php = PathBuf::from(php_output(&PRINT_PROGRAM).await?.trim());
    FastCgiServer::beside(&php).ok_or_else(|| StartError::NoServer {
        php: php
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
    })
}

fn command(server: &FastCgiServer, dir: &Path, workers: u16) -> io::Result<Command> {
    let socket = socket_in(dir);
    let (FastCgiServer::Fpm(program) | FastCgiServer::Cgi(program)) = server;
    let mut command = Command::new(program);
    match server {
        FastCgiServer::Fpm(_) => {
            let config = dir.join("fpm.conf");
            fs::write(&config, fpm_config(&socket, workers))?;
            command.args(["--nodaemonize", "--force-stderr", "--allow-to-run-as-root"]);
            command.arg("--fpm-config").arg(config);
        }
        FastCgiServer::Cgi(_) => {
            command.env("PHP_FCGI_CHILDREN", workers.to_string());
            command.env("PHP_FCGI_MAX_REQUESTS", REQUESTS_PER_WORKER.to_string());
            command.arg("-b").arg(socket);
        }
    }
    let limits = ["post_max_size", "upload_max_filesize"].map(|name| format!("{name}={BODY_MAX}"));
    for setting in SETTINGS
        .into_iter()
        .chain(limits.iter().map(String::as_str))
    {
        command.args(["-d", setting]);
    }
    Ok(command)
}

/// `--force-stderr` replaces the log file, which could not be opened if standard error belongs to another user.
fn fpm_config(socket: &Path, workers: u16) -> String {
    format!(
        "[global]
error_log = /dev/null
log_level = warning
log_limit = 65536
process_control_timeout = {}s
[site]
listen = \"{}\"
pm = ondemand
pm.max_children = {workers}
pm.process_idle_timeout = 60s
pm.max_requests = {REQUESTS_PER_WORKER}
clear_env = no
catch_workers_output = yes
decorate_workers_output = no
",
        STOP_TIMEOUT.as_secs(),
        socket.display()
    )
}
