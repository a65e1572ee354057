//! Keeps a restored PostgreSQL from writing to the tablespaces of another one.
//!
//! The data directory and the WAL name a tablespace by its absolute path, so a copy would open the original's files.

use std::ffi::OsStr;
use std::fs;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::wal_shipping::find_database;

/// The backup worker lists in this file the tablespaces that a recovery will create.
const NEW_TABLESPACES: &str = "optimus_wal/tablespaces";
/// Maximum size of the list of new tablespaces.
const LIST_MAX: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
#[error(
    "the restored database would overwrite the current files of the tablespace in {}; choose a time before that tablespace was created, or get the files with --to-new-volume",
    .0.display()
)]
pub(super) struct TablespaceInUse(PathBuf);

/// Fails if a database among the volumes in `restored` has a tablespace whose directory is in use. The volumes in
/// `replaced` that have the same names do not count.
pub(super) async fn check(
    restored: PathBuf,
    replaced: Option<PathBuf>,
) -> Result<(), TablespaceInUse> {
    let find = move || {
        let volumes: Vec<_> = fs::read_dir(&restored).ok()?.flatten().collect();
        let is_replaced = |path: &Path| {
            let mut old = replaced.iter().flat_map(|dir| {
                let paths = volumes.iter().map(|volume| dir.join(volume.file_name()));
                paths.flat_map(fs::canonicalize)
            });
            old.any(|volume| path.starts_with(volume))
        };
        volumes
            .iter()
            .flat_map(|volume| locations(&volume.path()))
            .filter(|path| path.is_absolute())
            .flat_map(fs::canonicalize)
            .find(|path| is_in_use(path) && !is_replaced(path))
    };
    let found = tokio::task::spawn_blocking(find).await.ok().flatten();
    found.map_or(Ok(()), |path| Err(TablespaceInUse(path)))
}

/// Returns the paths of the tablespaces that the database in a volume has, or will create during its recovery.
fn locations(path: &Path) -> Vec<PathBuf> {
    let Some((volume, data)) = find_database(path) else {
        return vec![];
    };
    let mut list = Vec::new();
    if let Ok(file) = volume.open_file(&data.join(NEW_TABLESPACES)) {
        let _ = file.take(LIST_MAX).read_to_end(&mut list); // the worker has just written it
    }
    let created = list.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let links = data.join("pg_tblspc");
    let names = volume.list(&links).into_iter().flatten();
    names
        .flat_map(|(name, _)| fs::read_link(path.join(&links).join(name)))
        .chain(created.map(PathBuf::from))
        .collect()
}

/// PostgreSQL keeps a tablespace's files in a directory such as `PG_17_202406281`.
fn is_in_use(location: &Path) -> bool {
    let mut entries = fs::read_dir(location).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().as_bytes().starts_with(b"PG_"))
}
