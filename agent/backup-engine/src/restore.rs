//! Restores a snapshot, or some of its paths, into a new directory.
//!
//! Everything is written to a staging directory inside the target, with each blob verified against its SHA-256, and
//! moved into place at the end. A file under its final name is therefore complete. Files that cannot be restored are
//! skipped and reported, and do not stop the rest.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink,
};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use optimus_common::backup::{BackupFailure, FailureKind, RestoreParams, RestoreSummary};
use parking_lot::Mutex;
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType};
use rustic_core::{BlobId, DataId, Id, IndexedFull, Repository, TreeId};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, mknodat, syncfs, utimensat};

use crate::archive::BlobOpener;
use crate::crypt::{Cipher, id_of};
use crate::source::{Counters, FileErrors, unix_mode};
use crate::storage::{Kind, Storage, storage_failed};
use crate::storage_guard::one_line;

/// The start of the error of a file whose content the repository did not deliver intact.
pub const BAD_CONTENT: &str = "part of the file is missing or corrupt";
/// Name of the staging directory. One move out of it is cheaper than a temporary name for each file.
const STAGING_DIR: &str = ".optimus-restore";
/// Number of threads that write files.
const WRITERS: usize = 4;
/// Files are sent to writers in batches of this many files or `BATCH_BYTES` bytes.
const BATCH_FILES: usize = 500;
const BATCH_BYTES: u64 = 4 << 20;
/// Number of batches queued for the writers.
const QUEUE_DEPTH: usize = 2;
/// Files up to this size normally consist of one blob.
const SMALL_FILE_MAX: u64 = 512 << 10;
/// Number of blobs of a large file that are read at once.
const BLOBS_PER_READ: usize = 4;
/// A gap of up to this size between two blobs is read as well, to save a request.
const READ_GAP_MAX: u64 = 16 << 10;
/// Interval of background syncs. They overlap disk writes with reading, so that the final sync is short.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub fn kind_name(kind: &NodeType) -> &'static str {
    match kind {
        NodeType::File => "file",
        NodeType::Dir => "dir",
        NodeType::Symlink { .. } => "symlink",
        NodeType::Dev { .. } => "block device",
        NodeType::Chardev { .. } => "character device",
        NodeType::Fifo => "fifo",
        NodeType::Socket => "socket",
    }
}

/// Looks up `path` in the snapshot whose root tree is `root_tree`.
pub fn find_node<S: IndexedFull>(
    repository: &Repository<S>,
    root_tree: TreeId,
    path: &str,
) -> Result<Node, BackupFailure> {
    let mut node = Node {
        node_type: NodeType::Dir,
        subtree: Some(root_tree),
        ..Node::default()
    };
    for name in components(path)? {
        let missing = || {
            BackupFailure::new(
                FailureKind::Refused,
                format!("{path} not found in the snapshot"),
            )
        };
        let tree = node.subtree.ok_or_else(missing)?;
        node = children(repository, &tree)?
            .into_iter()
            .find(|child| child.name() == name)
            .ok_or_else(missing)?;
    }
    Ok(node)
}

pub fn children<S: IndexedFull>(
    repository: &Repository<S>,
    tree: &TreeId,
) -> Result<Vec<Node>, BackupFailure> {
    let damaged = |error: Box<rustic_core::RusticError>| {
        BackupFailure::new(
            FailureKind::Damaged,
            format!("a directory is missing or corrupt: {}", one_line(&error)),
        )
    };
    Ok(repository.get_tree(tree).map_err(damaged)?.nodes)
}

fn components(path: &str) -> Result<Vec<OsString>, BackupFailure> {
    let name = |part: Component<'_>| match part {
        Component::Normal(name) => Some(Ok(name.to_owned())),
        Component::RootDir | Component::CurDir => None,
        _ => Some(Err(BackupFailure::new(
            FailureKind::Refused,
            format!("{path:?} is not a valid snapshot path"),
        ))),
    };
    Path::new(path).components().filter_map(name).collect()
}

/// The snapshot paths to restore. An empty list selects everything.
struct PathFilter(Vec<PathBuf>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum PathMatch {
    Yes,
    /// Only something below this path is selected.
    Below,
    No,
}

impl PathFilter {
    fn matches(&self, path: &Path) -> PathMatch {
        if self.0.is_empty() || self.0.iter().any(|wanted| path.starts_with(wanted)) {
            return PathMatch::Yes;
        }
        if self.0.iter().any(|wanted| wanted.starts_with(path)) {
            PathMatch::Below
        } else {
            PathMatch::No
        }
    }
}

struct Restorer<'a, S> {
    repository: &'a Repository<S>,
    storage: &'a dyn Storage,
    filter: PathFilter,
    target: &'a Path,
    /// The staging directory.
    staging: PathBuf,
    counters: &'a Counters,
    problems: Mutex<FileErrors>,
}

