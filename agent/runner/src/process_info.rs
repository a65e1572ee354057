//! Reads process, cgroup and boot information from the kernel.

/// Returns a process's start time in clock ticks since boot and its state letter, or `None` if it does not exist.
pub fn start_time(pid: u32) -> Option<(u64, char)> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The name in parentheses may contain anything, so the fields start after the last `)`.
    let at = stat.iter().rposition(|&b| b == b')')?;
    let rest = std::str::from_utf8(&stat[at + 1..]).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((fields.nth(18)?.parse().ok()?, state))
}

/// Whether a process is in a container, judging by the cgroup that the engine created, wherever it is in the hierarchy.
pub fn is_in_container(pid: u32, container: &str) -> bool {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    has_container_cgroup(&groups, container)
}

/// Whether a cgroup is named after the container. Podman's `conmon` cgroup is excluded, so that the monitor survives to
/// report the exit status.
fn has_container_cgroup(groups: &str, container: &str) -> bool {
    // A partial ID could match any cgroup name.
    let is_id = container.len() == 64 && container.bytes().all(|b| b.is_ascii_hexdigit());
    let watcher = format!("conmon-{container}");
    is_id
        && groups
            .lines()
            .any(|line| line.contains(container) && !line.contains(&watcher))
}

/// Parses the number of OOM kills from v1 `memory.oom_control` or v2 `memory.events`.
///
/// When v2 kills a whole group, it counts the first victim twice. One is subtracted for each group kill, but a nonzero
/// count never becomes zero.
pub fn oom_kills(text: &str) -> u64 {
    let field = |name: &str| {
        text.lines()
            .find_map(|l| {
                l.strip_prefix(name)?
                    .strip_prefix(' ')?
                    .trim()
                    .parse::<u64>()
                    .ok()
            })
            .unwrap_or(0)
    };
    let kills = field("oom_kill");
    let groups = field("oom_group_kill");
    kills.saturating_sub(groups).max(kills.min(1))
}

/// Identifies this boot of the host.
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|s| s.trim().to_owned())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_oom_kill_is_counted_once() {
        assert_eq!(
            oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"),
            3
        );
        assert_eq!(
            oom_kills("low 0\nmax 9\noom 1\noom_kill 2\noom_group_kill 1\n"),
            1
        );
        assert_eq!(
            oom_kills("oom_kill 1\noom_group_kill 1\n"),
            1,
            "a nonzero count must never become zero"
        );
        assert_eq!(oom_kills("oom_kill 0\noom_group_kill 0\n"), 0);
        assert_eq!(oom_kills("oom_kill many\n"), 0);
    }

    #[test]
    fn container_is_recognized_by_cgroup_for_every_engine() {
        let id = "0123456789abcdef".repeat(4);
        for group in [
            format!("5:memory:/optimus-containers/a.1/{id}\n1:name=systemd:/\n"),
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("0::/machine.slice/libpod-{id}.scope/container\n"),
        ] {
            assert!(has_container_cgroup(&group, &id), "{group}");
            assert!(
                !has_container_cgroup(&group, &"f".repeat(64))
                    && !has_container_cgroup(&group, "")
                    && !has_container_cgroup(&group, &id[..12]),
                "{group}"
            );
        }
        assert!(!has_container_cgroup(
            &format!("0::/machine.slice/libpod-conmon-{id}.scope\n"),
            &id
        ));
        assert!(!is_in_container(std::process::id(), ""));
    }

    #[test]
    fn own_start_time_is_known() {
        assert!(
            start_time(std::process::id())
                .is_some_and(|(ticks, state)| ticks > 0 && state == 'R' || state == 'S')
        );
        assert_eq!(start_time(0), None);
    }
}
