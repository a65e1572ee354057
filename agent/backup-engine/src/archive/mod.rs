//! Archives directories into a restic repository: walks them, splits files into chunks and stores the new chunks (ADR
//! 20).
//!
//! A backup may take several passes, each storing only what changed since the previous one. The last pass must be quick
//! if a workload is frozen for it, so it only stats all files and reads the changed ones. Other threads pack the data,
//! and it is written once the workload is thawed.

mod buffer_pool;
mod chunker;
mod graft;
pub(crate) mod lost;
mod pack;
mod seal;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read};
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
pub use self::graft::AddedFile;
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
    pub skipped: SkippedFiles,
}

/// Reads the sources of one backup into a repository, in one or more passes.
pub struct Archiver {
    pub store: BlobStore,
    chunker: Chunker,
    sources: Vec<BackupSource>,
    /// Snapshot paths below which missing files are tolerated.
    tolerated: Vec<PathBuf>,
    /// Snapshot paths of files to skip and of directories to store as empty.
    pub excluded: BTreeSet<PathBuf>,
    /// Whether a file that shrinks while it is read is filled up with zeros. Otherwise it counts as changed.
    pub pads_truncated_files: bool,
    counters: Arc<Counters>,
    /// Files changed after this time may change again undetectably: writing to an already dirty page of a mapped file
    /// does not update the file's timestamps. Such files are stored with a ctime that never matches, so that they are
    /// read again.
    pub settled_before: Timestamp,
    /// State of each directory after the previous pass, by snapshot path.
    dir_states: BTreeMap<PathBuf, DirState>,
    /// The directories that the first pass read, by source name. They stay open, so that their inodes are not reused.
    first_roots: BTreeMap<String, SourceRoot>,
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
            let ordering = (*next.name()).cmp(name);
            if ordering.is_eq() {
                return self.nodes.next();
            }
            self.is_same = false;
            if ordering.is_gt() {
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
        if let DirContent::Read(_, Some(previous)) = &mut self.content {
            previous.is_same = false;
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
            Err(BackupFailure::new(
                FailureKind::Incomplete,
                "timed out before all files were read",
            ))
        }
    }
}

