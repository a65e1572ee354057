//! Finds a running server or agent through `/proc`, without touching its lock.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A running server or agent.
#[derive(Debug, Clone, Default)]
pub struct Process {
    pub pid: u32,
    pub arguments: Vec<String>,
    /// Whether its executable was replaced after it started.
    pub is_outdated: bool,
}

impl Process {
    /// Returns the process that holds the lock of a data directory.
    pub fn using(data_dir: &Path) -> io::Result<Option<Process>> {
        let inode = match fs::metadata(data_dir.join("lock")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            lock => lock?.ino(),
        };
        let locks = fs::read_to_string("/proc/locks")?;
        let pid = lock_holders(&locks, inode)
            .into_iter()
            .find(|pid| name(*pid).is_some_and(|name| is_optimus(&name)));
        Ok(pid.map(|pid| Process {
            pid,
            arguments: read_list(pid, "cmdline"),
            is_outdated: fs::read_link(format!("/proc/{pid}/exe"))
                .is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)")),
        }))
    }

    /// Returns the value of `--name VALUE` or `--name=VALUE` on the command line.
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.arguments
            .iter()
            .enumerate()
            .find_map(|(at, argument)| match argument.strip_prefix(name)? {
                "" => self.arguments.get(at + 1).map(String::as_str),
                rest => rest.strip_prefix('='),
            })
    }

    /// Returns the value of an environment variable.
    pub fn variable(&self, name: &str) -> Option<String> {
        read_list(self.pid, "environ").iter().find_map(|entry| {
            entry
                .strip_prefix(name)?
                .strip_prefix('=')
                .map(str::to_owned)
        })
    }
}

/// Returns the program name of a process.
pub fn name(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/comm"))
        .ok()
        .map(|name| name.trim_end().to_owned())
}

/// Returns whether a program name is that of a server, an agent or a proxy.
pub fn is_optimus(name: &str) -> bool {
    name.starts_with("optimus")
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn read_list(pid: u32, file: &str) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes)
        .split_terminator('\0')
        .map(str::to_owned)
        .collect()
}

/// Parses `/proc/locks`. The device is ignored, because on Btrfs and overlayfs it differs from the one that `stat` returns.
fn lock_holders(locks: &str, inode: u64) -> Vec<u32> {
    let suffix = format!(":{inode}");
    let holder = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, "WRITE", pid, file, ..] if file.ends_with(&suffix) => pid.parse().ok(),
        _ => None,
    };
    locks.lines().filter_map(holder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_holder_of_the_lock_is_found() {
        let locks = "1: FLOCK  ADVISORY  WRITE 40 fd:01:1234 0 EOF\n\
                     1: -> FLOCK  ADVISORY  WRITE 41 fd:01:1234 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 42 fd:01:91234 0 EOF\n\
                     3: POSIX  ADVISORY  WRITE 43 fd:01:1234 0 EOF\n";
        assert_eq!(lock_holders(locks, 1234), [40]);
    }

    #[test]
    fn flags_are_found_in_both_spellings() {
        let arguments = "optimus agent --https-listen=:1 --http-listen :2 --name"
            .split(' ')
            .map(str::to_owned)
            .collect();
        let process = Process {
            arguments,
            ..Process::default()
        };
        assert_eq!(
            ["--https-listen", "--http-listen", "--http", "--name"].map(|name| process.flag(name)),
            [Some(":1"), Some(":2"), None, None]
        );
    }
}
