//! Keeps the files that a run has written outside its volumes, after the run has ended.
//!
//! ```text
//! ended run ─► kept-files/PROJECT.ENV.WORKLOAD/ID/files ─┬─► a new volume (seed)
//!                                                        ├─► a download
//!                                                        └─► deleted after a week, or for space (retention)
//! ```
//! Files are hard-linked where possible, so keeping them takes little time and no further space. An entry counts once it
//! has its record. Only the agent can reach the entries. All functions block.

mod link;
pub mod retention;
pub mod seed;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use optimus_common::model::kept_files::KeptFiles;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::{AllocId, Span, WorkloadKey};
use optimus_host::safe_tar::ConfinedDir;
use optimus_host::{files, tree};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

pub use self::link::DATABASE_SUFFIXES;
use self::link::Linker;
use crate::data_dir::KEPT_FILES;

const FILES: &str = "files";
const RECORD: &str = "record.json";
const RECORD_MAX: usize = 256 << 10;

/// Held for reading while an entry is built or seeds a volume, and for writing while entries are deleted.
static IN_USE: RwLock<()> = RwLock::new(());

/// The places to which an ended run could write.
#[derive(Debug)]
pub struct WrittenFiles {
    pub started_at: SystemTime,
    pub sources: Vec<Source>,
}

/// A directory or a file on the node.
#[derive(Debug)]
pub struct Source {
    pub path: PathBuf,
    /// Where the run saw it, relative to the root of its own files.
    pub at: PathBuf,
    pub selection: Selection,
}

/// The part of a [`Source`] that is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// Everything, because the source has only the run's changes.
    All,
    /// The files that have changed since the start.
    Changed,
    /// Everything if anything has changed. Such a source is a mount, which hid the image's files.
    AllIfChanged,
}

/// The description of an entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub summary: KeptFiles,
    /// The slot of a service's replica. Only those seed volumes.
    pub slot: Option<u32>,
    /// The directory at which relative paths start.
    pub dir: String,
    pub ran_for: Span,
    /// Whether the run was stopped on request, so that a successor may be about to take its files.
    pub was_stopped: bool,
    /// The paths that were kept whole, and not only their changes.
    pub whole: Vec<PathBuf>,
}

struct Entry {
    dir: PathBuf,
    record: Record,
}

/// The kept files of a node.
#[derive(Debug, Clone)]
pub struct KeptStore(PathBuf);

/// Returns the ID of a run's entry. The end of an allocation's ID is random.
pub fn entry_id(alloc: AllocId, attempt: u32) -> String {
    format!("{:08x}-{attempt}", alloc.0.as_u128() as u32)
}

impl KeptStore {
    /// Returns the store beside another directory of the agent's data directory.
    pub fn beside(dir: &Path) -> Self {
        KeptStore(dir.with_file_name(KEPT_FILES))
    }

    /// Keeps a run's files, unless it has written none or they are kept already. `record` lacks the description of the
    /// files. `summarize` lists the important paths below a directory.
    pub fn keep(
        &self,
        key: &WorkloadKey,
        mut record: Record,
        written: &WrittenFiles,
        summarize: impl FnOnce(&Path) -> Vec<UnsavedPath>,
    ) -> io::Result<()> {
        let _guard = IN_USE.read();
        let dir = self.workload_dir(key).join(&record.summary.id);
        if dir.join(RECORD).exists() {
            return Ok(());
        }
        tree::remove_if_exists(&dir)?; // left by an interrupted agent
        let root = dir.join(FILES);
        files::create_private_dir(&root)?;
        let mut linker = Linker::new(None);
        for source in &written.sources {
            let is_whole = source.selection == Selection::AllIfChanged;
            if is_whole && !link::has_changed(&source.path, written.started_at) {
                continue;
            }
            let since = (source.selection == Selection::Changed).then_some(written.started_at);
            linker.link_tree(&source.path, &root, &source.at, since);
            record.whole.extend(is_whole.then(|| source.at.clone()));
        }
        // An engine creates empty files and directories as mount points.
        if linker.bytes == 0 {
            tree::remove(&dir)?;
            return linker.error.map_or(Ok(()), Err);
        }
        record.summary.files = linker.files;
        record.summary.bytes = linker.bytes;
        record.summary.partial = linker.error.is_some();
        record.summary.paths = summarize(&root);
        // The run's own copy is deleted next. Caches are not worth the wait.
        if !record.summary.paths.is_empty() {
            rustix::fs::syncfs(File::open(&root)?)?;
        }
        Entry { dir, record }.save()?;
        linker.error.map_or(Ok(()), Err)
    }

    /// Lists the entries of a workload, newest first.
    pub fn list(&self, key: &WorkloadKey) -> Vec<KeptFiles> {
        let entries = read_entries(&self.workload_dir(key)).into_iter();
        let summaries = entries.map(|entry| entry.record.summary);
        summaries.filter(|summary| summary.files > 0).collect()
    }

    /// Opens the files of an entry, and resolves `path` in them as its run would have.
    pub fn open(
        &self,
        key: &WorkloadKey,
        id: &str,
        path: &str,
    ) -> io::Result<(ConfinedDir, PathBuf)> {
        let mut entries = read_entries(&self.workload_dir(key)).into_iter();
        let entry = entries.find(|entry| entry.record.summary.id == id);
        let entry = entry.ok_or_else(|| io::Error::other("the files are no longer kept"))?;
        // A trailing `/.` would leave the directory itself out of the archive.
        let inner = match (entry.record.dir.as_str(), path) {
            ("", ".") => PathBuf::from("."),
            (dir, ".") => PathBuf::from(dir),
            (dir, path) => Path::new(dir).join(path),
        };
        Ok((ConfinedDir::open(&entry.dir.join(FILES))?, inner))
    }

    /// Names contain no dot.
    fn workload_dir(&self, key: &WorkloadKey) -> PathBuf {
        self.0.join(key.to_string().replace('/', "."))
    }
}

impl Entry {
    fn read(dir: PathBuf) -> Option<Entry> {
        let bytes = files::read_bounded(&dir.join(RECORD), RECORD_MAX).ok()?;
        let record = serde_json::from_slice(&bytes).ok()?;
        Some(Entry { dir, record })
    }

    fn save(&self) -> io::Result<()> {
        files::write_private(&self.dir.join(RECORD), &serde_json::to_vec(&self.record)?)
    }
}

/// Reads the entries in a workload's directory, newest first.
fn read_entries(workload_dir: &Path) -> Vec<Entry> {
    let mut entries = Vec::from_iter(children(workload_dir).filter_map(Entry::read));
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.record.summary.ended_at));
    entries
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
