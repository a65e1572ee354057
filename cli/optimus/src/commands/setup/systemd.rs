//! Controls the units with `systemctl`, and reads their logs with `journalctl`.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use optimus_cli::ui::error::{Exit, Failure, escape_control};
use optimus_common::join_token::Role;

const PROPERTIES: &str =
    "--property=LoadState,ActiveState,SubState,NRestarts,Job,ExecStart,FragmentPath,User";

/// Runs a program and returns its output.
pub fn run(program: &str, args: &[&str]) -> Result<String, Failure> {
    let failed = |cause: &str| {
        Failure::new(
            Exit::Failed,
            format!("`{program} {}` failed", args.join(" ")),
        )
        .because(cause.trim())
    };
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| failed(&error.to_string()))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The service unit of a role.
pub struct Unit {
    pub name: String,
    /// Journal entries before this Unix time belong to earlier attempts.
    since: u64,
}

impl Unit {
    pub fn new(role: Role) -> Self {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        Unit {
            name: format!("optimus-{role}.service"),
            since,
        }
    }

    fn systemctl(&self, args: &[&str]) -> Result<String, Failure> {
        run("systemctl", &[args, &[self.name.as_str()]].concat())
    }

    pub fn status(&self) -> Result<Status, Failure> {
        self.systemctl(&["show", PROPERTIES])
            .map(|text| Status::parse(&text))
    }

    pub fn stop(&self) -> Result<(), Failure> {
        self.systemctl(&["stop"]).map(drop)
    }

    pub fn disable_and_stop(&self) -> Result<(), Failure> {
        self.systemctl(&["disable", "--now"]).map(drop)
    }

    /// Enables and starts the unit, without waiting until it is ready.
    pub fn enable_and_start(&self) -> Result<(), Failure> {
        self.systemctl(&["enable"])?;
        // Resets the restart counter and the start limit. It fails for a unit that is not loaded, which has neither.
        let _ = self.systemctl(&["reset-failed"]);
        self.systemctl(&["start", "--no-block"]).map(drop)
    }

    /// Returns the last lines that were logged since this value was created. Without a journal there are none.
    pub fn journal(&self, lines: usize) -> Vec<String> {
        let lines = format!("--lines={lines}");
        let since = format!("--since=@{}", self.since);
        // With --since, some versions apply --lines from the start unless the order is reversed.
        let args = [
            "--unit",
            &self.name,
            &lines,
            &since,
            "--reverse",
            "--output=cat",
            "--no-pager",
            "--quiet",
        ];
        run("journalctl", &args)
            .unwrap_or_default()
            .lines()
            .rev()
            .map(escape_control)
            .collect()
    }
}

/// The properties of a unit.
pub struct Status(BTreeMap<String, String>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Starting,
    Ready,
    Failed,
}

impl Status {
    pub fn parse(text: &str) -> Self {
        Status(
            text.lines()
                .filter_map(|line| line.split_once('='))
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        )
    }

    pub fn get(&self, property: &str) -> &str {
        self.0.get(property).map_or("", String::as_str)
    }

    pub fn is_active(&self) -> bool {
        self.get("ActiveState") == "active"
    }

    /// Interprets the state after a start. The units restart automatically, so a failing unit rarely stays `failed`.
    pub fn progress(&self, failures_allowed: u32) -> Progress {
        let is_restarting = self.get("SubState").starts_with("auto-restart");
        let failures = self.get("NRestarts").parse::<u32>().unwrap_or(0) + u32::from(is_restarting);
        let is_queued = !matches!(self.get("Job"), "" | "0");
        match self.get("ActiveState") {
            "active" => Progress::Ready,
            "failed" | "inactive" if !is_queued => Progress::Failed,
            _ if failures > failures_allowed => Progress::Failed,
            _ => Progress::Starting,
        }
    }
}
