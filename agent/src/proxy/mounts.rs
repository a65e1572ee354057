//! Restores a process's `hosts` and `resolv.conf` mounts.
//!
//! When a file on the host is replaced by a rename, the kernel detaches every mount on it in other mount namespaces.
//! DHCP clients and configuration management replace these two files that way.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::thread::{LinkNameSpaceType, UnshareFlags};

/// Identifies the file at a path, by device and inode.
pub fn file_id(path: impl AsRef<Path>) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Returns a run's main process and its sidecars, each of which has a mount namespace of its own.
pub fn with_siblings(pid: u32) -> Vec<u32> {
    let runner = procfs::process::Process::new(pid as i32)
        .and_then(|process| process.stat())
        .map(|stat| stat.ppid);
    let is_runner = |runner: &i32| {
        fs::read_to_string(format!("/proc/{runner}/comm"))
            .is_ok_and(|name| name.trim() == "optimus-runner")
    };
    let children = runner.ok().filter(is_runner).and_then(|runner| {
        fs::read_to_string(format!("/proc/{runner}/task/{runner}/children")).ok()
    });
    children.map_or_else(
        || vec![pid],
        |children| {
            children
                .split_whitespace()
                .filter_map(|pid| pid.parse().ok())
                .collect()
        },
    )
}

/// Mounts `source` on `target` in the mount namespace of `pid`, if that process sees the host's file there. Blocking.
pub fn restore(pid: u32, source: &Path, target: &Path) -> io::Result<()> {
    let path = format!("/proc/{pid}/ns/mnt");
    if file_id(&path) == file_id("/proc/self/ns/mnt") {
        return Ok(());
    }
    let namespace = File::open(path)?;
    let host_file = file_id(target);
    let mount = || -> io::Result<()> {
        // SAFETY: no descriptor is unshared. A thread can change its mount namespace only with a root directory of its own.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        rustix::thread::move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::Mount),
        )?;
        if host_file.is_none() || file_id(target) != host_file {
            return Ok(());
        }
        let c_path = |path: &Path| std::ffi::CString::new(path.as_os_str().as_encoded_bytes());
        let source = c_path(source)?;
        let target = c_path(target)?;
        // SAFETY: both paths are NUL-terminated and outlive the call, and a bind mount reads no other argument.
        match unsafe {
            libc::mount(
                source.as_ptr(),
                target.as_ptr(),
                std::ptr::null(),
                libc::MS_BIND,
                std::ptr::null(),
            )
        } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // A separate thread keeps the caller in its own namespace.
    std::thread::scope(|scope| scope.spawn(mount).join())
        .unwrap_or_else(|_| Err(io::Error::other("the mount thread panicked")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn mount_is_restored_after_the_hosts_file_was_replaced_by_a_rename() {
        assert!(
            rustix::process::geteuid().is_root(),
            "this test needs root: it creates a mount namespace"
        );
        let dir = tempfile::tempdir().unwrap();
        let [source, target, new] = ["ours", "hosts", "new"].map(|name| dir.path().join(name));
        [(&source, "ours"), (&target, "old"), (&new, "new")]
            .into_iter()
            .for_each(|(path, text)| fs::write(path, text).unwrap());
        let mut command = Command::new("unshare");
        command
            .args([
                "--mount",
                "sh",
                "-c",
                "mount --bind \"$0\" \"$1\" && echo && exec cat",
            ])
            .args([&source, &target]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let seen = || {
            fs::read_to_string(format!("/proc/{}/root{}", child.id(), target.display())).unwrap()
        };
        assert_eq!(seen(), "ours");

        fs::rename(&new, &target).unwrap();
        assert_eq!(seen(), "new");
        restore(child.id(), &source, &target).unwrap();
        assert_eq!(seen(), "ours");
        restore(child.id(), Path::new("/no/such/file"), &target)
            .expect("a file that is not the host's must be left alone");
        restore(std::process::id(), &source, &target).unwrap();
        assert_eq!(
            fs::read_to_string(&target).unwrap(),
            "new",
            "the host's own file must never be covered"
        );
        drop(child.stdin.take());
        child.wait().unwrap();
    }
}
