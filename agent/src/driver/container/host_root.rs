//! Shows the node's file systems to a monitoring agent, read-only and without Optimus's own directories.
//!
//! Before Docker 25, a read-only bind mount leaves the mounts below it writable. Each file system is therefore mounted
//! separately, and an empty directory covers each hidden one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bollard::models::{HostConfig, Mount as EngineMount, MountBindOptions};
use optimus_common::spec::{Container, Mount, MountSource};

use super::create::read_only;
use super::engine::EngineInfo;
use crate::isolation::unescape;

/// The default places of Optimus's data, settings and credentials, and the directories of the host's sockets and devices.
const ALWAYS_HIDDEN: [&str; 5] = [
    "/var/lib/optimus",
    "/etc/optimus",
    "/root/.config/optimus",
    "/run",
    "/dev",
];
/// The directories of Docker, Podman and containerd that have the variables and volumes of all containers.
const HIDDEN_IN_ENGINE: [&str; 5] = [
    "containers",
    "overlay-containers",
    "volumes",
    "containerd",
    "io.containerd.metadata.v1.bolt",
];
/// The file systems of containers, which come and go, and mount points that would trigger a mount.
const SKIPPED_TYPES: [&str; 4] = ["overlay", "nsfs", "tmpfs", "autofs"];
/// Maximum number of file systems that are shown below one mount. The rest appear as empty directories.
const FILE_SYSTEMS_MAX: usize = 128;

/// Returns whether a mount may contain the agent's data directory, which [`apply`] then hides. Blocking.
pub(super) fn covers(container: &Container, mount: &Mount, data_dir: &Path) -> bool {
    real_source(container, mount, data_dir).is_some()
}

fn real_source(container: &Container, mount: &Mount, data_dir: &Path) -> Option<PathBuf> {
    let MountSource::Path(path) = &mount.source else {
        return None;
    };
    if !container.options.host_root || !mount.read_only {
        return None;
    }
    let source = fs::canonicalize(path).ok()?;
    let is_parent = |dir: &Path| dir.starts_with(&source) && dir != source;
    is_parent(&fs::canonicalize(data_dir).ok()?).then_some(source)
}

/// Returns the paths of the engine that lead to other containers.
pub(super) fn engine_paths(engine: &EngineInfo, socket: Option<PathBuf>) -> Vec<PathBuf> {
    [
        engine.root_dir.as_path(),
        engine.image_dir.as_path(),
        Path::new("/var/lib/containerd"),
    ]
    .into_iter()
    .flat_map(|dir| HIDDEN_IN_ENGINE.map(|name| dir.join(name)))
    .chain(socket)
    .collect()
}

/// Rewrites the mounts that contain the agent's data directory. `empty` is created as the cover. Blocking.
pub(super) fn apply(
    host: &mut HostConfig,
    container: &Container,
    data_dir: &Path,
    engine_paths: Vec<PathBuf>,
    empty: &Path,
) -> io::Result<()> {
    fs::create_dir_all(empty)?;
    let hidden = hidden_paths(container, data_dir, engine_paths);
    let table = String::from_utf8_lossy(&fs::read("/proc/thread-self/mountinfo")?).into_owned();
    let mounts = host.mounts.get_or_insert_default();
    for mount in &container.mounts {
        let Some(source) = real_source(container, mount, data_dir) else {
            continue;
        };
        let (shown, covered) = layout(&source, &table, &hidden);
        let target = |path: &Path| {
            let inside = Path::new(&mount.target).join(path.strip_prefix(&source).unwrap_or(path));
            inside
                .components()
                .collect::<PathBuf>()
                .display()
                .to_string()
        };
        let shown = shown
            .iter()
            .filter(|path| path.exists())
            .map(|path| single_mount(path, target(path.as_path())));
        let covers = covered.iter().map(|path| {
            let cover = if path.is_dir() {
                empty
            } else {
                Path::new("/dev/null")
            };
            single_mount(cover, target(path.as_path()))
        });
        mounts.retain(|other| other.target.as_ref() != Some(&mount.target));
        for added in shown.chain(covers) {
            // The workload's own mounts take precedence over what is at and below their targets.
            let is_replaced = |own: &Mount| {
                let is_inside =
                    Path::new(&own.target).starts_with(&mount.target) && own.target != mount.target;
                is_inside
                    && added
                        .target
                        .as_ref()
                        .is_some_and(|path| Path::new(path).starts_with(&own.target))
            };
            if !container.mounts.iter().any(is_replaced) {
                mounts.push(added);
            }
        }
    }
    Ok(())
}

