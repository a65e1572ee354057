//! Asks apt or dnf for pending security updates. It reads only their cached package lists, and never uses the network.
//!
//! The answer is stored with the time at which each update was first seen. The package manager runs again only when the
//! lists or the installed packages have changed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use optimus_common::model::host_security::{HostCheck, HostTopic};
use optimus_common::{Span, Timestamp};
use optimus_host::files::{read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

use crate::toolchains::DEFAULT_PATH;

/// The stored answer, in the agent's data directory.
pub const RECORD_FILE: &str = "security-updates.json";
const RECORD_MAX: usize = 1 << 20;
const DAY: Span = Span::secs(24 * 3600);
/// Automatic updates run daily, so an update that has waited this long is not being installed.
const OVERDUE_DAYS: u64 = 3;
/// Distributions publish security updates more often than this, so older lists are not being refreshed.
const LIST_DAYS_MAX: u64 = 14;
/// A failed query is repeated after this time.
const RETRY_INTERVAL: Span = Span::secs(3600);
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of packages that a summary names.
const NAMED_MAX: usize = 3;
/// The exit code of `dnf check-update` if there are updates.
const DNF_HAS_UPDATES: i32 = 100;
const PACKAGE_DATABASES: [&str; 4] = [
    "var/lib/dpkg/status",
    "usr/lib/sysimage/rpm/rpmdb.sqlite",
    "var/lib/rpm/rpmdb.sqlite",
    "var/lib/rpm/Packages",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manager {
    Apt,
    Dnf,
}

/// The last answer of the package manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    checked_at: Timestamp,
    /// The modification times of the lists and the package database that the answer is based on.
    inputs: Vec<Timestamp>,
    /// The packages with a security update, each with the time at which it was first seen.
    pending: BTreeMap<String, Timestamp>,
    error: Option<String>,
}

impl Record {
    /// A missing or damaged file gives an empty record, which the next check replaces.
    pub fn load(data_dir: &Path) -> Self {
        let bytes = read_bounded(&data_dir.join(RECORD_FILE), RECORD_MAX);
        serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
    }

    pub fn store(&self, data_dir: &Path) -> std::io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        write_atomic(&data_dir.join(RECORD_FILE), &bytes, 0o600)
    }

    fn update(&mut self, answer: Result<Vec<String>, String>, now: Timestamp) {
        self.checked_at = now;
        self.error = answer.as_ref().err().cloned();
        if let Ok(packages) = answer {
            let first_seen = |name: String| {
                let since = self.pending.get(&name).copied().unwrap_or(now);
                (name, since)
            };
            self.pending = packages.into_iter().map(first_seen).collect();
        }
    }
}

/// Checks a host on which no agent has recorded since when updates are pending. Each of them is then a notice.
pub async fn check_once(root: &Path, now: Timestamp) -> HostCheck {
    check_with_grace(root, &mut Record::default(), 0, now).await
}

/// Checks the host whose files are below `root`, and brings `record` up to date.
pub async fn check(root: &Path, record: &mut Record, now: Timestamp) -> HostCheck {
    check_with_grace(root, record, OVERDUE_DAYS, now).await
}

async fn check_with_grace(
    root: &Path,
    record: &mut Record,
    grace_days: u64,
    now: Timestamp,
) -> HostCheck {
    let is_installed = |manager: &Manager| root.join(manager.program()).exists();
    let Some(manager) = [Manager::Apt, Manager::Dnf].into_iter().find(is_installed) else {
        return HostTopic::Updates.unknown("the host has neither apt nor dnf");
    };
    let Some(lists) = manager.lists_modified_at(root) else {
        let refresh = manager.refresh_command();
        return HostTopic::Updates.unknown(format!(
            "the host has no list of them; `{refresh}` downloads one if the distribution has any"
        ));
    };
    let databases = PACKAGE_DATABASES.map(|path| modified_at(&root.join(path)));
    let inputs = Vec::from_iter(databases.into_iter().flatten().chain([lists]));
    let lifetime = match record.error {
        Some(_) => RETRY_INTERVAL,
        None => DAY,
    };
    if record.inputs != inputs || now.since(record.checked_at) >= lifetime {
        record.update(manager.query(root).await, now);
        record.inputs = inputs;
    }
    judge(manager, record, lists, grace_days, now)
}

