//! Runs work on a thread that has the credentials or network namespace of a workload process.
//!
//! On Linux each thread can have its own user, capabilities and namespaces. No helper tool is needed inside the
//! workload, and an attached client cannot read or write anything that the workload cannot. Each thread runs one job
//! and exits.

use std::fs;
use std::io;
use std::path::PathBuf;

use procfs::process::Process;
use rustix::thread::{CapabilitySet, CapabilitySets, LinkNameSpaceType, UnshareFlags};

/// The id (-1) that makes `setresuid` and `setresgid` leave a value unchanged.
const ID_UNCHANGED: u32 = u32::MAX;

/// User, groups and capabilities of a process.
struct Credentials {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    capabilities: CapabilitySet,
}

impl Credentials {
    fn from_pid(pid: u32) -> io::Result<Self> {
        let status = Process::new(pid as i32)
            .and_then(|p| p.status())
            .map_err(io::Error::other)?;
        Ok(Credentials {
            uid: status.fuid,
            gid: status.fgid,
            groups: status.groups,
            capabilities: CapabilitySet::from_bits_retain(status.capeff),
        })
    }

    /// Applies the credentials to the calling thread only. The libc wrappers would change every thread.
    ///
    /// Only the effective (and thus the filesystem) ids change. Signal permission depends on the real and saved ids, so
    /// changing those would let the workload kill the thread and with it the agent. Changing only the filesystem id
    /// would leave `/proc/sys` writable, because that checks the effective id.
    fn apply(&self) -> io::Result<()> {
        // SAFETY: plain system calls; the list of groups outlives its call.
        let changed = unsafe {
            libc::syscall(libc::SYS_setgroups, self.groups.len(), self.groups.as_ptr()) == 0
                && libc::syscall(libc::SYS_setresgid, ID_UNCHANGED, self.gid, ID_UNCHANGED) == 0
                && libc::syscall(libc::SYS_setresuid, ID_UNCHANGED, self.uid, ID_UNCHANGED) == 0
        };
        if !changed {
            return Err(io::Error::last_os_error());
        }
        let sets = CapabilitySets {
            effective: self.capabilities,
            permitted: self.capabilities,
            inheritable: CapabilitySet::empty(),
        };
        Ok(rustix::thread::set_capabilities(None, sets)?)
    }
}

/// Runs `work` on a thread with the credentials of `pid`. Dropping the future does not stop the thread, so `work` must
/// return once the client is gone.
pub async fn with_credentials<T: Send + 'static>(
    pid: u32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    on_thread(move || {
        if rustix::process::geteuid().is_root() {
            Credentials::from_pid(pid)?.apply()?;
        }
        work()
    })
    .await
}

/// Runs `work` on a thread in the network namespace of `pid`.
pub async fn in_network_namespace<T: Send + 'static>(
    pid: u32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    on_thread(move || {
        let namespace_path = |pid: &str| PathBuf::from(format!("/proc/{pid}/ns/net"));
        let target_namespace = namespace_path(&pid.to_string());
        if fs::read_link(&target_namespace)? != fs::read_link(namespace_path("thread-self"))? {
            let network = fs::File::open(target_namespace)?;
            rustix::thread::move_into_link_name_space(
                std::os::fd::AsFd::as_fd(&network),
                Some(LinkNameSpaceType::Network),
            )?;
        }
        work()
    })
    .await
}

/// Runs `work` on a dedicated thread that is never reused.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (result_tx, result_rx) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("inside".into())
        .spawn(move || {
            // Give the thread its own working directory and umask.
            // SAFETY: no descriptor is unshared.
            let done = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }
                .map_err(io::Error::from)
                .and_then(|()| work());
            let _ = result_tx.send(done); // the caller may be gone
        })?;
    result_rx
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the worker thread panicked")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn file_thread_is_not_root_and_cannot_be_killed_by_workload() {
        assert!(
            rustix::process::geteuid().is_root(),
            "this test needs root: it assumes the credentials of another user"
        );
        let credentials = Credentials {
            uid: 60_001,
            gid: 60_002,
            groups: vec![],
            capabilities: CapabilitySet::empty(),
        };
        let probe = std::thread::spawn(move || {
            credentials.apply().unwrap();
            let setting = fs::OpenOptions::new()
                .write(true)
                .open("/proc/sys/kernel/core_pattern"); // nothing is written
            (
                setting.is_err(),
                fs::read_to_string("/proc/thread-self/status").unwrap(),
            )
        });
        let (is_refused, status) = probe.join().unwrap();
        let words = |name: &str| -> Vec<String> {
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap();
            line.split_whitespace().map(str::to_owned).collect()
        };
        // Real, effective, saved and filesystem ids.
        assert_eq!(words("Uid:"), ["0", "60001", "0", "60001"]);
        assert_eq!(words("Gid:"), ["0", "60002", "0", "60002"]);
        assert!(words("CapEff:")[0].bytes().all(|digit| digit == b'0'));
        assert!(
            is_refused,
            "the thread must not be able to change kernel settings"
        );
    }
}