fn has_type(kind: FileType, stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == kind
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
    pub fn new(
        store: BlobStore,
        request: &BackupParams,
        counters: Arc<Counters>,
        settled_before: Timestamp,
    ) -> Self {
        let mut sources = request.sources.clone();
        sources.sort_by(|a, b| a.name.cmp(&b.name));
        Archiver {
            chunker: Chunker::new(store.chunker_polynomial),
            store,
            sources,
            tolerated: request.tolerate.iter().map(PathBuf::from).collect(),
            excluded: request.exclude.iter().map(PathBuf::from).collect(),
            pads_truncated_files: false,
            counters,
            settled_before,
            dir_states: BTreeMap::new(),
            first_roots: BTreeMap::new(),
        }
    }

    /// Reads all sources, each into a top-level directory of the snapshot named after it. Files unchanged since the
    /// tree `before` are not read again. Stops early once `keep_going` returns false.
    pub fn read(
        &mut self,
        before: Option<TreeId>,
        packer: &mut Packer,
        keep_going: &dyn Fn() -> bool,
    ) -> Result<PassResult, BackupFailure> {
        let mut context = PassContext {
            pass: PassResult::default(),
            packer,
            should_continue: keep_going,
        };
        let before = before
            .and_then(|tree| self.store.load_tree(&tree).ok())
            .unwrap_or_default();
        let mut root_nodes = Vec::new();
        for source in self.sources.clone() {
            let before = before
                .iter()
                .find(|node| *node.name() == *source.name)
                .cloned();
            let opened = SourceRoot::for_source(&source).and_then(|root| {
                let root_dir = self.enter(
                    &root,
                    PathBuf::new(),
                    Path::new("/").join(&source.name),
                    Some(before),
                )?;
                Ok((root, root_dir))
            });
            match opened {
                Ok((root, root_dir)) => {
                    root_nodes.extend(self.walk(&source, &root, root_dir, &mut context)?);
                    // The walk skips deleted files, so a deleted source would look like a small or an empty one.
                    let first_root = self.first_roots.entry(source.name.clone()).or_insert(root);
                    if let Err(error) = first_root.check_in_place(&source) {
                        context.pass.skipped.problems.add(&source.path, error);
                    }
                }
                Err(error) => context.pass.skipped.problems.add(&source.path, error),
            }
        }
        context.pass.tree = self.store.put_tree(root_nodes, context.packer)?;
        Ok(context.pass)
    }

    /// Walks one source depth-first.
    fn walk(
        &mut self,
        source: &BackupSource,
        root: &SourceRoot,
        root_dir: OpenDir,
        context: &mut PassContext<'_>,
    ) -> Result<Option<Node>, BackupFailure> {
        let mut ancestors = Vec::new();
        let mut current = root_dir;
        loop {
            context.check(&self.counters)?;
            let Some((name, stat)) = current.entries.next() else {
                let node = self.leave(current, ancestors.last_mut(), context)?;
                let Some(next) = ancestors.pop() else {
                    return Ok(node);
                };
                current = next;
                continue;
            };
            let error = match stat {
                Ok(stat) if has_type(FileType::Directory, &stat) => {
                    let previous_node = match &mut current.content {
                        DirContent::Unchanged(_) => None,
                        DirContent::Read(_, previous) => {
                            Some(previous.as_mut().and_then(|previous| previous.take(&name)))
                        }
                    };
                    match self.enter(
                        root,
                        current.relative_path.join(&name),
                        current.snapshot_path.join(&name),
                        previous_node,
                    ) {
                        Ok(next) => {
                            ancestors.push(std::mem::replace(&mut current, next));
                            continue;
                        }
                        // The directory was deleted after it was listed, even if its name has been reused.
                        Err(error) if source::is_replaced(&error) => io::ErrorKind::NotFound.into(),
                        Err(error) => error,
                    }
                }
                Ok(stat) => match self.archive_file(&mut current, &name, &stat, context) {
                    Ok(()) => continue,
                    Err(ArchiveError::Entry(error)) => error,
                    Err(ArchiveError::Fatal(failure)) => return Err(failure),
                },
                Err(error) => error,
            };
            current.state.fingerprint = None;
            current.mark_changed();
            let snapshot_path = current.snapshot_path.join(&name);
            let is_tolerated = self
                .tolerated
                .iter()
                .any(|path| snapshot_path.starts_with(path));
            context.pass.skipped.add(
                &source.path.join(&current.relative_path).join(&name),
                is_tolerated,
                &error,
            );
        }
    }

    /// Opens and lists a directory. `previous_node` is `Some` if the parent needs a new node for the directory, and
    /// holds its old node, if any.
    fn enter(
        &mut self,
        root: &SourceRoot,
        path_in_source: PathBuf,
        path_in_snapshot: PathBuf,
        previous_node: Option<Option<Node>>,
    ) -> io::Result<OpenDir> {
        let path = if path_in_source.as_os_str().is_empty() {
            Path::new(".")
        } else {
            &path_in_source
        };
        let handle = root.open(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let mut entries = self.list(&handle, &path_in_snapshot)?;
        let node = match previous_node {
            Some(previous) => Some((
                source::describe(
                    &handle,
                    path_in_snapshot.file_name().unwrap_or_default(),
                    true,
                )?,
                previous,
            )),
            None => None,
        };
        let current_fingerprint = self.fingerprint(&entries);
        let previous_state = self.dir_states.get(&path_in_snapshot).copied();
        let (content, dir_state) = match previous_state {
            Some(previous_state)
                if current_fingerprint.is_some()
                    && current_fingerprint == previous_state.fingerprint =>
            {
                entries.retain(|(_, stat)| {
                    stat.as_ref()
                        .is_ok_and(|stat| has_type(FileType::Directory, stat))
                });
                (DirContent::Unchanged(BTreeMap::new()), previous_state)
            }
            previous_state => {
                let tree = previous_state
                    .map(|previous_state| previous_state.tree)
                    .or_else(|| node.as_ref()?.1.as_ref()?.subtree);
                // If the previous tree is unreadable, the directory is read again from the source.
                let previous =
                    tree.and_then(|tree| Some((tree, self.store.load_tree(&tree).ok()?)));
                let previous = previous.map(|(tree, nodes)| {
                    Box::new(PreviousTree {
                        tree,
                        nodes: nodes.into_iter().peekable(),
                        is_same: true,
                    })
                });
                (
                    DirContent::Read(vec![], previous),
                    DirState {
                        fingerprint: current_fingerprint,
                        tree: TreeId::default(),
                        files: 0,
                        bytes: 0,
                    },
                )
            }
        };
        Ok(OpenDir {
            handle,
            relative_path: path_in_source,
            snapshot_path: path_in_snapshot,
            entries: entries.into_iter(),
            state: dir_state,
            node,
            content,
        })
    }

    /// Lists the entries of a directory that are not excluded.
    fn list(&self, dir: &File, snapshot_path: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        if self.excluded.contains(snapshot_path) {
            return Ok(entries);
        }
        let excluded: Vec<&OsStr> = self
            .excluded
            .iter()
            .filter(|path| path.parent() == Some(snapshot_path))
            .filter_map(|path| path.file_name())
            .collect();
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from);
            let name = OsString::from_vec(name.to_bytes().to_vec());
            if !excluded.contains(&&*name)
                || stat
                    .as_ref()
                    .is_ok_and(|stat| has_type(FileType::Directory, stat))
            {
                entries.push((name, stat));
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
        for (name, stat) in entries {
            let stat = stat.as_ref().ok()?;
            if !has_type(FileType::Directory, stat) && !self.is_settled(source::changed_at(stat)) {
                return None;
            }
            let Stat {
                st_ino,
                st_mode,
                st_size,
                st_mtime,
                st_mtime_nsec,
                st_ctime,
                st_ctime_nsec,
                ..
            } = stat;
            (
                name,
                st_ino,
                st_mode,
                st_size,
                st_mtime,
                st_mtime_nsec,
                st_ctime,
                st_ctime_nsec,
            )
                .hash(&mut hash);
        }
        Some(hash.finish())
    }

    /// Stores a finished directory and records it in its parent. Returns its node if there is no parent.
    fn leave(
        &mut self,
        dir: OpenDir,
        parent: Option<&mut OpenDir>,
        context: &mut PassContext<'_>,
    ) -> Result<Option<Node>, BackupFailure> {
        let OpenDir {
            snapshot_path: path,
            state: mut dir_state,
            node,
            content,
            ..
        } = dir;
        dir_state.tree = match content {
            DirContent::Unchanged(changed_subtrees) if changed_subtrees.is_empty() => {
                dir_state.tree
            }
            DirContent::Unchanged(changed_subtrees) => {
                let nodes = self.store.load_tree(&dir_state.tree);
                let mut nodes = nodes.map_err(|error| {
                    BackupFailure::new(FailureKind::Storage, format!("{}: {error}", path.display()))
                })?;
                for node in &mut nodes {
                    let changed_subtree = changed_subtrees.get(&*node.name()).copied();
                    node.subtree = changed_subtree.or(node.subtree);
                }
                self.store.put_tree(nodes, context.packer)?
            }
            DirContent::Read(nodes, previous) => {
                let unchanged_tree = previous.and_then(|mut previous| {
                    (previous.is_same && previous.nodes.next().is_none()).then_some(previous.tree)
                });
                match unchanged_tree {
                    Some(tree) => tree,
                    None => self.store.put_tree(nodes, context.packer)?,
                }
            }
        };
        let PassResult {
            files, dirs, bytes, ..
        } = &mut context.pass;
        *files += dir_state.files;
        *dirs += 1;
        *bytes += dir_state.bytes;
        let name = path.file_name().unwrap_or_default().to_owned();
        let previous_tree = self
            .dir_states
            .insert(path, dir_state)
            .map(|previous_tree| previous_tree.tree);
        let node = node.map(|(node, previous)| {
            (
                Node {
                    subtree: Some(dir_state.tree),
                    ..node
                },
                previous,
            )
        });
        match (parent, node) {
            (Some(parent), Some((node, previous))) => {
                if previous.as_ref() != Some(&node) {
                    parent.mark_changed();
                }
                if let DirContent::Read(nodes, _) = &mut parent.content {
                    nodes.push(node);
                }
                Ok(None)
            }
            (
                Some(OpenDir {
                    content: DirContent::Unchanged(changed_subtrees),
                    ..
                }),
                None,
            ) if previous_tree != Some(dir_state.tree) => {
                changed_subtrees.insert(name, dir_state.tree);
                Ok(None)
            }
            (_, node) => Ok(node.map(|(node, _)| node)),
        }
    }

    /// Archives one non-directory entry, reusing its previous node if it is unchanged.
    fn archive_file(
        &mut self,
        dir: &mut OpenDir,
        name: &OsStr,
        stat: &Stat,
        context: &mut PassContext<'_>,
    ) -> Result<(), ArchiveError> {
        self.counters.files.fetch_add(1, Ordering::Relaxed);
        let DirContent::Read(nodes, previous) = &mut dir.content else {
            return Ok(());
        };
        let is_file = has_type(FileType::RegularFile, stat);
        let reusable = previous
            .as_mut()
            .and_then(|previous| previous.take(name))
            .filter(|node| {
                let has_all_chunks = || {
                    node.content
                        .iter()
                        .flatten()
                        .all(|chunk_id| self.store.contains_blob(chunk_id))
                };
                self.is_settled(source::changed_at(stat))
                    && source::is_unchanged(node, stat)
                    && has_all_chunks()
            });
        let node = match reusable {
            Some(node) => node,
            None if dir.relative_path.as_os_str().len() + name.len() + 2 > PATH_MAX => {
                return Err(io::Error::from(Errno::NAMETOOLONG).into());
            }
            None => {
                if let Some(previous) = previous {
                    previous.is_same = false;
                }
                self.store_file(&dir.handle, name, is_file, context)?
            }
        };
        dir.state.files += 1;
        dir.state.bytes += node.meta.size;
        nodes.push(node);
        Ok(())
    }

    fn store_file(
        &mut self,
        dir: &File,
        name: &OsStr,
        is_file: bool,
        context: &mut PassContext<'_>,
    ) -> Result<Node, ArchiveError> {
        let (file, mut node) = source::open(dir, name, is_file)?;
        if !self.is_settled(node.meta.ctime) {
            node.meta.ctime = Some(Timestamp::UNIX_EPOCH);
        }
        if !is_file {
            return Ok(node);
        }
        // Read only up to the size at open time. Data appended since belongs to the next backup.
        let size = node.meta.size;
        let padding = io::repeat(0).take(if self.pads_truncated_files { size } else { 0 });
        let (content, length) =
            self.store_content(file.chain(padding).take(size), size, context)?;
        if length < size {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the file was truncated while it was being read",
            )
            .into());
        }
        node.content = Some(content);
        Ok(node)
    }

    /// Stores all of `source`, whose `size` is an estimate. Returns the IDs of its chunks and its length.
    fn store_content(
        &mut self,
        source: impl Read,
        size: u64,
        context: &mut PassContext<'_>,
    ) -> Result<(Vec<DataId>, u64), ArchiveError> {
        let mut content = Vec::new();
        let mut length = 0;
        for chunk in self.chunker.chunks(source, size, &context.packer.pool) {
            let chunk = chunk?;
            length += chunk.len() as u64;
            self.counters
                .bytes
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);
            let checksum = sha256(&chunk);
            content.push(DataId::from(Id::new(checksum)));
            if self.store.insert_blob(Id::new(checksum)) {
                context.packer.add(checksum, chunk)?;
            } else {
                context.packer.pool.release(chunk);
            }
            context.check(&self.counters)?;
        }
        Ok((content, length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_sorted_by_name_bytes_and_deduplicated() {
        let listed = [&b"b"[..], b"a", b"\xff", b"b", b"B", "\u{e9}".as_bytes()];
        let entry = |name: &[u8]| -> Entry {
            (
                OsString::from_vec(name.to_vec()),
                Err(io::ErrorKind::NotFound.into()),
            )
        };
        let names: Vec<Vec<u8>> = sort_and_dedup(listed.map(entry).into())
            .into_iter()
            .map(|(name, _)| name.into_vec())
            .collect();
        assert_eq!(names, [&b"B"[..], b"a", b"b", "\u{e9}".as_bytes(), b"\xff"]);
    }
}
