//! Installs packages with the host's package manager.

use std::fmt;
use std::io::{self, BufRead, BufReader};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use optimus_agent::toolchains::DEFAULT_PATH;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::Terminal;

use super::auto_updates::AutoUpdates;

const APT_UPDATE: [&str; 2] = ["apt-get", "update"];
const START_DOCKER: [&str; 4] = ["systemctl", "enable", "--now", "docker"];
/// `apt-get update` cannot wait for its lock, which a new host's first automatic update holds.
const UPDATE_ATTEMPTS: u32 = 6;
const UPDATE_PAUSE: Duration = Duration::from_secs(10);
const ENVIRONMENT: [(&str, &str); 3] = [
    ("DEBIAN_FRONTEND", "noninteractive"),
    // On Ubuntu, needrestart would restart unrelated services.
    ("NEEDRESTART_SUSPEND", "1"),
    ("ZYPP_LOCK_TIMEOUT", "600"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    Apt,
    Dnf,
    Zypper,
}

impl Manager {
    fn program(self) -> &'static str {
        match self {
            Manager::Apt => "apt-get",
            Manager::Dnf => "dnf",
            Manager::Zypper => "zypper",
        }
    }

    /// Returns the arguments that install without questions, and wait for a lock. dnf waits by default.
    fn unattended_install(self) -> &'static [&'static str] {
        match self {
            Manager::Apt => &[
                "install",
                "--yes",
                "--quiet",
                "--no-install-recommends",
                "--no-remove",
                "--option=DPkg::Lock::Timeout=600",
                "--option=Dpkg::Options::=--force-confold",
            ],
            Manager::Dnf => &["install", "--assumeyes"],
            Manager::Zypper => &["--non-interactive", "install"],
        }
    }
}

/// The steps that provide something that the host lacks. It displays as a command line for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation {
    manager: Manager,
    packages: Vec<&'static str>,
    pub(super) starts_docker: bool,
    pub(super) auto_updates: Option<AutoUpdates>,
}

impl Installation {
    pub(super) fn new(manager: Manager, packages: impl IntoIterator<Item = &'static str>) -> Self {
        let mut packages = Vec::from_iter(packages);
        packages.dedup();
        Installation {
            manager,
            packages,
            starts_docker: false,
            auto_updates: None,
        }
    }

    /// Combines two installations on one host into one transaction.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.packages.extend(other.packages);
        self.starts_docker |= other.starts_docker;
        self.auto_updates = self.auto_updates.or(other.auto_updates);
        self
    }

    /// Runs the steps, and shows their output on standard error.
    pub fn run(&self, terminal: &Terminal) -> Result<(), Failure> {
        // dpkg needs the sbin directories, which `su` leaves out.
        let path = std::env::var("PATH").map_or_else(
            |_| DEFAULT_PATH.to_owned(),
            |path| format!("{path}:{DEFAULT_PATH}"),
        );
        self.run_with(&path, UPDATE_PAUSE, terminal)
    }

    pub(super) fn run_with(
        &self,
        path: &str,
        pause: Duration,
        terminal: &Terminal,
    ) -> Result<(), Failure> {
        let run = |words: &[&str]| {
            let cause = match relay(words, path, terminal) {
                Ok(status) if status.success() => return Ok(()),
                Ok(status) => format!("{} ended with {status}", words[0]),
                Err(error) => format!("cannot run {}: {error}", words[0]),
            };
            Err(Failure::new(Exit::Failed, cause))
        };
        if self.needs_update() {
            // One broken repository also fails the update, so the installation is tried in any case.
            for attempt in 1..=UPDATE_ATTEMPTS {
                if run(&APT_UPDATE).is_ok() || attempt == UPDATE_ATTEMPTS {
                    break;
                }
                terminal.note("cannot update the package lists; trying again");
                std::thread::sleep(pause);
            }
        }
        if !self.packages.is_empty() {
            let options = self.manager.unattended_install();
            run(&[&[self.manager.program()], options, &self.packages].concat())?;
        }
        if self.starts_docker {
            run(&START_DOCKER)?;
        }
        if let Some(updates) = &self.auto_updates {
            let file = updates.config.display();
            terminal.note(&format!("switching automatic updates on in {file}"));
            updates.configure().map_err(|error| {
                Failure::new(Exit::Failed, format!("cannot write {file}: {error}"))
            })?;
            run(&updates.start_command())?;
        }
        Ok(())
    }

    /// A new host has no package lists, or outdated ones. dnf and zypper refresh theirs automatically.
    fn needs_update(&self) -> bool {
        self.manager == Manager::Apt && !self.packages.is_empty()
    }
}

impl fmt::Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let program = self.manager.program();
        let install = format!("{program} install {}", self.packages.join(" "));
        let steps = [
            self.needs_update().then(|| APT_UPDATE.join(" ")),
            (!self.packages.is_empty()).then_some(install),
            self.starts_docker.then(|| START_DOCKER.join(" ")),
            (self.auto_updates.as_ref()).map(|updates| updates.start_command().join(" ")),
        ];
        f.write_str(&Vec::from_iter(steps.into_iter().flatten()).join(" && "))
    }
}

/// Runs a command, and copies its output to standard error. If that is an SSH connection and it closes, the command
/// still finishes, because it writes only to this process.
fn relay(words: &[&str], path: &str, terminal: &Terminal) -> io::Result<ExitStatus> {
    let (output, writer) = io::pipe()?;
    let mut child = Command::new(words[0])
        .args(&words[1..])
        .env("PATH", path)
        .envs(ENVIRONMENT)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        terminal.note_raw(&format!("{}\n", String::from_utf8_lossy(&line)));
    }
    child.wait()
}
