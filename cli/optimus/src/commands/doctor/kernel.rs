//! Checks what an agent needs to run workloads: the runner, cgroups and kernel features.

use std::io;

use optimus_agent::isolation::{self, Detected, Version};
use optimus_host::net::namespace::NetworkNamespace;
use rustix::process::{PidfdFlags, getpid, pidfd_open};

use super::process::is_root;
use super::report::{Check, NEEDS_ROOT, Verdict};

/// The results of trying each feature.
struct Features {
    is_root: bool,
    release: String,
    pidfd: io::Result<()>,
    seccomp: io::Result<()>,
    /// The version of the Landlock ABI.
    landlock: io::Result<libc::c_long>,
    namespaces: io::Result<()>,
    /// A network namespace with the eBPF program that steers its connections.
    private_network: io::Result<()>,
}

pub fn check() -> Vec<Check> {
    let mut checks = vec![
        check_runner().of("runner"),
        judge_cgroups(&isolation::detect(), is_root()).of("cgroups"),
    ];
    checks.extend(judge_features(&try_features()));
    checks
}

fn check_runner() -> Verdict {
    match std::env::current_exe().map(|binary| binary.with_file_name("optimus-runner")) {
        Ok(runner) if rustix::fs::access(&runner, rustix::fs::Access::EXEC_OK).is_ok() => {
            Verdict::ok(runner.display().to_string())
        }
        Ok(runner) => Verdict::failed(
            format!("{} is missing or not executable", runner.display()),
            "install optimus-runner from the same release, in the same directory as optimus",
        ),
        Err(error) => Verdict::skipped(format!("cannot find the path of this binary: {error}")),
    }
}

/// Tries each feature. Namespaces are created on threads of their own, and disappear with them.
fn try_features() -> Features {
    const LANDLOCK_CREATE_RULESET_VERSION: u32 = 1;
    let checked = |result: libc::c_long| {
        if result < 0 {
            Err(io::Error::last_os_error())
        } else {
            Ok(result)
        }
    };
    let action: u32 = libc::SECCOMP_RET_ERRNO;
    // SAFETY: this call only queries support for an action, and `action` outlives it.
    let seccomp = checked(unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_GET_ACTION_AVAIL,
            0u32,
            &raw const action,
        )
    });
    // SAFETY: this call only queries the version, and reads no memory.
    let landlock = checked(unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            std::ptr::null::<u8>(),
            0usize,
            LANDLOCK_CREATE_RULESET_VERSION,
        )
    });
    // SAFETY: this affects only the new thread, which exits at once.
    let unshare = move || {
        checked(unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWNET) }.into()).map(drop)
    };
    let thread = std::thread::Builder::new().spawn(unshare);
    Features {
        is_root: is_root(),
        release: rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned(),
        pidfd: pidfd_open(getpid(), PidfdFlags::empty())
            .map(drop)
            .map_err(io::Error::from),
        seccomp: seccomp.map(drop),
        landlock,
        namespaces: thread.and_then(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the probe panicked")))
        }),
        private_network: NetworkNamespace::new(true).map(drop),
    }
}

fn judge_cgroups(detected: &Detected, is_root: bool) -> Verdict {
    let hierarchy = match detected {
        Detected::Usable(hierarchy) => hierarchy,
        Detected::None { why } if !is_root && why.contains("not writable") => {
            return Verdict::skipped(NEEDS_ROOT);
        }
        Detected::None { why } => {
            let fix = "mount cgroup2 read-write at /sys/fs/cgroup; run a container with `--privileged --cgroupns=host`";
            return Verdict::failed(why, fix);
        }
    };
    let (version, required): (_, &[&str]) = match hierarchy.version {
        Version::V1 => ("v1", &["cpu", "cpuacct", "memory", "pids", "freezer"]),
        Version::V2 => ("v2", &["cpu", "memory", "pids"]),
    };
    let missing: Vec<&str> = required
        .iter()
        .copied()
        .filter(|controller| !hierarchy.mounts.contains_key(*controller))
        .collect();
    if !missing.is_empty() {
        let fix = match hierarchy.delegated {
            Some(_) => format!("set `Delegate={}` in the systemd unit", required.join(" ")),
            None => format!(
                "remove `cgroup_disable=` from the kernel command line, or add `cgroup_enable={}`, and reboot",
                missing[0]
            ),
        };
        Verdict::failed(
            format!(
                "{version} lacks {}, so no workload will start",
                missing.join(", ")
            ),
            fix,
        )
    } else if !hierarchy.mounts.contains_key("io") {
        let message = format!(
            "{version} lacks the I/O controller, so workloads with disk I/O limits will not start"
        );
        Verdict::warning(
            message,
            "use a kernel with CONFIG_BLK_CGROUP, and delegate `io` if the agent is not root",
        )
    } else {
        Verdict::ok(format!("{version} with {}, io", required.join(", ")))
    }
}