fn judge(
    manager: Manager,
    record: &Record,
    lists: Timestamp,
    grace_days: u64,
    now: Timestamp,
) -> HostCheck {
    if let Some(error) = &record.error {
        return HostTopic::Updates.unknown(error);
    }
    let days_since = |time: Timestamp| now.since(time).0 / DAY.0;
    let waited = days_since(record.pending.values().min().copied().unwrap_or(now));
    let named = record.pending.keys().take(NAMED_MAX).map(String::as_str);
    let mut packages = Vec::from_iter(named).join(", ");
    if record.pending.len() > NAMED_MAX {
        packages += &format!(" and {} more", record.pending.len() - NAMED_MAX);
    }
    let next_step = format!("run `{}` on the host", manager.upgrade_command());
    if waited >= grace_days && !record.pending.is_empty() {
        let summary = match waited {
            0 => format!("security updates are pending: {packages}"),
            _ => format!("security updates have waited for up to {waited} days: {packages}"),
        };
        return HostTopic::Updates.notice(summary, next_step);
    }
    if days_since(lists) > LIST_DAYS_MAX {
        let summary = format!(
            "the list of security updates is {} days old, so newer ones are unknown",
            days_since(lists)
        );
        return HostTopic::Updates.notice(summary, next_step);
    }
    HostTopic::Updates.ok(match record.pending.is_empty() {
        true => "no security update is pending".to_owned(),
        false => {
            format!("security updates are pending, but for less than {grace_days} days: {packages}")
        }
    })
}

