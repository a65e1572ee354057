//! A volume that keeps one file of an application, such as a SQLite database beside its code.
//!
//! The file has its own name in the volume, and a symlink takes its place in the application. SQLite follows the link, so
//! its journals are in the volume too. The workload controls the volume's contents and the agent may be root, so no link
//! in it is followed. All functions block.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use optimus_common::spec::is_database_file;
use optimus_host::safe_tar::ConfinedDir;
use rustix::fs::{AtFlags, Mode, OFlags};

use super::AllocVolume;

/// The copy of the file that the volume last took from a release. It shows whether the workload has changed the file since.
const ORIGINAL: &str = ".optimus-original";
/// The endings of the files in which a database has changes that its main file lacks.
pub const JOURNALS: [&str; 3] = ["-wal", "-journal", ".wal"];

/// Gives an existing volume the file that the release has at its path, unless the workload has changed or written its own.
/// `is_alone` says that no other replica has the file open.
pub fn update(volume: &AllocVolume, source: &Path, is_alone: bool) -> io::Result<()> {
    let Some(name) = volume.file_name() else {
        return Ok(());
    };
    let root = ConfinedDir::open(&volume.dir)?;
    let open = |name: &OsStr| match root.open_file(Path::new(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    };
    let mut source = File::open(source)?;
    let has_journal = JOURNALS.iter().any(|ending| {
        let mut journal = OsString::from(name);
        journal.push(ending);
        let file = root.open_file(Path::new(&journal));
        file.and_then(|file| file.metadata())
            .is_ok_and(|meta| meta.len() > 0)
    });
    let is_outdated = match (open(name)?, open(OsStr::new(ORIGINAL))?) {
        (None, None) => true,
        (Some(mut file), Some(mut original)) => {
            (is_alone || !is_database_file(Path::new(name)))
                && !has_journal
                && !is_same(&mut source, &mut original)?
                && is_same(&mut file, &mut original)?
        }
        _ => false,
    };
    if is_outdated {
        // After a crash between the two, the file counts as the workload's own, which loses nothing.
        replace(&volume.dir, name, &mut source)?;
        replace(&volume.dir, OsStr::new(ORIGINAL), &mut source)?;
    }
    Ok(())
}

/// Creates the volume's file if it is missing, because only an existing file can be mounted.
pub fn create_if_missing(volume: &AllocVolume) -> io::Result<()> {
    let dir = File::open(&volume.dir)?;
    match volume.file_name().map(|name| create(&dir, name, 0o644)) {
        Some(Err(error)) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

fn replace(volume: &Path, name: &OsStr, source: &mut File) -> io::Result<()> {
    let dir = File::open(volume)?;
    // Replicas that share the volume may start at the same time.
    let staging = OsString::from(format!(".optimus-{:?}", std::thread::current().id()));
    let _ = rustix::fs::unlinkat(&dir, &staging, AtFlags::empty()); // left by an interrupted start
    let is_executable = source.metadata()?.mode() & 0o100 != 0;
    let mut copy = create(&dir, &staging, if is_executable { 0o755 } else { 0o644 })?;
    source.rewind()?;
    io::copy(source, &mut copy)?;
    copy.sync_all()?;
    rustix::fs::renameat(&dir, &staging, &dir, name)?;
    dir.sync_all()
}

/// Creates a file that belongs to the owner of its directory.
fn create(dir: &File, name: &OsStr, mode: u32) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(
        dir,
        name,
        flags,
        Mode::from_raw_mode(0o600),
    )?);
    let owner = dir.metadata()?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    file.set_permissions(std::fs::Permissions::from_mode(mode))?;
    Ok(file)
}

fn is_same(one: &mut File, other: &mut File) -> io::Result<bool> {
    if one.metadata()?.len() != other.metadata()?.len() {
        return Ok(false);
    }
    one.rewind()?;
    other.rewind()?;
    let (mut one, mut other) = (BufReader::new(one), BufReader::new(other));
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn file_follows_the_release_until_the_workload_changes_it() {
        let root = tempfile::tempdir().unwrap();
        let volume = AllocVolume {
            name: "data".into(),
            dir: root.path().join("data"),
            target: None,
            file: Some("db/shop.db".into()),
        };
        fs::create_dir(&volume.dir).unwrap();
        let file = volume.dir.join("shop.db");
        let deploy = |text: &str, is_alone| {
            let source = root.path().join("source");
            fs::write(&source, text).unwrap();
            update(&volume, &source, is_alone).unwrap();
            fs::read_to_string(&file).unwrap()
        };
        assert_eq!(deploy("one", false), "one");
        assert_eq!(
            deploy("two", false),
            "one",
            "another replica may have it open"
        );
        assert_eq!(deploy("two", true), "two");

        let journal = volume.dir.join("shop.db-wal");
        fs::write(&journal, "a commit").unwrap();
        assert_eq!(deploy("three", true), "two");
        fs::remove_file(journal).unwrap();
        fs::write(&file, "own").unwrap();
        assert_eq!(deploy("three", true), "own");
        fs::remove_file(volume.dir.join(ORIGINAL)).unwrap();
        assert_eq!(deploy("four", true), "own");
    }
}
