//! Checks that the host's name resolution lets processes find service names.

use std::path::Path;

use optimus_agent::proxy::nsswitch::{NSSWITCH_PATH, with_files_first};

use super::report::{Check, Verdict};

pub fn check() -> Check {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let nscd = Path::new("/var/run/nscd/socket")
        .exists()
        .then(|| read("/etc/nscd.conf"));
    judge(&read(NSSWITCH_PATH), nscd.as_deref()).of("resolver")
}

/// `nscd` is the configuration of that daemon, if it is running.
fn judge(nsswitch: &str, nscd: Option<&str>) -> Verdict {
    let caches_hosts = nscd.unwrap_or_default().lines().any(|line| {
        line.split_whitespace()
            .take(3)
            .eq(["enable-cache", "hosts", "yes"])
    });
    if caches_hosts {
        Verdict::warning(
            "nscd answers host lookups, so processes will not find service names",
            "set `enable-cache hosts no` in /etc/nscd.conf, and restart nscd",
        )
    } else if with_files_first(nsswitch).is_some() {
        Verdict::ok(
            "systemd-resolved or another source precedes /etc/hosts; processes get a corrected nsswitch.conf",
        )
    } else {
        Verdict::ok("service names take precedence over systemd-resolved and DNS")
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    #[test]
    fn resolved_is_handled_but_a_host_cache_is_a_warning() {
        assert!(
            judge("hosts: resolve files", None)
                .message
                .contains("corrected")
        );
        for (nscd, status) in [
            ("\tenable-cache\thosts\tyes", Status::Warning),
            ("enable-cache hosts no", Status::Ok),
        ] {
            assert_eq!(judge("hosts: files dns", Some(nscd)).status, status);
        }
    }
}
