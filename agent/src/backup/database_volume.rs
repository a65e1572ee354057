//! Guards the volume of a managed database during backups and in-place restores.
//!
//! The database's script creates an empty database in a volume that has none. Such a volume must therefore be neither
//! backed up nor restored.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use optimus_common::backup::{BackupFailure, FailureKind, Finding, NO_DATABASE};
use optimus_common::spec::WorkloadSpec;
use optimus_host::safe_tar::ConfinedDir;

use crate::storage::volumes::quota;

/// Maximum size of the format file.
const FORMAT_MAX: u64 = 64;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnusableBackup {
    #[error(
        "{}, so the current data was kept; pass another one from `optimus backup ls` with --backup",
        NO_DATABASE
    )]
    NoDatabase,
    #[error(
        "the backup has data of {found}, but the database runs {current}; restore it as a new database with `--as NAME`, or delete the database and its current data with `optimus rm` and `optimus volume rm --files`, deploy it as {found}, and restore again"
    )]
    OtherFormat { found: String, current: String },
}

impl From<UnusableBackup> for BackupFailure {
    fn from(error: UnusableBackup) -> Self {
        let finding = (error == UnusableBackup::NoDatabase).then_some(Finding::NoDatabase);
        BackupFailure::new(FailureKind::Refused, error.to_string()).with(finding)
    }
}

/// Returns the engine and version of the database in a volume. An online backup of MariaDB has the format file beside
/// its empty data directory.
pub(super) fn data_format(volume: &Path) -> Option<String> {
    let volume = ConfinedDir::open(volume).ok()?;
    let file = ["data/optimus-format", "optimus-format"]
        .iter()
        .find_map(|path| volume.open_file(Path::new(path)).ok())?;
    let mut format = String::new();
    file.take(FORMAT_MAX).read_to_string(&mut format).ok()?;
    Some(format.trim().to_owned())
}

/// Returns whether a volume belongs to a managed database that has not been created yet. A node may have no `spec` of a
/// stopped workload, and then the files decide.
pub(super) fn is_uninitialized(volume: &Path, spec: Option<&WorkloadSpec>) -> bool {
    let is_database = match spec {
        Some(spec) => spec.database.is_some(),
        None => {
            let mut names = entries(volume);
            names.retain(|name| !matches!(name.to_str(), Some("lost+found" | "role" | "role.new")));
            names == ["data.new"]
        }
    };
    is_database && data_format(volume).is_none()
}

/// Fails if a managed database could not continue with `restored` in place of its volume `current`.
pub(super) fn check_restored(
    restored: &Path,
    current: &Path,
    running: Option<&WorkloadSpec>,
) -> Result<(), UnusableBackup> {
    if !restored.exists() || running.is_some_and(|spec| spec.database.is_none()) {
        return Ok(());
    }
    // The volume on the target of a failover or a move may be from before an upgrade.
    let is_running = |format: &str| {
        let database = running.and_then(|spec| spec.database.as_deref());
        let format = format.trim_end_matches(" (musl)");
        database.is_some_and(|own| format!("{} {}", own.engine, own.version) == format)
    };
    match (data_format(restored), data_format(current)) {
        (None, current) if current.is_some() || is_uninitialized(restored, running) => {
            Err(UnusableBackup::NoDatabase)
        }
        (Some(found), Some(current)) if found != current && is_running(&current) => {
            Err(UnusableBackup::OtherFormat { found, current })
        }
        _ => Ok(()),
    }
}

fn entries(dir: &Path) -> Vec<OsString> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name()).collect()
}

fn has_database(volume: &Path) -> bool {
    !volume.is_symlink() && data_format(volume).is_some()
}

/// Returns the names of the directories in which an upgrade keeps the data of another major version.
fn other_versions(volume: &Path) -> Vec<OsString> {
    if !has_database(volume) {
        return vec![];
    }
    let mut names = entries(volume);
    names.retain(|name| {
        let version = name.to_str().and_then(|name| name.strip_prefix("data-"));
        version.is_some_and(|version| version.parse::<u32>().is_ok())
    });
    names
}

/// Removes the empty directories that a backup has in place of other versions' data. They would block the next upgrade.
pub(super) fn remove_placeholders(volume: &Path) {
    for name in other_versions(volume) {
        let _ = fs::remove_dir(volume.join(name)); // a directory with data stays
    }
}

/// Moves the data of other major versions, which no backup has, from a replaced volume to its successor. The swap has
/// succeeded, so a failure is only logged.
pub(super) fn move_other_versions(replaced: &Path, volume: &Path) {
    if !has_database(volume) {
        return;
    }
    for name in other_versions(replaced) {
        let path = replaced.join(&name);
        let rename = || fs::rename(&path, volume.join(&name));
        let moved = rename()
            .or_else(|error| match error.kind() {
                io::ErrorKind::CrossesDevices if !path.is_symlink() => {
                    quota::join(&path, volume).and_then(|()| rename())
                }
                _ => Err(error),
            })
            .and_then(|()| fs::File::open(volume)?.sync_all());
        if let Err(error) = moved {
            tracing::warn!(path = %path.display(), %error, "failed to keep the data of the database's other version in its volume");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{self, ParseContext};

    use super::*;

    fn volume(dir: &str, format: &str) -> tempfile::TempDir {
        let volume = tempfile::tempdir().unwrap();
        let dir = volume.path().join(dir);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("optimus-format"), format).unwrap();
        volume
    }

    #[test]
    fn uninitialized_database_is_neither_backed_up_nor_restored() {
        let partial = volume("data.new", "");
        let complete = volume("data", "mariadb 11.4\n");
        let online = volume("", "mariadb 11.4\n");
        let empty = tempfile::tempdir().unwrap();
        assert!(is_uninitialized(partial.path(), None));
        assert!(!is_uninitialized(complete.path(), None));
        for (restored, current, expected) in [
            (&partial, &complete, Err(UnusableBackup::NoDatabase)),
            (&partial, &empty, Err(UnusableBackup::NoDatabase)),
            (&empty, &complete, Err(UnusableBackup::NoDatabase)),
            (&online, &complete, Ok(())),
            (&empty, &empty, Ok(())),
        ] {
            assert_eq!(
                check_restored(restored.path(), current.path(), None),
                expected
            );
        }
    }

    #[test]
    fn running_database_refuses_a_backup_of_another_version() {
        let context = ParseContext {
            default_project: Some("shop".parse().unwrap()),
            base_dir: "/".into(),
            environment: Some("prod".parse().unwrap()),
        };
        let text = "[database.db]\nengine = 'postgres'\nversion = 15\ndriver = 'process'\n";
        let project = spec::parse_toml("", text, &context).unwrap().spec;
        let running = project.workloads.values().next();
        let old = volume("data", "postgres 15\n");
        let new = volume("data", "postgres 17\n");
        let error = check_restored(new.path(), old.path(), running).unwrap_err();
        assert!(error.to_string().contains("deploy it as postgres 17"));
        assert_eq!(check_restored(old.path(), old.path(), running), Ok(()));
        assert_eq!(check_restored(new.path(), old.path(), None), Ok(()));
    }
}
