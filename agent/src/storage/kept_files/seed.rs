//! Gives a new volume the files that the last replicas wrote at its path.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;

use super::link::{self, DATABASE_SUFFIXES, Linker};
use super::{Entry, FILES, IN_USE, KeptStore, read_entries};
use crate::storage::artifacts::{Owner, dir_size};

/// The kept files for one new volume.
#[derive(Default)]
pub struct Written {
    /// The smallest comes first, so that the largest prevails where they have the same file.
    parts: Vec<Part>,
    owner: Option<Owner>,
}

/// One replica's directory or file.
struct Part {
    entry: Entry,
    /// The path below the root of the replica's own files.
    at: PathBuf,
    /// The same on the node.
    path: PathBuf,
}

impl Written {
    /// Finds the files in the newest entry of each slot, of the workload and of those that share the volume. They will
    /// belong to `owner`, or else keep their owners.
    pub fn of(
        volumes_dir: &Path,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        volume: &str,
        owner: Option<Owner>,
    ) -> Self {
        if !spec.may_seed(volume) {
            return Written::default();
        }
        let store = KeptStore::beside(volumes_dir);
        let own = spec.own_path(volume).map(|at| (key.workload.clone(), at));
        let mut parts = Vec::new();
        for (workload, at) in spec.seed_sources(volume).into_iter().chain(own) {
            let key = WorkloadKey {
                workload,
                ..key.clone()
            };
            let mut slots = BTreeSet::new();
            for entry in read_entries(&store.workload_dir(&key)) {
                let is_newest = entry.record.slot.is_some_and(|slot| slots.insert(slot));
                if is_newest && let Some(path) = locate(&entry.dir.join(FILES), &at) {
                    let at = at.clone();
                    parts.push(Part { entry, at, path });
                }
            }
        }
        parts.sort_by_cached_key(|part| size(&part.path));
        // Each replica had a complete directory, perhaps of a database, which must not be mixed with another.
        if parts.last().is_some_and(Part::is_whole) {
            parts.drain(..parts.len() - 1);
        }
        Written { parts, owner }
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Lays the files over the contents of a volume that is being assembled. A single file and its journals go into the
    /// volume's root.
    pub(in crate::storage) fn add_to(&self, volume: &Path) -> io::Result<()> {
        let _guard = IN_USE.read();
        if self.parts.last().is_some_and(Part::is_whole) {
            optimus_host::tree::remove_contents(volume)?;
        }
        let mut linker = Linker::new(self.owner);
        for Part { path, .. } in &self.parts {
            match path.parent().zip(path.file_name()) {
                Some((dir, name)) if path.is_file() => linker.link_with_journals(dir, name, volume),
                _ => linker.link_tree(path, volume, Path::new(""), None),
            }
        }
        linker.error.map_or(Ok(()), Err)
    }

    /// Deletes the kept files that the volume now has. Their entry remains, so that no older one seeds another volume.
    pub(in crate::storage) fn forget(&mut self) -> io::Result<()> {
        let Some(Part {
            mut entry,
            at,
            path,
        }) = self.parts.pop()
        else {
            return Ok(());
        };
        let _guard = IN_USE.read();
        let suffixes = if path.is_file() {
            &DATABASE_SUFFIXES[..]
        } else {
            &[""]
        };
        for suffix in suffixes {
            let mut path = path.clone().into_os_string();
            path.push(suffix);
            link::remove(Path::new(&path))?;
        }
        let record = &mut entry.record;
        let root = entry.dir.join(FILES);
        record.summary.bytes = dir_size(&root);
        record.summary.files = count_files(&root);
        let dir = Path::new(&record.dir);
        (record.summary.paths).retain(|listed| {
            let listed = dir.join(listed.path.reveal());
            !listed.starts_with(&at) && count_files(&root.join(listed)) > 0
        });
        entry.save()
    }
}

impl Part {
    fn is_whole(&self) -> bool {
        let mut whole = self.entry.record.whole.iter();
        whole.any(|path| self.at.starts_with(path))
    }
}

/// Returns the directory or file at a relative path, if no symlink leads to it.
fn locate(root: &Path, at: &Path) -> Option<PathBuf> {
    let mut path = root.to_owned();
    for part in at.components().filter(|part| *part != Component::CurDir) {
        let Component::Normal(name) = part else {
            return None;
        };
        path.push(name);
        if fs::symlink_metadata(&path).ok()?.is_symlink() {
            return None;
        }
    }
    (path != root).then_some(path)
}

fn size(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_file() => meta.len(),
        _ => dir_size(path),
    }
}

fn count_files(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => super::children(path).map(|inner| count_files(&inner)).sum(),
        Ok(_) => 1,
        Err(_) => 0,
    }
}
