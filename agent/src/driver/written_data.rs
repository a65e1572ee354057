//! Finds out whether a run has written at paths that a deploy could give a volume.

use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use optimus_common::attach::DataSearch;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_host::safe_tar::ConfinedDir;

use crate::storage::volumes::single_file::JOURNALS;

/// Maximum number of entries that are read below one path.
const ENTRIES_MAX: usize = 20_000;

/// Returns those paths of `search` at which a file was written. `root` is the run's artifact or root directory. Blocking.
pub(super) fn at_paths(root: &Path, search: &DataSearch) -> Vec<UnsavedPath> {
    let Ok(root) = ConfinedDir::open(root) else {
        return Vec::new(); // The run has no artifact, or has ended.
    };
    let since = SystemTime::UNIX_EPOCH + Duration::from_millis(search.since.0);
    let is_written = |meta: &Metadata| {
        let mut times = [meta.modified(), meta.created()].into_iter().flatten();
        meta.is_file() && times.any(|time| time > since)
    };
    let base = Path::new(".").join(&search.dir);
    let has_file = |path: &str| {
        let is_changed = |ending: &&str| {
            let file = root.open_file(&base.join(format!("{path}{ending}")));
            // Opening a database creates an empty journal.
            (file.and_then(|file| file.metadata()))
                .is_ok_and(|meta| is_written(&meta) && (ending.is_empty() || meta.len() > 0))
        };
        [""].iter().chain(&JOURNALS).any(is_changed)
    };
    let found = |path: &str, is_directory| UnsavedPath {
        path: path.into(),
        is_directory,
        files: 1,
        is_data: true,
    };
    let files = search.paths.iter().chain(&search.files);
    let files = files.filter(|path| has_file(path));
    let dirs = (search.paths.iter()).filter(|path| contains(&root, base.join(path), is_written));
    (files.map(|path| found(path, false)))
        .chain(dirs.map(|path| found(path, true)))
        .collect()
}

fn contains(root: &ConfinedDir, dir: PathBuf, is_wanted: impl Fn(&Metadata) -> bool) -> bool {
    let mut pending = vec![dir];
    let mut seen = 0;
    while let Some(dir) = pending.pop() {
        for (name, meta) in root.list(&dir).into_iter().flatten() {
            seen += 1;
            // So many files hardly come from the release, and a volume too many loses nothing.
            if is_wanted(&meta) || seen > ENTRIES_MAX {
                return true;
            }
            pending.extend(meta.is_dir().then(|| dir.join(name)));
        }
    }
    false
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};

    use optimus_common::Timestamp;

    use super::*;

    #[test]
    fn only_paths_with_written_files_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let started = SystemTime::now() + Duration::from_secs(3600);
        let written = ["media/2027/a", "busy.db-wal", "code/new", "notes.txt"];
        for name in written
            .into_iter()
            .chain(["static/logo", "busy.db", "idle.db"])
        {
            let path = root.path().join("app").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            if written.contains(&name) {
                let later = started + Duration::from_secs(1);
                File::open(path).unwrap().set_modified(later).unwrap();
            }
        }
        let since = started.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let list = |text: &str| text.split(' ').map(str::to_owned).collect();
        let search = DataSearch {
            dir: "app".into(),
            since: Timestamp(since.as_millis() as u64),
            paths: list("media static missing busy.db idle.db"),
            files: list("code notes.txt"),
            databases: false,
        };
        let found = at_paths(root.path(), &search);
        let paths: Vec<&str> = found.iter().map(|found| found.path.reveal()).collect();
        assert_eq!(paths, ["busy.db", "notes.txt", "media"]);
    }
}
