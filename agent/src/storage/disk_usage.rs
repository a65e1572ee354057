//! Measures what uses the file system of the agent's data directory. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use optimus_common::model::disk::DiskCategory::{
    Artifacts, Backups, Caches, Images, Logs, PreviousData, Replicas, State, Volumes, Wal,
};
use optimus_common::model::disk::{DISK_ENTRIES_MAX, DiskCategory, DiskEntry, DiskUsage};
use optimus_common::{AllocId, Name, WorkloadKey};
use optimus_host::overlay;

use super::volumes::PRE_RESTORE_PREFIX;
use crate::data_dir::{
    ALLOCS, ARTIFACTS, BACKUPS, BUILD_CACHES, HOSTED_BACKUPS, KEPT_FILES, PREVIOUS_DUMPS, PROXY,
    VOLUMES, alloc_dir,
};

/// A measurement ends after this time, and is then marked as partial.
const TIME_MAX: Duration = Duration::from_secs(15);
const BLOCK_BYTES: u64 = 512;

/// The directories that a node uses outside its data directory.
#[derive(Debug, Clone, Default)]
pub struct ExternalDirs {
    pub images: Option<PathBuf>,
    pub toolchains: Option<PathBuf>,
}

/// Adds up directories. Each is counted once, so a subdirectory must be added before its parent.
struct Meter {
    device: u64,
    deadline: Instant,
    /// The inodes of the directories that were added, and of the files with several links.
    seen: BTreeSet<u64>,
    sizes: BTreeMap<(DiskCategory, String), u64>,
    is_partial: bool,
}

/// A running replica, whose files are attributed to its workload.
pub struct Replica {
    pub alloc: AllocId,
    pub key: WorkloadKey,
    pub pid: u32,
}

/// Lists those of the volumes `names` in an environment's directory that have files.
pub fn find_volumes(dir: &Path, names: &[Name]) -> io::Result<DiskUsage> {
    let mut usage = DiskUsage::default();
    for name in names {
        let files = match fs::read_dir(dir.join(name.as_str())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            files => files?,
        };
        // A new file system has this directory.
        if files.flatten().any(|file| file.file_name() != "lost+found") {
            usage.entries.push(DiskEntry {
                category: Volumes,
                name: name.to_string(),
                bytes: 0,
            });
        }
    }
    Ok(usage)
}

/// Measures the disk.
pub fn measure(
    data_dir: &Path,
    external: &ExternalDirs,
    replicas: &[Replica],
) -> io::Result<DiskUsage> {
    let mut meter = Meter {
        device: data_dir.metadata()?.dev(),
        deadline: Instant::now() + TIME_MAX,
        seen: BTreeSet::new(),
        sizes: BTreeMap::new(),
        is_partial: false,
    };
    for (environment, dir) in environments(&data_dir.join(VOLUMES)) {
        for (name, path) in subdirs(&dir) {
            let replaced = name.strip_prefix(PRE_RESTORE_PREFIX);
            match replaced.and_then(|rest| rest.split_once('.')) {
                Some((workload, _)) => {
                    meter.add(PreviousData, format!("{environment}/{workload}"), &path)
                }
                None if name.starts_with('.') => {
                    meter.add(Volumes, "restores and deletions in progress", &path)
                }
                None => meter.add(Volumes, format!("{environment}/{name}"), &path),
            }
        }
    }
    for repositories in [BACKUPS, HOSTED_BACKUPS] {
        for (environment, dir) in environments(&data_dir.join(repositories)) {
            for (part, category) in [("wal", Wal), (PREVIOUS_DUMPS, PreviousData)] {
                for (workload, path) in subdirs(&dir.join(part)) {
                    meter.add(category, format!("{environment}/{workload}"), &path);
                }
            }
            meter.add(Backups, environment, &dir);
        }
    }
    meter.add(
        Wal,
        "not yet collected from containers",
        &data_dir.join("handed-over"),
    );
    for Replica { alloc, key, pid } in replicas {
        if let Some(layer) = container_layer(*pid) {
            meter.add(Replicas, key.to_string(), &layer);
        }
        let dir = alloc_dir(&data_dir.join(ALLOCS), *alloc);
        // The logs of an attempt lie beside the directories that it writes to.
        for (_, attempt) in subdirs(&dir) {
            let uncovered = overlay::Uncovered::open(&attempt).ok();
            let attempt = uncovered.as_ref().map_or(attempt, overlay::Uncovered::path);
            for (_, written) in subdirs(&attempt) {
                meter.add(Replicas, key.to_string(), &written);
            }
        }
        meter.add(Logs, key.to_string(), &dir);
    }
    meter.add(
        Replicas,
        "kept files of ended replicas",
        &data_dir.join(KEPT_FILES),
    );
    meter.add(Artifacts, "unpacked releases", &data_dir.join(ARTIFACTS));
    meter.add(Caches, "build caches", &data_dir.join(BUILD_CACHES));
    let toolchains = (external.toolchains.clone()).unwrap_or_else(|| data_dir.join("toolchains"));
    meter.add(Artifacts, "downloaded runtimes", &toolchains);
    meter.add(Logs, "replicas that have ended", &data_dir.join(ALLOCS));
    meter.add(Logs, "build logs", &data_dir.join("builds"));
    meter.add(Logs, "access logs", &data_dir.join(PROXY));
    meter.add(State, "agent", data_dir);
    // The packages and `optimus dev` put the server's directory beside the agent's.
    let server = data_dir.with_file_name("server");
    if server.join("raft").is_dir() {
        meter.add(
            Artifacts,
            "releases stored by the server",
            &server.join("artifacts"),
        );
        meter.add(Logs, "log history", &server.join("logs"));
        meter.add(State, "server", &server);
    }
    if let Some(images) = &external.images {
        meter.add(Images, "container engine", images);
    }
    let disk = rustix::fs::statvfs(data_dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let sizes = meter.sizes.into_iter().filter(|(_, bytes)| *bytes > 0);
    let mut entries: Vec<DiskEntry> = sizes
        .map(|((category, name), bytes)| DiskEntry {
            category,
            name,
            bytes,
        })
        .collect();
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.bytes));
    let mut usage = DiskUsage {
        total_bytes: bytes(disk.f_blocks),
        used_bytes: bytes(disk.f_blocks.saturating_sub(disk.f_bfree)),
        free_bytes: bytes(disk.f_bavail),
        entries,
        partial: meter.is_partial,
    };
    usage.merge_entries(|index, _| index >= DISK_ENTRIES_MAX);
    Ok(usage)
}

