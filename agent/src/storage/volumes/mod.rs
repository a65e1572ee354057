//! Volumes: named directories on this node, scoped to a project and environment.
//!
//! A volume is created on first use and owned by the user of the workload that uses it. It outlives replicas, releases
//! and agents, and is deleted only on a user's request. Its usage is reported, and limited if the file system supports
//! it ([`quota`]).
//!
//! A process's runner holds a volume's lock until all processes of the run have exited. For a container the agent holds it, and
//! takes it again after a restart. An in-place restore holds it while it swaps the volumes. A backup takes no lock.

pub mod access;
pub(crate) mod last_use;
pub mod mounts;
pub(crate) mod ownership;
pub(crate) mod presence;
pub(crate) mod quota;
pub mod seed;
pub mod single_file;
pub(crate) mod trash;

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown, fchown};
use std::path::{Path, PathBuf};

use optimus_common::Name;
use optimus_common::protocol::{
    DesiredAlloc, ONE_OFF_SLOT, RELEASE_SLOT, VolumeDeleteRequest, VolumeUsage,
};
pub use optimus_common::spec::volume_variable as variable_name;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::units::Bytes;
use optimus_host::safe_tar::ConfinedDir;

use crate::data_dir::VOLUMES;

/// Prefix of directories that hold the pre-restore contents of volumes. Volume names cannot contain a dot.
pub const PRE_RESTORE_PREFIX: &str = ".before-";
/// The directory of a container in which the volumes of single files are mounted.
const FILE_VOLUMES_DIR: &str = "/.optimus-volumes";
/// Minimum granularity of reported usage.
const STEP_MIN: u64 = 64 << 10;

/// A volume as used by one allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllocVolume {
    pub name: String,
    /// Path on the node.
    pub dir: PathBuf,
    /// Mount path inside the workload, which may be relative to a process's working directory. If `None`, the workload
    /// uses `dir`.
    pub target: Option<PathBuf>,
    /// The path of the [single file](single_file) that the volume keeps. It then differs from `target`.
    pub file: Option<PathBuf>,
}

impl AllocVolume {
    /// Returns the name under which the volume holds its single file.
    pub fn file_name(&self) -> Option<&std::ffi::OsStr> {
        self.file.as_ref()?.file_name()
    }

    /// Returns the environment variable that gives the workload the volume's path.
    pub fn variable(&self) -> (String, String) {
        (
            variable_name(&self.name),
            self.target
                .as_ref()
                .unwrap_or(&self.dir)
                .display()
                .to_string(),
        )
    }
}

/// Returns the volumes of an allocation under `volumes_dir`. Creates nothing.
pub fn for_alloc(
    volumes_dir: &Path,
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
) -> Vec<AllocVolume> {
    let placement = &spec.placement;
    let target = |name: &str| {
        placement
            .mounts
            .iter()
            .find(|mount| mount.volume.as_str() == name)
            .map(|mount| PathBuf::from(&mount.path))
    };
    let to_volume = |name: &Name| AllocVolume {
        name: name.to_string(),
        dir: volume_dir(
            volumes_dir,
            &alloc.key.project,
            &alloc.key.environment,
            name,
        ),
        target: match placement.file_mounts.contains(name) {
            true => spec
                .container()
                .map(|_| Path::new(FILE_VOLUMES_DIR).join(name.as_str())),
            false => target(name.as_str()),
        },
        file: target(name.as_str()).filter(|_| placement.file_mounts.contains(name)),
    };
    placement.volumes.iter().map(to_volume).collect()
}

/// Returns a volume's directory. Names contain no slash or dot, so it cannot escape its environment's directory.
fn volume_dir(volumes_dir: &Path, project: &Name, environment: &Name, name: &Name) -> PathBuf {
    environment_dir(volumes_dir, project, environment).join(name.as_str())
}

/// Returns the directory that holds the volumes of an environment.
pub fn environment_dir(volumes_dir: &Path, project: &Name, environment: &Name) -> PathBuf {
    volumes_dir
        .join(project.as_str())
        .join(environment.as_str())
}

/// Deletes a volume and its pre-restore contents. Deletes nothing if a run holds it exclusively, or if some of its data
/// is behind a mount or a symlink. Blocking.
pub fn erase(volumes_dir: &Path, volume: &VolumeDeleteRequest) -> io::Result<()> {
    let VolumeDeleteRequest {
        project,
        environment,
        name,
    } = volume;
    let dir = volume_dir(volumes_dir, project, environment, name);
    let record = last_use::path(volumes_dir, project, environment, name);
    let forget = || presence::forget(&record);
    let Some(env_dir) = dir.parent().filter(|env_dir| env_dir.exists()) else {
        return forget();
    };
    let is_pre_restore = |entry: &fs::DirEntry| {
        entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(PRE_RESTORE_PREFIX.as_bytes())
    };
    let pre_restore_dirs = fs::read_dir(env_dir)?.flatten().filter(is_pre_restore);
    let mut paths: Vec<PathBuf> = pre_restore_dirs
        .map(|entry| entry.path().join(name.as_str()))
        .collect();
    paths.push(dir.clone());
    for path in &paths {
        mounts::check_self_contained(path)?;
    }
    paths.retain(|candidate| candidate.exists());
    if paths.is_empty() {
        return forget();
    }
    let _lock = optimus_runner::acquire_locks(&[dir.with_extension("lock")])?;
    forget()?;
    trash::delete(env_dir, &paths, trash::WAIT_MAX)
}