impl Manager {
    fn program(self) -> &'static str {
        match self {
            Manager::Apt => "usr/bin/apt-get",
            Manager::Dnf => "usr/bin/dnf",
        }
    }

    fn refresh_command(self) -> &'static str {
        match self {
            Manager::Apt => "apt-get update",
            Manager::Dnf => "dnf makecache",
        }
    }

    fn upgrade_command(self) -> &'static str {
        match self {
            Manager::Apt => "apt-get update && apt-get upgrade --with-new-pkgs",
            Manager::Dnf => "dnf upgrade --refresh --security",
        }
    }

    /// Returns the time of the newest list of security updates. Without one, both programs report no updates.
    fn lists_modified_at(self, root: &Path) -> Option<Timestamp> {
        let (dirs, word) = match self {
            Manager::Apt => (vec![root.join("var/lib/apt/lists")], "security"),
            Manager::Dnf => {
                let caches = ["var/cache/dnf", "var/cache/libdnf5"];
                let repositories = caches.iter().flat_map(|cache| entries(&root.join(cache)));
                let dirs = repositories.map(|repository| repository.join("repodata"));
                (dirs.collect(), "updateinfo")
            }
        };
        let is_list = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default();
            name.to_string_lossy().contains(word)
        };
        let lists = dirs.iter().flat_map(|dir| entries(dir)).filter(is_list);
        lists.filter_map(|path| modified_at(&path)).max()
    }

    /// Returns the names of the packages that have a security update.
    async fn query(self, root: &Path) -> Result<Vec<String>, String> {
        let arguments: &[&str] = match self {
            // A simulation takes no lock.
            Manager::Apt => &["--simulate", "--with-new-pkgs", "upgrade"],
            Manager::Dnf => &["--cacheonly", "--quiet", "check-update", "--security"],
        };
        let program = root.join(self.program());
        let mut command = tokio::process::Command::new(&program);
        command
            .args(arguments)
            .env_clear()
            .envs([("PATH", DEFAULT_PATH), ("LC_ALL", "C")])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let program = program.display();
        let output = tokio::time::timeout(QUERY_TIMEOUT, command.output())
            .await
            .map_err(|_| format!("{program} did not finish in {}s", QUERY_TIMEOUT.as_secs()))?
            .map_err(|error| format!("cannot run {program}: {error}"))?;
        let packages = self.parse(&String::from_utf8_lossy(&output.stdout));
        match output.status.code() {
            Some(0) => Ok(packages),
            Some(DNF_HAS_UPDATES) if self == Manager::Dnf && !packages.is_empty() => Ok(packages),
            _ => {
                let errors = String::from_utf8_lossy(&output.stderr);
                let last = errors.lines().next_back().unwrap_or_default();
                Err(format!(
                    "{program} ended with {}: {last:.200}",
                    output.status
                ))
            }
        }
    }

    fn parse(self, output: &str) -> Vec<String> {
        let package = |line: &str| {
            let name = match self {
                // Inst NAME [INSTALLED] (CANDIDATE ORIGIN, ORIGIN [ARCHITECTURE])
                Manager::Apt => {
                    let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
                    let (candidate, _) = rest.split_once('(')?.1.split_once(')')?;
                    let origins = candidate.split_once(' ')?.1.to_lowercase();
                    origins.contains("security").then_some(name)?
                }
                // NAME.ARCHITECTURE VERSION REPOSITORY. Long lines wrap, and continue with an indent.
                Manager::Dnf => line.split(' ').next()?.rsplit_once('.')?.0,
            };
            Some(name.to_owned())
        };
        output.lines().filter_map(package).collect()
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn modified_at(path: &Path) -> Option<Timestamp> {
    let modified = fs::metadata(path).ok()?.modified().ok()?;
    let millis = modified.duration_since(UNIX_EPOCH).ok()?.as_millis();
    u64::try_from(millis).ok().map(Timestamp)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::model::host_security::HostCheckStatus::{Notice, Ok as Fine, Unknown};

    use super::super::root_with;
    use super::*;

    fn day(n: u64) -> Timestamp {
        Timestamp(n * DAY.0)
    }

    #[test]
    fn only_security_updates_are_parsed() {
        let apt = "Reading package lists...\n\
            Inst security-tool [1] (2 Debian:12.15/oldstable [amd64])\n\
            Inst libc6 [2.36-9] (2.36-10 Debian-Security:12/oldstable-security [amd64]) []\n\
            Inst curl [8.5] (8.6 Ubuntu:24.04/noble-updates, Ubuntu:24.04/noble-security [amd64])\n\
            Conf curl (8.6 Ubuntu:24.04/noble-security [amd64])";
        assert_eq!(Manager::Apt.parse(apt), ["libc6", "curl"]);
        let dnf = "\npython3.12.x86_64   3.12.9-1.el9   baseos\nlong-name.noarch\n     2.1-1   baseos\nObsoleting Packages";
        assert_eq!(Manager::Dnf.parse(dnf), ["python3.12", "long-name"]);
    }

    #[test]
    fn update_is_overdue_three_days_after_it_was_first_seen() {
        let mut record = Record::default();
        let mut status = |n, answer: Result<&[&str], &str>| {
            let names = answer.map(|names| names.iter().map(|name| (*name).to_owned()).collect());
            record.update(names.map_err(str::to_owned), day(n));
            judge(Manager::Apt, &record, day(n), OVERDUE_DAYS, day(n)).status
        };
        assert_eq!(status(1, Ok(&["curl"])), Fine);
        assert_eq!(status(2, Err("locked")), Unknown);
        assert_eq!(status(3, Ok(&["curl", "libc6"])), Fine);
        assert_eq!(status(4, Ok(&["curl", "libc6"])), Notice);
        assert_eq!(status(5, Ok(&["libc6"])), Fine);
    }

    #[test]
    fn old_lists_are_a_notice() {
        let status =
            |now| judge(Manager::Dnf, &Record::default(), day(1), OVERDUE_DAYS, now).status;
        assert_eq!([status(day(15)), status(day(16))], [Fine, Notice]);
    }

    #[tokio::test]
    async fn missing_manager_missing_lists_and_a_failed_query_are_unknown() {
        let apt = ("usr/bin/apt-get", "");
        let list = ("var/lib/apt/lists/debian-security_InRelease", "");
        for (files, cause) in [
            (vec![], "neither apt nor dnf"),
            (vec![apt], "apt-get update"),
            (vec![apt, list], "cannot run"),
        ] {
            let root = root_with(&files);
            let found = check(root.path(), &mut Record::default(), day(1)).await;
            assert_eq!(found.status, Unknown);
            assert!(found.summary.contains(cause), "{found:?}");
        }
    }
}
