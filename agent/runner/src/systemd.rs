//! Lets a process that the agent started survive a stop of the agent's systemd service.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Environment variable that names the delegated unit for workloads. That unit is in the same slice as the agent's.
pub const WORKLOADS_UNIT_ENV: &str = "OPTIMUS_WORKLOADS_UNIT";
/// Leaf cgroup of the workloads unit that holds the runners, the proxy and the unit's own process.
pub const SUPERVISORS_CGROUP: &str = "supervisors";

/// Leaves the cgroup of the agent's systemd service, if any. systemd stops a service by killing its whole cgroup, and
/// runners and the proxy must outlive the agent. They move to the workloads unit, or without one to the root cgroup.
pub fn leave_service() {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let only_v2 = Path::new("/sys/fs/cgroup/cgroup.procs").exists();
    let unit = std::env::var(WORKLOADS_UNIT_ENV)
        .ok()
        .filter(|unit| !unit.is_empty());
    for (root, service) in groups
        .lines()
        .filter_map(|line| service_cgroup(line, only_v2))
    {
        let leaf = unit
            .as_deref()
            .map(|unit| supervisors_cgroup(root, service, unit));
        if leaf.is_none_or(|leaf| create_and_join(&leaf).is_err()) {
            // If this is not permitted, `KillMode=process` on the service also spares the process.
            let _ = join(Path::new(root));
        }
    }
}

fn create_and_join(cgroup: &Path) -> io::Result<()> {
    let _ = fs::create_dir(cgroup); // it usually exists
    join(cgroup)
}

fn join(cgroup: &Path) -> io::Result<()> {
    OpenOptions::new()
        .write(true)
        .open(cgroup.join("cgroup.procs"))?
        .write_all(b"0")
}

fn supervisors_cgroup(root: &str, service: &str, unit: &str) -> PathBuf {
    Path::new(root)
        .join(service)
        .with_file_name(unit)
        .join(SUPERVISORS_CGROUP)
}

/// Returns the mount point and the relative path of the cgroup, if the `ID:CONTROLLERS:/PATH` line places the process in
/// a service. systemd tracks services in the v2 hierarchy or in its own named one.
fn service_cgroup(line: &str, only_v2: bool) -> Option<(&'static str, &str)> {
    let mut parts = line.splitn(3, ':').skip(1);
    let controllers = parts.next()?;
    let path = parts.next()?;
    let root = match controllers {
        "name=systemd" => "/sys/fs/cgroup/systemd",
        "" if only_v2 => "/sys/fs/cgroup",
        "" => "/sys/fs/cgroup/unified",
        _ => return None,
    };
    path.contains(".service")
        .then_some((root, path.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_left_in_the_hierarchy_that_systemd_tracks() {
        let out = |text: &str, only_v2| {
            text.lines()
                .filter_map(|line| Some(service_cgroup(line, only_v2)?.0))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            out("0::/system.slice/optimus-agent.service\n", true),
            ["/sys/fs/cgroup"]
        );
        let hybrid = "5:memory:/system.slice/a.service\n1:name=systemd:/system.slice/a.service\n0::/system.slice/a.service\n";
        assert_eq!(
            out(hybrid, false),
            ["/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified"]
        );
        assert!(
            out(
                "1:name=systemd:/\n0::/user.slice/user-0.slice/session-1.scope\n0::/\ngarbage\n",
                true
            )
            .is_empty()
        );
    }

    #[test]
    fn supervisors_move_to_the_unit_beside_the_agent() {
        let leaf = service_cgroup("1:name=systemd:/optimus.slice/agent.service", false)
            .map(|(root, service)| supervisors_cgroup(root, service, "workloads.service"));
        assert_eq!(
            leaf,
            Some("/sys/fs/cgroup/systemd/optimus.slice/workloads.service/supervisors".into())
        );
    }
}
