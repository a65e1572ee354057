//! Archives directories into a restic repository: walks them, splits files into chunks and stores the new chunks (ADR
//! 20).
//!
//! A backup may take several passes, each storing only what changed since the previous one. The last pass must be quick
//! if a workload is frozen for it, so it only stats all files and reads the changed ones. Other threads pack the data,
//! and it is written once the workload is thawed.

mod buffer_pool;
mod chunker;
mod pack;
mod seal;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _};
use std::iter::Peekable;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::vec::IntoIter;

use optimus_common::backup::{BackupFailure, BackupParams, BackupSource, FailureKind};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustic_core::{DataId, Id, TreeId};
use rustix::fs::{AtFlags, Dir, FileType, OFlags, Stat, statat};
use rustix::io::Errno;

use self::chunker::Chunker;
pub use self::pack::{AddedBlobs, Packer};
pub use self::seal::BlobOpener;
pub use self::store::BlobStore;
use crate::crypt::sha256;
use crate::source::{self, Counters, SkippedFiles, SourceRoot};

/// Maximum path length, including the trailing NUL. A file with a longer path cannot be restored.
const PATH_MAX: usize = 4096;

/// Result of one pass over the sources.
#[derive(Debug, Default)]
pub struct PassResult {
    pub tree: TreeId,
    pub files: u64,
    pub dirs: u64,
    pub bytes: u64,
    pub left_out: SkippedFiles,
}

/// Reads the sources of one backup into a repository, in one or more passes.
pub struct Archiver {
    pub store: BlobStore,
    cutter: Chunker,
    sources: Vec<BackupSource>,
    /// Snapshot paths below which missing files are tolerated.
    tolerated: Vec<PathBuf>,
    /// Snapshot paths of files to skip and of directories to store as empty.
    excluded: BTreeSet<PathBuf>,
    counters: Arc<Counters>,
    /// Files changed after this time may change again undetectably: writing to an already dirty page of a mapped file
    /// does not update the file's timestamps. Such files are stored with a ctime that never matches, so that they are
    /// read again.
    pub settled_before: Timestamp,
    /// State of each directory after the previous pass, by snapshot path.
    dir_states: BTreeMap<PathBuf, DirState>,
}

#[derive(Clone, Copy)]
struct DirState {
    /// Hash of the entries' metadata. `None` if the entries must be compared one by one.
    fingerprint: Option<u64>,
    tree: TreeId,
    /// Number of files directly in the directory.
    files: u64,
    bytes: u64,
}

/// State of a pass in progress.
struct PassContext<'a> {
    pass: PassResult,
    packer: &'a mut Packer,
    should_continue: &'a dyn Fn() -> bool,
}

/// A directory entry: its name and `stat` result.
type Entry = (OsString, io::Result<Stat>);

/// A directory that is being read.
struct OpenDir {
    handle: File,
    /// Path relative to the source.
    relative_path: PathBuf,
    /// Path in the snapshot.
    snapshot_path: PathBuf,
    entries: IntoIter<Entry>,
    state: DirState,
    /// The directory's node in its parent tree, and its previous node. `None` if the parent's entries are unchanged.
    node: Option<(Node, Option<Node>)>,
    content: DirContent,
}

enum DirContent {
    /// The entries are unchanged, except for the subtrees of these subdirectories.
    Unchanged(BTreeMap<OsString, TreeId>),
    Read(Vec<Node>, Option<Box<PreviousTree>>),
}

/// The previous version of a directory, compared entry by entry with the current one.
struct PreviousTree {
    tree: TreeId,
    nodes: Peekable<IntoIter<Node>>,
    /// Whether all entries compared so far are identical, with none added or removed.
    is_same: bool,
}

/// The reason an entry could not be archived.
enum ArchiveError {
    /// This entry cannot be read.
    Entry(io::Error),
    /// The whole backup fails.
    Fatal(BackupFailure),
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        ArchiveError::Entry(error)
    }
}

impl From<BackupFailure> for ArchiveError {
    fn from(failure: BackupFailure) -> Self {
        ArchiveError::Fatal(failure)
    }
}

impl PreviousTree {
    /// Returns the previous node with this name. Names must be requested in sorted order.
    fn take(&mut self, name: &OsStr) -> Option<Node> {
        while let Some(next) = self.nodes.peek() {
            let order = (*next.name()).cmp(name);
            if order.is_eq() {
                return self.nodes.next();
            }
            self.is_same = false;
            if order.is_gt() {
                return None;
            }
            self.nodes.next();
        }
        self.is_same = false;
        None
    }
}

