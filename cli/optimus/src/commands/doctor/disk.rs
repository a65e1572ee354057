//! Checks the free space, the free inodes and the permissions of the data directories.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_control_plane::identity::{admin_token, record, root_key};

use super::report::{Check, Verdict};
use super::roles::{AGENT_IDENTITY, Host, Instance};

/// Free percentages below which the check fails and warns. The agent reports a full disk below the first.
const FAILED_PERCENT: u64 = 5;
const WARNING_PERCENT: u64 = 10;
/// Free bytes below which the check warns, however small the file system is.
const WARNING_BYTES: u64 = 1 << 30;

#[derive(Debug, Clone, Copy)]
struct Capacity {
    free: u64,
    total: u64,
}

/// The permissions of a file or directory.
#[derive(Debug, Clone)]
struct Entry {
    path: PathBuf,
    mode: u32,
    owner: u32,
}

impl Entry {
    fn read(path: &Path) -> Option<Entry> {
        path.metadata().ok().map(|metadata| Entry {
            path: path.to_owned(),
            mode: metadata.mode() & 0o777,
            owner: metadata.uid(),
        })
    }
}

pub fn check(host: &Host) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut devices = Vec::new();
    for instance in host.instances() {
        // Before the first start, the nearest existing parent is on the file system that will hold the data.
        let Some((dir, metadata)) = instance
            .data_dir
            .ancestors()
            .find_map(|dir| Some((dir, dir.metadata().ok()?)))
        else {
            continue;
        };
        if !devices.contains(&metadata.dev()) {
            devices.push(metadata.dev());
            checks.extend(check_capacity(dir));
        }
    }
    if let Some(server) = &host.server {
        checks.push(check_permissions(
            &server.instance,
            &[root_key::FILE, admin_token::TOKEN_FILE, record::FILE],
            false,
        ));
    }
    if let Some(agent) = &host.agent {
        let has_other_users = agent.workload_user.as_deref() != Some("root");
        checks.push(check_permissions(
            &agent.instance,
            &[AGENT_IDENTITY, "ledger.key"],
            has_other_users,
        ));
        checks.extend(check_noexec(&agent.instance.data_dir));
    }
    checks
}

/// Uploaded programs, build outputs and toolchains are executed from the agent's data directory.
fn check_noexec(data_dir: &Path) -> Option<Check> {
    let fs = data_dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    fs.f_flag
        .contains(rustix::fs::StatVfsMountFlags::NOEXEC)
        .then(|| {
            Verdict::warning(
                "mounted with `noexec`, so uploaded and built programs cannot run",
                "remount the file system with `exec`, or move the agent's data directory",
            )
            .about("mount", data_dir.display().to_string())
        })
}

fn check_capacity(dir: &Path) -> Vec<Check> {
    let subject = dir.display().to_string();
    match rustix::fs::statvfs(dir) {
        Ok(fs) => {
            let bytes = Capacity {
                free: fs.f_bavail.saturating_mul(fs.f_frsize),
                total: fs.f_blocks.saturating_mul(fs.f_frsize),
            };
            let inodes = Capacity {
                free: fs.f_favail,
                total: fs.f_files,
            };
            vec![
                judge_space(bytes, &subject).about("disk", &subject),
                judge_inodes(inodes, &subject).about("inodes", &subject),
            ]
        }
        Err(error) => vec![
            Verdict::skipped(format!("cannot read the free space: {error}")).about("disk", subject),
        ],
    }
}

fn judge_space(bytes: Capacity, dir: &str) -> Verdict {
    let free = format!("{:.1} GiB", bytes.free as f64 / f64::from(1 << 30));
    let fix = format!(
        "enlarge the file system, or delete files; `du -xh --max-depth=2 {dir}` shows the largest directories"
    );
    judge_capacity(bytes, WARNING_BYTES, &free, fix)
}

fn judge_inodes(inodes: Capacity, dir: &str) -> Verdict {
    let fix = format!(
        "enlarge the file system, or delete small files; `du -x --inodes --max-depth=2 {dir}` counts them"
    );
    judge_capacity(inodes, 0, &inodes.free.to_string(), fix)
}

fn judge_capacity(capacity: Capacity, warning_below: u64, free: &str, fix: String) -> Verdict {
    let Some(percent) = capacity
        .free
        .saturating_mul(100)
        .checked_div(capacity.total)
    else {
        return Verdict::skipped("the file system reports no limit");
    };
    let message = format!("{free} free ({percent}%)");
    if percent < FAILED_PERCENT {
        Verdict::failed(message, fix)
    } else if percent < WARNING_PERCENT || capacity.free < warning_below {
        Verdict::warning(message, fix)
    } else {
        Verdict::ok(message)
    }
}