type Batch = Vec<(PathBuf, Node)>;

/// Collects files into batches for the writers.
struct Batcher {
    sender: mpsc::SyncSender<Batch>,
    batch: Batch,
    bytes: u64,
}

impl Batcher {
    fn put(&mut self, path: PathBuf, node: Node) -> Result<(), BackupFailure> {
        self.bytes += node.meta.size;
        self.batch.push((path, node));
        if self.bytes >= BATCH_BYTES || self.batch.len() >= BATCH_FILES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> Result<(), BackupFailure> {
        self.bytes = 0;
        self.sender
            .send(std::mem::take(&mut self.batch))
            .map_err(|_| thread_failure())
    }
}

fn thread_failure() -> BackupFailure {
    BackupFailure::new(FailureKind::Incomplete, "a restore thread failed")
}

/// Work that is deferred until all files are written.
#[derive(Default)]
struct Deferred {
    /// Directories whose attributes are still to be set, parents first, by snapshot path.
    dirs: Vec<(PathBuf, Metadata)>,
    /// First path of each hard-linked file, by device and inode. `links` holds the other paths.
    first: BTreeMap<(u64, u64), PathBuf>,
    links: Vec<(PathBuf, PathBuf)>,
}

pub fn run<S: IndexedFull + Sync>(
    repository: &Repository<S>,
    (storage, cipher): (&dyn Storage, &Arc<Cipher>),
    root_tree: TreeId,
    request: &RestoreParams,
    counters: &Counters,
) -> Result<RestoreSummary, BackupFailure> {
    let started_at = Instant::now();
    let mut wanted = Vec::new();
    for path in &request.paths {
        find_node(repository, root_tree, path)?; // fails if the path does not exist
        wanted.push(components(path)?.iter().collect::<PathBuf>());
    }
    if wanted.iter().any(|path| path.as_os_str().is_empty()) {
        wanted.clear();
    }
    let target = request.target.as_path();
    let staging_dir = target.join(STAGING_DIR);
    let problems = Mutex::default();
    let restorer = Restorer {
        repository,
        storage,
        filter: PathFilter(wanted),
        target,
        staging: staging_dir,
        counters,
        problems,
    };
    let (files, bytes) = restorer
        .size(&root_tree, Path::new(""))
        .inspect_err(|_| restorer.check_storage())?;
    counters.total_bytes.store(bytes, Ordering::Relaxed);
    if request.dry_run {
        return Ok(RestoreSummary {
            files,
            bytes,
            took: started_at.elapsed().into(),
            ..RestoreSummary::default()
        });
    }
    let target_dir = make_target(target, &restorer.staging)?;
    let mut deferred = Deferred::default();
    let openers = (0..WRITERS)
        .map(|_| BlobOpener::new(cipher.clone()))
        .collect::<io::Result<Vec<_>>>();
    let openers =
        openers.map_err(|error| BackupFailure::new(FailureKind::Incomplete, error.to_string()))?;
    let (send, receive) = mpsc::sync_channel::<Batch>(QUEUE_DEPTH);
    let receive = Arc::new(Mutex::new(receive));
    let walked = std::thread::scope(|threads| {
        let restorer = &restorer;
        let (done_sender, done_receiver) = mpsc::channel::<()>();
        if request.durable {
            threads.spawn(move || {
                while done_receiver.recv_timeout(SYNC_INTERVAL)
                    == Err(mpsc::RecvTimeoutError::Timeout)
                {
                    let _ = File::open(target).map(syncfs); // only the final sync must succeed
                }
            });
        }
        let writers: Vec<_> = openers
            .into_iter()
            .map(|mut opener| {
                let receive = receive.clone();
                threads.spawn(move || {
                    loop {
                        let next = receive.lock().recv();
                        let Ok(batch) = next else { return };
                        restorer.restore_files(&batch, &mut opener);
                    }
                })
            })
            .collect();
        drop(receive); // sends must fail, not block, if all writers die
        let mut batcher = Batcher {
            sender: send,
            batch: vec![],
            bytes: 0,
        };
        let walked = restorer
            .restore_dir(&root_tree, Path::new(""), &mut deferred, &mut batcher)
            .and_then(|()| batcher.flush());
        drop(batcher);
        // A writer that panicked may have left a partial file.
        let panicked = writers
            .into_iter()
            .filter_map(|writer| writer.join().err())
            .count();
        drop(done_sender);
        if panicked == 0 {
            walked
        } else {
            Err(thread_failure())
        }
    });
    walked?;
    if counters.is_cancelled() {
        return Err(BackupFailure::new(FailureKind::Cancelled, "cancelled"));
    }
    for (path, first) in &deferred.links {
        restorer.record_error(path, fs::hard_link(first, path));
    }
    restorer.record_error(target, restorer.finish());
    for (path, meta) in deferred.dirs.iter().rev() {
        let path = target.join(path);
        restorer.record_error(&path, set_attributes(&path, meta, false));
    }
    if request.durable {
        // This descriptor was opened before any write, so `syncfs` reports every write error since then, even those
        // already reported on other descriptors.
        restorer.record_error(target, syncfs(target_dir).map_err(io::Error::from));
    }
    let problems = restorer.problems.into_inner();
    let restored = RestoreSummary {
        files,
        bytes,
        took: started_at.elapsed().into(),
        ..RestoreSummary::default()
    };
    problems
        .failure(&format!("of {files} could not be restored"))
        .map_or(Ok(restored), Err)
}

/// Creates the target and staging directories. Returns the open target.
fn make_target(target: &Path, staging: &Path) -> Result<File, BackupFailure> {
    let make = || {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(target)?;
        if fs::read_dir(target)?.next().is_some() {
            return Err(io::Error::other("the directory is not empty"));
        }
        DirBuilder::new().mode(0o700).create(staging)?;
        File::open(target)
    };
    make().map_err(|error| {
        BackupFailure::new(
            FailureKind::Refused,
            format!("cannot restore to {}: {error}", target.display()),
        )
    })
}

/// Whether a name cannot escape its directory. The repository's contents are not trusted.
fn is_safe_name(name: &OsStr) -> bool {
    let bytes = name.as_bytes();
    !bytes.is_empty()
        && bytes != b"."
        && bytes != b".."
        && !bytes.iter().any(|b| matches!(b, b'/' | 0))
}

impl<S: IndexedFull + Sync> Restorer<'_, S> {
    fn record_error(&self, path: &Path, result: io::Result<()>) {
        if let Err(error) = result {
            let path = path
                .strip_prefix(&self.staging)
                .map_or_else(|_| path.to_owned(), |inside| self.target.join(inside));
            self.problems.lock().add(&path, error);
        }
    }

