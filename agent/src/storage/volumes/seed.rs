//! Creates a volume from a directory of a container image, with the same content, owners and modes, as Docker does, or
//! from a directory of an artifact. The files that the last replicas wrote at that path are laid over these.
//!
//! The volume is assembled beside its final place and then renamed, so it never appears half filled.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use optimus_common::AllocId;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;

use crate::storage::artifacts::{Owner, merge_tree};
use crate::storage::kept_files::seed::Written;

/// Prefix of staging directories. Volume names cannot contain a dot.
const STAGING_PREFIX: &str = ".seed-";
const SETUID: u32 = 0o4000;
const WORLD_WRITABLE: u32 = 0o002;

/// A volume that is being assembled. Its staging directory is deleted on drop. All methods block.
pub struct Seed {
    volume: PathBuf,
    staging: PathBuf,
    written: Written,
}

impl Seed {
    pub fn begin(volume: &Path, alloc: AllocId) -> io::Result<Seed> {
        let staging = volume.with_file_name(format!("{STAGING_PREFIX}{alloc}"));
        if staging.exists() {
            optimus_host::tree::remove(&staging)?; // left by an interrupted start
        }
        fs::DirBuilder::new().mode(0o700).create(&staging)?;
        let seed = Seed {
            volume: volume.to_owned(),
            staging,
            written: Written::default(),
        };
        fs::create_dir(seed.content())?;
        Ok(seed)
    }

    pub fn with_written(mut self, written: Written) -> Seed {
        self.written = written;
        self
    }

    /// The path to which the caller writes the image's directory, as a tar archive.
    pub fn archive(&self) -> PathBuf {
        self.staging.join("archive.tar")
    }

    fn content(&self) -> PathBuf {
        self.staging.join("content")
    }

    /// Creates the volume from the archive.
    pub fn finish(self) -> io::Result<()> {
        let open = || File::open(self.archive()).map(tar::Archive::new);
        let mut listing = open()?;
        let first = listing
            .entries()?
            .next()
            .ok_or_else(|| io::Error::other("the engine returned an empty archive"))??;
        let top = first.path()?.components().find_map(|part| {
            matches!(part, Component::Normal(_)).then(|| part.as_os_str().to_owned())
        });
        let mut archive = open()?;
        archive.set_preserve_permissions(true);
        archive.set_preserve_ownerships(rustix::process::geteuid().is_root());
        archive.set_mask(SETUID);
        archive.unpack(self.content())?;
        // The first entry is the directory itself. Podman calls it `/` if the image declares it as a volume.
        let Some(top) = top.map(|name| self.content().join(name)) else {
            let content = self.content();
            return self.publish(&content, 0o755);
        };
        let meta = fs::symlink_metadata(&top)?;
        if !meta.is_dir() {
            return Err(io::Error::new(
                io::ErrorKind::NotADirectory,
                "the mount path is not a directory in the image",
            ));
        }
        // Images make a user's directory world-writable so that any `user` can run them, but that user gets the volume anyway.
        let removed = if meta.uid() == 0 { 0 } else { WORLD_WRITABLE };
        self.publish(&top, meta.mode() & 0o7777 & !removed)
    }

    /// Creates the volume from a directory of an unpacked artifact, given for each layer that has it. Symlinks are
    /// copied as links.
    pub fn finish_copy(self, layers: &[PathBuf], owner: Option<Owner>) -> io::Result<()> {
        let copy = self.content().join("copy");
        fs::create_dir(&copy)?;
        for from in layers {
            merge_tree(from, &copy, owner)?;
        }
        self.publish(&copy, 0o700)
    }

    /// Creates an empty volume.
    pub fn finish_empty(self, mode: u32) -> io::Result<()> {
        let content = self.content();
        self.publish(&content, mode)
    }

