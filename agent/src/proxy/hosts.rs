//! The `hosts` and `resolv.conf` files that are mounted into a run.
//!
//! A container's network exists only once the container runs, so its program could connect before the proxy knows it. The agent
//! holds a write lease (`F_SETLEASE`) on the hosts file during the start. The program's first lookup then blocks in `open`
//! until the replica is registered, or for about five seconds at most.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use optimus_host::files::read_bounded;
use optimus_proxy::control::ENGINE_RESOLVER;

use super::nsswitch::{NSSWITCH_PATH, with_files_first};
use crate::driver::{HOSTS_PATH, RESOLV_CONF_PATH};

/// Maximum number of bytes read from a hosts file. Some hosts keep long block lists in theirs.
const FILE_MAX: usize = 16 << 20;
const BEGIN_MARKER: &str = "# Service names, managed by Optimus\n";
const END_MARKER: &str = "# End of service names\n";
/// The `fcntl` command that chooses the signal for a broken lease. The `libc` crate lacks it for some targets.
const F_SETSIG: libc::c_int = 10;

/// The entries that every hosts file needs.
pub const LOCALHOST_ENTRIES: &str =
    "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n";

/// A run's hosts file. It is bind-mounted, so it must be changed in place.
pub struct HostsFile(File);

impl HostsFile {
    pub fn create(path: &Path) -> io::Result<Self> {
        create_readable(path).map(HostsFile)
    }

    /// Opens the file of a recovered run. Does not block if the workload holds a lease on it.
    pub fn open(path: &Path) -> io::Result<Self> {
        OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)
            .map(HostsFile)
    }

    /// Replaces the text in a single write, and keeps the entries that the workload has appended.
    pub fn write(&self, text: &str) -> io::Result<()> {
        let mut old = vec![0; self.0.metadata()?.len().min(FILE_MAX as u64) as usize];
        self.0.read_exact_at(&mut old, 0)?;
        let old_text = String::from_utf8_lossy(&old);
        let appended = old_text
            .rsplit_once(END_MARKER)
            .map_or("", |(_, appended)| appended);
        let mut new = [text, appended].concat().into_bytes();
        if new == old {
            return Ok(());
        }
        // The padding hides the end of longer old text until the file is truncated.
        let length = new.len();
        new.resize(length.max(old.len()), b'\n');
        self.0.write_all_at(&new, 0)?;
        self.0.set_len(length as u64)
    }

    /// Makes every process that opens the file wait until the result is dropped. Returns `None` if the file system has
    /// no leases.
    pub fn block_lookups(self: &Arc<Self>) -> Option<LookupBlock> {
        // The kernel signals the lease holder when a process starts to wait. SIGIO, the default, would kill the agent.
        (self.control(F_SETSIG, libc::SIGURG) == 0
            && self.control(libc::F_SETLEASE, libc::F_WRLCK) == 0)
            .then(|| LookupBlock(Arc::clone(self)))
    }

    fn control(&self, command: libc::c_int, argument: libc::c_int) -> libc::c_int {
        // SAFETY: the descriptor is open, and all commands used here take an integer.
        unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) }
    }
}

/// A write lease on a hosts file, released on drop.
pub struct LookupBlock(Arc<HostsFile>);

impl LookupBlock {
    /// Whether a process has tried to open the file.
    pub fn has_waiter(&self) -> bool {
        self.0.control(libc::F_GETLEASE, 0) != libc::F_WRLCK
    }
}

impl Drop for LookupBlock {
    fn drop(&mut self) {
        self.0.control(libc::F_SETLEASE, libc::F_UNLCK);
    }
}