fn check_permissions(instance: &Instance, secret_files: &[&str], has_other_users: bool) -> Check {
    let data_dir = instance
        .data_dir
        .canonicalize()
        .unwrap_or_else(|_| instance.data_dir.clone());
    let dir = Entry::read(&data_dir);
    // Only an agent that runs as root starts workloads as other users, who must be able to reach their files.
    let is_root_agent = dir
        .as_ref()
        .map_or_else(super::process::is_root, |dir| dir.owner == 0);
    let traversed: Vec<Entry> = data_dir
        .ancestors()
        .filter(|_| has_other_users && is_root_agent)
        .filter_map(Entry::read)
        .collect();
    let secrets: Vec<Entry> = secret_files
        .iter()
        .filter_map(|file| Entry::read(&data_dir.join(file)))
        .collect();
    judge_permissions(dir.as_ref(), &secrets, &traversed)
        .about("permissions", instance.data_dir.display().to_string())
}

fn judge_permissions(dir: Option<&Entry>, secrets: &[Entry], traversed: &[Entry]) -> Verdict {
    if let Some(Entry { path, mode, .. }) = traversed.iter().find(|entry| entry.mode & 0o001 == 0) {
        let path = path.display();
        return Verdict::failed(
            format!("{path} has mode {mode:03o}, so workloads cannot reach their files"),
            format!("run `chmod o+x {path}`"),
        );
    }
    let Some(dir) = dir else {
        return Verdict::skipped("not created yet");
    };
    let dir_path = dir.path.display();
    if let Some(Entry { path, mode, .. }) = secrets.iter().find(|secret| secret.mode & 0o077 != 0) {
        let path = path.display();
        Verdict::failed(
            format!("{path} has mode {mode:03o}, so other users can access it"),
            format!("run `chmod 600 {path}`"),
        )
    } else if let Some(secret) = secrets
        .iter()
        .find(|secret| dir.owner != 0 && secret.owner != dir.owner)
    {
        let message = format!(
            "{} belongs to uid {}, but the directory belongs to uid {}",
            secret.path.display(),
            secret.owner,
            dir.owner
        );
        Verdict::failed(
            message,
            format!("run `chown {} {}`", dir.owner, secret.path.display()),
        )
    } else if dir.mode & 0o002 != 0 {
        Verdict::warning(
            format!("mode {:03o} lets every user replace the data", dir.mode),
            format!("run `chmod o-w {dir_path}`"),
        )
    } else {
        Verdict::ok(format!("mode {:03o}", dir.mode))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::report::Status;
    use super::*;

    #[test]
    fn free_space_is_judged_by_percentage_and_size() {
        let space = |free: u64, total: u64| {
            judge_space(
                Capacity {
                    free: free << 20,
                    total: total << 20,
                },
                "/data",
            )
        };
        assert_eq!(space(10_240, 102_400), Verdict::ok("10.0 GiB free (10%)"));
        assert_eq!(space(5_120, 102_400).status, Status::Warning);
        assert_eq!(space(5_119, 102_400).status, Status::Failed);
        assert_eq!(space(500, 1_000).status, Status::Warning);
        assert_eq!(
            judge_inodes(
                Capacity {
                    free: 0,
                    total: 1000
                },
                "/data"
            )
            .status,
            Status::Failed
        );
        assert_eq!(
            judge_inodes(Capacity { free: 0, total: 0 }, "/data").status,
            Status::Skipped,
            "Btrfs has no inode limit"
        );
    }

    #[test]
    fn each_permission_problem_has_its_own_command() {
        let entry = |path: &str, mode, owner| Entry {
            path: path.into(),
            mode,
            owner,
        };
        let dir = entry("/lib/data", 0o700, 990);
        let fix = |dir: Option<&Entry>, secrets: &[Entry], traversed: &[Entry]| {
            judge_permissions(dir, secrets, traversed).fix
        };
        assert_eq!(
            fix(
                Some(&dir),
                &[entry("/lib/data/key", 0o600, 990)],
                &[entry("/lib", 0o711, 0)]
            ),
            None
        );
        assert_eq!(
            fix(None, &[], &[entry("/lib", 0o700, 0)]).unwrap(),
            "run `chmod o+x /lib`"
        );
        assert_eq!(
            fix(Some(&dir), &[entry("/lib/data/key", 0o640, 990)], &[]).unwrap(),
            "run `chmod 600 /lib/data/key`"
        );
        assert_eq!(
            fix(Some(&dir), &[entry("/lib/data/key", 0o600, 0)], &[]).unwrap(),
            "run `chown 990 /lib/data/key`"
        );
        assert_eq!(
            fix(Some(&entry("/lib/data", 0o777, 0)), &[], &[]).unwrap(),
            "run `chmod o-w /lib/data`"
        );
    }
}