fn single_mount(source: &Path, target: String) -> EngineMount {
    EngineMount {
        bind_options: Some(MountBindOptions {
            non_recursive: Some(true),
            ..MountBindOptions::default()
        }),
        ..read_only(source, target)
    }
}

/// Returns the existing paths to hide, without symbolic links.
fn hidden_paths(
    container: &Container,
    data_dir: &Path,
    engine_paths: Vec<PathBuf>,
) -> Vec<PathBuf> {
    // `/proc/PID/root` leads around every cover. A container with the host's processes has that access anyway.
    let processes = (!container.options.host_pid).then(|| PathBuf::from("/proc"));
    ALWAYS_HIDDEN
        .into_iter()
        .map(PathBuf::from)
        .chain([data_dir.to_owned(), data_dir.with_file_name("server")])
        .chain(locked_data_dirs())
        .chain(engine_paths)
        .chain(processes)
        .filter_map(|path| fs::canonicalize(path).ok())
        .collect()
}

/// Returns the data directories of the servers and agents that run on this host, each of which holds a lock file open.
fn locked_data_dirs() -> impl Iterator<Item = PathBuf> {
    let entries = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    entries("/proc".into())
        .filter(|process| {
            fs::read_to_string(process.join("comm")).is_ok_and(|name| name.trim() == "optimus")
        })
        .flat_map(move |process| entries(process.join("fd")))
        .filter_map(|descriptor| fs::read_link(descriptor).ok())
        .filter(|file| file.ends_with("lock"))
        .filter_map(|file| file.parent().map(Path::to_owned))
}

/// Returns the file systems to show for `source`, starting with its own, and the paths to cover in them. `table` is the
/// text of `mountinfo`.
fn layout(source: &Path, table: &str, hidden: &[PathBuf]) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let is_below = |path: &Path, dir: &Path| path.starts_with(dir) && path != dir;
    // Of the mounts at one point, the last is visible. Parents sort before their children.
    let points: BTreeMap<PathBuf, &str> = table
        .lines()
        .filter_map(|line| {
            let point = PathBuf::from(unescape(line.split(' ').nth(4)?));
            Some((point, line.split_once(" - ")?.1.split(' ').next()?))
        })
        .filter(|(point, _)| is_below(point, source))
        .collect();
    let mut shown = vec![source.to_owned()];
    let mut skipped: Vec<PathBuf> = hidden
        .iter()
        .filter(|path| is_below(path, source))
        .cloned()
        .collect();
    let mut covered = skipped.clone();
    for (point, kind) in points {
        let is_wanted = !SKIPPED_TYPES.contains(&kind) || point == Path::new("/sys/fs/cgroup");
        if is_wanted
            && shown.len() <= FILE_SYSTEMS_MAX
            && !skipped.iter().any(|dir| point.starts_with(dir))
        {
            shown.push(point);
        } else {
            skipped.push(point);
        }
    }
    // A path in a directory that is not shown needs no cover, and has no mount point for one.
    covered.retain(|path| !skipped.iter().any(|dir| is_below(path, dir)));
    covered.sort();
    covered.dedup();
    (shown, covered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_shown_and_hidden_paths_are_covered_once() {
        let table: String = [
            ("/", "ext4"),
            ("/run", "tmpfs"),
            ("/run/media", "vfat"),
            ("/tmp", "tmpfs"),
            ("/var", "xfs"),
            ("/var/lib/docker/overlay2/1/merged", "overlay"),
            ("/var/lib/optimus/agent/volumes", "xfs"),
            ("/mnt/my\\040disk", "ext4"),
        ]
        .map(|(point, kind)| format!("1 1 8:1 / {point} rw shared:1 - {kind} /dev/x rw\n"))
        .concat();
        let hidden = [
            "/run",
            "/run/docker.sock",
            "/var/lib/optimus",
            "/var/lib/optimus/agent",
            "/tmp/server",
        ]
        .map(PathBuf::from);
        let (shown, covered) = layout(Path::new("/"), &table, &hidden);
        assert_eq!(shown, ["/", "/mnt/my disk", "/var"].map(PathBuf::from));
        assert_eq!(covered, ["/run", "/var/lib/optimus"].map(PathBuf::from));
    }
}
