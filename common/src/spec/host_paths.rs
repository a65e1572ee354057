//! Tells the host paths that hold a workload's data from those that belong to the host itself.

use std::path::{Path, PathBuf};

/// Directories that every host has. Paths below them can hold data or the sockets of workloads.
const SYSTEM_ROOTS: [&str; 3] = ["/", "/run", "/var/log"];
/// The host's own sockets, devices and settings, including everything below them.
const SYSTEM_TREES: [&str; 17] = [
    "/dev",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run/avahi-daemon",
    "/run/containerd",
    "/run/dbus",
    "/run/docker",
    "/run/podman",
    "/run/systemd",
    "/run/udev",
    "/run/user",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/lib/modules",
];

/// Returns one spelling for the ways to write a host path. Only the link `/var/run` is known without asking the node.
pub fn normalize_host_path(path: &str) -> PathBuf {
    let path = Path::new(path);
    let resolved = match path.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest),
        Err(_) => path.to_owned(),
    };
    resolved.components().collect()
}

/// Returns whether every node has its own equivalent of a path, so that a mount of it ties a workload to no node.
pub fn is_system_path(path: &str) -> bool {
    let path = normalize_host_path(path);
    SYSTEM_ROOTS.iter().any(|root| path == Path::new(root))
        || SYSTEM_TREES.iter().any(|tree| path.starts_with(tree))
        || path.ends_with("docker.sock")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_of_the_host_are_system_paths_and_those_of_workloads_are_not() {
        for path in [
            "/",
            "/var/run/",
            "/var/run/docker.sock",
            "/run//dbus/x",
            "/sys/fs",
        ] {
            assert!(is_system_path(path), "{path}");
        }
        for path in ["/var/run/php", "/var/log/shop", "/system", "/srv"] {
            assert!(!is_system_path(path), "{path}");
        }
    }
}
