//! Reads and writes directory trees as tar archives, confined to a root directory handle.
//!
//! The owner of the files is untrusted: they may change the files concurrently and may have crafted the archive. So no
//! path is looked up twice. The kernel resolves each path beneath the handle (`openat2`), and never through a link that
//! an archive may have created.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, RawMode, Stat, Timespec, Timestamps, UTIME_OMIT,
};
use rustix::io::Errno;
use tar::{EntryType, Header};

use crate::lookup;

/// Maximum directory depth. Each level holds a file descriptor.
const DEPTH_MAX: usize = 128;
/// Maximum number of files, directories and links in one archive.
pub const ENTRIES_MAX: u64 = 1_000_000;
/// Maximum bytes to read from a file that reports a size of zero, such as those in `/proc`.
const UNSIZED_MAX: u64 = 1 << 20;

/// A directory that confines all lookups, like a chroot. Absolute paths and links resolve relative to it.
#[derive(Debug)]
pub struct ConfinedDir(OwnedFd);

impl ConfinedDir {
    pub fn open(dir: &Path) -> io::Result<Self> {
        Ok(ConfinedDir(rustix::fs::open(
            dir,
            lookup::HANDLE | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?))
    }

    /// Opens `path`. Symlinks resolve inside the root, and magic links such as `/proc/self/fd/N` are rejected.
    fn open_path(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        with_retries(|| lookup::in_root(self.0.as_fd(), path, flags | OFlags::CLOEXEC))
    }

    /// Returns the disk usage in bytes beneath `dir`, counting at most [`ENTRIES_MAX`] entries.
    pub fn disk_usage(&self, dir: &Path) -> io::Result<u64> {
        let mut remaining = ENTRIES_MAX;
        Ok(dir_disk_usage(
            &self.open_path(dir, OFlags::RDONLY | OFlags::DIRECTORY)?,
            0,
            &mut remaining,
        ))
    }

    /// Calls the visitor with a readable descriptor and an is-directory flag for each file and directory, up to
    /// [`ENTRIES_MAX`]. Links, mounts and entries that disappear are skipped. The visitor's first error ends the walk.
    pub fn walk(
        &self,
        mut visit: impl FnMut(BorrowedFd<'_>, bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut remaining = ENTRIES_MAX;
        walk_dir(
            &self.open_path(Path::new("."), OFlags::RDONLY | OFlags::DIRECTORY)?,
            0,
            &mut remaining,
            &mut visit,
        )
    }

    /// Opens a regular file for reading. Other file types are rejected, because reading a pipe could block forever.
    pub fn open_file(&self, path: &Path) -> io::Result<File> {
        let file = File::from(self.open_path(path, OFlags::RDONLY | OFlags::NONBLOCK)?);
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a regular file",
            ));
        }
        Ok(file)
    }

    /// Lists up to [`ENTRIES_MAX`] entries of a directory with their metadata, without opening them.
    #[cfg(target_os = "linux")]
    pub fn list(
        &self,
        dir: &Path,
    ) -> io::Result<impl Iterator<Item = (std::ffi::OsString, std::fs::Metadata)> + use<>> {
        use std::os::fd::AsRawFd;
        let dir = self.open_path(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let entries = std::fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()))?
            .take(ENTRIES_MAX as usize);
        // Skip entries that were deleted concurrently.
        Ok(entries
            .flatten()
            .filter_map(|entry| Some((entry.file_name(), entry.metadata().ok()?))))
    }

    /// Archives `path` under a single top-level entry named after its last component. If there is none (`.`), the name
    /// of the resolved directory is used.
    pub fn pack(&self, path: &Path, out: impl Write) -> io::Result<()> {
        let found = self.open_path(path, lookup::HANDLE)?;
        let real = || {
            lookup::path_of(found.as_fd())?
                .file_name()
                .map(PathBuf::from)
        };
        // As with `docker cp`, a path that ends in `/.` stands for the directory's contents.
        let top = match path.as_os_str().as_encoded_bytes().ends_with(b"/.") {
            true => PathBuf::from("."),
            false => path
                .file_name()
                .map(PathBuf::from)
                .or_else(real)
                .unwrap_or_else(|| PathBuf::from("root")),
        };
        let mut packer = Packer {
            tar: tar::Builder::new(out),
            entries: 0,
        };
        match kind(&rustix::fs::fstat(&found)?) {
            FileType::Directory => packer.directory(
                &self.open_path(path, OFlags::RDONLY | OFlags::DIRECTORY)?,
                &top,
                0,
            )?,
            FileType::RegularFile => packer.file(
                self.open_path(path, OFlags::RDONLY | OFlags::NONBLOCK)?,
                &top,
            )?,
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    "not a regular file or directory",
                ));
            }
        }
        packer.tar.into_inner()?.flush()
    }

    /// Unpacks an archive from [`ConfinedDir::pack`] into `path` if that is a directory, or else under the name `path`.
    /// Returns the number of entries.
    pub fn unpack(&self, path: &Path, archive: impl Read) -> io::Result<u64> {
        let (base, name) = match self.open_path(path, OFlags::RDONLY | OFlags::DIRECTORY) {
            Ok(dir) => (dir, None),
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let name = path
                    .file_name()
                    .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
                let parent = path
                    .parent()
                    .filter(|p| !p.as_os_str().is_empty())
                    .unwrap_or(Path::new("."));
                (
                    self.open_path(parent, OFlags::RDONLY | OFlags::DIRECTORY)?,
                    Some(name),
                )
            }
            Err(error) => return Err(error.into()),
        };
        let mut archive = tar::Archive::new(archive);
        let mut entries = 0;
        for entry in archive.entries()? {
            let mut entry = entry?;
            entries += 1;
            if entries > ENTRIES_MAX {
                return Err(invalid_data(format!("more than {ENTRIES_MAX} entries")));
            }
            let inner = destination_path(&entry.path()?, name)?;
            extract_entry(&base, &inner, &mut entry).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", inner.display()))
            })?;
        }
        // Drain the trailing padding so that the sender can finish.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(entries)
    }
}

