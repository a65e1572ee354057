//! Stores the config files of allocations on a tmpfs: `<tmpfs>/<owner>.files/<alloc>/<attempt>/<name>`.
//!
//! The agent owns the directories, so no workload can plant a symlink where a file will be written. Each file is owned
//! by the user that reads it. The files disappear when their run ends or the host reboots.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use optimus_common::AllocId;
use optimus_common::spec::OnChange;
use zeroize::Zeroizing;

/// Usual tmpfs mount points. The first that is a writable tmpfs is used.
const CANDIDATES: [&str; 2] = ["/run", "/dev/shm"];
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
/// Maximum number of directories examined in the startup sweep. Far more than ever exist.
const DIRS_MAX: usize = 100_000;

/// The tmpfs directory for this agent's files, or the reason there is none. The directory exists only while it has
/// files.
#[derive(Debug, Clone)]
pub struct TmpfsRoot(Result<PathBuf, String>);

/// One rendered config file.
#[derive(Clone)]
pub struct RenderedFile {
    /// Relative path, which may include a subdirectory: `identity/vault`.
    pub name: String,
    /// Path at which the file is bind-mounted for the workload, if any.
    pub at: Option<PathBuf>,
    pub on_change: OnChange,
    pub bytes: Zeroizing<Vec<u8>>,
    /// Environment variables that the file defines for the process.
    pub variables: Vec<(String, Zeroizing<String>)>,
    /// Environment variables that are set to the file's path.
    pub path_variables: Vec<String>,
}

impl fmt::Debug for RenderedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File")
            .field("name", &self.name)
            .field("at", &self.at)
            .finish_non_exhaustive()
    }
}

/// The rendered files of one run, not yet written.
#[derive(Debug, Clone)]
pub struct RenderedFiles {
    pub dir: PathBuf,
    pub files: Vec<RenderedFile>,
}

/// The user that may read the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileReader {
    /// The agent's own user.
    Agent,
    User {
        uid: u32,
        gid: u32,
    },
    /// Any user inside the container. On the host, the parent directory keeps other users out.
    Container,
}

impl TmpfsRoot {
    pub fn find(owner: &str) -> Self {
        let is_memory = |path: &&&str| {
            let kind = rustix::fs::statfs(**path).map(|found| found.f_type);
            let writable = rustix::fs::access(**path, rustix::fs::Access::WRITE_OK).is_ok();
            matches!(kind, Ok(TMPFS | RAMFS)) && writable
        };
        let found = CANDIDATES
            .iter()
            .find(is_memory)
            .map(|path| Path::new(path).join(format!("{owner}.files")));
        TmpfsRoot(found.ok_or_else(|| {
            format!(
                "neither {} is a tmpfs that the agent can write to",
                CANDIDATES.join(" nor ")
            )
        }))
    }

    /// Removes all files of an agent, on whichever tmpfs its user could write to. Blocking.
    pub fn remove_everywhere(owner: &str) {
        CANDIDATES
            .iter()
            .for_each(|path| remove(&Path::new(path).join(format!("{owner}.files"))));
    }

    /// Returns the directory for the files of a run.
    ///
    /// # Errors
    /// Fails if no writable tmpfs is available.
    pub fn dir(&self, alloc: AllocId, attempt: u32) -> Result<PathBuf, String> {
        self.0
            .as_ref()
            .map(|root| root.join(alloc.to_string()).join(attempt.to_string()))
            .map_err(Clone::clone)
    }

    /// Creates a directory for small agent files that must be writable even when the disk is full. The next agent
    /// removes any leftovers.
    ///
    /// # Errors
    /// Fails if no writable tmpfs is available, or another user owns the directory.
    pub fn scratch_dir(&self, name: &str) -> io::Result<PathBuf> {
        let root = self
            .0
            .as_ref()
            .map_err(|why| io::Error::other(why.as_str()))?;
        make_dir(root, 0o711)?;
        let dir = root.join(name);
        make_dir(&dir, 0o700)?;
        Ok(dir)
    }

    /// Removes the files of a run. Blocking.
    pub fn remove(&self, alloc: AllocId, attempt: u32) {
        let Ok(dir) = self.dir(alloc, attempt) else {
            return;
        };
        remove(&dir);
        for parent_dir in dir.ancestors().skip(1).take(2) {
            let _ = fs::remove_dir(parent_dir); // usually not empty
        }
    }

