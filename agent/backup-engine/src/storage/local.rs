//! Repository storage in a local directory, in restic's layout.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use optimus_common::time::{Span, Timestamp};
use rustic_core::Id;

use super::{Kind, Storage, WalFile, wal_files};

/// Marks the names of temporary files. restic uses the same marker.
const TEMP_MARKER: &str = "-tmp-";
/// Trash directory for removed snapshots, each under its original path. restic ignores it.
const TRASH_DIR: &str = "removed";
/// Same retention as for the data that only those snapshots needed. To restore one, move it back and run `restic repair
/// index`.
const TRASH_RETENTION: Span = Span::secs(7 * 24 * 3600);

#[derive(Debug)]
pub struct LocalStorage {
    root: PathBuf,
    keeps_removed: bool,
    /// Counter that gives concurrent writes distinct temporary names.
    writes: AtomicU64,
}

impl LocalStorage {
    pub fn new(root: impl Into<PathBuf>) -> Self {
        LocalStorage {
            root: root.into(),
            keeps_removed: false,
            writes: AtomicU64::new(0),
        }
    }

    /// Opens a repository hosted for other nodes. Removed files stay in the trash for a while.
    pub fn with_trash(root: impl Into<PathBuf>) -> Self {
        LocalStorage {
            keeps_removed: true,
            ..LocalStorage::new(root)
        }
    }

    fn path(&self, kind: Kind, id: &Id) -> PathBuf {
        self.root.join(kind.path(id))
    }

    /// Returns the directory of a WAL archive.
    fn wal_dir(&self, name: &str) -> PathBuf {
        self.root.join("wal").join(name)
    }

    /// Removes a file, or moves it to the trash if that is enabled.
    fn remove_or_trash(&self, path: &Path) -> io::Result<()> {
        if !self.keeps_removed {
            return fs::remove_file(path);
        }
        let trash = self
            .root
            .join(TRASH_DIR)
            .join(path.strip_prefix(&self.root).map_err(io::Error::other)?);
        make_dir(trash.parent().unwrap_or(&self.root))?;
        fs::rename(path, trash)
    }

    fn create_in(&self, dir: &Path, kind: Kind, name: &Path) -> io::Result<File> {
        let create = || {
            OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(name)
        };
        match create() {
            // restic creates all 256 directories up front. Here they are created on demand.
            Err(error) if error.kind() == io::ErrorKind::NotFound && kind == Kind::Pack => {
                make_dir(dir)?;
                File::open(self.root.join("data"))?.sync_all()?;
                create()
            }
            created => created,
        }
    }

    fn write_new(&self, kind: Kind, path: &Path, content: Vec<Bytes>) -> io::Result<()> {
        let dir = path.parent().unwrap_or(&self.root);
        let number = self.writes.fetch_add(1, Ordering::Relaxed);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let temp = dir.join(format!(
            "{name}{TEMP_MARKER}{}-{number}",
            std::process::id()
        ));
        let write = || {
            let mut file = self.create_in(dir, kind, &temp)?;
            for chunk in content {
                file.write_all(&chunk)?;
            }
            file.sync_all()?;
            link_into_place(&temp, path)
        };
        let written = write();
        let removed = match fs::remove_file(&temp) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
        match written {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match kind {
                Kind::Config => Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "a repository already exists",
                )),
                _ => Ok(()),
            },
            Err(error) => Err(error),
            Ok(()) => removed.and_then(|()| File::open(dir)?.sync_all()),
        }
    }
}

/// Gives a temporary file its final name. Uses a hard link, because a rename would replace an existing file.
pub(super) fn link_into_place(temp: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(temp, path) {
        // Some file systems do not support hard links.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
            ) =>
        {
            if path.try_exists()? {
                Err(io::ErrorKind::AlreadyExists.into())
            } else {
                fs::rename(temp, path)
            }
        }
        linked => linked,
    }
}