impl OpenDir {
    /// Records that an entry changed or was skipped.
    fn mark_changed(&mut self) {
        if let DirContent::Read(_, Some(before)) = &mut self.content {
            before.is_same = false;
        }
    }
}

impl PassContext<'_> {
    fn check(&self, counters: &Counters) -> Result<(), BackupFailure> {
        if counters.is_cancelled() {
            return Err(BackupFailure::new(FailureKind::Cancelled, "cancelled"));
        }
        if (self.should_continue)() {
            Ok(())
        } else {
            Err(BackupFailure::new(FailureKind::Incomplete, "timed out before all files were read"))
        }
    }
}

fn has_type(kind: FileType, found: &Stat) -> bool {
    FileType::from_raw_mode(found.st_mode) == kind
}

/// Sorts entries by name bytes and removes duplicates, as the format requires. A file that is recreated while its
/// directory is being listed may appear twice.
fn sort_and_dedup(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    entries.dedup_by(|a, b| a.0 == b.0);
    entries
}

impl Archiver {
    /// Creates an archiver that trusts the timestamps of files last changed before `settled_before`.
    pub fn new(store: BlobStore, order: &BackupParams, counters: Arc<Counters>, settled_before: Timestamp) -> Self {
        let mut sources = order.sources.clone();
        sources.sort_by(|a, b| a.name.cmp(&b.name));
        Archiver {
            cutter: Chunker::new(store.secret),
            store,
            sources,
            tolerated: order.tolerate.iter().map(PathBuf::from).collect(),
            excluded: order.exclude.iter().map(PathBuf::from).collect(),
            counters,
            settled_before,
            dir_states: BTreeMap::new(),
        }
    }

    /// Reads all sources, each into a top-level directory of the snapshot named after it. Files unchanged since the
    /// tree `before` are not read again. Stops early once `should_continue` returns false.
    pub fn read(&mut self, before: Option<TreeId>, packer: &mut Packer, goes_on: &dyn Fn() -> bool) -> Result<PassResult, BackupFailure> {
        let mut work = PassContext { pass: PassResult::default(), packer, should_continue: goes_on };
        let before = before.and_then(|tree| self.store.tree(&tree).ok()).unwrap_or_default();
        let mut tops = Vec::new();
        for source in self.sources.clone() {
            let before = before.iter().find(|node| *node.name() == *source.name).cloned();
            let opened = SourceRoot::for_source(&source).and_then(|top| {
                let first = self.enter(&top, PathBuf::new(), Path::new("/").join(&source.name), Some(before))?;
                Ok((top, first))
            });
            match opened {
                Ok((top, first)) => tops.extend(self.walk(&source, &top, first, &mut work)?),
                Err(error) => work.pass.left_out.problems.add(&source.path, error),
            }
        }
        work.pass.tree = self.store.put_tree(tops, work.packer)?;
        Ok(work.pass)
    }

    /// Walks one source depth-first.
    fn walk(
        &mut self,
        source: &BackupSource,
        top: &SourceRoot,
        first: OpenDir,
        work: &mut PassContext<'_>,
    ) -> Result<Option<Node>, BackupFailure> {
        let (mut above, mut open) = (Vec::new(), first);
        loop {
            work.check(&self.counters)?;
            let Some((name, found)) = open.entries.next() else {
                let node = self.leave(open, above.last_mut(), work)?;
                let Some(next) = above.pop() else { return Ok(node) };
                open = next;
                continue;
            };
            let error = match found {
                Ok(found) if has_type(FileType::Directory, &found) => {
                    let wanted = match &mut open.content {
                        DirContent::Unchanged(_) => None,
                        DirContent::Read(_, before) => Some(before.as_mut().and_then(|before| before.take(&name))),
                    };
                    match self.enter(top, open.relative_path.join(&name), open.snapshot_path.join(&name), wanted) {
                        Ok(next) => {
                            above.push(std::mem::replace(&mut open, next));
                            continue;
                        }
                        // The directory was deleted after it was listed, even if its name has been reused.
                        Err(error) if source::is_replaced(&error) => io::ErrorKind::NotFound.into(),
                        Err(error) => error,
                    }
                }
                Ok(found) => match self.archive_file(&mut open, &name, &found, work) {
                    Ok(()) => continue,
                    Err(ArchiveError::Entry(error)) => error,
                    Err(ArchiveError::Fatal(failure)) => return Err(failure),
                },
                Err(error) => error,
            };
            open.state.fingerprint = None;
            open.mark_changed();
            let snapshot_path = open.snapshot_path.join(&name);
            let may_miss = self.tolerated.iter().any(|path| snapshot_path.starts_with(path));
            work.pass.left_out.add(&source.path.join(&open.relative_path).join(&name), may_miss, &error);
        }
    }

