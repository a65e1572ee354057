//! Reads from OpenSSH's configuration whether a password is enough to log in.
//!
//! `sshd -T` cannot tell: it leaves out `Match` blocks, names no file, and fails while a socket-activated sshd is idle.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use optimus_common::model::host_security::{HostCheck, HostTopic};
use optimus_host::files::read_bounded;

const PROGRAMS: [&str; 2] = ["usr/sbin/sshd", "usr/bin/sshd"];
/// openSUSE keeps the file in `/usr` until an administrator copies it.
const CONFIGS: [&str; 2] = ["etc/ssh/sshd_config", "usr/etc/ssh/sshd_config"];
const FILE_MAX: usize = 1 << 20;
/// Maximum number of files, which also ends a cycle of includes.
const FILES_MAX: usize = 100;

/// The settings of the global section or of one `Match` block, by lowercase keyword. The first value counts.
type Section = BTreeMap<String, Setting>;

struct Setting {
    value: String,
    file: PathBuf,
}

struct Config<'a> {
    root: &'a Path,
    /// The global section, and then the `Match` blocks.
    sections: Vec<Section>,
    files: usize,
}

/// Checks the SSH server of the host whose files are below `root`. Blocking.
pub fn check(root: &Path) -> HostCheck {
    if !PROGRAMS.iter().any(|program| root.join(program).exists()) {
        return HostTopic::Ssh.ok("OpenSSH's server is not installed");
    }
    let paths = CONFIGS.map(|path| root.join(path));
    let main = paths.iter().find(|path| path.exists()).unwrap_or(&paths[0]);
    let mut config = Config {
        root,
        sections: vec![Section::new()],
        files: 0,
    };
    if let Err(error) = config.read(main, 0) {
        return HostTopic::Ssh.unknown(error);
    }
    let global = &config.sections[0];
    for (index, section) in config.sections.iter().enumerate() {
        let setting = |keyword: &str| section.get(keyword).or_else(|| global.get(keyword));
        let Some(keyword) = password_keyword(|keyword| Some(setting(keyword)?.value.as_str()))
        else {
            continue;
        };
        let file = setting(&keyword.to_lowercase()).map_or(main, |setting| &setting.file);
        let summary = match index {
            0 => "SSH accepts passwords",
            _ => "SSH accepts passwords in a `Match` block",
        };
        let next_step = format!(
            "check that you can log in with a key, then set `{keyword} no` in {} and reload sshd",
            file.display()
        );
        return HostTopic::Ssh.notice(summary, next_step);
    }
    HostTopic::Ssh.ok("sshd's configuration allows no login with only a password")
}

/// Returns the keyword that lets users log in with only a password. PAM asks for one in keyboard-interactive logins.
fn password_keyword<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Option<&'static str> {
    let is_on = |keyword| value(keyword) != Some("no");
    let is_enough = |method: &str| {
        let mut lists = value("authenticationmethods")
            .unwrap_or("any")
            .split_whitespace();
        lists.any(|list| list == "any" || list.split(',').all(|step| step.starts_with(method)))
    };
    if is_on("passwordauthentication") && is_enough("password") {
        return Some("PasswordAuthentication");
    }
    let asks_pam = is_on("kbdinteractiveauthentication") && value("usepam") == Some("yes");
    (asks_pam && is_enough("keyboard-interactive")).then_some("KbdInteractiveAuthentication")
}