/// Creates a file that any user of the run can read.
fn create_readable(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .open(path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    Ok(file)
}

fn read_text(path: &str) -> Option<String> {
    read_bounded(Path::new(path), FILE_MAX)
        .ok()
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the text of the host's own hosts file.
pub fn read_host_entries() -> String {
    read_text(HOSTS_PATH).unwrap_or_else(|| LOCALHOST_ENTRIES.to_owned())
}

/// Returns the host names that the text of a hosts file defines.
pub fn defined_names(entries: &str) -> impl Iterator<Item = &str> {
    entries.lines().flat_map(|line| {
        line.split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .skip(1)
    })
}

/// Renders a hosts file. A name that `own_entries` defines is left out, because resolvers would return both addresses.
pub fn render(
    own_entries: &str,
    services: impl Iterator<Item = (Ipv4Addr, Vec<String>)>,
) -> String {
    let taken: BTreeSet<String> = defined_names(own_entries)
        .map(str::to_ascii_lowercase)
        .collect();
    let mut text = format!("{}\n{BEGIN_MARKER}", own_entries.trim_end());
    for (address, mut names) in services {
        names.retain(|name| !taken.contains(name));
        if !names.is_empty() {
            text += &format!("{address} {}\n", names.join(" "));
        }
    }
    text + END_MARKER
}

/// Writes a resolver configuration that leads to the proxy's DNS server at `resolver`.
pub fn write_resolv_conf(path: &Path, resolver: Ipv4Addr) -> io::Result<()> {
    create_readable(path)?.write_all_at(
        resolv_conf(resolver, &read_text(RESOLV_CONF_PATH).unwrap_or_default()).as_bytes(),
        0,
    )
}

/// Writes a corrected copy of the host's `nsswitch.conf`. Returns false if none is needed.
pub fn write_nsswitch_conf(path: &Path) -> io::Result<bool> {
    let Some(text) = read_text(NSSWITCH_PATH).and_then(|text| with_files_first(&text)) else {
        return Ok(false);
    };
    create_readable(path)?.write_all_at(text.as_bytes(), 0)?;
    Ok(true)
}

fn resolv_conf(resolver: Ipv4Addr, host_text: &str) -> String {
    let mut text = format!("nameserver {resolver}\n");
    if resolver == ENGINE_RESOLVER {
        // As in Docker, a service name is tried before the search domains.
        text += "options ndots:0\n";
    }
    for line in host_text
        .lines()
        .filter(|line| matches!(line.split_whitespace().next(), Some("search" | "domain")))
    {
        text += &format!("{line}\n");
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    use optimus_host::net::namespace::RESOLVER;

    use super::*;

    fn text_for(own_entries: &str, names: &[&str]) -> String {
        let line = |name: &&str| {
            (
                Ipv4Addr::new(127, 70, 0, 2),
                vec![(*name).to_owned(), format!("{name}.internal")],
            )
        };
        render(own_entries, names.iter().map(line))
    }

    #[test]
    fn own_entries_win_over_service_names() {
        let text = text_for("10.0.0.1 gateway DB # cache", &["db", "cache"]);
        let services = "127.70.0.2 db.internal\n127.70.0.2 cache cache.internal\n";
        assert_eq!(
            text,
            format!("10.0.0.1 gateway DB # cache\n{BEGIN_MARKER}{services}{END_MARKER}")
        );
    }

    #[test]
    fn rewrite_keeps_the_inode_and_appended_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        HostsFile::create(&path)
            .unwrap()
            .write(&text_for(LOCALHOST_ENTRIES, &["db", "cache"]))
            .unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(b"10.0.0.9 extra\n")
            .unwrap();

        let shorter = text_for(LOCALHOST_ENTRIES, &["db"]);
        HostsFile::open(&path).unwrap().write(&shorter).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            shorter + "10.0.0.9 extra\n"
        );
        assert_eq!(fs::metadata(&path).unwrap().ino(), inode);
    }

    #[test]
    fn file_cannot_be_opened_while_lookups_are_blocked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        let file = Arc::new(HostsFile::create(&path).unwrap());
        let block = file
            .block_lookups()
            .expect("this test needs a temporary directory that supports file leases");
        assert!(!block.has_waiter());
        assert_eq!(
            HostsFile::open(&path).err().map(|error| error.kind()),
            Some(io::ErrorKind::WouldBlock)
        );
        assert!(block.has_waiter());
        file.write("127.0.0.1 localhost\n").unwrap();
        drop(block);
        assert_eq!(fs::read_to_string(&path).unwrap(), "127.0.0.1 localhost\n");
    }

    #[test]
    fn private_resolver_keeps_only_the_search_domains() {
        let text = resolv_conf(
            RESOLVER,
            "# comment\nnameserver 127.0.0.53\noptions use-vc\nsearch a.example b.example\n",
        );
        assert_eq!(
            text,
            format!("nameserver {RESOLVER}\nsearch a.example b.example\n")
        );
    }
}