fn judge_features(features: &Features) -> Vec<Check> {
    let Features {
        is_root,
        release,
        pidfd,
        seccomp,
        landlock,
        namespaces,
        private_network,
    } = features;
    let kernel = match pidfd {
        Ok(()) => Verdict::ok(format!("Linux {release}")),
        Err(error) => Verdict::failed(
            format!("Linux {release} has no pidfd_open: {error}"),
            "upgrade to Linux 5.3 or later",
        ),
    };
    let seccomp = match seccomp {
        Ok(()) => Verdict::ok("filters are supported"),
        Err(error) => Verdict::failed(
            format!("the default sandbox is unavailable: {error}"),
            "use a kernel with CONFIG_SECCOMP_FILTER",
        ),
    };
    let landlock = match landlock {
        Ok(version) => Verdict::ok(format!("ABI version {version}")),
        Err(error) => Verdict::warning(
            format!("`sandbox = \"strict\"` is unavailable: {error}"),
            "use Linux 5.13 or later, and add landlock to `lsm=` on the kernel command line",
        ),
    };
    let namespaces = match namespaces {
        Ok(()) => Verdict::ok("mount and network namespaces can be created"),
        Err(_) if !is_root => Verdict::skipped(NEEDS_ROOT),
        Err(error) => Verdict::failed(
            format!("cannot create mount and network namespaces: {error}"),
            "raise the sysctls user.max_mnt_namespaces and user.max_net_namespaces; run a container with `--privileged`",
        ),
    };
    let builds = match private_network {
        Ok(()) => Verdict::ok("isolated networks can be created"),
        Err(_) if !is_root => Verdict::skipped(NEEDS_ROOT),
        Err(error) => Verdict::warning(
            format!("builds and private ports are unavailable: {error}"),
            "use Linux 5.9 or later with CONFIG_BPF_SYSCALL; run a container with `--privileged`",
        ),
    };
    vec![
        kernel.of("kernel"),
        seccomp.of("seccomp"),
        landlock.of("landlock"),
        namespaces.of("namespaces"),
        builds.of("builds"),
    ]
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_agent::isolation::Hierarchy;

    use super::super::report::Status;
    use super::*;

    fn cgroups(version: Version, controllers: &str) -> Verdict {
        let mounts = controllers
            .split(' ')
            .map(|controller| (controller.to_owned(), "/sys/fs/cgroup".into()))
            .collect();
        judge_cgroups(
            &Detected::Usable(Hierarchy {
                version,
                hybrid: false,
                mounts,
                delegated: None,
            }),
            true,
        )
    }

    #[test]
    fn required_controllers_depend_on_the_cgroup_version() {
        assert_eq!(
            cgroups(Version::V2, "cpu memory pids io"),
            Verdict::ok("v2 with cpu, memory, pids, io")
        );
        assert_eq!(
            cgroups(Version::V2, "cpu memory pids").status,
            Status::Warning
        );
        assert!(
            cgroups(Version::V2, "cpu pids io")
                .fix
                .unwrap()
                .contains("cgroup_enable=memory")
        );
        assert_eq!(
            cgroups(Version::V1, "cpu memory pids io").status,
            Status::Failed
        );
    }

    #[test]
    fn read_only_cgroups_fail_only_for_root() {
        let read_only = Detected::None {
            why: "/sys/fs/cgroup is not writable: run as root".into(),
        };
        assert_eq!(
            [true, false].map(|is_root| judge_cgroups(&read_only, is_root).status),
            [Status::Failed, Status::Skipped]
        );
    }

    #[test]
    fn optional_features_are_warnings_and_privileged_ones_need_root() {
        let statuses = |is_root| {
            let missing = || io::Error::from(io::ErrorKind::Unsupported);
            let features = Features {
                is_root,
                release: "4.4".into(),
                pidfd: Err(missing()),
                seccomp: Err(missing()),
                landlock: Err(missing()),
                namespaces: Err(missing()),
                private_network: Err(missing()),
            };
            judge_features(&features)
                .iter()
                .map(|check| check.verdict.status)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            statuses(true),
            [
                Status::Failed,
                Status::Failed,
                Status::Warning,
                Status::Failed,
                Status::Warning
            ]
        );
        assert_eq!(statuses(false)[3..], [Status::Skipped, Status::Skipped]);
    }
}