impl Config<'_> {
    /// Reads a file whose first lines belong to the section `outer`. A `Match` block ends with its file.
    fn read(&mut self, file: &Path, outer: usize) -> io::Result<()> {
        self.files += 1;
        if self.files > FILES_MAX {
            return Err(io::Error::other("sshd_config includes too many files"));
        }
        let bytes = read_bounded(file, FILE_MAX).map_err(|error| unreadable(file, &error))?;
        let mut section = outer;
        for line in String::from_utf8_lossy(&bytes).lines() {
            let words = line
                .split(|c: char| c.is_whitespace() || c == '=' || c == '"')
                .filter(|word| !word.is_empty())
                .take_while(|word| !word.starts_with('#'));
            let words = Vec::from_iter(words);
            let Some((keyword, arguments)) = words.split_first() else {
                continue;
            };
            let value = arguments.join(" ").to_lowercase();
            match keyword.to_lowercase().as_str() {
                "match" if value == "all" => section = outer,
                "match" => {
                    section = self.sections.len();
                    self.sections.push(Section::new());
                }
                "include" => {
                    for pattern in arguments {
                        for included in self.expand(pattern)? {
                            self.read(&included, section)?;
                        }
                    }
                }
                keyword => {
                    let keyword = match keyword {
                        "challengeresponseauthentication" => "kbdinteractiveauthentication",
                        other => other,
                    };
                    let file = file.to_owned();
                    let entry = self.sections[section].entry(keyword.to_owned());
                    entry.or_insert(Setting { value, file });
                }
            }
        }
        Ok(())
    }

    /// Returns the files of an `Include` in lexical order. Only one `*` in the file name is supported.
    fn expand(&self, pattern: &str) -> io::Result<Vec<PathBuf>> {
        let (dir, name) = pattern.rsplit_once('/').unwrap_or(("", pattern));
        let (prefix, suffix) = name.split_once('*').unwrap_or((name, ""));
        let wildcards = ['*', '?', '['];
        if [dir, prefix, suffix].concat().contains(wildcards) {
            return Err(io::Error::other(format!("cannot expand {pattern:.100}")));
        }
        let dir = match pattern.starts_with('/') {
            true => self.root.join(dir.trim_start_matches('/')),
            false => self.root.join("etc/ssh").join(dir),
        };
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| unreadable(&dir, &error))?,
        };
        let matches = |found: &str| {
            let is_hidden = prefix.is_empty() && found.starts_with('.');
            let rest = found.strip_prefix(prefix).filter(|_| name.contains('*'));
            found == name || (!is_hidden && rest.is_some_and(|rest| rest.ends_with(suffix)))
        };
        let entries = entries.flatten();
        let matching = entries.filter(|entry| matches(&entry.file_name().to_string_lossy()));
        let mut files = Vec::from_iter(matching.map(|entry| entry.path()));
        files.sort();
        Ok(files)
    }
}

fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::model::host_security::HostCheckStatus::{Notice, Ok, Unknown};

    use super::super::root_with;
    use super::*;

    fn check_config(main: &str, drop_in: &str) -> HostCheck {
        let root = root_with(&[
            ("usr/sbin/sshd", ""),
            ("etc/ssh/sshd_config", main),
            ("etc/ssh/sshd_config.d/50-cloud-init.conf", drop_in),
            ("etc/ssh/sshd_config.d/10.bak", "PasswordAuthentication yes"),
        ]);
        check(root.path())
    }

    #[test]
    fn included_file_overrules_the_main_file_and_is_named() {
        let main = "Include /etc/ssh/sshd_config.d/*.conf\nPasswordAuthentication no";
        assert_eq!(check_config(main, "").status, Ok);
        let check = check_config(main, "passwordauthentication=YES # for the first login");
        assert_eq!(check.status, Notice);
        assert!(check.next_step.unwrap().contains("50-cloud-init.conf"));
    }

    #[test]
    fn every_way_to_log_in_with_only_a_password_counts() {
        let off = "PasswordAuthentication no\n";
        for (main, status) in [
            (format!("#{off}"), Notice),
            (format!("{off}UsePAM yes"), Notice),
            (
                format!("{off}UsePAM yes\nChallengeResponseAuthentication no"),
                Ok,
            ),
            (format!("Match User a\n{off}"), Notice),
            (format!("{off}Match User a\nX11Forwarding no"), Ok),
            (
                format!("{off}Match User a\nPasswordAuthentication yes"),
                Notice,
            ),
            ("AuthenticationMethods publickey,password".into(), Ok),
            ("AuthenticationMethods publickey password".into(), Notice),
            (format!("{off}Include sshd_config"), Unknown),
            (format!("{off}Include /etc/*/ssh.conf"), Unknown),
        ] {
            assert_eq!(check_config(&main, "").status, status, "{main}");
        }
    }

    #[test]
    fn missing_configuration_is_unknown() {
        let root = root_with(&[("usr/sbin/sshd", "")]);
        assert_eq!(check(root.path()).status, Unknown);
    }
}
