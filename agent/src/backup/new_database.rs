//! Checks and marks the volume that a restore creates for a new database.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::database_volume;

/// The file in the volume that makes the database's script separate the data from its source. See `database/common.sh`.
const COPY_MARKER: &str = "restored-copy";

/// Fails if the directory of a removed volume has the name that the new one needs.
pub(super) fn check_unused(volume: &Path) -> io::Result<()> {
    if volume.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} still has the files of an earlier volume; choose another name, or delete that directory",
        volume.display()
    )))
}

/// Marks the volume in `staging`, whose entries are `names`, and returns its path. Fails unless it has a database, because the script would
/// create an empty one.
pub(super) fn mark_as_copy(staging: &Path, names: &[OsString]) -> io::Result<PathBuf> {
    let no_database = || io::Error::other("the backup does not contain a managed database");
    let [name] = names else {
        return Err(no_database());
    };
    let volume = staging.join(name);
    if !volume.symlink_metadata()?.is_dir() || database_volume::data_format(&volume).is_none() {
        return Err(no_database());
    }
    match File::create_new(volume.join(COPY_MARKER)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(&volume)?.sync_all().map(|()| volume),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn volume_without_a_database_is_refused() {
        let staging = tempfile::tempdir().unwrap();
        let volume = staging.path().join("db-data");
        let names = [OsString::from("db-data")];
        fs::create_dir_all(volume.join("data")).unwrap();
        assert!(mark_as_copy(staging.path(), &[]).is_err());
        assert!(mark_as_copy(staging.path(), &names).is_err());

        fs::write(volume.join("data/optimus-format"), "valkey 9").unwrap();
        mark_as_copy(staging.path(), &names).unwrap();
        assert!(volume.join(COPY_MARKER).exists());
    }
}