/// A writer that passes its data to a closure in chunks. The closure returns false once the receiver is gone.
pub struct CallbackWriter<F> {
    pub chunk_max: usize,
    pub send: F,
}

impl<F: FnMut(Vec<u8>) -> bool> Write for CallbackWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(self.chunk_max)];
        if (self.send)(chunk.to_vec()) {
            Ok(chunk.len())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader that pulls chunks from a closure. An empty chunk marks the end, and `None` means the stream was truncated.
pub struct CallbackReader<F> {
    next_chunk: F,
    chunk: Vec<u8>,
    position: usize,
    ended: bool,
}

impl<F: FnMut() -> Option<Vec<u8>>> CallbackReader<F> {
    pub fn new(take: F) -> Self {
        CallbackReader {
            next_chunk: take,
            chunk: Vec::new(),
            position: 0,
            ended: false,
        }
    }
}

impl<F: FnMut() -> Option<Vec<u8>>> Read for CallbackReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.chunk.len() && !self.ended {
            let chunk = (self.next_chunk)().ok_or_else(|| {
                io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is truncated")
            })?;
            self.ended = chunk.is_empty();
            self.chunk = chunk;
            self.position = 0;
        }
        let n = buffer.len().min(self.chunk.len() - self.position);
        buffer[..n].copy_from_slice(&self.chunk[self.position..self.position + n]);
        self.position += n;
        Ok(n)
    }
}

fn invalid_data(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Retries on `EAGAIN`, which `openat2` returns if a rename or mount raced with the lookup, and on `EINTR`.
fn with_retries<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    for _ in 0..16 {
        match call() {
            Err(Errno::AGAIN | Errno::INTR) => {}
            result => return result,
        }
    }
    call()
}

fn dir_disk_usage(dir: &OwnedFd, depth: usize, remaining: &mut u64) -> u64 {
    let Ok(entries) = Dir::read_from(dir) else {
        return 0;
    };
    let mut bytes = 0;
    for entry in entries
        .filter_map(Result::ok)
        .filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
    {
        if *remaining == 0 {
            break;
        }
        *remaining -= 1;
        // An entry that was deleted concurrently counts as zero.
        let Ok(stat) = rustix::fs::statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) else {
            continue;
        };
        bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
        if kind(&stat) == FileType::Directory && depth < DEPTH_MAX {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            if let Ok(inner) = rustix::fs::openat(dir, entry.file_name(), flags, Mode::empty()) {
                bytes += dir_disk_usage(&inner, depth + 1, remaining);
            }
        }
    }
    bytes
}