    fn publish(mut self, dir: &Path, mode: u32) -> io::Result<()> {
        self.written.add_to(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        // After a power loss, the volume must not exist without the contents of its files.
        if fs::read_dir(dir)?.next().is_some() {
            rustix::fs::syncfs(File::open(dir)?)?;
        }
        match rustix::fs::renameat_with(CWD, dir, CWD, &self.volume, RenameFlags::NOREPLACE) {
            Ok(()) => {}
            // Another replica that shares the volume created it first.
            Err(Errno::EXIST) => return Ok(()),
            // NFS and older versions of ZFS lack the flag.
            Err(Errno::INVAL) if self.volume.exists() => return Ok(()),
            Err(Errno::INVAL) => fs::rename(dir, &self.volume)?,
            Err(error) => return Err(error.into()),
        }
        if let Err(error) = self.written.forget() {
            tracing::warn!(volume = %self.volume.display(), %error, "failed to delete the kept files that a volume has taken");
        }
        Ok(())
    }
}

impl Drop for Seed {
    fn drop(&mut self) {
        if let Err(error) = optimus_host::tree::remove(&self.staging) {
            tracing::warn!(path = %self.staging.display(), %error, "failed to delete the staging directory of a volume");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn seed_from(volume: &Path, source: &Path) -> io::Result<()> {
        let seed = Seed::begin(volume, AllocId(uuid::Uuid::from_u128(1)))?;
        let mut archive = tar::Builder::new(File::create(seed.archive())?);
        archive.follow_symlinks(false);
        archive.append_path_with_name(source, "html")?;
        if !source.is_symlink() {
            archive.append_path_with_name(source.join("index"), "html/index")?;
        }
        archive.into_inner()?;
        seed.finish()
    }

    #[test]
    fn interrupted_copy_leaves_no_volume_and_an_empty_volume_is_kept() {
        let source = tempfile::tempdir().unwrap();
        let volumes = tempfile::tempdir().unwrap();
        let volume = volumes.path().join("data");
        let begin = || Seed::begin(&volume, AllocId(uuid::Uuid::from_u128(1))).unwrap();
        fs::write(source.path().join("logo"), "x").unwrap();
        std::os::unix::fs::symlink(volumes.path(), source.path().join("link")).unwrap();

        let killed = std::mem::ManuallyDrop::new(begin());
        crate::storage::artifacts::copy_tree(source.path(), &killed.content().join("copy"), None)
            .unwrap();
        assert!(!volume.exists());
        begin().finish_copy(&[source.path().into()], None).unwrap();
        assert!(volume.join("logo").is_file() && volume.join("link").is_symlink());

        optimus_host::tree::remove_contents(&volume).unwrap();
        begin().finish_copy(&[source.path().into()], None).unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 0);
        assert_eq!(fs::read_dir(volumes.path()).unwrap().count(), 1);
    }

    #[test]
    fn volume_is_created_once_and_only_from_a_directory() {
        let image = tempfile::tempdir().unwrap();
        let volumes = tempfile::tempdir().unwrap();
        let volume = volumes.path().join("data");
        fs::set_permissions(image.path(), fs::Permissions::from_mode(0o750)).unwrap();
        for content in ["first", "second"] {
            fs::write(image.path().join("index"), content).unwrap();
            fs::set_permissions(
                image.path().join("index"),
                fs::Permissions::from_mode(0o4755),
            )
            .unwrap();
            seed_from(&volume, image.path()).unwrap();
            assert_eq!(fs::read_to_string(volume.join("index")).unwrap(), "first");
        }
        assert_eq!(
            [volume.clone(), volume.join("index")]
                .map(|path| fs::metadata(path).unwrap().mode() & 0o7777),
            [0o750, 0o755]
        );
        std::os::unix::fs::symlink(image.path(), image.path().join("link")).unwrap();
        assert!(seed_from(&volumes.path().join("other"), &image.path().join("link")).is_err());
        assert_eq!(
            fs::read_dir(volumes.path()).unwrap().count(),
            1,
            "no staging directory must remain"
        );
    }
}