/// Returns the lock files that a run holds for its exclusive volumes. The next run thus starts only when the previous
/// one is gone, whatever servers and agents believe. Volume names contain no dot, so these cannot collide with a
/// volume.
pub fn locks(volumes_dir: &Path, alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Vec<PathBuf> {
    for_alloc(volumes_dir, alloc, spec)
        .into_iter()
        .filter(|volume| is_sole_user(volume, alloc, spec))
        .map(|volume| volume.dir.with_extension("lock"))
        .collect()
}

/// Returns whether no other run can have the volume's files open. Commands may run beside a replica.
pub fn is_alone(volume: &AllocVolume, alloc: &DesiredAlloc, spec: &WorkloadSpec) -> bool {
    let is_command = matches!(alloc.index, ONE_OFF_SLOT | RELEASE_SLOT);
    !is_command && is_sole_user(volume, alloc, spec)
}

fn is_sole_user(volume: &AllocVolume, alloc: &DesiredAlloc, spec: &WorkloadSpec) -> bool {
    if spec.kind == Kind::Job && alloc.index != ONE_OFF_SLOT {
        return false; // jobs run beside the volume's holder
    }
    let mut shared = spec.placement.shared.iter();
    shared.all(|name| name.as_str() != volume.name)
}

/// Creates a volume for a process if it is missing, and sets its owner.
pub fn prepare(dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    create_parent(dir)?;
    create_owned(dir, owner)
}

/// Creates the directory of a volume's environment.
pub fn create_parent(dir: &Path) -> io::Result<()> {
    dir.parent().map_or(Ok(()), create_environment_dir)
}

/// Creates the directory of an environment's volumes, which is closed until a process [needs it](access).
pub fn create_environment_dir(dir: &Path) -> io::Result<()> {
    for (depth, mode) in [(1, 0o711), (0, 0o700)] {
        if let Some(ancestor) = dir.ancestors().nth(depth) {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(mode)
                .create(ancestor)?;
        }
    }
    Ok(())
}

/// Creates a volume's directory in an existing parent if it is missing, and sets its owner.
pub fn create_owned(dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        made => made?,
    }
    let meta = fs::metadata(dir)?;
    let Some((uid, gid)) = owner.filter(|owner| *owner != (meta.uid(), meta.gid())) else {
        return Ok(());
    };
    // The volume was restored for another workload, or its workload's user changed, so transfer the old owner's files.
    if meta.uid() != 0 {
        ConfinedDir::open(dir)?.walk(|file, _| {
            match rustix::fs::fstat(file)?.st_uid == meta.uid() {
                true => fchown(file, Some(uid), Some(gid)),
                false => Ok(()),
            }
        })?;
    }
    chown(dir, Some(uid), Some(gid))
}

/// Measures an allocation's volumes and reapplies their quotas. Returns the usage of each, and the first that is nearly
/// full. Blocking: walks the files unless the kernel tracks usage.
pub fn measure(
    allocs_dir: &Path,
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
) -> (Vec<VolumeUsage>, Option<VolumeUsage>) {
    let mut usages = Vec::new();
    let mut nearly_full = None;
    for (name, used) in spec.placement.volumes.iter().zip(for_alloc(
        &allocs_dir.with_file_name(VOLUMES),
        alloc,
        spec,
    )) {
        let size = spec.placement.sizes.get(name).copied();
        let quota_usage = quota::apply(&used.dir, size).unwrap_or_else(|error| {
            tracing::warn!(volume = %name, %error, "failed to apply a volume's size limit");
            None
        });
        let Some(bytes) = quota_usage.or_else(|| {
            ConfinedDir::open(&used.dir)
                .and_then(|dir| dir.disk_usage(Path::new(".")))
                .ok()
                .map(Bytes)
        }) else {
            continue; // not created yet
        };
        let usage = VolumeUsage {
            name: name.clone(),
            used: round_usage(bytes),
            size,
            enforced: size.is_some() && quota_usage.is_some(),
        };
        if size.is_some_and(|size| bytes.0 / 9 >= size.0 / 10) {
            nearly_full.get_or_insert_with(|| usage.clone());
        }
        usages.push(usage);
    }
    (usages, nearly_full)
}

/// Rounds up in steps of at most an eighth of the value.
fn round_usage(Bytes(bytes): Bytes) -> Bytes {
    let step = (bytes.next_power_of_two() / 16).max(STEP_MIN);
    Bytes(bytes.div_ceil(step) * step)
}

