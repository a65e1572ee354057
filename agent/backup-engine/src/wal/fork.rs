//! Makes an existing PostgreSQL data directory start a new timeline, with a recovery that replays only its own WAL.
//!
//! Another node may have continued these files and archived its WAL. On the old timeline, different segments would get
//! the same names, and a restore would mix them or follow the other node's timeline.

use std::io;
use std::path::{Path, PathBuf};

use optimus_common::backup::RepositoryStorage;

use super::data_dir::{
    CONTROL, RECOVERY_SIGNAL, find_data_dirs, newest_segment, read_file, system_identifier,
};
use super::history::history_name;
use super::recovery_files::RecoveryFiles;
use super::recovery_settings::{self, NO_HOT_STANDBY, RESTORE_DIR};
use super::{ArchivedFile, WalArchive};
use crate::source::SourceRoot;
use crate::storage;

/// Maximum number of timelines that a database skips.
const SKIPPED_MAX: usize = 100_000;

/// Prepares the databases in `volumes`. The archive is in `wal_dir`, and under `remote_name` in `destination`.
pub(crate) fn prepare(
    volumes: &[PathBuf],
    wal_dir: &Path,
    destination: &RepositoryStorage,
    remote_name: Option<&str>,
) -> io::Result<()> {
    for volume in volumes {
        for data in find_data_dirs(volume, 0)? {
            // A standby follows its primary's timeline, and no backup restores a WAL that is behind a symlink.
            if data.join("standby.signal").exists() || data.join("pg_wal").is_symlink() {
                continue;
            }
            let remote = remote_name.map(|name| Ok((storage::open(destination)?, name.to_owned())));
            let remote: io::Result<_> = remote.transpose();
            let archive = WalArchive::read(wal_dir, remote?)?;
            let control = read_file(&SourceRoot::new(&data)?, Path::new(CONTROL))?;
            let system = system_identifier(&control)
                .ok_or_else(|| io::Error::other("pg_control is empty"))?;
            fork(&data, &archive.files(system))?;
        }
    }
    Ok(())
}

pub(super) fn fork(data: &Path, archived: &[ArchivedFile]) -> io::Result<()> {
    let own = newest_segment(data)?.0.timeline;
    let timeline_of = |file: &ArchivedFile| u32::from_str_radix(file.name.get(..8)?, 16).ok();
    let last = archived.iter().filter_map(timeline_of).fold(own, u32::max);
    let files = RecoveryFiles::open(data)?;
    // A recovery that is already prepared keeps its WAL and its target.
    let dir = data.join(RESTORE_DIR);
    let is_prepared = data.join(RECOVERY_SIGNAL).exists() && dir.is_dir() && !dir.is_symlink();
    if !is_prepared {
        files.reset()?;
    }
    // The server takes the first timeline that has no history file. It does not read the files that it skips.
    for timeline in (own..=last).skip(1).take(SKIPPED_MAX) {
        match files.create(&format!("{RESTORE_DIR}/{}", history_name(timeline))) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    if is_prepared {
        return files.sync();
    }
    files.request_recovery(
        &(recovery_settings::render(own, None) + NO_HOT_STANDBY),
        &[],
    )
}
