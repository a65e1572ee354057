//! Detects and enables the distribution's automatic security updates: unattended-upgrades or dnf-automatic.

use std::path::PathBuf;
use std::{fs, io};

use optimus_host::files::write_atomic;

use super::table::Evidence::Program;
use super::{Distribution, Installation, Missing, System};

const APT_CONFIG_DIR: &str = "/etc/apt/apt.conf.d";
/// apt reads this after `20auto-upgrades`, in which some images switch the updates off.
const APT_CONFIG: &str = "/etc/apt/apt.conf.d/21optimus-auto-upgrades";
const APT_KEYS: [&str; 2] = [
    "APT::Periodic::Update-Package-Lists",
    "APT::Periodic::Unattended-Upgrade",
];
const APT_TIMERS: [&str; 2] = ["apt-daily.timer", "apt-daily-upgrade.timer"];
const DNF_CONFIG: &str = "/etc/dnf/automatic.conf";
const DNF_SECTION: &str = "[commands]";
const DNF_SETTINGS: [(&str, &str); 2] = [("upgrade_type", "security"), ("apply_updates", "yes")];

/// The steps that follow the installation of the package.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AutoUpdates {
    pub config: PathBuf,
    format: ConfigFormat,
    timers: &'static [&'static str],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConfigFormat {
    Apt,
    Dnf,
}

impl AutoUpdates {
    pub fn configure(&self) -> io::Result<()> {
        let text = match self.format {
            ConfigFormat::Apt => APT_KEYS.map(|key| format!("{key} \"1\";\n")).concat(),
            ConfigFormat::Dnf => match fs::read_to_string(&self.config) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => with_dnf_settings(""),
                old => with_dnf_settings(&old?),
            },
        };
        write_atomic(&self.config, text.as_bytes(), 0o644)
    }

    pub fn start_command(&self) -> Vec<&'static str> {
        [&["systemctl", "enable", "--now"][..], self.timers].concat()
    }
}

impl System {
    pub(super) fn missing_auto_updates(&self) -> Option<Missing> {
        let missing = |installation| {
            Some(Missing {
                names: vec!["automatic security updates"],
                installation,
            })
        };
        let Some(distribution) = self.distribution else {
            return missing(None);
        };
        let (package, format, timers): (_, _, &'static [&'static str]) = match distribution {
            Distribution::Debian | Distribution::Debian13 => {
                ("unattended-upgrades", ConfigFormat::Apt, &APT_TIMERS)
            }
            Distribution::Fedora | Distribution::RedHat if self.has(Program("dnf5")) => (
                "dnf5-plugin-automatic",
                ConfigFormat::Dnf,
                &["dnf5-automatic.timer"],
            ),
            Distribution::Fedora | Distribution::RedHat => {
                ("dnf-automatic", ConfigFormat::Dnf, &["dnf-automatic.timer"])
            }
            // Amazon Linux stays on one version of its repositories, so dnf-automatic would find nothing.
            Distribution::AmazonLinux | Distribution::Suse => return missing(None),
        };
        let has_timers = timers.iter().all(|timer| self.is_enabled(timer));
        let (config, is_on) = match format {
            ConfigFormat::Apt => (APT_CONFIG, has_timers && self.apt_upgrades()),
            ConfigFormat::Dnf => (
                DNF_CONFIG,
                (has_timers && self.dnf_upgrades())
                    || self.is_enabled("dnf-automatic-install.timer"),
            ),
        };
        if is_on {
            return None;
        }
        let mut installation = Installation::new(distribution.manager(), [package]);
        installation.auto_updates = Some(AutoUpdates {
            config: self.path(config),
            format,
            timers,
        });
        missing(Some(installation))
    }

    fn is_enabled(&self, timer: &str) -> bool {
        let wanted = self.path("/etc/systemd/system/timers.target.wants");
        wanted.join(timer).symlink_metadata().is_ok()
    }

    /// In apt's configuration, the last value of a key counts. apt ignores the backup copies that dpkg and ucf leave.
    fn apt_upgrades(&self) -> bool {
        let entries = fs::read_dir(self.path(APT_CONFIG_DIR))
            .into_iter()
            .flatten();
        let mut files = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
        files.retain(|file| file.extension().is_none_or(|extension| extension == "conf"));
        files.sort();
        let texts = Vec::from_iter(
            files
                .iter()
                .filter_map(|file| fs::read_to_string(file).ok()),
        );
        let is_on = |key: &str| {
            let lines = texts.iter().flat_map(|text| text.lines());
            let mut values =
                lines.filter_map(|line| line.trim().strip_prefix(key)?.split('"').nth(1));
            values.next_back().map(|value| value != "0")
        };
        self.has(Program("unattended-upgrade"))
            && is_on("APT::Periodic::Enable") != Some(false)
            && APT_KEYS.iter().all(|key| is_on(key) == Some(true))
    }

    fn dnf_upgrades(&self) -> bool {
        let text = fs::read_to_string(self.path(DNF_CONFIG)).unwrap_or_default();
        let mut settings = text.lines().filter_map(|line| line.split_once('='));
        settings.any(|(key, value)| {
            key.trim() == "apply_updates"
                && ["yes", "true", "on", "1"].contains(&value.trim().to_lowercase().as_str())
        })
    }
}

/// Returns dnf-automatic's configuration with [`DNF_SETTINGS`], and with everything else unchanged.
fn with_dnf_settings(old: &str) -> String {
    let is_replaced = |line: &str| {
        let key = line.split('=').next().unwrap_or_default().trim();
        DNF_SETTINGS.iter().any(|(replaced, _)| key == *replaced)
    };
    let mut lines = Vec::from_iter(
        old.lines()
            .filter(|line| !is_replaced(line))
            .map(str::to_owned),
    );
    if !lines.iter().any(|line| line.trim() == DNF_SECTION) {
        lines.push(DNF_SECTION.to_owned());
    }
    let mut text = String::new();
    for line in lines {
        text += &format!("{line}\n");
        if line.trim() == DNF_SECTION {
            text.extend(DNF_SETTINGS.map(|(key, value)| format!("{key} = {value}\n")));
        }
    }
    text
}
