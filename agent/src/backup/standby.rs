//! What backups must know about the volume of a database with a standby. The scripts in `database/` write these files.

use std::io::Read as _;
use std::path::Path;

use optimus_common::backup::BackupSource;
use optimus_host::safe_tar::ConfinedDir;

/// Maximum number of WAL files that a new primary keeps until its node has an archive. Beyond it, the archive gets a
/// gap, so that the database's disk does not fill.
const HELD_FILES_MAX: usize = 128;
/// Maximum size of the role file.
const ROLE_MAX: u64 = 4096;

fn has_file(volume: &ConfinedDir, path: &str) -> bool {
    volume.open_file(Path::new(path)).is_ok()
}

/// Returns whether the volume belongs to a managed database, whose only data directory is `data`.
pub(super) fn is_managed(volume: &ConfinedDir) -> bool {
    has_file(volume, "data/optimus-format")
}

/// Returns whether the volume is that of a standby, or of an unconfirmed or demoted primary.
pub(super) fn is_standby(volume: &ConfinedDir) -> bool {
    let mut role = String::new();
    let read = volume
        .open_file(Path::new("role"))
        .and_then(|file| file.take(ROLE_MAX).read_to_string(&mut role));
    is_managed(volume) && read.is_ok() && role.lines().all(|line| line != "# primary")
}

fn names_in(volume: &ConfinedDir, dir: &str) -> Vec<String> {
    let entries = volume.list(Path::new(dir)).into_iter().flatten();
    entries
        .map(|(name, _)| Path::new(&name).display().to_string())
        .collect()
}

/// Returns whether a newly promoted primary should keep its WAL, which continues the backups of its predecessor.
pub(super) fn should_hold_wal(volume: &Path) -> bool {
    ConfinedDir::open(volume).is_ok_and(|volume| {
        let mut ready = names_in(&volume, "data/pg_wal/archive_status");
        ready.retain(|name| name.ends_with(".ready"));
        !is_standby(&volume)
            && ready.len() <= HELD_FILES_MAX
            && ready.iter().any(|name| name.contains(".history"))
    })
}

/// Returns the snapshot paths of the files that belong to one instance. Restored data must not pass for that instance.
pub(super) fn instance_files(source: &BackupSource) -> Vec<String> {
    let Some(volume) = ConfinedDir::open(&source.path).ok().filter(is_managed) else {
        return vec![];
    };
    let mut names = names_in(&volume, ".");
    // An upgrade keeps the data of the other version as `data-VERSION`.
    names.retain(|name| name.starts_with("diverged-") || name.starts_with("data-"));
    names.extend(
        [
            "role",
            "role.new",
            "data.new",
            "data.old",
            "data/optimus-copy",
            "upgrade.tmp",
            "next-data",
        ]
        .map(str::to_owned),
    );
    names
        .iter()
        .map(|name| format!("/{}/{name}", source.name))
        .collect()
}

/// Returns whether a backup of the source would have the data of a standby, which may be outdated or half rewound.
pub(super) fn is_standby_source(source: &BackupSource) -> bool {
    ConfinedDir::open(&source.path).is_ok_and(|volume| {
        is_managed(&volume)
            && ["rewinding", "data/standby.signal"]
                .iter()
                .any(|path| has_file(&volume, path))
    })
}
