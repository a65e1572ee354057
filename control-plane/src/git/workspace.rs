//! Runs `git` in a private temporary directory, isolated from the server's git and SSH configuration.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_insight::notifications::text::one_line;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use zeroize::Zeroizing;

use super::remote_url::SSH_PORT;
use super::temp_dir::LockedTempDir;
use super::{GitError, Remote, RemoteUrl};
use crate::egress_policy;

/// Maximum size of a file that git writes, which limits the download of one commit.
const PACK_MAX: Bytes = Bytes::mib(256);
/// Maximum size of one allocation by git, so that a small pack cannot expand to fill the server's memory.
const ALLOCATION_MAX: Bytes = Bytes::mib(128);
const STDOUT_MAX: Bytes = Bytes::mib(8);
const STDERR_MAX: u64 = 16 << 10;
const MESSAGE_MAX: usize = 300;
const LOCAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit status of a shell that cannot find the program.
const COMMAND_NOT_FOUND: i32 = 127;

/// The file in the workspace that holds the SSH host keys.
pub(super) const KNOWN_HOSTS: &str = "known_hosts";

/// The variables that git inherits from the server.
const INHERITED: [&str; 8] = [
    "PATH",
    "SSL_CERT_DIR",
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];
const CONFIG: [&str; 9] = [
    "protocol.version=2",
    // A redirect could bypass the egress policy, or send the token to another host.
    "http.followRedirects=false",
    "http.lowSpeedLimit=1",
    "http.lowSpeedTime=30",
    "core.hooksPath=/dev/null",
    // The download stays in one file, so that the limit on file size applies to all of it.
    "fetch.unpackLimit=1",
    "pack.threads=1",
    "gc.auto=0",
    "maintenance.auto=false",
];
/// Reads the credentials from the environment, because every local user can read a command line.
const CREDENTIAL_HELPER: &str = r#"credential.helper=!f() { printf 'username=%s\npassword=%s\n' "$REMOTE_USER" "$REMOTE_TOKEN"; }; f"#;
/// The paths are relative to the workspace, so that they need no quoting.
const SSH_COMMAND: &str = "ssh -F /dev/null -i key -o IdentitiesOnly=yes -o IdentityAgent=none -o BatchMode=yes -o LogLevel=ERROR \
    -o PreferredAuthentications=publickey -o ConnectTimeout=10 -o ServerAliveInterval=10 -o CheckHostIP=no -o UpdateHostKeys=no \
    -o GlobalKnownHostsFile=/dev/null";

/// A temporary directory with the settings to reach one remote. It is removed on drop.
pub(super) struct Workspace {
    root: PathBuf,
    dir: Option<LockedTempDir>,
    /// The URL to pass to git.
    pub url: String,
    config: Vec<String>,
    ssh_command: Option<String>,
    /// The HTTP user name and password.
    login: Option<(String, Zeroizing<String>)>,
}

/// Kills git and its transport helpers on drop.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL); // it may have exited already
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // Removing a large checkout would block the runtime.
        if let (Some(dir), Ok(runtime)) = (self.dir.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(move || drop(dir));
        }
    }
}

impl Workspace {
    /// Resolves the host and pins git to the addresses that the egress policy allows. SSH accepts any host key if the
    /// remote has none.
    pub async fn new(remote: &Remote, allow_loopback: bool) -> Result<Self, GitError> {
        let host = remote.url.host();
        let port = remote.url.port();
        egress_policy::check_host(host, allow_loopback).map_err(GitError::Invalid)?;
        let addresses = egress_policy::resolve(host, port, allow_loopback).await;
        let addresses = addresses.map_err(|error| match error.kind() {
            // The policy's refusal has this kind, and a failed lookup does not.
            std::io::ErrorKind::Other => GitError::Invalid(error.to_string()),
            _ => GitError::Unavailable(format!("failed to resolve {host}: {error}")),
        })?;
        let dir = LockedTempDir::new_in(&std::env::temp_dir())?;
        let root = dir.path().to_owned();
        let url = remote.url.clone_url(remote.host);
        let mut workspace = Workspace {
            root,
            dir: Some(dir),
            url,
            config: vec![],
            ssh_command: None,
            login: None,
        };
        if remote.url.is_ssh() {
            workspace.configure_ssh(remote, &addresses)?;
        } else {
            workspace.configure_http(remote, &addresses)?;
        }
        Ok(workspace)
    }

