//! Decides how long the data that a restore has replaced is kept.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use optimus_common::WorkloadKey;
use optimus_host::safe_tar::ConfinedDir;

use super::dump::INCOMPLETE_FILE;
use super::staging::JOURNAL;
use crate::data_dir::{BACKUPS, PREVIOUS_DUMPS, VOLUMES};
use crate::storage::volumes::{PRE_RESTORE_PREFIX, mounts};

/// A modification time, in seconds and nanoseconds.
type Modified = (i64, i64);

/// Data that is replaced within this many seconds of a restore is the result of an attempt. Other data is an original.
const ATTEMPT_SECONDS: i64 = 3600;
/// A copy stays for this many seconds, however many restores follow.
const KEPT_SECONDS: i64 = 24 * 3600;
/// With less free space, only originals stay.
const FREE_PERCENT_MIN: u64 = 10;
/// The number of originals that stay for as long as nothing is written between the restores.
const REPEATED_ORIGINALS: usize = 2;

/// Deletes all data that the restores of a workload have replaced. Fails, and deletes nothing, if there is none or if
/// an interrupted restore may have left the only whole copy there. Blocking.
pub fn remove(data_dir: &Path, key: &WorkloadKey) -> io::Result<()> {
    let environment = Path::new(key.project.as_str()).join(key.environment.as_str());
    let prefix = format!("{PRE_RESTORE_PREFIX}{}.", key.workload);
    let entries = data_dir.join(VOLUMES).join(&environment).read_dir();
    let mut dirs: Vec<PathBuf> = (entries.into_iter().flatten().flatten())
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect();
    let dumps = data_dir
        .join(BACKUPS)
        .join(environment)
        .join(PREVIOUS_DUMPS);
    dirs.extend(Some(dumps.join(key.workload.as_str())).filter(|dir| dir.exists()));
    if dirs.is_empty() {
        let message = format!("{key} has no previous data on this node");
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    for dir in &dirs {
        // A volume of that name would be a directory.
        if dir.join(JOURNAL).exists() || dir.join(INCOMPLETE_FILE).is_file() {
            let message =
                format!("the last restore of {key} is incomplete; restore it again first");
            return Err(io::Error::other(message));
        }
        mounts::check_self_contained(dir)?;
    }
    dirs.iter().try_for_each(optimus_host::tree::remove)
}

/// Deletes the directories that `earlier` restores have kept, now that `replaced` holds the data from before the latest.
/// If nothing was written between the restores, `replaced` is only the copy of a backup, so the originals stay.
pub(super) fn prune(mut earlier: Vec<PathBuf>, replaced: &Path) {
    earlier.sort_by_cached_key(|dir| modified(dir));
    let is_repeated = earlier
        .last()
        .is_some_and(|last| !is_undone(last) && !was_written_after(replaced, modified(last)));
    remove_expired(earlier, if is_repeated { REPEATED_ORIGINALS } else { 0 });
}

/// Deletes the copies that earlier restores have kept, except the recent ones and the `pinned` oldest originals. A retry
/// repeats the steps that had succeeded, so it must not cost the data from before the first attempt. A failure is only
/// logged.
pub(super) fn remove_expired(copies: Vec<PathBuf>, pinned: usize) {
    let disk = copies
        .first()
        .and_then(|path| rustix::fs::statvfs(path).ok());
    let is_disk_low =
        disk.is_some_and(|disk| disk.f_bavail < disk.f_blocks / 100 * FREE_PERCENT_MIN);
    remove_copies(copies, pinned, is_disk_low);
}

fn remove_copies(mut copies: Vec<PathBuf>, pinned: usize, is_disk_low: bool) {
    copies.sort_by_cached_key(|path| modified(path));
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |now| now.as_secs() as i64);
    let mut last_restore = None;
    let mut originals = 0;
    for path in copies {
        let (at, _) = modified(&path);
        let is_original = !is_undone(&path)
            && (last_restore.replace(at)).is_none_or(|last| at - last >= ATTEMPT_SECONDS);
        originals += usize::from(is_original);
        let is_wanted = is_original || !(is_disk_low || is_undone(&path));
        if (is_original && originals <= pinned) || (is_wanted && now - at < KEPT_SECONDS) {
            continue;
        }
        let removed = match path.is_dir() {
            true => optimus_host::tree::remove(&path),
            false => std::fs::remove_file(&path),
        };
        if let Err(error) = removed {
            tracing::warn!(path = %path.display(), %error, "failed to remove the leftovers of an earlier restore");
        }
    }
}