    /// Removes crash leftovers of allocations that are not in `keep`. Blocking.
    pub fn sweep(&self, keep: &BTreeSet<AllocId>) {
        let Ok(root) = &self.0 else { return };
        for entry in fs::read_dir(root)
            .into_iter()
            .flatten()
            .take(DIRS_MAX)
            .flatten()
        {
            if entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
                .is_none_or(|id| !keep.contains(&id))
            {
                remove(&entry.path());
            }
        }
        let _ = fs::remove_dir(root); // usually not empty
    }
}

fn remove(dir: &Path) {
    match optimus_host::tree::remove(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(dir = %dir.display(), %error, "failed to remove a replica's config files");
        }
        _ => {}
    }
}

/// Creates a directory, or verifies that the agent owns the existing one, and sets its mode.
fn make_dir(dir: &Path, mode: u32) -> io::Result<()> {
    match DirBuilder::new().mode(mode).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // `/dev/shm` is world-writable, so another user may have created the path first.
    let meta = fs::symlink_metadata(dir)?;
    if !meta.is_dir() || meta.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other(format!(
            "{} is not a directory owned by the agent",
            dir.display()
        )));
    }
    fs::set_permissions(dir, Permissions::from_mode(mode)) // the umask may have cleared bits
}

impl RenderedFiles {
    /// Returns the environment for a process that sees the files in `dir`: the variables they define, and their paths.
    pub fn variables(&self, dir: &Path) -> BTreeMap<String, String> {
        let mut env = BTreeMap::from([("OPTIMUS_FILES".to_owned(), dir.display().to_string())]);
        for RenderedFile {
            name,
            variables,
            path_variables: path_vars,
            ..
        } in &self.files
        {
            env.extend(
                variables
                    .iter()
                    .map(|(name, value)| (name.clone(), String::clone(value))),
            );
            env.extend(
                path_vars
                    .iter()
                    .map(|variable| (variable.clone(), dir.join(name).display().to_string())),
            );
        }
        env
    }

    /// Writes the files for a run that is about to start, and removes those of the allocation's earlier runs. Blocking.
    ///
    /// # Errors
    /// Fails if, for example, the tmpfs is full.
    pub fn write(&self, reader: FileReader) -> io::Result<()> {
        let (Some(alloc_dir), Some(root)) =
            (self.dir.parent(), self.dir.parent().and_then(Path::parent))
        else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        make_dir(root, 0o711)?;
        optimus_host::tree::remove_if_exists(alloc_dir)?;
        make_dir(
            alloc_dir,
            if reader == FileReader::Container {
                0o700
            } else {
                0o711
            },
        )?;
        make_dir(&self.dir, 0o755)?;
        let (owner, mode) = match reader {
            FileReader::Agent => (None, 0o400),
            FileReader::User { uid, gid } => (Some((uid, gid)), 0o400),
            FileReader::Container => (None, 0o444),
        };
        self.files.iter().try_for_each(|file| {
            let path = self.dir.join(&file.name);
            if let Some(subdir) = path.parent().filter(|parent_dir| *parent_dir != self.dir) {
                make_dir(subdir, 0o755)?;
            }
            // A container can use a script as its entrypoint.
            let is_script =
                matches!(reader, FileReader::Container) && file.bytes.starts_with(b"#!");
            write_atomic(
                &path,
                &file.bytes,
                owner,
                if is_script { 0o555 } else { mode },
            )
        })
    }

    /// Updates the files of a running allocation, except those that require a restart. Returns the name and `on_change`
    /// action of each changed file. Blocking.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub fn refresh(&self) -> io::Result<Vec<(String, OnChange)>> {
        let mut changed = Vec::new();
        for file in &self.files {
            let path = self.dir.join(&file.name);
            match fs::read(&path).map(Zeroizing::new) {
                Ok(current) if current == file.bytes => continue,
                // The file was never written, because the run is simulated.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                current => drop(current?),
            }
            changed.push((file.name.clone(), file.on_change));
            if file.on_change == OnChange::Restart {
                continue;
            }
            let meta = fs::metadata(&path)?;
            let owner = (rustix::process::geteuid().is_root()).then_some((meta.uid(), meta.gid()));
            match file.at {
                None => write_atomic(&path, &file.bytes, owner, meta.mode() & 0o777)?,
                // Overwrite in place: a replacement file would not be visible through the bind mount.
                Some(_) => {
                    fs::set_permissions(&path, Permissions::from_mode(meta.mode() | 0o200))?;
                    let written = fs::write(&path, &file.bytes);
                    fs::set_permissions(&path, Permissions::from_mode(meta.mode()))?;
                    written?;
                }
            }
        }
        Ok(changed)
    }
}