/// Creates the mount point for a volume if it is missing.
pub fn create_mount_dir(target: &Path) -> io::Result<()> {
    match fs::metadata(target) {
        Ok(meta) if meta.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::NotADirectory,
            "not a directory",
        )),
        Err(_) => fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(target),
    }
}

/// Creates the mount point for a file if it is missing.
pub fn create_mount_file(target: &Path) -> io::Result<()> {
    match fs::metadata(target) {
        Ok(meta) if meta.is_file() => Ok(()),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::IsADirectory,
            "not a regular file",
        )),
        Err(_) => {
            if let Some(parent_dir) = target.parent() {
                create_mount_dir(parent_dir)?;
            }
            fs::File::create_new(target).map(drop)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec};

    use super::*;

    #[test]
    fn usage_is_rounded_and_nearly_full_volume_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let mut spec = spec(&["true"]);
        spec.placement.volumes = vec!["data".parse().unwrap()];
        let dir = root.path().join("volumes/p/dev/data");
        let usage =
            |spec: &WorkloadSpec| measure(&root.path().join("allocs"), &desired(1, spec), spec);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("file"), vec![1; 950 << 10]).unwrap();
        let (all, full) = usage(&spec);
        assert!(
            full.is_none() && all.len() == 1 && (950 << 10..=1 << 20).contains(&all[0].used.0),
            "{all:?}"
        );
        spec.placement
            .sizes
            .insert("data".parse().unwrap(), Bytes::mib(1));
        assert_eq!(usage(&spec).1.unwrap().size, Some(Bytes::mib(1)));
        spec.placement
            .sizes
            .insert("data".parse().unwrap(), Bytes::mib(2));
        assert_eq!(usage(&spec).1, None);
        assert_eq!(
            (
                round_usage(Bytes(0)),
                round_usage(Bytes(1)),
                round_usage(Bytes::mib(33))
            ),
            (Bytes(0), Bytes(64 << 10), Bytes::mib(36))
        );
    }

    #[test]
    fn erase_removes_pre_restore_copies_but_no_other_volume() {
        let root = tempfile::tempdir().unwrap();
        let name = |text: &str| text.parse::<Name>().unwrap();
        let erase = || {
            erase(
                root.path(),
                &VolumeDeleteRequest {
                    project: name("p"),
                    environment: name("dev"),
                    name: name("data"),
                },
            )
        };
        erase().unwrap();
        let all = [
            "data",
            ".before-db.1/data",
            ".before-db.1.undone/data",
            "data-2",
            ".before-db.1/cache",
            "cache/data",
        ];
        let existing = || all.map(|dir| root.path().join("p/dev").join(dir).exists());
        for dir in all {
            fs::create_dir_all(root.path().join("p/dev").join(dir)).unwrap();
        }
        erase().unwrap();
        assert_eq!(existing(), [false, false, false, true, true, true]);
        erase().unwrap();
    }

    #[test]
    fn volume_is_scoped_to_environment_and_keeps_its_data() {
        let root = tempfile::tempdir().unwrap();
        let mut spec = spec(&["true"]);
        spec.placement.volumes = vec!["shop-data".parse().unwrap(), "cache".parse().unwrap()];
        spec.placement.mounts = vec![optimus_common::spec::VolumeMount {
            volume: "shop-data".parse().unwrap(),
            path: "/data".into(),
        }];
        let mounted = for_alloc(root.path(), &desired(1, &spec), &spec);
        assert_eq!(mounted[0].dir, root.path().join("p/dev/shop-data"));
        assert_eq!(
            mounted[0].variable(),
            ("OPTIMUS_VOLUME_SHOP_DATA".to_owned(), "/data".to_owned())
        );
        assert_eq!(
            mounted[1].variable().1,
            root.path().join("p/dev/cache").display().to_string()
        );
        let locks = |spec: &WorkloadSpec| locks(root.path(), &desired(1, spec), spec);
        assert_eq!(
            locks(&spec),
            ["shop-data", "cache"].map(|name| root.path().join(format!("p/dev/{name}.lock")))
        );
        assert_eq!(
            locks(&WorkloadSpec {
                kind: Kind::Job,
                ..spec.clone()
            }),
            Vec::<PathBuf>::new()
        );
        let mut sharing = spec.clone();
        sharing.placement.shared = vec!["cache".parse().unwrap()];
        assert_eq!(locks(&sharing), [root.path().join("p/dev/shop-data.lock")]);
        prepare(&mounted[0].dir, None).unwrap();
        fs::write(mounted[0].dir.join("kept"), "x").unwrap();
        prepare(&mounted[0].dir, None).unwrap();
        assert_eq!(fs::read(mounted[0].dir.join("kept")).unwrap(), b"x");
        assert_eq!(fs::metadata(&mounted[0].dir).unwrap().mode() & 0o777, 0o700);
        let (all, full) = measure(&root.path().join("allocs"), &desired(1, &spec), &spec);
        assert!(
            all.is_empty() && full.is_none(),
            "volumes outside the data directory must not be measured"
        );
        let file = root.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(create_mount_dir(&file).is_err() && prepare(&file, None).is_err());
    }
}