fn is_undone(dir: &Path) -> bool {
    dir.extension().is_some_and(|end| end == "undone")
}

fn modified(path: &Path) -> Modified {
    path.metadata()
        .map_or((0, 0), |meta| (meta.mtime(), meta.mtime_nsec()))
}

/// Returns whether anything in the volumes below `dir` is newer than `time`.
fn was_written_after(dir: &Path, time: Modified) -> bool {
    let mut is_written = false;
    for volume in dir.read_dir().into_iter().flatten().flatten() {
        // The visitor's error only ends the walk early.
        let _ = ConfinedDir::open(&volume.path()).and_then(|tree| {
            tree.walk(|file, _| {
                let meta = std::fs::File::from(file.try_clone_to_owned()?).metadata()?;
                is_written |= (meta.mtime(), meta.mtime_nsec()) > time;
                match is_written {
                    true => Err(io::ErrorKind::Interrupted.into()),
                    false => Ok(()),
                }
            })
        });
        is_written |= modified(&volume.path()) > time;
    }
    is_written
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::time::Duration;

    use super::*;

    /// Returns the ages, in minutes, of the copies that stay.
    fn kept(ages: &[u64], pinned: usize, is_disk_low: bool) -> Vec<u64> {
        let dir = tempfile::tempdir().unwrap();
        let path = |age: &u64| dir.path().join(age.to_string());
        for age in ages {
            let at = SystemTime::now() - Duration::from_secs(age * 60);
            File::create(path(age)).unwrap().set_modified(at).unwrap();
        }
        remove_copies(ages.iter().map(path).collect(), pinned, is_disk_low);
        (ages.iter().copied())
            .filter(|age| path(age).exists())
            .collect()
    }

    #[test]
    fn only_the_named_workload_loses_its_previous_data_and_only_after_a_whole_restore() {
        let data_dir = tempfile::tempdir().unwrap();
        let env_dir = data_dir.path().join("volumes/shop/prod");
        let dirs = [
            ".before-db.1",
            ".before-db.2",
            ".before-db-old.1",
            "db-data",
        ];
        for dir in dirs {
            std::fs::create_dir_all(env_dir.join(dir)).unwrap();
        }
        let existing = || dirs.map(|dir| env_dir.join(dir).exists());
        let [project, environment, workload] =
            ["shop", "prod", "db"].map(|name| name.parse().unwrap());
        let key = WorkloadKey {
            project,
            environment,
            workload,
        };
        let journal = env_dir.join(dirs[1]).join(JOURNAL);
        File::create(&journal).unwrap();
        assert!(remove(data_dir.path(), &key).is_err());
        assert_eq!(existing(), [true; 4]);
        std::fs::remove_file(journal).unwrap();
        remove(data_dir.path(), &key).unwrap();
        assert_eq!(existing(), [false, false, true, true]);
        assert!(remove(data_dir.path(), &key).is_err());
    }

    #[test]
    fn copies_stay_for_a_day_and_only_originals_on_a_full_disk() {
        let ages = [3000, 600, 590, 20, 10];
        assert_eq!(kept(&ages, 0, false), [600, 590, 20, 10]);
        assert_eq!(kept(&ages, 0, true), [600, 20]);
        assert_eq!(kept(&[9000, 6000, 5990, 3000], 2, false), [9000, 6000]);
    }
}