    /// Aborts the restore if the storage is unreachable. Finding that out for each file would take very long and give a
    /// worse error.
    fn check_storage(&self) {
        if let Err(error) = self.storage.read(Kind::Config, &Id::default()) {
            self.counters.abort(storage_failed(error));
        }
    }

    /// Moves everything from the staging directory into the target.
    fn finish(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.staging)? {
            let name = entry?.file_name();
            fs::rename(self.staging.join(&name), self.target.join(&name))?;
        }
        fs::remove_dir(&self.staging)
    }

    /// Counts the selected files and bytes below a directory.
    fn size(&self, tree: &TreeId, path: &Path) -> Result<(u64, u64), BackupFailure> {
        let mut files = 0;
        let mut bytes = 0;
        for node in children(self.repository, tree)? {
            let path = path.join(node.name());
            match (self.filter.matches(&path), &node.subtree) {
                (PathMatch::No, _) => {}
                (_, Some(tree)) => {
                    let below = self.size(tree, &path)?;
                    files += below.0;
                    bytes += below.1;
                }
                (PathMatch::Yes, None) => {
                    files += 1;
                    bytes += if node.is_file() { node.meta.size } else { 0 };
                }
                (PathMatch::Below, None) => {}
            }
        }
        Ok((files, bytes))
    }

    /// Restores a directory's entries. Regular files are sent to the writers.
    fn restore_dir(
        &self,
        tree: &TreeId,
        path: &Path,
        deferred: &mut Deferred,
        batcher: &mut Batcher,
    ) -> Result<(), BackupFailure> {
        let nodes = match children(self.repository, tree) {
            Ok(nodes) => nodes,
            Err(failure) => {
                self.check_storage();
                self.record_error(
                    &self.target.join(path),
                    Err(io::Error::other(failure.message)),
                );
                return Ok(());
            }
        };
        for node in nodes {
            let name = node.name().into_owned();
            let staged_path = self.staging.join(path).join(&name);
            let path = path.join(&name);
            let wanted = self.filter.matches(&path);
            if wanted == PathMatch::No {
                continue;
            }
            if !is_safe_name(&name) {
                self.record_error(
                    &staged_path,
                    Err(io::Error::other("the file name escapes its directory")),
                );
                continue;
            }
            if self.counters.is_cancelled() {
                return Ok(());
            }
            match (&node.node_type, &node.subtree) {
                (NodeType::Dir, Some(tree)) => {
                    match DirBuilder::new().mode(0o700).create(&staged_path) {
                        Ok(()) => {
                            deferred.dirs.push((path.clone(), node.meta.clone()));
                            self.restore_dir(tree, &path, deferred, batcher)?;
                        }
                        Err(error) => self.record_error(&staged_path, Err(error)),
                    }
                }
                (NodeType::File, _) => {
                    if node.meta.links > 1 && node.meta.inode != 0 {
                        let inode = (node.meta.device_id, node.meta.inode);
                        if let Some(first) = deferred.first.get(&inode) {
                            deferred.links.push((staged_path, first.clone()));
                            continue;
                        }
                        deferred.first.insert(inode, staged_path.clone());
                    }
                    batcher.put(staged_path, node)?;
                }
                _ => self.record_error(&staged_path, restore_special_file(&staged_path, &node)),
            }
        }
        Ok(())
    }

    fn restore_files(&self, files: &[(PathBuf, Node)], opener: &mut BlobOpener) {
        if self.counters.is_cancelled() {
            return;
        }
        let small = files
            .iter()
            .filter(|(_, node)| node.meta.size <= SMALL_FILE_MAX);
        let read = self.read_blobs(
            small.flat_map(|(_, node)| node.content.iter().flatten()),
            opener,
        );
        for (path, node) in files {
            self.record_error(path, self.restore_file(path, node, &read, opener));
        }
    }

    /// Reads blobs, fetching adjacent ones in one request. A blob missing from the result must be read on its own,
    /// which yields the error.
    fn read_blobs<'p>(
        &self,
        group: impl Iterator<Item = &'p DataId>,
        opener: &mut BlobOpener,
    ) -> BTreeMap<Id, Vec<u8>> {
        let mut locations: Vec<_> = group
            .filter_map(|blob_id| Some((**blob_id, self.repository.get_index_entry(blob_id).ok()?)))
            .collect();
        locations.sort_by_key(|(_, entry)| (entry.pack, entry.location.offset));
        locations.dedup_by_key(|(blob_id, _)| *blob_id);
        let end = |offset: u32, length: u32| u64::from(offset) + u64::from(length);
        let mut read = BTreeMap::new();
        let adjacent_groups = locations.chunk_by(|(_, one), (_, next)| {
            one.pack == next.pack
                && u64::from(next.location.offset)
                    <= end(one.location.offset, one.location.length) + READ_GAP_MAX
        });
        for group in adjacent_groups {
            let ([(_, first), ..], [.., (_, last)]) = (group, group) else {
                continue;
            };
            let from = u64::from(first.location.offset);
            let length = end(last.location.offset, last.location.length) - from;
            let Ok(bytes) = self
                .storage
                .read_part(Kind::Pack, &first.pack, from, length as usize)
            else {
                self.check_storage();
                continue;
            };
            for (blob_id, entry) in group {
                let from = (u64::from(entry.location.offset) - from) as usize;
                let sealed = bytes.get(from..from + entry.location.length as usize);
                let mut plain = Vec::new();
                if sealed.is_some_and(|sealed| {
                    opener
                        .open(sealed, entry.location.uncompressed_length, &mut plain)
                        .is_ok()
                }) {
                    read.insert(*blob_id, plain);
                }
            }
        }
        read
    }

    fn restore_file(
        &self,
        path: &Path,
        node: &Node,
        prefetched: &BTreeMap<Id, Vec<u8>>,
        opener: &mut BlobOpener,
    ) -> io::Result<()> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        let written = self
            .write_content(file, node, prefetched, opener)
            .and_then(|()| set_attributes(path, &node.meta, false));
        self.counters.files.fetch_add(1, Ordering::Relaxed);
        written.or_else(|error| fs::remove_file(path).and(Err(error))) // the file is incomplete
    }

    fn write_content(
        &self,
        mut file: File,
        node: &Node,
        prefetched: &BTreeMap<Id, Vec<u8>>,
        opener: &mut BlobOpener,
    ) -> io::Result<()> {
        let mut size = 0;
        let mut is_hole = false;
        for blob_ids in node
            .content
            .as_deref()
            .unwrap_or_default()
            .chunks(BLOBS_PER_READ)
        {
            if self.counters.is_cancelled() {
                return Err(io::Error::other("cancelled"));
            }
            let read = if node.meta.size > SMALL_FILE_MAX {
                self.read_blobs(blob_ids.iter(), opener)
            } else {
                BTreeMap::new()
            };
            for id in blob_ids {
                let single_blob;
                let content: &[u8] = match prefetched.get(&**id).or_else(|| read.get(&**id)) {
                    Some(content) => content,
                    None => {
                        single_blob = self
                            .repository
                            .get_blob_cached(&BlobId::from(**id), BlobType::Data);
                        single_blob.as_deref().map_err(|error| {
                            io::Error::other(format!("{BAD_CONTENT}: {}", one_line(error)))
                        })?
                    }
                };
                if id_of(content) != **id {
                    return Err(io::Error::other(BAD_CONTENT));
                }
                size += content.len() as u64;
                is_hole = content.iter().all(|byte| *byte == 0);
                if is_hole {
                    file.seek(SeekFrom::Start(size))?;
                } else {
                    file.write_all(content)?;
                }
                self.counters
                    .bytes
                    .fetch_add(content.len() as u64, Ordering::Relaxed);
            }
        }
        if is_hole { file.set_len(size) } else { Ok(()) }
    }
}

