//! Decides how long the data that a restore has replaced is kept.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_host::safe_tar::ConfinedDir;

/// A modification time, in seconds and nanoseconds.
type Modified = (i64, i64);

/// Deletes the directories that `earlier` restores have kept, now that `replaced` holds the data from before the latest.
/// If nothing was written between the restores, `replaced` is only the copy of a backup, so the oldest directory stays.
/// The restore has succeeded, so a failure is only logged.
pub(super) fn prune(mut earlier: Vec<PathBuf>, replaced: &Path) {
    earlier.sort_by_cached_key(|dir| modified(dir));
    let is_undone = |dir: &PathBuf| dir.extension().is_some_and(|end| end == "undone");
    let is_repeated = earlier
        .last()
        .is_some_and(|last| !is_undone(last) && !was_written_after(replaced, modified(last)));
    let original = earlier.iter().find(|dir| is_repeated && !is_undone(dir));
    for dir in earlier.iter().filter(|dir| Some(*dir) != original) {
        if let Err(error) = optimus_host::tree::remove(dir) {
            tracing::warn!(path = %dir.display(), %error, "failed to remove the leftovers of an earlier restore");
        }
    }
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