    fn configure_http(
        &mut self,
        remote: &Remote,
        addresses: &[SocketAddr],
    ) -> Result<(), GitError> {
        let host = remote.url.host();
        let port = remote.url.port();
        if host.parse::<IpAddr>().is_err() {
            let literal = |address: &SocketAddr| {
                if address.is_ipv6() {
                    format!("[{}]", address.ip())
                } else {
                    address.ip().to_string()
                }
            };
            let literals: Vec<String> = addresses.iter().map(literal).collect();
            self.config.push(format!(
                "http.curloptResolve={host}:{port}:{}",
                literals.join(",")
            ));
        }
        if let Some((user, password)) = remote.login()? {
            self.login = Some((user.to_owned(), Zeroizing::new(password.to_owned())));
            self.config.push(CREDENTIAL_HELPER.to_owned());
        }
        Ok(())
    }

    fn configure_ssh(&mut self, remote: &Remote, addresses: &[SocketAddr]) -> Result<(), GitError> {
        // The file must exist even without a key, or ssh would try the server's own keys.
        self.write(
            "key",
            remote.deploy_key.as_ref().map_or("", |key| key.reveal()),
        )?;
        let checking = match &remote.known_hosts {
            Some(keys) => {
                self.write(KNOWN_HOSTS, keys)?;
                "yes"
            }
            None => "accept-new",
        };
        // ssh takes one address. IPv4 is preferred, because many servers have no IPv6 route.
        let address = addresses
            .iter()
            .min_by_key(|address| address.is_ipv6())
            .expect("a resolved host has an address")
            .ip();
        // ssh connects to the address, but must look up the key by name. A validated host name contains no quotes.
        let host = remote.url.host();
        let port = remote.url.port();
        let alias = if port == SSH_PORT {
            host.to_owned()
        } else {
            format!("[{host}]:{port}")
        };
        self.ssh_command = Some(format!(
            "{SSH_COMMAND} -o UserKnownHostsFile={KNOWN_HOSTS} -o HostKeyAlias='{alias}' -o StrictHostKeyChecking={checking} \
             -o HostName={address}"
        ));
        Ok(())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Creates a file that only the server's user can read.
    pub fn write(&self, name: &str, content: &str) -> std::io::Result<()> {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path(name))?
            .write_all(content.as_bytes())
    }

    /// Runs a command that contacts the remote, and returns its output.
    pub async fn run_remote(&self, args: &[&str], timeout: Duration) -> Result<Vec<u8>, GitError> {
        self.run(args, timeout, GitError::Unavailable).await
    }

    /// Runs a command on an SSH remote. As a git alias, it has the same isolation and limits as a fetch.
    pub async fn run_ssh(
        &self,
        url: &RemoteUrl,
        command: &str,
        timeout: Duration,
    ) -> Result<Vec<u8>, GitError> {
        let ssh = self
            .ssh_command
            .as_ref()
            .ok_or_else(|| GitError::Invalid("the repository URL does not use SSH".into()))?;
        let alias = format!("alias.run-ssh=!{ssh} -p {}", url.port());
        self.run_remote(
            &["-c", &alias, "run-ssh", &url.ssh_destination(), command],
            timeout,
        )
        .await
    }

    /// Runs a command on the fetched objects, and returns its output.
    pub async fn run_local(&self, args: &[&str]) -> Result<Vec<u8>, GitError> {
        self.run(args, LOCAL_TIMEOUT, GitError::Invalid).await
    }