fn restore_special_file(path: &Path, node: &Node) -> io::Result<()> {
    let make = |kind, device| mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, device);
    let link = matches!(node.node_type, NodeType::Symlink { .. });
    match &node.node_type {
        NodeType::Symlink { .. } => symlink(node.node_type.to_link(), path)?,
        NodeType::Fifo => make(FileType::Fifo, 0)?,
        NodeType::Dev { device } => make(FileType::BlockDevice, *device)?,
        NodeType::Chardev { device } => make(FileType::CharacterDevice, *device)?,
        // The process that listens on a socket recreates it.
        NodeType::Socket => return Ok(()),
        NodeType::File | NodeType::Dir => {
            return Err(io::Error::other(
                "the content is missing from the repository",
            ));
        }
    }
    set_attributes(path, &node.meta, link)
}

/// Sets owner, permissions, extended attributes and times, in an order in which no step undoes another.
fn set_attributes(path: &Path, meta: &Metadata, link: bool) -> io::Result<()> {
    // Only root can change the owner. Other users own the files they restore.
    if rustix::process::geteuid().is_root() {
        lchown(path, meta.uid, meta.gid)?;
    }
    if let Some(mode) = meta.mode.filter(|_| !link) {
        fs::set_permissions(path, Permissions::from_mode(unix_mode(mode)))?;
    }
    for attribute in &meta.extended_attributes {
        xattr::set(
            path,
            &attribute.name,
            attribute.value.as_deref().unwrap_or_default(),
        )?;
    }
    let Some(modified) = meta.mtime else {
        return Ok(());
    };
    let time = Timespec {
        tv_sec: modified.as_second(),
        tv_nsec: modified.subsec_nanosecond().into(),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::engine::Engine as _;
    use crate::storage::local::LocalStorage;
    use crate::testing::{back_up, hooked_storage, open};

    #[test]
    fn restore_returns_when_all_writers_panic() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository, target] =
            ["data", "repository", "target"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        for n in 0..10 {
            File::create(data.join(n.to_string()))
                .unwrap()
                .set_len(BATCH_BYTES)
                .unwrap();
        }
        let made = back_up(
            data,
            &repository,
            Arc::new(LocalStorage::new(&repository)),
            None,
        )
        .unwrap();
        let storage = hooked_storage(&repository, |kind| {
            assert_ne!(kind, Kind::Pack, "simulated panic in a writer thread")
        });
        let (tx, rx) = mpsc::channel();
        std::thread::spawn(move || {
            let request = RestoreParams {
                snapshot: made.snapshot,
                paths: vec![],
                target,
                dry_run: false,
                replay: None,
                durable: false,
            };
            let _ = tx.send(open(&repository, storage).and_then(|engine| engine.restore(&request))); // the test may have timed out
        });
        let failed = rx
            .recv_timeout(Duration::from_secs(60))
            .unwrap()
            .unwrap_err();
        assert_eq!(failed.kind, FailureKind::Incomplete, "{failed}");
    }
}