impl Meter {
    /// Adds the allocated size of a tree. It follows no symlink, and leaves out other file systems.
    fn add(&mut self, category: DiskCategory, name: impl Into<String>, root: &Path) {
        let is_local = |meta: &fs::Metadata| meta.dev() == self.device;
        let Some(meta) = root.symlink_metadata().ok().filter(is_local) else {
            return;
        };
        if !meta.is_dir() || !self.seen.insert(meta.ino()) {
            return;
        }
        let mut blocks = meta.blocks();
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if Instant::now() >= self.deadline {
                    self.is_partial = true;
                    pending.clear();
                    break;
                }
                let Some(meta) = entry.metadata().ok().filter(is_local) else {
                    continue;
                };
                if self.seen.contains(&meta.ino()) {
                    continue;
                }
                blocks += meta.blocks();
                if meta.is_dir() {
                    pending.push(entry.path());
                } else if meta.nlink() > 1 {
                    self.seen.insert(meta.ino());
                }
            }
        }
        *self.sizes.entry((category, name.into())).or_default() += blocks * BLOCK_BYTES;
    }
}

/// Returns the directory in which the engine stores what a container writes to its root file system.
fn container_layer(pid: u32) -> Option<PathBuf> {
    let process = procfs::process::Process::new(pid.try_into().ok()?).ok()?;
    let mut mounts = process.mountinfo().ok()?.into_iter();
    let mut root = mounts.find(|mount| mount.mount_point == Path::new("/"))?;
    root.super_options.remove("upperdir")?.map(PathBuf::from)
}

fn subdirs(dir: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| {
            (
                entry.file_name().to_string_lossy().into_owned(),
                entry.path(),
            )
        })
        .collect()
}

/// Lists the directories `PROJECT/ENV` below `dir`.
fn environments(dir: &Path) -> Vec<(String, PathBuf)> {
    let mut found = vec![];
    for (project, path) in subdirs(dir) {
        let own = subdirs(&path)
            .into_iter()
            .filter(|_| !project.starts_with('.'));
        found.extend(own.map(|(environment, path)| (format!("{project}/{environment}"), path)));
    }
    found
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn web() -> Replica {
        Replica {
            alloc: AllocId(uuid::Uuid::from_u128(1)),
            key: optimus_test_support::desired(1, &optimus_test_support::spec(&["a"])).key,
            pid: 0,
        }
    }

    #[test]
    fn files_below_an_overlay_count_without_its_dependencies() {
        let root = tempfile::tempdir().unwrap();
        let agent = optimus_host::tree::Temporary(root.path().join("agent"));
        let app = alloc_dir(&agent.path().join(ALLOCS), web().alloc).join("1/app");
        let dependencies = root.path().join("dependencies");
        for dir in [&app, &dependencies] {
            fs::create_dir_all(dir).unwrap();
        }
        fs::write(dependencies.join("library"), vec![1; 4 << 20]).unwrap();
        overlay::mount(&app, &[dependencies]).unwrap();
        fs::write(app.join("upload"), vec![1; 2 << 20]).unwrap();
        let usage = measure(agent.path(), &ExternalDirs::default(), &[web()]).unwrap();
        let largest = &usage.entries[0];
        assert_eq!((largest.category, largest.bytes >> 20), (Replicas, 2));
    }

    #[test]
    fn each_file_counts_once_in_its_category() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("agent/volumes/shop/prod/data/a", Volumes, "shop/prod/data"),
            (
                "agent/volumes/shop/prod/.before-db.1/data/a",
                PreviousData,
                "shop/prod/db",
            ),
            ("agent/backups/shop/prod/wal/db/7/a", Wal, "shop/prod/db"),
            ("agent/backups/shop/prod/data/a", Backups, "shop/prod"),
            (
                "agent/allocs/00000000-0000-0000-0000-000000000001/1/tmp/a",
                Replicas,
                "p/dev/web",
            ),
            (
                "agent/allocs/00000000-0000-0000-0000-000000000001/1/log.0",
                Logs,
                "p/dev/web",
            ),
            ("agent/build-caches/key/a", Caches, "build caches"),
            ("server/raft/a", State, "server"),
        ];
        for (path, _, _) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let content: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
            fs::write(&path, content).unwrap();
            fs::hard_link(&path, path.with_file_name("link")).unwrap();
            std::os::unix::fs::symlink(root.path(), path.with_file_name("loop")).unwrap();
        }
        let usage = measure(
            &root.path().join("agent"),
            &ExternalDirs::default(),
            &[web()],
        )
        .unwrap();
        let found: BTreeSet<_> = (usage.entries.iter())
            .map(|entry| (entry.category, entry.name.as_str(), entry.bytes >> 20))
            .filter(|(_, _, mib)| *mib > 0)
            .collect();
        assert_eq!(
            found,
            files.map(|(_, category, name)| (category, name, 1)).into()
        );
    }
}