    /// Opens and lists a directory. `wanted` is `Some` if the parent needs a new node for it, and holds the previous
    /// node.
    fn enter(&mut self, top: &SourceRoot, inside: PathBuf, shown: PathBuf, wanted: Option<Option<Node>>) -> io::Result<OpenDir> {
        let path = if inside.as_os_str().is_empty() { Path::new(".") } else { &inside };
        let handle = top.open(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let mut entries = self.list(&handle, &shown)?;
        let node = match wanted {
            Some(before) => Some((source::describe(&handle, shown.file_name().unwrap_or_default(), true)?, before)),
            None => None,
        };
        let (mark, was) = (self.fingerprint(&entries), self.dir_states.get(&shown).copied());
        let (content, seen) = match was {
            Some(was) if mark.is_some() && mark == was.fingerprint => {
                entries.retain(|(_, found)| found.as_ref().is_ok_and(|found| has_type(FileType::Directory, found)));
                (DirContent::Unchanged(BTreeMap::new()), was)
            }
            was => {
                let tree = was.map(|was| was.tree).or_else(|| node.as_ref()?.1.as_ref()?.subtree);
                // If the previous tree is unreadable, the directory is read again from the source.
                let before = tree.and_then(|tree| Some((tree, self.store.tree(&tree).ok()?)));
                let before =
                    before.map(|(tree, nodes)| Box::new(PreviousTree { tree, nodes: nodes.into_iter().peekable(), is_same: true }));
                (DirContent::Read(vec![], before), DirState { fingerprint: mark, tree: TreeId::default(), files: 0, bytes: 0 })
            }
        };
        Ok(OpenDir { handle, relative_path: inside, snapshot_path: shown, entries: entries.into_iter(), state: seen, node, content })
    }

    /// Lists the entries of a directory that are not excluded.
    fn list(&self, dir: &File, snapshot_path: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        if self.excluded.contains(snapshot_path) {
            return Ok(entries);
        }
        let excluded: Vec<&OsStr> =
            self.excluded.iter().filter(|path| path.parent() == Some(snapshot_path)).filter_map(|path| path.file_name()).collect();
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            let found = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from);
            let name = OsString::from_vec(name.to_bytes().to_vec());
            if !excluded.contains(&&*name) || found.as_ref().is_ok_and(|found| has_type(FileType::Directory, found)) {
                entries.push((name, found));
            }
        }
        Ok(sort_and_dedup(entries))
    }

    fn is_settled(&self, changed_at: Option<Timestamp>) -> bool {
        source::is_settled(changed_at, self.settled_before)
    }

    /// Hashes the metadata of a directory's entries. The hash does not cover the contents of subdirectories.
    fn fingerprint(&self, entries: &[Entry]) -> Option<u64> {
        let mut hash = DefaultHasher::new();
        for (name, found) in entries {
            let found = found.as_ref().ok()?;
            if !has_type(FileType::Directory, found) && !self.is_settled(source::changed_at(found)) {
                return None;
            }
            let Stat { st_ino, st_mode, st_size, st_mtime, st_mtime_nsec, st_ctime, st_ctime_nsec, .. } = found;
            (name, st_ino, st_mode, st_size, st_mtime, st_mtime_nsec, st_ctime, st_ctime_nsec).hash(&mut hash);
        }
        Some(hash.finish())
    }

    /// Stores a finished directory and records it in its parent. Returns its node if there is no parent.
    fn leave(&mut self, open: OpenDir, above: Option<&mut OpenDir>, work: &mut PassContext<'_>) -> Result<Option<Node>, BackupFailure> {
        let OpenDir { snapshot_path: shown, state: mut seen, node, content, .. } = open;
        seen.tree = match content {
            DirContent::Unchanged(others) if others.is_empty() => seen.tree,
            DirContent::Unchanged(others) => {
                let nodes = self.store.tree(&seen.tree);
                let mut nodes = nodes.map_err(|error| BackupFailure::new(FailureKind::Storage, format!("{}: {error}", shown.display())))?;
                for node in &mut nodes {
                    let other = others.get(&*node.name()).copied();
                    node.subtree = other.or(node.subtree);
                }
                self.store.put_tree(nodes, work.packer)?
            }
            DirContent::Read(nodes, before) => {
                let same = before.and_then(|mut before| (before.is_same && before.nodes.next().is_none()).then_some(before.tree));
                match same {
                    Some(tree) => tree,
                    None => self.store.put_tree(nodes, work.packer)?,
                }
            }
        };
        let PassResult { files, dirs, bytes, .. } = &mut work.pass;
        (*files, *dirs, *bytes) = (*files + seen.files, *dirs + 1, *bytes + seen.bytes);
        let name = shown.file_name().unwrap_or_default().to_owned();
        let was = self.dir_states.insert(shown, seen).map(|was| was.tree);
        let node = node.map(|(node, before)| (Node { subtree: Some(seen.tree), ..node }, before));
        match (above, node) {
            (Some(above), Some((node, before))) => {
                if before.as_ref() != Some(&node) {
                    above.mark_changed();
                }
                if let DirContent::Read(nodes, _) = &mut above.content {
                    nodes.push(node);
                }
                Ok(None)
            }
            (Some(OpenDir { content: DirContent::Unchanged(others), .. }), None) if was != Some(seen.tree) => {
                others.insert(name, seen.tree);
                Ok(None)
            }
            (_, node) => Ok(node.map(|(node, _)| node)),
        }
    }

    /// Archives one non-directory entry, reusing its previous node if it is unchanged.
    fn archive_file(&mut self, open: &mut OpenDir, name: &OsStr, found: &Stat, work: &mut PassContext<'_>) -> Result<(), ArchiveError> {
        self.counters.files.fetch_add(1, Ordering::Relaxed);
        let DirContent::Read(nodes, before) = &mut open.content else { return Ok(()) };
        let is_file = has_type(FileType::RegularFile, found);
        let known = before.as_mut().and_then(|before| before.take(name)).filter(|node| {
            let is_there = || node.content.iter().flatten().all(|part| self.store.has(part));
            self.is_settled(source::changed_at(found)) && source::is_unchanged(node, found) && is_there()
        });
        let node = match known {
            Some(node) => node,
            None if open.relative_path.as_os_str().len() + name.len() + 2 > PATH_MAX => {
                return Err(io::Error::from(Errno::NAMETOOLONG).into());
            }
            None => {
                if let Some(before) = before {
                    before.is_same = false;
                }
                self.store_file(&open.handle, name, is_file, work)?
            }
        };
        (open.state.files, open.state.bytes) = (open.state.files + 1, open.state.bytes + node.meta.size);
        nodes.push(node);
        Ok(())
    }

    fn store_file(&mut self, dir: &File, name: &OsStr, is_file: bool, work: &mut PassContext<'_>) -> Result<Node, ArchiveError> {
        let (found, mut node) = source::open(dir, name, is_file)?;
        if !self.is_settled(node.meta.ctime) {
            node.meta.ctime = Some(Timestamp::UNIX_EPOCH);
        }
        if !is_file {
            return Ok(node);
        }
        // Read only up to the size at open time. Data appended since belongs to the next backup.
        let (mut content, mut left) = (Vec::new(), node.meta.size);
        for part in self.cutter.chunks(found.take(left), left, &work.packer.pool) {
            let part = part?;
            left -= part.len() as u64;
            self.counters.bytes.fetch_add(part.len() as u64, Ordering::Relaxed);
            let sum = sha256(&part);
            content.push(DataId::from(Id::new(sum)));
            if self.store.add(Id::new(sum)) {
                work.packer.add(sum, part)?;
            } else {
                work.packer.pool.release(part);
            }
            work.check(&self.counters)?;
        }
        if left > 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file was truncated while it was being read").into());
        }
        node.content = Some(content);
        Ok(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_sorted_by_name_bytes_and_deduplicated() {
        let listed = [&b"b"[..], b"a", b"\xff", b"b", b"B", "\u{e9}".as_bytes()];
        let entry = |name: &[u8]| -> Entry { (OsString::from_vec(name.to_vec()), Err(io::ErrorKind::NotFound.into())) };
        let names: Vec<Vec<u8>> = sort_and_dedup(listed.map(entry).into()).into_iter().map(|(name, _)| name.into_vec()).collect();
        assert_eq!(names, [&b"B"[..], b"a", b"b", "\u{e9}".as_bytes(), b"\xff"]);
    }
}
