//! Writes the files of a recovery into a data directory.
//!
//! This process writes as root, and the workload controls the data. No symlink is followed, and each new file gets the
//! owner of the directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, lchown};
use std::path::Path;

use super::ArchivedFile;
use super::data_dir::{NEW_TABLESPACES, RECOVERY_SIGNAL};
use super::recovery_settings::{self, RECOVERY_SETTINGS, RESTORE_DIR, SETTINGS};

pub(super) struct RecoveryFiles<'a> {
    data: &'a Path,
    meta: fs::Metadata,
}

impl<'a> RecoveryFiles<'a> {
    pub fn open(data: &'a Path) -> io::Result<Self> {
        let meta = fs::metadata(data)?;
        Ok(RecoveryFiles { data, meta })
    }

    fn chown(&self, name: &str) -> io::Result<()> {
        // Only root can change the owner.
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let (uid, gid) = (self.meta.uid(), self.meta.gid());
        lchown(self.data.join(name), Some(uid), Some(gid))
    }

    pub fn create(&self, name: &str) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(self.data.join(name))?;
        self.chown(name).map(|()| file)
    }

    pub fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.data.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Replaces the directory from which the recovery takes its files with an empty one.
    pub fn reset(&self) -> io::Result<()> {
        let dir = self.data.join(RESTORE_DIR);
        match optimus_host::tree::remove(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => DirBuilder::new().mode(0o700).create(&dir)?,
        }
        self.chown(RESTORE_DIR)
    }

    /// Marks archived segments as done. The server would otherwise archive them again, the last one in a shorter version.
    pub fn mark_archived(&self, files: &[ArchivedFile]) -> io::Result<()> {
        let status = "pg_wal/archive_status";
        for dir in ["pg_wal", status].map(|dir| self.data.join(dir)) {
            if dir.is_symlink() {
                return Err(io::Error::other(format!("{} is a symlink", dir.display())));
            }
        }
        let names = files.iter().map(|file| &file.name);
        for name in names.filter(|name| self.data.join("pg_wal").join(name).exists()) {
            let done = format!("{status}/{name}.done");
            self.remove(&format!("{status}/{name}.ready"))?;
            self.remove(&done)?;
            self.create(&done)?;
        }
        Ok(())
    }

    /// Makes the server recover with these settings on its next start. See [`NEW_TABLESPACES`] for `tablespaces`.
    pub fn request_recovery(&self, settings: &str, tablespaces: &[u8]) -> io::Result<()> {
        (self.create(RECOVERY_SETTINGS)?).write_all(settings.as_bytes())?;
        self.create(NEW_TABLESPACES)?.write_all(tablespaces)?;
        recovery_settings::include(self.data)?;
        self.chown(SETTINGS)?;
        if !self.data.join(RECOVERY_SIGNAL).exists() {
            self.create(RECOVERY_SIGNAL)?;
        }
        self.sync()
    }

    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(self.data)?)?)
    }
}