/// Writes a file atomically, since the workload may read it at any time.
fn write_atomic(path: &Path, bytes: &[u8], owner: Option<(u32, u32)>, mode: u32) -> io::Result<()> {
    let temp_path = path.with_file_name(format!(
        ".{}.new",
        path.file_name().unwrap_or_default().to_string_lossy()
    ));
    let _ = fs::remove_file(&temp_path); // left by an interrupted write
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temp_path)?;
    file.write_all(bytes)?;
    if let Some((uid, gid)) = owner {
        fchown(&file, Some(uid), Some(gid))?;
    }
    file.set_permissions(Permissions::from_mode(mode))?;
    fs::rename(&temp_path, path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn file(name: &str, text: &str, on_change: OnChange, at: Option<&str>) -> RenderedFile {
        let bytes = Zeroizing::new(text.as_bytes().to_vec());
        RenderedFile {
            name: name.into(),
            at: at.map(PathBuf::from),
            on_change,
            bytes,
            variables: vec![],
            path_variables: vec![],
        }
    }

    #[test]
    fn files_are_private_and_updated_according_to_on_change() {
        let root = tempfile::tempdir().unwrap();
        let tmpfs = TmpfsRoot(Ok(root.path().join("optimus.files")));
        let id = AllocId(Uuid::from_u128(1));
        let other = AllocId(Uuid::from_u128(2));
        let rendered = |text: &str| RenderedFiles {
            dir: tmpfs.dir(id, 1).unwrap(),
            files: vec![
                file("anew", text, OnChange::Restart, None),
                file("key", text, OnChange::Hup, None),
                file("seen", text, OnChange::Nothing, Some("/etc/seen")),
                RenderedFile {
                    path_variables: vec!["TOKEN".into()],
                    ..file("identity/vault", text, OnChange::Nothing, None)
                },
            ],
        };
        rendered("one").write(FileReader::Agent).unwrap();
        let dir = tmpfs.dir(id, 1).unwrap();
        let read = |name: &str| fs::read_to_string(tmpfs.dir(id, 1).unwrap().join(name)).unwrap();
        assert_eq!(fs::metadata(dir.join("key")).unwrap().mode() & 0o777, 0o400);
        assert!(rendered("one").refresh().unwrap().is_empty());
        let inode = fs::metadata(dir.join("seen")).unwrap().ino();
        let changed: Vec<OnChange> = rendered("two")
            .refresh()
            .unwrap()
            .into_iter()
            .map(|(_, on_change)| on_change)
            .collect();
        assert_eq!(
            changed,
            [
                OnChange::Restart,
                OnChange::Hup,
                OnChange::Nothing,
                OnChange::Nothing
            ]
        );
        assert_eq!(
            [
                read("anew"),
                read("key"),
                read("seen"),
                read("identity/vault")
            ],
            ["one", "two", "two", "two"]
        );
        assert_eq!(
            rendered("two").variables(Path::new("/run/optimus"))["TOKEN"],
            "/run/optimus/identity/vault"
        );
        let mounted = fs::metadata(dir.join("seen")).unwrap();
        assert_eq!(
            (mounted.ino(), mounted.mode() & 0o777),
            (inode, 0o400),
            "a bind-mounted file must be updated in place"
        );
        // A new run removes the files of the previous run, and the end of the allocation removes everything.
        let next = RenderedFiles {
            dir: tmpfs.dir(id, 2).unwrap(),
            ..rendered("two")
        };
        next.write(FileReader::Agent).unwrap();
        assert!(!dir.exists());
        RenderedFiles {
            dir: tmpfs.dir(other, 1).unwrap(),
            ..rendered("two")
        }
        .write(FileReader::Container)
        .unwrap();
        tmpfs.sweep(&BTreeSet::from([id]));
        assert!(tmpfs.dir(id, 2).unwrap().exists() && !tmpfs.dir(other, 1).unwrap().exists());
        tmpfs.remove(id, 2);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn directory_owned_by_another_user_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", root.path().join("optimus.files")).unwrap();
        let tmpfs = TmpfsRoot(Ok(root.path().join("optimus.files")));
        let rendered = RenderedFiles {
            dir: tmpfs.dir(AllocId(Uuid::nil()), 1).unwrap(),
            files: vec![],
        };
        assert!(
            rendered
                .write(FileReader::Agent)
                .unwrap_err()
                .to_string()
                .contains("is not a directory owned by the agent")
        );
    }
}