    fn command(&self, args: &[&str]) -> Command {
        // With SIGXFSZ ignored, a write beyond the limit fails with an error that git reports.
        let script = format!(
            r#"trap '' XFSZ; ulimit -f {}; exec git "$@""#,
            PACK_MAX.0 / 512
        );
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script.as_str(), "sh"]);
        for setting in CONFIG
            .into_iter()
            .chain(self.config.iter().map(String::as_str))
        {
            command.args(["-c", setting]);
        }
        command.args(args).current_dir(&self.root).env_clear();
        command.envs(
            INHERITED
                .into_iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        command.envs(std::env::var_os("SSL_CERT_FILE").map(|file| ("GIT_SSL_CAINFO", file)));
        command
            .env("HOME", &self.root)
            .env("GIT_DIR", self.path("repo"))
            .env("GIT_ALLOC_LIMIT", ALLOCATION_MAX.0.to_string());
        command.envs([
            ("LC_ALL", "C"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
            ("GIT_ALLOW_PROTOCOL", "http:https:ssh"),
        ]);
        if let Some(ssh) = &self.ssh_command {
            command.env("GIT_SSH_COMMAND", ssh);
        }
        if let Some((user, password)) = &self.login {
            command
                .env("REMOTE_USER", user)
                .env("REMOTE_TOKEN", password.as_str());
        }
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        command
    }

    /// `other` makes the error for a failure that is not recognized.
    async fn run(
        &self,
        args: &[&str],
        timeout: Duration,
        other: fn(String) -> GitError,
    ) -> Result<Vec<u8>, GitError> {
        let mut child = self.command(args).spawn()?;
        let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let stdout = child.stdout.take().expect("stdout is piped");
        let mut stderr = child.stderr.take().expect("stderr is piped");
        let read_output = async {
            let mut output = Vec::new();
            stdout
                .take(STDOUT_MAX.0 + 1)
                .read_to_end(&mut output)
                .await?;
            if output.len() as u64 > STDOUT_MAX.0 {
                return Err(GitError::Invalid(format!(
                    "the repository is too large: its refs or file names exceed {}",
                    STDOUT_MAX.human()
                )));
            }
            Ok(output)
        };
        let read_errors = async {
            let mut errors = Vec::new();
            (&mut stderr)
                .take(STDERR_MAX)
                .read_to_end(&mut errors)
                .await?;
            tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
            Ok::<_, GitError>(errors)
        };
        let finish = async {
            let (output, errors) = tokio::try_join!(read_output, read_errors)?;
            Ok::<_, GitError>((child.wait().await?, output, errors))
        };
        let timed_out = |_| {
            other(format!(
                "git did not finish within {} seconds",
                timeout.as_secs()
            ))
        };
        let (status, output, errors) = tokio::time::timeout(timeout, finish)
            .await
            .map_err(timed_out)??;
        group.0 = None; // the process id may now be reused
        if status.success() {
            return Ok(output);
        }
        if status.code() == Some(COMMAND_NOT_FOUND) {
            return Err(GitError::Local(
                "git is not installed on the server; install it on every server".into(),
            ));
        }
        Err(explain(
            &String::from_utf8_lossy(&errors),
            self.login.as_ref().map(|(_, password)| password.as_str()),
            other,
        ))
    }
}

/// Turns git's error output into an error with a next step.
pub(super) fn explain(
    stderr: &str,
    token: Option<&str>,
    other: fn(String) -> GitError,
) -> GitError {
    // Lines from the remote are left out. They can hold the response body of a server that is not a git host.
    let is_own = |line: &&str| {
        // Gitea surrounds its SSH errors with empty `error:` lines.
        !matches!(*line, "" | "error:")
            && !["remote:", "warning:", "Warning:", "hint:"]
                .iter()
                .any(|start| line.starts_with(start))
    };
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(is_own).collect();
    let has = |phrases: &[&str]| {
        lines
            .iter()
            .any(|line| phrases.iter().any(|phrase| line.contains(phrase)))
    };
    let first = lines
        .first()
        .map_or("git failed without a message", |line| {
            line.trim_start_matches("fatal: ")
        });
    let cause = match token.filter(|token| !token.is_empty()) {
        Some(token) => one_line(&first.replace(token, "***"), MESSAGE_MAX),
        None => one_line(first, MESSAGE_MAX),
    };
    if has(&["File too large", "over limit"]) {
        let pack = PACK_MAX.human();
        let file = ALLOCATION_MAX.human();
        GitError::Invalid(format!(
            "the commit is too large: the limits are {pack} for the download and {file} for one file"
        ))
    } else if has(&["No space left on device"]) {
        GitError::Local("the server's temporary directory is full".into())
    } else if has(&["ssh: not found", "ssh: command not found"]) {
        GitError::Local(
            "ssh is not installed on the server; install the OpenSSH client on every server".into(),
        )
    } else if has(&["Host key verification failed"]) {
        GitError::Denied("the host's SSH key differs from the pinned key; to trust the new key, connect again with --known-hosts".into())
    } else if has(&["Permission denied ("]) {
        GitError::Denied(
            "the host rejected the deploy key; add the public key to the repository".into(),
        )
    } else if has(&["could not read Username"]) {
        GitError::Denied("the repository is private or does not exist; check the URL, or connect with an access token".into())
    } else if has(&[
        "Authentication failed",
        "returned error: 401",
        "returned error: 403",
    ]) {
        GitError::Denied("the host denied access; check that the access token is valid and can read the repository".into())
    } else if has(&["returned error: 30"]) {
        GitError::Invalid("the host redirects the repository URL; connect the current clone URL, which usually ends in .git".into())
    } else if has(&["dumb http", "is this a git repository?"]) {
        GitError::Invalid("the URL does not serve git's smart HTTP protocol; use the clone URL that the host shows".into())
    } else if has(&["not our ref", "unadvertised object"]) {
        GitError::NotFound(
            "the commit is not in the repository; a force-push may have removed it".into(),
        )
    } else if has(&[
        "couldn't find remote ref",
        "not found",
        "does not appear to be a git repository",
    ]) {
        GitError::NotFound(cause)
    } else {
        other(cause)
    }
}