fn make_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Removes expired files from the trash. A file's ctime is the time it was moved there.
fn purge_trash(trash: &Path, now: Timestamp) -> io::Result<()> {
    for entry in fs::read_dir(trash)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        let since = Timestamp(
            u64::try_from(meta.ctime())
                .unwrap_or(0)
                .saturating_mul(1000),
        );
        if meta.is_dir() {
            purge_trash(&entry.path(), now)?;
        } else if now.since(since) > TRASH_RETENTION {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Adds the path to an I/O error, which the OS omits.
fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let path = path.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// Lists a directory's files by ID, skipping temporary and foreign files.
fn list_dir(dir: &Path, found: &mut Vec<(Id, u64)>) -> io::Result<()> {
    for entry in fs::read_dir(dir).map_err(with_path(dir))? {
        let entry = entry.map_err(with_path(dir))?;
        let Some(id) = entry
            .file_name()
            .to_str()
            .filter(|name| name.len() == 64)
            .and_then(|name| name.parse::<Id>().ok())
        else {
            continue;
        };
        match entry.metadata() {
            Ok(meta) => found.push((id, meta.len())),
            // Locks may be removed at any time.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(with_path(&entry.path())(error)),
        }
    }
    Ok(())
}

impl Storage for LocalStorage {
    fn location(&self) -> String {
        self.root.display().to_string()
    }

    fn create(&self) -> io::Result<()> {
        for dir in ["data", "index", "keys", "locks", "snapshots"] {
            let dir = self.root.join(dir);
            make_dir(&dir).map_err(with_path(&dir))?;
        }
        Ok(())
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        let mut found = Vec::new();
        match kind {
            Kind::Config => match fs::metadata(self.root.join("config")) {
                Ok(meta) => found.push((Id::default(), meta.len())),
                // A missing directory means that there is no repository. Any other error leaves that unknown.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(with_path(&self.root)(error)),
            },
            Kind::Pack => {
                let data = self.root.join("data");
                for entry in fs::read_dir(&data).map_err(with_path(&data))? {
                    let entry = entry.map_err(with_path(&data))?;
                    if entry
                        .file_type()
                        .map_err(with_path(&entry.path()))?
                        .is_dir()
                    {
                        list_dir(&entry.path(), &mut found)?;
                    }
                }
            }
            _ => list_dir(&self.root.join(kind.dir()), &mut found)?,
        }
        Ok(found)
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        let path = self.path(kind, id);
        Ok(fs::read(&path).map_err(with_path(&path))?.into())
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        let path = self.path(kind, id);
        let read = || {
            let file = File::open(&path)?;
            // The length comes from an index, which may be damaged.
            if file.metadata()?.len() < offset.saturating_add(length as u64) {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the file is truncated",
                ));
            }
            let mut part = vec![0; length];
            file.read_exact_at(&mut part, offset)?;
            Ok(part.into())
        };
        read().map_err(with_path(&path))
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        let path = self.path(kind, id);
        self.write_new(kind, &path, content)
            .map_err(with_path(&path))
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        let path = self.path(kind, id);
        // Data needs no trash: it is removed only after being unneeded for the same period.
        let removed = if matches!(kind, Kind::Snapshot | Kind::Key) {
            self.remove_or_trash(&path)
        } else {
            fs::remove_file(&path)
        };
        match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(with_path(&path)),
        }
    }

    fn sweep(&self) -> io::Result<()> {
        let now = Span::from(
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default(),
        );
        let trash = self.root.join(TRASH_DIR);
        match purge_trash(&trash, Timestamp(now.0)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(with_path(&trash)(error));
            }
            _ => {}
        }
        for archive_dir in fs::read_dir(self.root.join("wal"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let _ = wal_files::sweep(&archive_dir.path(), Timestamp(now.0)); // a failure must not stop the prune
        }
        let data = self.root.join("data");
        let mut dirs = vec![
            self.root.clone(),
            self.root.join("index"),
            self.root.join("snapshots"),
            self.root.join("keys"),
        ];
        for entry in fs::read_dir(&data).map_err(with_path(&data))? {
            dirs.push(entry.map_err(with_path(&data))?.path());
        }
        for dir in dirs.iter().filter(|dir| dir.is_dir()) {
            for entry in fs::read_dir(dir).map_err(with_path(dir))? {
                let entry = entry.map_err(with_path(dir))?;
                if entry.file_name().to_string_lossy().contains(TEMP_MARKER) {
                    fs::remove_file(entry.path()).map_err(with_path(&entry.path()))?;
                }
            }
        }
        Ok(())
    }

    fn min_retention(&self) -> Span {
        if self.keeps_removed {
            TRASH_RETENTION
        } else {
            Span(0)
        }
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        let dir = self.wal_dir(name);
        wal_files::list(&dir).map_err(with_path(&dir))
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        let path = self.wal_dir(name).join(&file.path);
        Ok(fs::read(&path).map_err(with_path(&path))?.into())
    }

    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        let dir = self.wal_dir(name);
        wal_files::put(&dir, file, &content).map_err(with_path(&dir))
    }

    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()> {
        let path = self.wal_dir(name).join(&file.path);
        match self.remove_or_trash(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(with_path(&path)),
        }
    }
}