fn walk_dir(
    dir: &OwnedFd,
    depth: usize,
    remaining: &mut u64,
    visit: &mut dyn FnMut(BorrowedFd<'_>, bool) -> io::Result<()>,
) -> io::Result<()> {
    let mount = crate::tree::mount_id(dir)?;
    for entry in Dir::read_from(dir)?
        .filter_map(Result::ok)
        .filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
    {
        if *remaining == 0 {
            break;
        }
        *remaining -= 1;
        let Ok(stat) = rustix::fs::statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) else {
            continue;
        };
        let is_dir = kind(&stat) == FileType::Directory;
        if !is_dir && kind(&stat) != FileType::RegularFile {
            continue;
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(inner) = rustix::fs::openat(dir, entry.file_name(), flags, Mode::empty()) else {
            continue;
        };
        if crate::tree::mount_id(&inner)? != mount {
            continue;
        }
        visit(inner.as_fd(), is_dir)?;
        if is_dir && depth < DEPTH_MAX {
            walk_dir(&inner, depth + 1, remaining, visit)?;
        }
    }
    Ok(())
}

fn kind(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

struct Packer<W: Write> {
    tar: tar::Builder<W>,
    entries: u64,
}

impl<W: Write> Packer<W> {
    fn header(&mut self, stat: &Stat, kind: EntryType, size: u64) -> io::Result<Header> {
        self.entries += 1;
        if self.entries > ENTRIES_MAX {
            return Err(invalid_data(format!("more than {ENTRIES_MAX} files")));
        }
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        #[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
        header.set_mode((stat.st_mode & 0o777).into());
        header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
        header.set_size(size);
        Ok(header)
    }

    fn file(&mut self, file: OwnedFd, name: &Path) -> io::Result<()> {
        let stat = rustix::fs::fstat(&file)?;
        if kind(&stat) != FileType::RegularFile {
            return Ok(()); // replaced since it was listed
        }
        let mut file = File::from(file);
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        if size == 0 {
            let mut text = Vec::new();
            file.take(UNSIZED_MAX).read_to_end(&mut text)?;
            let mut header = self.header(&stat, EntryType::Regular, text.len() as u64)?;
            return self.tar.append_data(&mut header, name, &text[..]);
        }
        let mut header = self.header(&stat, EntryType::Regular, size)?;
        // Write exactly the size in the header, even if the file grows or shrinks.
        self.tar.append_data(
            &mut header,
            name,
            (&mut file).chain(io::repeat(0)).take(size),
        )
    }

    fn directory(&mut self, dir: &OwnedFd, name: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(invalid_data(format!(
                "{}: directories are nested more than {DEPTH_MAX} levels deep",
                name.display()
            )));
        }
        let mut header = self.header(&rustix::fs::fstat(dir)?, EntryType::Directory, 0)?;
        self.tar.append_data(&mut header, name, io::empty())?;
        let mut names = Vec::new();
        for entry in Dir::read_from(dir)? {
            let found = entry?.file_name().to_owned();
            if !matches!(found.to_bytes(), b"." | b"..") {
                names.push(found);
            }
        }
        names.sort();
        for found in names {
            let inner = name.join(OsStr::from_bytes(found.to_bytes()));
            let at = |flags| {
                rustix::fs::openat(
                    dir,
                    &found,
                    flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                    Mode::empty(),
                )
            };
            let packed = (|| {
                let stat = rustix::fs::statat(dir, &found, AtFlags::SYMLINK_NOFOLLOW)?;
                match kind(&stat) {
                    FileType::RegularFile => {
                        self.file(at(OFlags::RDONLY | OFlags::NONBLOCK)?, &inner)
                    }
                    FileType::Directory => {
                        self.directory(&at(OFlags::RDONLY | OFlags::DIRECTORY)?, &inner, depth + 1)
                    }
                    FileType::Symlink => {
                        let target = rustix::fs::readlinkat(dir, &found, Vec::new())?;
                        let mut header = self.header(&stat, EntryType::Symlink, 0)?;
                        self.tar.append_link(
                            &mut header,
                            &inner,
                            OsStr::from_bytes(target.to_bytes()),
                        )
                    }
                    _ => Ok(()), // skip sockets, pipes and devices
                }
            })();
            match packed {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {} // deleted concurrently
                Err(error) if error.get_ref().is_none() => {
                    return Err(io::Error::new(
                        error.kind(),
                        format!("{}: {error}", inner.display()),
                    ));
                }
                other => other?,
            }
        }
        Ok(())
    }
}

/// Returns an entry's path relative to the destination, with its first component replaced by `name` if given.
fn destination_path(path: &Path, name: Option<&OsStr>) -> io::Result<PathBuf> {
    let mut inner = PathBuf::new();
    for (n, part) in path.components().enumerate() {
        match (part, name) {
            (Component::Normal(_) | Component::CurDir, Some(name)) if n == 0 => inner.push(name),
            (Component::Normal(part), _) => inner.push(part),
            (Component::CurDir, _) => {}
            _ => {
                return Err(invalid_data(format!(
                    "{}: path points outside the destination directory",
                    path.display()
                )));
            }
        }
    }
    Ok(inner)
}

/// Extracts one entry beneath `base`.
fn extract_entry(
    base: &OwnedFd,
    inner: &Path,
    entry: &mut tar::Entry<'_, impl Read>,
) -> io::Result<()> {
    let Some(name) = inner.file_name() else {
        return Ok(());
    }; // the base directory itself
    let open = |dir: BorrowedFd<'_>, path: &Path, flags: OFlags, mode: Mode| {
        with_retries(|| lookup::beneath(dir, path, flags | OFlags::CLOEXEC, mode))
    };
    let parent = inner
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let parent = open(
        base.as_fd(),
        parent,
        OFlags::RDONLY | OFlags::DIRECTORY,
        Mode::empty(),
    )?;
    // Strip the setuid, setgid and sticky bits, so that a copied program cannot run as another user.
    let mode = Mode::from_raw_mode((entry.header().mode().unwrap_or(0o644) & 0o777) as RawMode);
    let kind = entry.header().entry_type();
    let fd = match kind {
        EntryType::Directory => {
            match rustix::fs::mkdirat(&parent, name, mode | Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            open(
                parent.as_fd(),
                Path::new(name),
                OFlags::RDONLY | OFlags::DIRECTORY,
                Mode::empty(),
            )?;
            return Ok(());
        }
        EntryType::Symlink => {
            let target = entry
                .link_name()?
                .ok_or_else(|| invalid_data("symlink has no target".into()))?;
            match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
            return Ok(rustix::fs::symlinkat(&*target, &parent, name)?);
        }
        EntryType::Regular => open(
            parent.as_fd(),
            Path::new(name),
            OFlags::WRONLY | OFlags::CREATE | OFlags::NONBLOCK,
            mode,
        )?,
        _ => {
            return Err(invalid_data(
                "not a regular file, directory or symlink".into(),
            ));
        }
    };
    if self::kind(&rustix::fs::fstat(&fd)?) != FileType::RegularFile {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the destination exists and is not a regular file",
        ));
    }
    rustix::fs::ftruncate(&fd, 0)?;
    let mut file = File::from(fd);
    io::copy(entry, &mut file)?;
    let modified = i64::try_from(entry.header().mtime().unwrap_or(0)).unwrap_or(0);
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: modified,
            tv_nsec: 0,
        },
    };
    let _ = rustix::fs::futimens(&file, &times); // only the file's owner may set its times
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn packed(root: &Path, path: &str) -> Vec<u8> {
        let mut archive = Vec::new();
        ConfinedDir::open(root)
            .unwrap()
            .pack(Path::new(path), &mut archive)
            .unwrap();
        archive
    }

    #[test]
    fn directory_round_trips_under_the_given_name() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        fs::create_dir_all(from.path().join("conf/sub")).unwrap();
        fs::write(from.path().join("conf/a"), vec![b'x'; 100_000]).unwrap();
        fs::write(from.path().join("conf/sub/run"), "#!").unwrap();
        fs::set_permissions(
            from.path().join("conf/sub/run"),
            fs::Permissions::from_mode(0o4755),
        )
        .unwrap();
        symlink("sub/run", from.path().join("conf/link")).unwrap();
        let archive = packed(from.path(), "/conf");
        let root = ConfinedDir::open(to.path()).unwrap();
        assert_eq!(root.unpack(Path::new("."), &archive[..]).unwrap(), 5);
        root.unpack(Path::new("/other"), &archive[..]).unwrap();
        root.unpack(Path::new("/other"), &archive[..]).unwrap();
        for base in ["conf", "other", "other/conf"] {
            let base = to.path().join(base);
            assert_eq!(fs::read(base.join("a")).unwrap().len(), 100_000);
            assert_eq!(
                fs::metadata(base.join("sub/run"))
                    .unwrap()
                    .permissions()
                    .mode()
                    & 0o7777,
                0o755,
                "no special bits"
            );
            assert_eq!(
                fs::read_link(base.join("link")).unwrap(),
                Path::new("sub/run")
            );
        }
        assert!(root.disk_usage(Path::new("other")).unwrap() >= 200_000);
        let contents = packed(from.path(), "conf/sub/..");
        root.unpack(Path::new("contents"), &contents[..]).unwrap();
        assert!(to.path().join("contents/sub/run").exists());
    }

    #[test]
    fn nothing_is_read_outside_of_the_root() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("root")).unwrap();
        fs::write(dir.path().join("secret"), "out").unwrap();
        fs::write(dir.path().join("root/secret"), "in").unwrap();
        symlink("/secret", dir.path().join("root/absolute")).unwrap();
        symlink("../../../secret", dir.path().join("root/above")).unwrap();
        for path in ["absolute", "above", "../secret", "/secret"] {
            let archive = packed(&dir.path().join("root"), path);
            let mut archive = tar::Archive::new(&archive[..]);
            let mut text = String::new();
            archive
                .entries()
                .unwrap()
                .next()
                .unwrap()
                .unwrap()
                .read_to_string(&mut text)
                .unwrap();
            assert_eq!(text, "in", "{path}");
        }
        let own = ConfinedDir::open(Path::new("/"))
            .unwrap()
            .pack(Path::new("/proc/self/root"), io::sink());
        assert!(
            own.is_err(),
            "magic links must be rejected because they can point outside the root"
        );
    }

    #[test]
    fn archive_cannot_write_through_its_own_links() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let entry = |tar: &mut tar::Builder<Vec<u8>>,
                     kind,
                     name: &str,
                     target: Option<&Path>,
                     data: &[u8]| {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o644);
            header.set_size(data.len() as u64);
            // Set the name directly, because the tar crate refuses to write such names.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            if let Some(target) = target {
                header.set_link_name(target).unwrap();
            }
            header.set_cksum();
            tar.append(&header, data).unwrap();
        };
        let root = ConfinedDir::open(dir.path()).unwrap();
        let mut through = tar::Builder::new(Vec::new());
        entry(
            &mut through,
            EntryType::Symlink,
            "x",
            Some(outside.path()),
            b"",
        );
        entry(&mut through, EntryType::Regular, "x/planted", None, b"bad");
        assert!(
            root.unpack(Path::new("."), &through.into_inner().unwrap()[..])
                .is_err()
        );
        for name in ["../planted", "a/../../planted"] {
            let mut above = tar::Builder::new(Vec::new());
            entry(&mut above, EntryType::Regular, name, None, b"bad");
            assert!(
                root.unpack(Path::new("."), &above.into_inner().unwrap()[..])
                    .is_err(),
                "{name}"
            );
        }
        let mut hard = tar::Builder::new(Vec::new());
        entry(
            &mut hard,
            EntryType::Link,
            "h",
            Some(Path::new("/etc/passwd")),
            b"",
        );
        assert!(
            root.unpack(Path::new("."), &hard.into_inner().unwrap()[..])
                .is_err()
        );
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
        assert!(!dir.path().parent().unwrap().join("planted").exists());
    }
}
